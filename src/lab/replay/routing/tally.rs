//! Counts the KV paths that each policy chose, by their state and by the request's class.

use seam_cores::policy::decide::Verdict;
use seam_cores::policy::limits::Limits;
use seam_router::Fleet;
use seam_types::model::{PathHealth, WorkloadName};
use serde::Serialize;

use super::playback::{RankPath, Request};
use crate::replay::summary::percent;
use crate::replay::tally::{Chooser, Place, Rows, Tally};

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

/// Each row has its tally, and its requests that were beyond a limit of their class.
#[derive(Default)]
pub(super) struct Tallies(Rows<(Tally, u64)>);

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
        let place = match (&choice.path, choice.health) {
            (None, _) => Place::Nowhere,
            (_, None) => Place::NotMeasured,
            (_, Some(health)) => Place::On(health.state),
        };
        self.0.count(&request.class.name, choice.chooser, |(tally, over_limit)| {
            tally.count(request.limits.is_strict(), place);
            *over_limit += u64::from(choice.verdict.is_some_and(|verdict| !verdict.admits()));
        });
    }

    /// The rows of the choosers, and those of the classes.
    pub(super) fn into_rows(self) -> (Vec<PathRow>, Vec<PathRow>) {
        let choosers = self.0.of_choosers.into_iter().map(|(chooser, counts)| row(chooser, None, counts));
        let classes = self.0.of_classes.into_iter().map(|((class, chooser), counts)| row(chooser, Some(class), counts));
        (choosers.collect(), classes.collect())
    }
}

fn row(chooser: Chooser, workload: Option<WorkloadName>, (tally, over_limit): (Tally, u64)) -> PathRow {
    let Tally { strict, tolerant } = tally;
    PathRow {
        chooser,
        workload,
        tally,
        strict_on_healthy_pct: percent(strict.healthy, strict.healthy + strict.degraded),
        tolerant_on_degraded_pct: percent(tolerant.degraded, tolerant.healthy + tolerant.degraded),
        over_limit,
    }
}
