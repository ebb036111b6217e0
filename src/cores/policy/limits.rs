//! A class's limits on an engine's KV transfers. Gateways and agents both judge a path with `Limits::verdict`.

use seam_types::model::{PathHealth, PathState, Reason, STRICT_FROM, Workload, builtin_workloads};
use serde::{Deserialize, Serialize};

use super::admit::{Bounds, highest_criticality};
use super::candidate::Verdict;
use crate::lateness::HANGS_AFTER_MS;

/// The jitter limit of a class whose `jitter_tolerance` is 0.5, in milliseconds. The gray failure score (GFS) of
/// transfers is scaled by the same value, so that a delay of this length counts as 0.5.
pub const HALF_SCALE_MS: f64 = 500.0;
/// The cost of a path that a class refuses, in milliseconds. Gateways and agents charge the same.
pub const REFUSED_MS: u32 = 2_000;
/// The `transfer_sla` of the built-in class `batch`, in milliseconds.
pub const BATCH_TRANSFER_SLA_MS: f64 = 5_000.0;

/// The limits that a class imposes on a KV path.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Limits {
    /// The effective criticality, in [0, 1].
    pub criticality: f64,
    /// The largest acceptable p99 of the delay that a path adds to a transfer, in milliseconds.
    pub transfer_sla_ms: f64,
    /// The class's jitter tolerance, in [0, 1].
    pub jitter_tolerance: f64,
}

impl Default for Limits {
    fn default() -> Self {
        Self::TIGHTEST
    }
}

impl Limits {
    pub const TIGHTEST: Self = Self { criticality: 1.0, transfer_sla_ms: 0.0, jitter_tolerance: 0.0 };
    pub const LOOSEST: Self = Self { criticality: 0.0, transfer_sla_ms: f64::MAX, jitter_tolerance: 1.0 };

    /// The limits of a class with this `transfer_sla`.
    #[must_use]
    pub fn of(workload: &Workload, transfer_sla_ms: f64) -> Self {
        Self {
            criticality: workload.effective_criticality(),
            transfer_sla_ms,
            jitter_tolerance: workload.jitter_tolerance,
        }
    }

    /// The built-in class with this name, and its limits.
    #[must_use]
    pub fn builtin(name: &str) -> Option<(Workload, Self)> {
        let class = builtin_workloads().into_iter().find(|class| class.name.as_str() == name)?;
        let limits = Self::of(&class, if name == "batch" { BATCH_TRANSFER_SLA_MS } else { class.latency_sla_ms });
        Some((class, limits))
    }

    /// Whether the class is strict. All others are tolerant.
    #[must_use]
    pub fn is_strict(&self) -> bool {
        self.criticality >= STRICT_FROM
    }

    pub(super) fn jitter_ms(&self) -> Option<f64> {
        let tolerance = self.jitter_tolerance;
        if tolerance < 1.0 { Some((HALF_SCALE_MS * tolerance / (1.0 - tolerance)).round()) } else { None }
    }

    /// The `jitter_tolerance` that allows this jitter.
    pub fn tolerance_for(jitter_ms: f64) -> f64 {
        jitter_ms / (jitter_ms + HALF_SCALE_MS)
    }

    /// The shortest stall that can break one of the limits, in milliseconds. For the jitter limit, that is twice the
    /// limit: in the worst case, a stall hits every other transfer and causes a jitter of half its length.
    pub fn least_harmful_stall_ms(&self) -> f64 {
        self.jitter_ms().map_or(self.transfer_sla_ms, |jitter_ms| self.transfer_sla_ms.min(2.0 * jitter_ms))
    }

