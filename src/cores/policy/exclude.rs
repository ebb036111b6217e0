//! Limits how much of a pool may be excluded, and picks the least bad candidate when all are refused.
//!
//! If much of a pool is refused, the likely cause is a threshold that is too tight or a fault that all paths share. So
//! candidates beyond the limit are ranked instead of refused, as with Envoy's `max_ejection_percent`.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use seam_types::model::{PoolName, Reason};

use super::assessment::Assessment;
use super::candidate::Candidate;
use super::rules::{GFS_BAND, LiveRules, banded};
use super::select::lexical;
use super::tie;

/// Returns the candidates to readmit, least bad first, so that at most `share` of each pool is excluded. However small
/// `share` is, it allows one excluded candidate per pool.
pub(super) fn readmit_over_limit(share: f64, candidates: &[Candidate], assessments: &[Assessment]) -> Vec<usize> {
    let mut beyond = Vec::new();
    let excluded = |assessment: &Assessment| {
        matches!(assessment.verdict.code, Reason::RejectedPoolState | Reason::RejectedBandwidth)
    };
    if share >= 1.0 || !assessments.iter().any(excluded) {
        return beyond;
    }
    let mut pools: BTreeMap<&PoolName, (usize, Vec<usize>)> = BTreeMap::new();
    for (index, (candidate, assessment)) in candidates.iter().zip(assessments.iter()).enumerate() {
        let (members, refused) = pools.entry(&candidate.target.pool).or_default();
        *members += 1;
        if excluded(assessment) && !candidate.health.state.carries() && candidate.barred.is_none() {
            refused.push(index);
        }
    }
    for (members, mut refused) in pools.into_values() {
        let allowed = libm::floor(members as f64 * share + 1e-9).max(1.0) as usize;
        if refused.len() <= allowed {
            continue;
        }
        let badness = |index: &usize| candidates.get(*index).map_or([f64::INFINITY; 2], badness);
        refused.sort_by(|left, right| lexical(&badness(left), &badness(right)));
        let back = refused.len() - allowed;
        // Do not readmit a path on which transfers have failed. Canary transfers test such a path instead.
        let trusted =
            |index: &usize| candidates.get(*index).is_some_and(|candidate| candidate.health.failed_bytes == 0);
        beyond.extend(refused.into_iter().filter(trusted).take(back));
    }
    beyond
}

/// Whether `code` is a refusal because of the path's health.
pub fn is_health_refusal(code: Reason) -> bool {
    matches!(
        code,
        Reason::RejectedPoolState
            | Reason::RejectedPrsTooHigh
            | Reason::RejectedLatencySlaViolation
            | Reason::RejectedJitterIntolerance
            | Reason::RejectedCriticalityTooHighForState
            | Reason::RejectedUnproven
            | Reason::RejectedStale
            | Reason::RejectedTransferBudget
            | Reason::RejectedBandwidth
    )
}

/// Returns the least bad of the candidates refused for their health. One that is full, draining, incompatible or
/// excluded by name stays refused.
pub(super) fn least_bad(
    live: &LiveRules<'_>,
    tie: u64,
    candidates: &[Candidate],
    assessments: &[Assessment],
    among: impl Fn(&Candidate, Reason) -> bool,
) -> Option<usize> {
    let order = |candidate: &Candidate, assessment: &Assessment| {
        let [severity, gfs] = badness(candidate);
        // Compare bandwidth before the gray failure score (GFS), because low bandwidth does more harm. Jitter adds only
        // milliseconds, whereas a path with a fifth of its bandwidth makes a transfer take five times as long.
        let step = candidate.health.bandwidth_ratio.and_then(|ratio| live.bandwidth_step(ratio));
        let narrow = step.map_or(0.0, |(state, _)| state.severity());
        [severity, narrow, gfs, live.ranked_load(&assessment.load), f64::from(tie::of_target(tie, &candidate.target))]
    };
    let eligible = candidates.iter().zip(assessments.iter()).enumerate().filter(|(_, (candidate, assessment))| {
        candidate.barred.is_none()
            && is_health_refusal(assessment.verdict.code)
            && candidate.health.failed_bytes == 0
            && among(candidate, assessment.verdict.code)
    });
    let ordered = eligible.map(|(index, (candidate, assessment))| (index, order(candidate, assessment)));
    let least = ordered.reduce(|least, next| if lexical(&next.1, &least.1) == Ordering::Less { next } else { least });
    least.map(|(index, _)| index)
}

/// Returns an equally bad candidate on another host than `first`, so that two hosts can be asked for a lease.
pub(super) fn as_bad(
    live: &LiveRules<'_>,
    tie: u64,
    first: &Candidate,
    candidates: &[Candidate],
    assessments: &[Assessment],
) -> Option<usize> {
    let step = |candidate: &Candidate| candidate.health.bandwidth_ratio.and_then(|ratio| live.bandwidth_step(ratio));
    let is_alike = |next: &Candidate| badness(next) == badness(first) && step(next) == step(first);
    least_bad(live, tie, candidates, assessments, |next, _| next.target.node != first.target.node && is_alike(next))
}

fn badness(candidate: &Candidate) -> [f64; 2] {
    [candidate.health.state.severity(), banded(candidate.health.gfs, GFS_BAND)]
}
