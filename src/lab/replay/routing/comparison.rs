//! Compares the KV paths that a gateway chose with the paths that baseline policies would choose, and with the paths
//! that the gateway would choose under different class limits.
//!
//! Every choice is made against the recorded state of the fleet, and does not change that state. This is because the
//! log has timings only for the transfers that really happened. A router whose state followed its own choices would
//! have no timings for its transfers, and so would no longer see the recorded incident.

use std::collections::BTreeMap;

use seam_cores::policy::decide::Verdict;
use seam_cores::policy::record::DecisionRecord;
use seam_router::{Class, Fleet, Input, NotSplit, Router, Trace};
use seam_sim::baselines::Policy;
use seam_types::core::Now;
use seam_types::model::{PathHealth, WorkloadName};
use serde::Serialize;

use super::candidates::{self, verdict};
use super::playback::{Event, Playback, RankPath, Request};
use super::shadow::dry_run;
use super::{FileReport, RoutingEntry, RoutingLogs};
use crate::replay::choice::{Choice, Chooser};
use crate::replay::policies::Policies;
use crate::replay::request_names::{is_request, keep_newest};
use crate::replay::retrial::Settings;
use crate::replay::tally::{Counts, Tally, percent};

/// The baselines that can be replayed on a routing log. The other baselines learn from the results of their own
/// choices, which the log does not have.
pub const BASELINES: [Policy; 4] =
    [Policy::LowestLatency, Policy::BinaryHealthOnly, Policy::CapacityOnly, Policy::RoundRobin];

/// The result of [`compare`].
#[derive(Clone, Debug, Default, Serialize)]
pub struct Comparison {
    /// The number of requests compared. These were either split, or left unsplit only because no path was good enough.
    pub requests: u64,
    /// The requests that needed no path, or ended before they had one.
    pub not_split: u64,
    /// The requests, split or not, that the gateway itself rejected with an error.
    pub rejected: u64,
    /// The requests that are left out because this build's router diverged from the recorded decisions.
    pub not_reproduced: u64,
    /// The requests whose class limits in the replay differ from the recorded limits.
    pub with_changed_limits: u64,
    /// Those of them that had to be routed again, because the two sets of limits judge one of their paths differently.
    pub routed_again: u64,
    /// The requests that would have been queued under the changed limits, so that their path is unknown. The rows for
    /// the changed limits do not count them.
    pub would_wait: u64,
    /// The results of each policy.
    pub choosers: Vec<PathRow>,
    /// The results of each policy, broken down by class.
    pub classes: Vec<PathRow>,
    /// The result of reading each log file.
    pub files: Vec<FileReport>,
    /// The requests that match the id in the `explain` setting.
    #[serde(skip)]
    pub explained: Vec<ComparedRequest>,
}

/// One request, as it was routed and as it would have been.
#[derive(Clone, Debug, Serialize)]
pub struct ComparedRequest {
    /// The name by which engines and agents know the request.
    pub name: String,
    /// The request's arrival time, in milliseconds since the Unix epoch.
    pub at: u64,
    /// Its class.
    pub workload: WorkloadName,
    /// The gateway's decision records. Decisions that an agent made are in that agent's journal instead.
    pub recorded: Vec<DecisionRecord>,
    /// The gateway's decision records under the changed limits. Empty unless a gray path could affect the choice.
    pub changed: Vec<DecisionRecord>,
    /// The first choice of each policy. It is empty if the request needed no path.
    pub choices: Vec<ChosenPath>,
}

/// One policy's choice for one request.
#[derive(Clone, Debug, Serialize)]
pub struct ChosenPath {
    /// The policy.
    pub chooser: Chooser,
    /// The chosen path; `None` if the policy found no path.
    pub path: Option<String>,
    /// The path's display name. It shows the KV connector that the engines really use, whereas `path` has the backend
    /// `nixl`.
    pub name: Option<String>,
    /// The path's health as the gateway measured it; `None` if it had no measurements.
    pub health: Option<PathHealth>,
    /// Whether the path's health meets the limits of the request's class.
    pub verdict: Option<Verdict>,
}

