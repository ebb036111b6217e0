//! Computes the measurements of one run.

use std::collections::BTreeMap;

use seam_config::plan::{GROUPS, Plan};
use seam_types::model::Workload;
use seam_types::stats::quantile;

use super::measure::Measure;
use super::requests::Request;
use super::run::{Outcome, Run};
use super::stats::percent;

/// The available measurements for each of [`groups`].
pub(super) type Tally = Vec<BTreeMap<Measure, f64>>;

/// Returns the groups of classes that are reported: each class on its own, the strict classes together, and all classes
/// together. A group is a name and the indexes of its classes.
pub(super) fn groups(plan: &Plan) -> Vec<(&str, Vec<usize>)> {
    let mut strict = plan.policy.classes();
    strict.retain(Workload::is_strict);
    let classes = || plan.classes.iter().enumerate();
    let strict = classes().filter(|(_, class)| strict.iter().any(|one| one.name == class.name)).map(|(at, _)| at);
    let together = GROUPS.into_iter().zip([strict.collect(), (0..plan.classes.len()).collect()]);
    let groups = classes().map(|(at, class)| (class.name.as_str(), vec![at])).chain(together);
    groups.filter(|(_, classes)| !classes.is_empty()).collect()
}

impl Run<'_> {
    pub(super) fn tally(&self) -> Tally {
        let audit = self.world.audit();
        let mut run_wide = vec![(Measure::OverCommits, Some((self.over_commits + audit.over_commits) as f64))];
        run_wide.extend(self.detection.iter().flat_map(|detection| detection.measures(self.script, audit)));
        let of = |(_, classes): (_, Vec<usize>)| {
            let measures = self.measures(&classes).into_iter().chain(run_wide.iter().copied());
            measures.filter_map(|(measure, value)| Some((measure, value?))).collect()
        };
        groups(self.script.case.plan).into_iter().map(of).collect()
    }

    fn measures(&self, classes: &[usize]) -> [(Measure, Option<f64>); 11] {
        let fault = &self.script.schedule.fault;
        let all = self.script.requests.iter().zip(&self.outcomes);
        let all: Vec<_> =
            all.filter(|(request, _)| classes.contains(&request.class) && fault.contains(&request.ready_ms)).collect();
        let count = |is: &dyn Fn(&Request, &Outcome) -> bool| {
            all.iter().filter(|(request, outcome)| is(request, outcome)).count()
        };
        let times = |of: fn(&Request, &Outcome) -> f64| {
            all.iter().map(|(request, outcome)| of(request, outcome)).collect::<Vec<_>>()
        };
        let mut first =
            times(|request, outcome| outcome.first_token_ms.unwrap_or(request.timeout_at_ms) - request.arrival_ms);
        let mut handover =
            times(|request, outcome| outcome.landed_ms.unwrap_or(request.timeout_at_ms) - request.ready_ms);
        // A client that left during prefill had no handover.
        handover.retain(|ms| *ms >= 0.0);
        let good = count(&|request, outcome| {
            is_in_time(request, outcome) && self.met_token_time_limit(request, outcome) == Some(true)
        });
        [
            (Measure::InTimePct, percent(count(&is_in_time), all.len())),
            (Measure::Requests, Some(all.len() as f64)),
            (Measure::GoodputPerS, Some(good as f64 * 1e3 / (fault.end - fault.start))),
            (Measure::FirstTokenP50Ms, quantile(&mut first, 0.5)),
            (Measure::FirstTokenP99Ms, quantile(&mut first, 0.99)),
            (Measure::HandoverP50Ms, quantile(&mut handover, 0.5)),
            (Measure::HandoverP99Ms, quantile(&mut handover, 0.99)),
            (Measure::OnFaulty, Some(count(&|_, outcome| outcome.met_fault) as f64)),
            (
                Measure::Refused,
                Some(count(&|request, outcome| !outcome.was_sent && request.ready_ms <= request.timeout_at_ms) as f64),
            ),
            (Measure::TurnedAway, Some(count(&|_, outcome| outcome.was_requeued) as f64)),
            (Measure::Failed, Some(count(&|_, outcome| outcome.was_sent && outcome.last_token_ms.is_none()) as f64)),
        ]
    }

    /// Whether the mean time per token met the class's limit. That limit is a multiple of the time per token of a
    /// healthy engine with all of its sessions in use. Returns `None` if the response is incomplete.
    fn met_token_time_limit(&self, request: &Request, outcome: &Outcome) -> Option<bool> {
        let max_ms =
            self.script.case.plan.classes.get(request.class)?.slowdown * self.fleet.token_ms(self.fleet.max_sessions);
        Some(outcome.last_token_ms? - outcome.landed_ms? <= max_ms * request.output_tokens as f64)
    }
}

fn is_in_time(request: &Request, outcome: &Outcome) -> bool {
    outcome.first_token_ms.is_some_and(|at_ms| at_ms <= request.due_ms)
}
