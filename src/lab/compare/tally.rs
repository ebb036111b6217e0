//! Computes the measurements of one run.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::requests::Request;
use super::run::{Outcome, Run};
use super::stats::quantile;
use crate::base::model::{STRICT_FROM, coded};
use crate::io::config::plan::{GROUPS, Plan};

coded!(
    /// A measurement. Those before [`OverCommits`](Self::OverCommits) cover a class's requests whose KV became ready
    /// during the fault; the rest cover the whole run.
    Measure {
        /// The percentage of requests whose first token came in time.
        InTimePct = "in_time_pct",
        /// The number of requests.
        Requests = "requests",
        /// Complete responses per second that met both the first-token and the mean per-token deadline.
        GoodputPerS = "goodput_per_s",
        /// The median time from arrival to the first token, or until the client left.
        FirstTokenP50Ms = "first_token_p50_ms",
        /// The 99th percentile of that time.
        FirstTokenP99Ms = "first_token_p99_ms",
        /// The median time from the end of prefill until the KV was delivered, or until the client left.
        HandoverP50Ms = "handover_p50_ms",
        /// The 99th percentile of that time.
        HandoverP99Ms = "handover_p99_ms",
        /// Requests sent over a faulty path or to a faulty engine.
        OnFaulty = "on_faulty",
        /// Requests whose client left before they got a session.
        Refused = "refused",
        /// Requests that had to retry although a session was free.
        TurnedAway = "turned_away",
        /// Requests that got a session but no complete response.
        Failed = "failed",
        /// Requests sent to a host without a free session.
        OverCommits = "over_commits",
        /// 100 if any agent detected the fault, else 0.
        DetectedPct = "detected_pct",
        /// The time from the start of the fault to its first detection.
        DetectionMs = "detection_ms",
        /// The time from the first failed transfer until its path left HEALTHY.
        AfterFailureMs = "after_failure_ms",
        /// Times that a path without a fault left HEALTHY.
        FalseExclusions = "false_exclusions",
        /// The percentage of correct blames in decisions during the fault.
        RightBlamePct = "right_blame_pct",
        /// Times that a path left HEALTHY again for the same fault.
        Flaps = "flaps",
    }
);

/// The available measurements for each of [`groups`].
pub(super) type Tally = Vec<BTreeMap<Measure, f64>>;

/// The groups reported: each class, all strict classes, and all classes. Each has a name and its classes' indexes.
pub(super) fn groups(plan: &Plan) -> Vec<(&str, Vec<usize>)> {
    let mut strict = plan.policy.classes();
    strict.retain(|class| class.effective_criticality() >= STRICT_FROM);
    let classes = || plan.classes.iter().enumerate();
    let strict = classes().filter(|(_, class)| strict.iter().any(|one| one.name == class.name)).map(|(at, _)| at);
    let together = GROUPS.into_iter().zip([strict.collect(), (0..plan.classes.len()).collect()]);
    let groups = classes().map(|(at, class)| (class.name.as_str(), vec![at])).chain(together);
    groups.filter(|(_, classes)| !classes.is_empty()).collect()
}

pub(super) fn per_cent(part: usize, whole: usize) -> Option<f64> {
    (whole > 0).then(|| 100.0 * part as f64 / whole as f64)
}

impl Run<'_> {
    pub(super) fn tally(&self) -> Tally {
        let audit = self.world.audit();
        let mut whole = vec![(Measure::OverCommits, Some((self.over_commits + audit.over_commits) as f64))];
        whole.extend(self.seen.iter().flat_map(|seen| seen.measures(self.script, audit)));
        let of = |(_, classes): (_, Vec<usize>)| {
            let measures = self.measures(&classes).into_iter().chain(whole.iter().copied());
            measures.filter_map(|(measure, value)| Some((measure, value?))).collect()
        };
        groups(self.script.case.plan).into_iter().map(of).collect()
    }

    fn measures(&self, classes: &[usize]) -> [(Measure, Option<f64>); 11] {
        let fault = &self.script.schedule.fault;
        let all = self.script.requests.iter().zip(&self.outcomes);
        let all: Vec<_> =
            all.filter(|(request, _)| classes.contains(&request.class) && fault.contains(&request.ready_ms)).collect();
        let count =
            |is: &dyn Fn(&Request, &Outcome) -> bool| all.iter().filter(|(request, its)| is(request, its)).count();
        let times =
            |of: fn(&Request, &Outcome) -> f64| all.iter().map(|(request, its)| of(request, its)).collect::<Vec<_>>();
        let mut first = times(|request, its| its.first_token_ms.unwrap_or(request.leaves_ms) - request.comes_ms);
        let mut handover = times(|request, its| its.landed_ms.unwrap_or(request.leaves_ms) - request.ready_ms);
        // A client that left during prefill had no handover.
        handover.retain(|ms| *ms >= 0.0);
        let good = count(&|request, its| is_in_time(request, its) && self.kept_pace(request, its) == Some(true));
        [
            (Measure::InTimePct, per_cent(count(&is_in_time), all.len())),
            (Measure::Requests, Some(all.len() as f64)),
            (Measure::GoodputPerS, Some(good as f64 * 1e3 / (fault.end - fault.start))),
            (Measure::FirstTokenP50Ms, quantile(&mut first, 0.5)),
            (Measure::FirstTokenP99Ms, quantile(&mut first, 0.99)),
            (Measure::HandoverP50Ms, quantile(&mut handover, 0.5)),
            (Measure::HandoverP99Ms, quantile(&mut handover, 0.99)),
            (Measure::OnFaulty, Some(count(&|_, its| its.met_fault) as f64)),
            (
                Measure::Refused,
                Some(count(&|request, its| !its.was_sent && request.ready_ms <= request.leaves_ms) as f64),
            ),
            (Measure::TurnedAway, Some(count(&|_, its| its.was_turned_away) as f64)),
            (Measure::Failed, Some(count(&|_, its| its.was_sent && its.last_token_ms.is_none()) as f64)),
        ]
    }

    /// Whether the mean time per token met the class's limit, relative to a healthy, full engine. `None` if the
    /// response is incomplete.
    fn kept_pace(&self, request: &Request, its: &Outcome) -> Option<bool> {
        let most_ms =
            self.script.case.plan.classes.get(request.class)?.slowdown * self.fleet.token_ms(self.fleet.max_sessions);
        Some(its.last_token_ms? - its.landed_ms? <= most_ms * request.output_tokens as f64)
    }
}

fn is_in_time(request: &Request, its: &Outcome) -> bool {
    its.first_token_ms.is_some_and(|at_ms| at_ms <= request.due_ms)
}