/// One policy's results.
#[derive(Clone, Debug, Serialize)]
pub struct PathRow {
    /// The policy.
    pub chooser: Chooser,
    /// The class that this row covers; `None` if the row covers all classes.
    pub workload: Option<WorkloadName>,
    /// The strict and the tolerant requests, by the state of their paths.
    #[serde(flatten)]
    pub tally: Tally,
    /// Of the strict requests on measured paths, the percentage on a healthy one.
    pub strict_on_healthy_pct: Option<f64>,
    /// Of the tolerant requests on measured paths, the percentage on a gray one.
    pub tolerant_on_degraded_pct: Option<f64>,
    /// The requests whose path was beyond a limit of their class.
    pub over_limit: u64,
}

/// The state that is kept for a request until it has been routed.
#[derive(Default)]
struct Pending {
    /// The request's path and routing trace under the changed limits.
    changed: Option<(Option<RankPath>, Trace)>,
    would_wait: bool,
    choices: Vec<ChosenPath>,
}

struct Comparer<'a> {
    settings: &'a Settings,
    policies: Policies,
    pending: BTreeMap<u64, Pending>,
    result: Comparison,
}

/// Chooses a path for each recorded request again, with each policy. Those that are not in [`BASELINES`] are ignored,
/// and of the changed rules only the classes apply.
#[must_use]
pub fn compare(logs: &RoutingLogs, settings: &Settings) -> Comparison {
    let policies = BASELINES.into_iter().filter(|policy| settings.policies.contains(policy));
    let mut comparer = Comparer {
        settings,
        policies: Policies::new(policies, settings.rivals_see, settings.seed),
        pending: BTreeMap::new(),
        result: Comparison::default(),
    };
    let mut playback = Playback::default();
    let files = logs.read(|file, entry| {
        if let (RoutingEntry::Step { now, input, .. }, Some(router)) = (&entry, playback.router()) {
            comparer.try_changed_limits(router, *now, input);
        }
        match (playback.follow(file, entry), playback.router()) {
            (Some(Event::Split(request, path)), Some(router)) => comparer.choose(router.fleet(), &request, Some(&path)),
            (Some(Event::Routed(request, first, trace)), Some(router)) => {
                match (first, trace.not_split) {
                    (Some(_), _) => {}
                    (None, Some(NotSplit::NoPath)) => comparer.choose(router.fleet(), &request, None),
                    (None, _) => comparer.result.not_split += 1,
                }
                comparer.finish(router, &request, &trace);
            }
            (Some(Event::Interrupted), _) => comparer.pending.clear(),
            (Some(Event::Followed(..)) | None, _) | (_, None) => {}
        }
    });
    let (choosers, classes) = comparer.policies.tallies.rows(row);
    Comparison {
        choosers,
        classes,
        files,
        not_reproduced: playback.not_reproduced,
        rejected: playback.rejected,
        ..comparer.result
    }
}

