//! Prefers a jittery path to a slow engine, for classes that accept the least bad candidate.
//!
//! Jitter costs a request milliseconds, once. An engine at half speed costs it seconds over all its tokens.

use seam_types::model::Reason;

use super::assessment::Assessment;
use super::candidate::Candidate;
use super::exclude::least_bad;
use super::rules::LiveRules;

/// Whether the candidate's time per token is well above its pool's median.
pub(super) fn is_slow(live: &LiveRules<'_>, candidate: &Candidate) -> bool {
    live.slowness(candidate.token_time_ratio) > 0.0
}

/// If `chosen` has a slow engine, returns a candidate whose engine is not slow. An admissible candidate is preferred.
/// Otherwise the result is the least bad refused candidate whose path has enough recent samples, can carry transfers,
/// and has normal bandwidth.
pub(super) fn faster_alternative(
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
