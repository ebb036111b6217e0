//! Counts the KV paths that each policy chose, by their state and by the request's class.

use std::collections::BTreeMap;

use seam_cores::policy::decide::Verdict;
use seam_cores::policy::limits::Limits;
use seam_router::Fleet;
use seam_types::model::{PathHealth, WorkloadName};
use serde::Serialize;

use super::playback::{RankPath, Request};
use crate::replay::retrial::Chooser;
use crate::replay::summary::percent;

/// The maximum number of rows. Classes beyond this limit are counted only in the totals.
const MAX_ROWS: usize = 16_384;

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

/// Request counts, by the state of the chosen path.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct PathCounts {
    /// Requests on a path that was measured and was not gray.
    pub healthy: u64,
    /// Requests on a gray path.
    pub degraded: u64,
    /// Requests on a path that had no recent transfers to measure.
    pub not_measured: u64,
    /// Requests that got no path.
    pub no_path: u64,
}

/// One policy's results.
#[derive(Clone, Debug, Serialize)]
pub struct PathRow {
    /// The policy.
    pub chooser: Chooser,
    /// The class that this row covers; `None` if the row covers all classes.
    pub workload: Option<WorkloadName>,
    /// The strict requests.
    pub strict: PathCounts,
    /// The tolerant requests.
    pub tolerant: PathCounts,
    /// Of the strict requests on measured paths, the percentage on a healthy one.
    pub strict_on_healthy_pct: Option<f64>,
    /// Of the tolerant requests on measured paths, the percentage on a gray one.
    pub tolerant_on_degraded_pct: Option<f64>,
    /// The requests whose path was beyond a limit of their class.
    pub over_limit: u64,
}

#[derive(Default)]
struct Tally {
    strict: PathCounts,
    tolerant: PathCounts,
    over_limit: u64,
}

#[derive(Default)]
pub(super) struct Tallies(BTreeMap<(Option<WorkloadName>, Chooser), Tally>);

/// Judges a path against the limits of a class. The propagation risk score (PRS) is not checked, because it depends on
/// the other candidates.
pub(super) fn verdict(limits: &Limits, health: &PathHealth) -> Verdict {
    limits.verdict(health, 0.0, 1.0)
}

impl ChosenPath {
    pub(super) fn new(chooser: Chooser, path: Option<&RankPath>, fleet: &Fleet, limits: &Limits) -> Self {
        let health = path.and_then(|path| path.health(fleet));
        let verdict = health.map(|health| verdict(limits, &health));
        Self { chooser, path: path.map(|path| path.name.to_string()), name: path.map(RankPath::label), health, verdict }
    }
}

impl Tallies {
    pub(super) fn count(&mut self, request: &Request, choice: &ChosenPath) {
        for class in [None, Some(request.class.name.clone())] {
            let key = (class, choice.chooser);
            if self.0.len() >= MAX_ROWS && !self.0.contains_key(&key) {
                continue;
            }
            let tally = self.0.entry(key).or_default();
            let counts = if request.limits.is_strict() { &mut tally.strict } else { &mut tally.tolerant };
            match (&choice.path, choice.health) {
                (None, _) => counts.no_path += 1,
                (_, None) => counts.not_measured += 1,
                (_, Some(health)) if health.state.is_degraded() => counts.degraded += 1,
                (_, Some(_)) => counts.healthy += 1,
            }
            tally.over_limit += u64::from(choice.verdict.is_some_and(|verdict| !verdict.admits()));
        }
    }

    pub(super) fn into_rows(self) -> impl Iterator<Item = PathRow> {
        self.0.into_iter().map(|((workload, chooser), Tally { strict, tolerant, over_limit })| PathRow {
            chooser,
            workload,
            strict,
            tolerant,
            strict_on_healthy_pct: percent(strict.healthy, strict.healthy + strict.degraded),
            tolerant_on_degraded_pct: percent(tolerant.degraded, tolerant.healthy + tolerant.degraded),
            over_limit,
        })
    }
}