impl Comparer<'_> {
    /// Routes an arriving request on a clone of the router, using the changed limits of the request's class. The clone
    /// is costly, so this dry run is made only if the limits can affect the choice, or if the request is explained.
    fn try_changed_limits(&mut self, router: &Router, now: Now, input: &Input) {
        let Input::Begin { request, name, demand, workload: Some(workload), class, limits, .. } = input else { return };
        let Some(change) = self.settings.rules.classes.get(workload) else { return };
        let recorded = limits.unwrap_or_else(|| class.default_limits());
        let changed = change.limits(recorded);
        if *limits == Some(changed) {
            return;
        }
        self.result.with_changed_limits += 1;
        let urgency = change.definition().map_or(class.urgency, |it| Class::of(it, &[], &BTreeMap::new()).urgency);
        let fleet = router.fleet();
        let is_needed = fleet.has_troubled_pairs()
            && match self.settings.explain {
                Some(_) => self.is_explained(name),
                None => urgency != class.urgency || candidates::judge_differently(fleet, demand, [recorded, changed]),
            };
        if !is_needed {
            return;
        }
        let mut begin = input.clone();
        if let Input::Begin { class, limits, .. } = &mut begin {
            class.urgency = urgency;
            *limits = Some(changed);
        }
        self.result.routed_again += 1;
        let changed = dry_run(router, now, begin);
        self.pending.insert(*request, Pending { would_wait: changed.is_none(), changed, choices: Vec::new() });
    }

    fn is_explained(&self, name: &str) -> bool {
        self.settings.explain.as_ref().is_some_and(|id| is_request(name, id.as_str()))
    }

    fn choose(&mut self, fleet: &Fleet, request: &Request, recorded: Option<&RankPath>) {
        let is_explained = self.is_explained(&request.name);
        let Pending { changed, would_wait, choices } = self.pending.entry(request.id.input).or_default();
        let change = self.settings.rules.classes.get(&request.class.name);
        let changed_limits = change.map_or(request.limits, |it| it.limits(request.limits));
        let limits_of = |chooser| if chooser == Chooser::Changed { changed_limits } else { request.limits };
        let pick = |chooser, path: Option<&RankPath>| {
            (chooser, path.map(|path| candidates::of_path(fleet, path.clone(), limits_of(chooser))))
        };
        let mut picks = vec![pick(Chooser::Recorded, recorded)];
        if *would_wait {
            self.result.would_wait += 1;
        } else if !self.settings.rules.classes.is_empty() {
            // If neither the recorded path nor the new one is gray, keep the recorded path. Any difference then comes
            // from the dry run's timing, not from the changed limits.
            let is_clear =
                |path: Option<&RankPath>| path.is_some_and(|it| !fleet.path_health(it.from, it.to).state.is_degraded());
            changed.take_if(|(path, _)| is_clear(path.as_ref()) && is_clear(recorded));
            picks.push(pick(Chooser::Changed, changed.as_ref().map_or(recorded, |(path, _)| path.as_ref())));
        }
        let mut prefills = Vec::new();
        if !self.policies.baselines.is_empty() {
            prefills = candidates::prefills(fleet, request, self.settings.rivals_see);
        }
        let mut choice = Choice {
            at_ms: request.arrival.wall_ms as f64,
            class: Some(&request.class.name),
            is_strict: request.limits.is_strict(),
            prefix_blocks: None,
            candidates: &prefills,
            paths_from: Some(&|best: &RankPath| candidates::siblings(fleet, request, best)),
            picks,
        };
        self.policies.play(&mut choice);
        self.result.requests += 1;
        if !is_explained {
            return;
        }
        for (chooser, pick) in &choice.picks {
            let path = pick.as_ref().map(|it| &it.path);
            let health = path.and_then(|path| path.health(fleet));
            choices.push(ChosenPath {
                chooser: *chooser,
                path: path.map(|path| path.name.to_string()),
                name: path.map(RankPath::label),
                health,
                verdict: health.map(|health| verdict(limits_of(*chooser), &health)),
            });
        }
    }

    fn finish(&mut self, router: &Router, request: &Request, trace: &Trace) {
        let Pending { changed, choices, .. } = self.pending.remove(&request.id.input).unwrap_or_default();
        if !self.is_explained(&request.name) {
            return;
        }
        let mut compared = ComparedRequest {
            name: request.name.clone(),
            at: request.arrival.wall_ms,
            workload: request.class.name.clone(),
            recorded: request.records(router, &request.class, request.id.input, trace),
            changed: Vec::new(),
            choices,
        };
        if let (Some((_, trace)), Some(change)) = (changed, self.settings.rules.classes.get(&request.class.name)) {
            compared.changed = request.records(router, &change.class(&request.class), request.id.input, &trace);
        }
        keep_newest(&mut self.result.explained, compared);
    }
}

fn row(workload: Option<WorkloadName>, chooser: Chooser, counts: &Counts) -> PathRow {
    let Tally { strict, tolerant } = counts.tally;
    PathRow {
        chooser,
        workload,
        tally: counts.tally,
        strict_on_healthy_pct: percent(strict.healthy, strict.healthy + strict.degraded),
        tolerant_on_degraded_pct: percent(tolerant.degraded, tolerant.healthy + tolerant.degraded),
        over_limit: counts.over_limit,
    }
}
