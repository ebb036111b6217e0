//! Compares the KV paths that a gateway chose with the paths that baseline policies would choose, and with the paths
//! that the gateway would choose under different class limits.
//!
//! Every choice is made against the recorded state of the fleet, and does not change that state. This is because the
//! log has timings only for the transfers that really happened. A router whose state followed its own choices would
//! have no timings for its transfers, and so would no longer see the recorded incident.

use std::collections::BTreeMap;

use seam_cores::policy::record::DecisionRecord;
use seam_router::{Class, Fleet, Input, NotSplit, Router, Trace};
use seam_sim::baselines::{Choosable, Policy};
use seam_types::core::Now;
use seam_types::model::{RequestId, WorkloadName};
use serde::Serialize;

use super::baseline::Baseline;
use super::playback::{Event, Playback, RankPath, Request};
use super::shadow::dry_run;
use super::tally::{ChosenPath, PathRow, Tallies};
use super::{ClassChanges, FileReport, RoutingEntry, RoutingLogs};
use crate::replay::request_names::is_request;
use crate::replay::retrial::Chooser;

/// The baselines that can be replayed on a routing log. The other baselines learn from the results of their own
/// choices, which the log does not have.
pub const BASELINES: [Policy; 4] =
    [Policy::LowestLatency, Policy::BinaryHealthOnly, Policy::CapacityOnly, Policy::RoundRobin];
/// The maximum number of requests that are kept for one id. Beyond this, the oldest are dropped.
const MAX_EXPLAINED: usize = 64;

/// What [`compare`] compares the recorded choices with.
#[derive(Clone, Debug)]
pub struct ComparisonSettings {
    /// The baselines to compare. Policies that are not in [`BASELINES`] are ignored.
    pub policies: Vec<Policy>,
    /// The paths that the baselines choose from.
    pub view: Choosable,
    /// The class limits to try in place of the recorded ones.
    pub classes: ClassChanges,
    /// The id of a request whose choices are reported in detail.
    pub explain: Option<RequestId>,
}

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

/// The state that is kept for a request until it has been routed.
#[derive(Default)]
struct Pending {
    /// The request's path and routing trace under the changed limits.
    changed: Option<(Option<RankPath>, Trace)>,
    would_wait: bool,
    choices: Vec<ChosenPath>,
}

struct Comparer<'a> {
    settings: &'a ComparisonSettings,
    baselines: Vec<Baseline>,
    pending: BTreeMap<u64, Pending>,
    tallies: Tallies,
    result: Comparison,
}

/// Chooses a path for each recorded request again, with each policy.
#[must_use]
pub fn compare(logs: &RoutingLogs, settings: &ComparisonSettings) -> Comparison {
    let policies = BASELINES.into_iter().filter(|policy| settings.policies.contains(policy));
    let mut comparer = Comparer {
        settings,
        baselines: policies.map(|policy| Baseline::new(policy, settings.view)).collect(),
        pending: BTreeMap::new(),
        tallies: Tallies::default(),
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
    let (choosers, classes) = comparer.tallies.into_rows();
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
    /// Routes an arriving request on a clone of the router, using the changed limits of the request's class. This dry
    /// run is skipped if the limits are unchanged. It is also skipped if no KV path is suspect, gray or being
    /// investigated, because the limits then cannot affect the choice.
    fn try_changed_limits(&mut self, router: &Router, now: Now, input: &Input) {
        let Input::Begin { request, workload: Some(name), class, limits: recorded, .. } = input else { return };
        let Some(change) = self.settings.classes.get(name) else { return };
        let changed = change.limits(recorded.unwrap_or_else(|| class.default_limits()));
        if *recorded == Some(changed) {
            return;
        }
        self.result.with_changed_limits += 1;
        if !router.fleet().has_troubled_pairs() {
            return;
        }
        let mut begin = input.clone();
        if let Input::Begin { class, limits, .. } = &mut begin {
            if let Some(workload) = change.definition() {
                class.urgency = Class::of(workload, &[], &BTreeMap::new()).urgency;
            }
            *limits = Some(changed);
        }
        let changed = dry_run(router.clone(), now, begin);
        self.pending.insert(*request, Pending { would_wait: changed.is_none(), changed, choices: Vec::new() });
    }

    fn choose(&mut self, fleet: &Fleet, request: &Request, recorded: Option<&RankPath>) {
        let Pending { changed, would_wait, choices } = self.pending.entry(request.id.input).or_default();
        choices.push(ChosenPath::new(Chooser::Recorded, recorded, fleet, &request.limits));
        if *would_wait {
            self.result.would_wait += 1;
        } else if !self.settings.classes.is_empty() {
            // If neither the recorded path nor the new one is gray, keep the recorded path. Any difference then comes
            // from the dry run's timing, not from the changed limits.
            let is_clear =
                |path: Option<&RankPath>| path.is_some_and(|it| !fleet.path_health(it.from, it.to).state.is_degraded());
            changed.take_if(|(path, _)| is_clear(path.as_ref()) && is_clear(recorded));
            let path = changed.as_ref().map_or(recorded, |(path, _)| path.as_ref());
            let limits =
                self.settings.classes.get(&request.class.name).map_or(request.limits, |it| it.limits(request.limits));
            choices.push(ChosenPath::new(Chooser::Changed, path, fleet, &limits));
        }
        for baseline in &mut self.baselines {
            let path = baseline.choose(fleet, request);
            choices.push(ChosenPath::new(Chooser::Rival(baseline.policy), path.as_ref(), fleet, &request.limits));
        }
        self.result.requests += 1;
        choices.iter().for_each(|choice| self.tallies.count(request, choice));
    }

    fn finish(&mut self, router: &Router, request: &Request, trace: &Trace) {
        let Pending { changed, choices, .. } = self.pending.remove(&request.id.input).unwrap_or_default();
        if !self.settings.explain.as_ref().is_some_and(|id| is_request(&request.name, id.as_str())) {
            return;
        }
        let changed = changed.zip(self.settings.classes.get(&request.class.name));
        if self.result.explained.len() >= MAX_EXPLAINED {
            self.result.explained.remove(0);
        }
        self.result.explained.push(ComparedRequest {
            name: request.name.clone(),
            at: request.arrival.wall_ms,
            workload: request.class.name.clone(),
            recorded: request.records(router, &request.class, request.id.input, trace),
            changed: changed
                .map(|((_, trace), change)| {
                    request.records(router, &change.class(&request.class), request.id.input, &trace)
                })
                .unwrap_or_default(),
            choices,
        });
    }
}
