//! The decision rules that differ between profiles; each profile is one value of `Rules`. Differences in lease requests
//! and transfer attempts are in `lease_requests`, `routes` and `transfers`.

use seam_types::model::{Evidence, PathState, Profile, Reason};

use super::candidate::{Candidate, Load, Verdict};
use super::demand::Demand;
use crate::health::{Thresholds, bandwidth_state};

/// The reference profile refuses a candidate above this PRS.
pub const PRS_LIMIT: f64 = 0.75;
/// Work is ranked headroom first up to this effective criticality.
pub const HEADROOM_FIRST_UP_TO: f64 = 0.35;
/// The reference profile ranks health first from this effective criticality on.
pub const HEALTH_FIRST_FROM: f64 = 0.75;
/// The mesh profile ranks GFS in bands of this width; smaller differences are measurement noise.
pub const GFS_BAND: f64 = 0.05;
/// The mesh profile ranks utilization in bands of this width.
pub const UTILIZATION_BAND: f64 = 0.125;

/// The rules of one profile.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Rules<'a> {
    /// Above this PRS a candidate is refused.
    pub(super) prs_limit: f64,
    /// Work at or above this effective criticality is ranked health first.
    pub(super) health_first_from: f64,
    /// The mesh profile's additional rules; `None` in the reference profile.
    pub(super) live: Option<LiveRules<'a>>,
}

/// The rules that only the mesh profile has.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct LiveRules<'a> {
    thresholds: &'a Thresholds,
    /// Maximum age of a fresh sample, in whole milliseconds.
    fresh_ms: u64,
}

impl<'a> Rules<'a> {
    pub(super) fn of(profile: Profile, thresholds: &'a Thresholds) -> Self {
        match profile {
            Profile::Reference => Self { prs_limit: PRS_LIMIT, health_first_from: HEALTH_FIRST_FROM, live: None },
            Profile::Mesh => Self {
                prs_limit: thresholds.prs_reject_threshold,
                health_first_from: thresholds.health_first_from,
                live: Some(LiveRules { thresholds, fresh_ms: thresholds.stale_after_ms as u64 }),
            },
        }
    }
}

impl LiveRules<'_> {
    /// Returns a refusal if the candidate has too few samples or only old ones. An overridden path needs no samples,
    /// and another observer's report does not go stale until its mesh record expires.
    #[inline]
    pub(super) fn unknown(&self, candidate: &Candidate) -> Option<Verdict> {
        if candidate.overridden {
            return None;
        }
        self.doubt(candidate.evidence, candidate.health_age_ms, candidate.health.sample_count)
    }

    /// Like `unknown`, given a path's sample count and the age of its newest sample.
    #[inline]
    pub(super) fn doubt(&self, evidence: Evidence, age_ms: Option<u64>, samples: u32) -> Option<Verdict> {
        if evidence == Evidence::Observed {
            return None;
        }
        if let Some(age_ms) = age_ms.filter(|age_ms| *age_ms > self.fresh_ms) {
            return Some(Verdict::compared(Reason::RejectedStale, age_ms as f64, self.thresholds.stale_after_ms));
        }
        (samples < self.thresholds.min_samples).then(|| {
            Verdict::compared(Reason::RejectedUnproven, f64::from(samples), f64::from(self.thresholds.min_samples))
        })
    }

    /// Whether every candidate that this request may use is unproven or stale. That indicates a telemetry outage, not
    /// bad paths.
    pub(super) fn blackout(&self, candidates: &[Candidate]) -> bool {
        !candidates.iter().any(|candidate| candidate.barred.is_none() && self.unknown(candidate).is_none())
    }

    /// The highest effective criticality admitted during a blackout.
    pub(super) fn blackout_criticality(&self) -> f64 {
        self.thresholds.blackout_criticality
    }

    /// Whether the class is admitted during a blackout.
    pub(super) fn tolerates_blackout(&self, demand: &Demand) -> bool {
        demand.effective_criticality <= self.blackout_criticality()
    }

    /// Returns the degraded state that this bandwidth ratio alone would cause, and that state's threshold.
    pub(super) fn bandwidth_step(&self, ratio: f64) -> Option<(PathState, f64)> {
        let state = bandwidth_state(self.thresholds, ratio);
        let below = match state {
            PathState::DegradedUsable => self.thresholds.bandwidth_degraded,
            PathState::DegradedRestricted => self.thresholds.bandwidth_restricted,
            PathState::QuarantineCandidate => self.thresholds.bandwidth_quarantine,
            PathState::Healthy | PathState::Restored | PathState::Quarantined => return None,
        };
        Some((state, below))
    }

    /// Returns the utilization band used for ranking. It is 0 for any utilization below `load_ranks_from`, so that
    /// health and lease quotes decide among lightly loaded hosts.
    #[inline(always)]
    pub(super) fn ranked_load(&self, load: &Load) -> f64 {
        if load.utilization < self.thresholds.load_ranks_from {
            0.0
        } else {
            banded(load.utilization, UTILIZATION_BAND)
        }
    }

    /// Grades a host's time per token against its pool's median: 0 normal, 1 slow, 2 very slow.
    pub(super) fn slowness(&self, token_time_ratio: Option<f64>) -> f64 {
        match token_time_ratio {
            Some(ratio) if ratio >= self.thresholds.token_time_restricted => 2.0,
            Some(ratio) if ratio >= self.thresholds.token_time_degraded => 1.0,
            Some(_) | None => 0.0,
        }
    }
}

/// Rounds `value` down to a multiple of `width`, to four decimals.
#[inline]
pub(super) fn banded(value: f64, width: f64) -> f64 {
    // Add a small epsilon, so that a value on a band's lower edge does not fall into the band below because of
    // floating-point error.
    let bands = value / width + 5e-7;
    // Fast path: most paths are healthy, and most hosts are lightly loaded.
    if (0.0..1.0).contains(&bands) { 0.0 } else { super::round4(libm::floor(bands) * width) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_band_starts_at_its_own_limit() {
        assert_eq!([0.0, 0.049, 0.05, 0.15, 0.149_9].map(|gfs| banded(gfs, GFS_BAND)), [0.0, 0.0, 0.05, 0.15, 0.1]);
        assert_eq!(
            [0.74, 0.75, 0.874, 0.875, 1.0].map(|u| banded(u, UTILIZATION_BAND)),
            [0.625, 0.75, 0.75, 0.875, 1.0]
        );
    }
}
