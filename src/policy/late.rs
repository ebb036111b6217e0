//! Candidates over which a request's bytes would be late, beside one over which they would not.
//!
//! Ranks know states, and tolerant work seeks degraded paths out. That is right for jitter, which costs milliseconds. A
//! narrow or crowded link costs seconds, and keeps a session for as long.

use super::assessment::Assessment;
use super::candidate::Candidate;
use super::rules::LiveRules;
use super::slow::is_slow;
use crate::model::PathState;

/// Bytes are late if they take so many milliseconds longer than on the quickest sound candidate. What is inbound for
/// less than that has landed by the time that gossip tells of it.
pub const LATE_BY_MS: f64 = 250.0;
/// And so many times as long.
pub const LATE_TIMES: f64 = 1.5;

/// Why bytes would be late.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Late {
    Predicted,
    Neighbours,
}

impl Late {
    fn of(candidate: &Candidate, from_ms: f64) -> Option<Self> {
        if candidate.predicted_ms? > from_ms {
            return Some(Self::Predicted);
        }
        // A degraded path has a blame of its own, which may be for jitter.
        let seems_well = matches!(candidate.health.state, PathState::Healthy | PathState::Restored);
        (seems_well && candidate.blame.is_some() && !candidate.overridden).then_some(Self::Neighbours)
    }

    pub(super) fn words(self) -> &'static str {
        match self {
            Self::Predicted => "these bytes would take far longer than on a sound path",
            Self::Neighbours => "transfers crawl or fail on other paths of its card or its rail",
        }
    }
}

/// Makes those a last resort.
pub(super) fn put_last(live: &LiveRules<'_>, candidates: &[Candidate], assessments: &mut [Assessment]) {
    let may_be_late = |one: &Candidate| one.blame.is_some() || one.predicted_ms.is_some_and(|ms| ms > LATE_BY_MS);
    if !candidates.iter().any(may_be_late) {
        return;
    }
    let sound = candidates.iter().zip(assessments.iter()).filter(|(candidate, assessment)| {
        assessment.rank.as_ref().is_some_and(|rank| !rank.last_resort)
            && candidate.health.state == PathState::Healthy
            && candidate.blame.is_none()
            && !is_slow(live, candidate)
    });
    let Some(quickest_ms) = sound.filter_map(|(candidate, _)| candidate.predicted_ms).reduce(f64::min) else {
        return;
    };
    let from_ms = (quickest_ms * LATE_TIMES).max(quickest_ms + LATE_BY_MS);
    for (candidate, assessment) in candidates.iter().zip(assessments) {
        if let Some(rank) = &mut assessment.rank
            && let Some(late) = Late::of(candidate, from_ms)
        {
            (rank.last_resort, rank.late) = (true, Some(late));
        }
    }
}
