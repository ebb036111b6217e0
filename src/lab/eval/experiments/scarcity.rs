//! Experiment: risk scores as the number of healthy alternate pools falls.

use std::collections::BTreeMap;

use serde::Serialize;

use super::stats::{Share, mean, rounded};
use super::trials::Trials;
use crate::eval::episode::{BadEpisode, Routed};

/// The index of the degraded path among the candidates of every trial.
const PRIMARY: usize = 0;

/// The experiment's results, one point per number of alternates.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Scarcity {
    /// One point per number of alternate pools, in ascending order from zero.
    pub points: Vec<ScarcityPoint>,
}

/// The results of the 12 trials for one number of alternate pools. All scores below refer to the degraded path.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ScarcityPoint {
    /// The number of pools besides the degraded one.
    pub alternate_count: usize,
    /// Mean propagation risk score (PRS) of a batch request.
    pub batch_prs: f64,
    /// Mean failure amplification estimate (FAE) of a batch request.
    pub batch_fae: f64,
    /// The share of trials in which the degraded path is admissible for the batch request, in percent.
    pub batch_admissible_rate_pct: f64,
    /// The share of trials in which the batch request is placed on the degraded path, in percent.
    pub batch_chosen_rate_pct: f64,
    /// Mean PRS of a release request.
    pub release_prs: f64,
    /// Mean FAE of a release request.
    pub release_fae: f64,
}

pub(super) fn run(trials: &Trials) -> Result<Scarcity, BadEpisode> {
    let played = trials.run_seam("alternate_scarcity")?;
    let mut by_count = BTreeMap::<usize, Vec<&Routed>>::new();
    for routed in played.iter().flat_map(|played| &played.routes) {
        by_count.entry(routed.candidates.len().saturating_sub(1)).or_default().push(routed);
    }
    let points = by_count.into_iter().map(|(count, routes)| point(count, &routes)).collect();
    Ok(Scarcity { points })
}

fn point(alternate_count: usize, routes: &[&Routed]) -> ScarcityPoint {
    let of = |class: &'static str| routes.iter().filter(move |routed| routed.workload.name.as_str() == class);
    let assessed = |class| of(class).filter_map(|routed| routed.decision.assessments.get(PRIMARY));
    ScarcityPoint {
        alternate_count,
        batch_prs: rounded(mean(assessed("batch").map(|found| found.prs)), 3),
        batch_fae: rounded(mean(assessed("batch").map(|found| found.fae)), 2),
        batch_admissible_rate_pct: Share::of(assessed("batch").map(|found| found.verdict.admits())).pct(),
        batch_chosen_rate_pct: Share::of(of("batch").map(|routed| routed.chosen == Some(PRIMARY))).pct(),
        release_prs: rounded(mean(assessed("release").map(|found| found.prs)), 3),
        release_fae: rounded(mean(assessed("release").map(|found| found.fae)), 2),
    }
}