    /// Returns this class's verdict on a path, given the `health` of the path's transfers. A path that is not degraded
    /// is always admitted, because its delays may be only the noise that the whole fleet has.
    #[must_use]
    pub fn verdict(&self, health: &PathHealth, prs: f64, prs_limit: f64) -> Verdict {
        if !health.state.is_degraded() {
            return Verdict { code: Reason::Admitted, observed: None, limit: None };
        }
        if !health.state.carries() {
            let limit = PathState::DegradedRestricted.severity();
            return Verdict::compared(Reason::RejectedPoolState, health.state.severity(), limit);
        }
        // Check the class's own limits before the PRS, so that a refusal names a limit that the class's owner can
        // change.
        if let Some(breach) = (Bounds { p99_ms: self.transfer_sla_ms, jitter_ms: self.jitter_ms() }).breach(health) {
            return breach;
        }
        let highest = highest_criticality(health.state);
        if self.criticality > highest {
            Verdict::compared(Reason::RejectedCriticalityTooHighForState, self.criticality, highest)
        } else if prs > prs_limit {
            Verdict::compared(Reason::RejectedPrsTooHigh, prs, prs_limit)
        } else {
            Verdict::compared(Reason::AdmittedDespiteDegradation, self.criticality, highest)
        }
    }
}

/// The cost of a link whose probes a class refuses, in milliseconds. A dead link also costs the time after which a
/// transfer counts as hanging.
#[must_use]
pub fn refusal_cost_ms(is_dead: bool) -> u32 {
    if is_dead { REFUSED_MS + HANGS_AFTER_MS as u32 } else { REFUSED_MS }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const JITTERY: PathHealth = PathHealth {
        state: PathState::DegradedRestricted,
        p99_latency_ms: 1_500.0,
        jitter_ms: 600.0,
        ..PathHealth::UNKNOWN
    };

    #[test]
    fn each_limit_refuses_with_its_own_code_and_figures() {
        let loose = Limits::LOOSEST;
        for (limits, prs, code, observed, limit) in [
            (Limits { transfer_sla_ms: 10.0, ..loose }, 0.0, Reason::RejectedLatencySlaViolation, 1_500.0, 10.0),
            (Limits { jitter_tolerance: 0.5, ..loose }, 0.0, Reason::RejectedJitterIntolerance, 600.0, 500.0),
            (Limits { criticality: 0.6, ..loose }, 0.0, Reason::RejectedCriticalityTooHighForState, 0.6, 0.5),
            (loose, 0.3, Reason::RejectedPrsTooHigh, 0.3, 0.25),
            (Limits::builtin("batch").unwrap().1, 0.1, Reason::AdmittedDespiteDegradation, 0.2, 0.5),
        ] {
            assert_eq!(limits.verdict(&JITTERY, prs, 0.25), Verdict::compared(code, observed, limit));
        }
    }

    #[test]
    fn noise_admits_every_class_and_losses_admit_none() {
        let admits = |limits: Limits, state| limits.verdict(&PathHealth { state, ..JITTERY }, 0.0, 0.25).admits();
        assert!(admits(Limits::TIGHTEST, PathState::Healthy));
        assert!(!admits(Limits::LOOSEST, PathState::QuarantineCandidate));
    }

    proptest! {
        #[test]
        fn a_jitter_limit_survives_its_conversion_to_a_tolerance(jitter_ms in 0..3_600_000_u32) {
            let limits = Limits { jitter_tolerance: Limits::tolerance_for(jitter_ms.into()), ..Limits::LOOSEST };
            prop_assert_eq!(limits.jitter_ms(), Some(jitter_ms.into()));
        }

        #[test]
        fn a_lower_jitter_tolerance_never_tolerates_more(
            one in 0.0..=1.0_f64, other in 0.0..=1.0_f64, jitter_ms in 0.0..2e3,
        ) {
            let admits = |jitter_tolerance| {
                let health = PathHealth { jitter_ms, ..JITTERY };
                Limits { jitter_tolerance, ..Limits::LOOSEST }.verdict(&health, 0.0, 0.25).admits()
            };
            prop_assert!(admits(one.max(other)) || !admits(one.min(other)));
        }
    }
}
