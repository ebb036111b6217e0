//! The parameters of one decision, and the limits that its class imposes on a candidate.

use seam_types::model::{Mode, OnNoAdmissible, Profile, Workload};

use crate::health::Thresholds;

/// Jitter limit of a class with zero tolerance in the reference profile, in milliseconds.
pub const JITTER_SCALE_MS: f64 = 5.0;
/// Jitter is limited only for classes whose tolerance is below this.
pub const JITTER_JUDGED_BELOW: f64 = 0.4;
/// The jitter limit in the mesh profile of a class that states a low tolerance and no limit, in milliseconds. It is the
/// limit of the class `interactive`. The mesh profile does not use the reference profile's formula, because that
/// formula gives a more tolerant class a lower limit.
const MESH_JITTER_LIMIT_MS: f64 = 3.5;

/// The parameters of one decision.
#[derive(Clone, Copy, Debug)]
pub struct Terms<'a> {
    /// The rule set.
    pub profile: Profile,
    /// The thresholds, already validated.
    pub thresholds: &'a Thresholds,
    /// The request's class, already validated.
    pub workload: &'a Workload,
    /// Time limit for the transfer, in milliseconds; `None` skips that check.
    pub transfer_budget_ms: Option<f64>,
    /// The share of a pool that may be excluded, in [0, 1].
    pub max_excluded_fraction: f64,
    /// Seed of the tie-break hash.
    pub tie: u64,
}

impl<'a> Terms<'a> {
    /// Creates terms with no transfer budget and no limit on how much of a pool is excluded.
    #[must_use]
    pub fn new(profile: Profile, thresholds: &'a Thresholds, workload: &'a Workload) -> Self {
        Self { profile, thresholds, workload, transfer_budget_ms: None, max_excluded_fraction: 1.0, tie: 0 }
    }
}

/// The limits of a class, derived once per decision.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Demand {
    pub(super) effective_criticality: f64,
    pub(super) latency_sla_ms: f64,
    /// The jitter limit; `None` if unlimited.
    pub(super) jitter_limit_ms: Option<f64>,
    pub(super) is_release_path: bool,
    pub(super) transfer_budget_ms: Option<f64>,
    /// Use the least bad candidate if none is admissible. Set if the class asks for it or is in advise mode.
    pub(super) takes_least_bad: bool,
    /// The decision will be followed by a lease request.
    pub(super) requests_lease: bool,
    /// How long a host's report that it is full is trusted; `None` means until its next report.
    pub(super) full_for_ms: Option<u64>,
}

impl Demand {
    pub(super) fn of(terms: &Terms<'_>) -> Self {
        let workload = terms.workload;
        let tolerance = workload.jitter_tolerance;
        let is_judged = tolerance < JITTER_JUDGED_BELOW;
        let jitter_limit_ms = match terms.profile {
            Profile::Reference => is_judged.then_some(JITTER_SCALE_MS * (1.0 - tolerance)),
            Profile::Mesh => workload.jitter_limit_ms.or(is_judged.then_some(MESH_JITTER_LIMIT_MS)),
        };
        Self {
            effective_criticality: workload.effective_criticality(),
            latency_sla_ms: workload.latency_sla_ms,
            jitter_limit_ms,
            is_release_path: workload.is_release_path,
            transfer_budget_ms: terms.transfer_budget_ms,
            takes_least_bad: takes_least_bad(workload),
            requests_lease: false,
            full_for_ms: None,
        }
    }
}

pub(super) fn takes_least_bad(workload: &Workload) -> bool {
    workload.on_no_admissible == OnNoAdmissible::LeastBad || workload.mode == Mode::Advise
}

#[cfg(test)]
mod tests {
    use seam_types::model::builtin_workloads;

    use super::*;
    use crate::policy::limits::Limits;

    #[test]
    fn a_stated_jitter_limit_is_the_same_for_probes_and_for_transfers() {
        for limit_ms in [2.0, 50.0, 340.0] {
            let jitter_tolerance = Limits::tolerance_for(limit_ms);
            let class = Workload { jitter_tolerance, jitter_limit_ms: Some(limit_ms), ..builtin_workloads().remove(0) };
            let of_probes = Demand::of(&Terms::new(Profile::Mesh, &Thresholds::default(), &class)).jitter_limit_ms;
            assert_eq!([of_probes, Limits::of(&class, 100.0).jitter_ms()], [Some(limit_ms); 2]);
        }
    }

    #[test]
    fn the_limit_on_jitter_never_falls_with_the_tolerance_except_as_published() {
        for (profile, expected) in [(Profile::Mesh, true), (Profile::Reference, false)] {
            let limits = (0..=20).map(|step| {
                let class = Workload { jitter_tolerance: f64::from(step) / 20.0, ..builtin_workloads().remove(0) };
                Demand::of(&Terms::new(profile, &Thresholds::default(), &class)).jitter_limit_ms.unwrap_or(f64::MAX)
            });
            assert_eq!(limits.is_sorted(), expected, "{profile}");
        }
    }
}
