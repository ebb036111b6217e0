//! Ranks a candidate last if the transfer would be much slower there than on a healthy path.
//!
//! Ranking goes by state, and tolerant classes prefer degraded paths. That suits jitter, which costs milliseconds. But
//! a slow or congested link costs seconds, and occupies a session for that long.

use seam_types::model::PathState;

use super::assessment::Assessment;
use super::candidate::Candidate;
use super::rules::LiveRules;
use super::slow::is_slow;

/// A transfer is late if it takes this many milliseconds longer than on the fastest healthy candidate. A smaller
/// difference is ignored, because such a backlog has drained by the time that gossip reports it.
pub const LATE_BY_MS: f64 = 250.0;
/// A transfer is late only if it also takes this many times as long as on the fastest healthy candidate.
pub const LATE_TIMES: f64 = 1.5;

/// The reason that a transfer would be late.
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
        // Also count a healthy path as late if it has `blame`, which means that it shares a NIC or rail with
        // low-bandwidth paths. On a degraded path, `blame` may come from jitter alone, so it is ignored.
        let seems_well = matches!(candidate.health.state, PathState::Healthy | PathState::Restored);
        (seems_well && candidate.blame.is_some() && !candidate.overridden).then_some(Self::Neighbours)
    }

    pub(super) fn describe(self) -> &'static str {
        match self {
            Self::Predicted => "these bytes would take far longer than on a sound path",
            Self::Neighbours => "transfers crawl or fail on other paths of its card or its rail",
        }
    }
}

/// Marks the candidates whose transfer would be late as a last resort.
pub(super) fn demote_late(live: &LiveRules<'_>, candidates: &[Candidate], assessments: &mut [Assessment]) {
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
            rank.last_resort = true;
            rank.late = Some(late);
        }
    }
}
