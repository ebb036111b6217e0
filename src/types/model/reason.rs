//! Outcomes and reason codes. Records, logs, metric labels and the CLI all use these same enums.

use serde::{Deserialize, Serialize};

/// Defines an enum whose values have codes, with `ALL`, `as_str` and `Display`.
#[macro_export]
macro_rules! coded {
    ($(#[$doc:meta])* $ty:ident { $($(#[$vdoc:meta])* $variant:ident = $text:literal),+ $(,)? }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(rename_all = "snake_case")]
        pub enum $ty {
            $($(#[$vdoc])* $variant),+
        }

        impl $ty {
            /// Every value.
            pub const ALL: &'static [Self] = &[$(Self::$variant),+];

            /// The code on the wire.
            #[must_use]
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $text),+
                }
            }
        }

        impl ::std::fmt::Display for $ty {
            fn fmt(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                f.pad(self.as_str())
            }
        }
    };
}
pub use coded;

coded!(
    /// The reason that a candidate was admitted or refused.
    Reason {
        /// Every check passed.
        Admitted = "admitted",
        /// Degraded, but the class tolerates it.
        AdmittedDespiteDegradation = "admitted_despite_degradation",
        /// The path is quarantined, or is a candidate for quarantine.
        RejectedPoolState = "rejected_pool_state",
        /// The propagation risk is above its limit.
        RejectedPrsTooHigh = "rejected_prs_too_high",
        /// The p99 latency is above the class's limit.
        RejectedLatencySlaViolation = "rejected_latency_sla_violation",
        /// The jitter is above the class's limit.
        RejectedJitterIntolerance = "rejected_jitter_intolerance",
        /// The class is too critical for a path in this state.
        RejectedCriticalityTooHighForState = "rejected_criticality_too_high_for_state",
        /// No session or no KV bytes free.
        RejectedCapacity = "rejected_capacity",
        /// Admitted, but not on the healthiest candidate.
        ReroutedToAlternate = "rerouted_to_alternate",
        /// No candidate was admissible.
        NoAdmissiblePool = "no_admissible_pool",
        /// Nothing was admissible; the least bad was taken.
        AdmittedLeastBad = "admitted_least_bad",
        /// Too few fresh samples.
        RejectedUnproven = "rejected_unproven",
        /// The newest sample is too old.
        RejectedStale = "rejected_stale",
        /// The host is draining.
        RejectedDraining = "rejected_draining",
        /// The host has a different model or compatibility tag.
        RejectedIncompatible = "rejected_incompatible",
        /// The decode host refused the lease or did not answer.
        RejectedLeaseRefused = "rejected_lease_refused",
        /// The predicted time is above the transfer budget.
        RejectedTransferBudget = "rejected_transfer_budget",
        /// An operator's override or the caller excluded the candidate.
        RejectedOverride = "rejected_override",
        /// The achieved bandwidth collapsed.
        RejectedBandwidth = "rejected_bandwidth",
        /// The host restarted, and leases of its previous incarnation may still be in use.
        RejectedRecovering = "rejected_recovering",
    }
);

coded!(
    /// The outcome of a routing request.
    Outcome {
        /// The chosen path is healthy, and no admissible path is healthier.
        Admitted = "admitted",
        /// The chosen path is degraded.
        AdmittedDespiteDegradation = "admitted_despite_degradation",
        /// The chosen path is not the healthiest.
        ReroutedToAlternate = "rerouted_to_alternate",
        /// The least bad path was taken.
        AdmittedLeastBad = "admitted_least_bad",
        /// Nothing was admissible.
        NoAdmissiblePool = "no_admissible_pool",
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_equal_their_serialised_form() {
        for reason in Reason::ALL {
            assert_eq!(serde_json::to_string(reason).unwrap(), format!("\"{reason}\""));
        }
        for outcome in Outcome::ALL {
            assert_eq!(serde_json::to_string(outcome).unwrap(), format!("\"{outcome}\""));
        }
    }
}
