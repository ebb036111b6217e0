//! A slow engine against an unsteady path, for work that is served in any case.
//!
//! Jitter costs a request milliseconds, once. An engine at half its pace costs it seconds, token by token.

use super::assessment::Assessment;
use super::candidate::Candidate;
use super::exclude::least_bad;
use super::rules::LiveRules;
use crate::model::Reason;

/// Whether its engine's tokens take far longer than is usual in its pool.
pub(super) fn is_slow(live: &LiveRules<'_>, candidate: &Candidate) -> bool {
    live.slowness(candidate.token_time_ratio) > 0.0
}

/// A candidate to take before the `chosen` one, if that has a slow engine: one that is admissible, or else the least
/// bad of those whose paths are known to carry, at their usual bandwidth.
pub(super) fn way_around(
    live: &LiveRules<'_>,
    tie: u64,
    chosen: usize,
    candidates: &[Candidate],
    assessments: &[Assessment],
) -> Option<usize> {
    candidates.get(chosen).filter(|chosen| is_slow(live, chosen))?;
    let is_admissible = |(candidate, assessment): (&Candidate, &Assessment)| {
        !is_slow(live, candidate) && assessment.rank.is_some_and(|rank| !rank.last_resort)
    };
    let is_only_unsteady = |candidate: &Candidate, refused: Reason| {
        let is_unknown = candidate.engine_silent || live.unknown(candidate).is_some();
        let is_narrow = refused == Reason::RejectedTransferBudget
            || candidate.health.bandwidth_ratio.and_then(|ratio| live.bandwidth_step(ratio)).is_some();
        !is_slow(live, candidate) && !is_unknown && candidate.health.state.carries() && !is_narrow
    };
    let admissible = candidates.iter().zip(assessments).position(is_admissible);
    admissible.or_else(|| least_bad(live, tie, candidates, assessments, is_only_unsteady))
}
