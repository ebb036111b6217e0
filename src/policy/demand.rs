//! What is asked of one decision, and what that demands of a candidate.

use crate::health::Thresholds;
use crate::model::{Mode, OnNoAdmissible, Profile, Workload};

/// Milliseconds of jitter that a class without any tolerance bears.
pub const JITTER_SCALE_MS: f64 = 5.0;
/// From this tolerance on jitter is not judged.
pub const JITTER_JUDGED_BELOW: f64 = 0.4;
/// What is asked, and by which rules.
#[derive(Clone, Copy, Debug)]
pub struct Terms<'a> {
    /// Which set of rules decides.
    pub profile: Profile,
    /// Their numbers, validated.
    pub thresholds: &'a Thresholds,
    /// What asks, validated.
    pub workload: &'a Workload,
    /// How long the transfer may take, in milliseconds, where that is judged.
    pub transfer_budget_ms: Option<f64>,
    /// The share of a pool that may be excluded, in [0, 1].
    pub max_excluded_fraction: f64,
    /// What breaks ties among equals.
    pub tie: u64,
}

impl<'a> Terms<'a> {
    /// Terms without a transfer budget, that may exclude a whole pool.
    #[must_use]
    pub fn new(profile: Profile, thresholds: &'a Thresholds, workload: &'a Workload) -> Self {
        Self { profile, thresholds, workload, transfer_budget_ms: None, max_excluded_fraction: 1.0, tie: 0 }
    }
}

/// What a workload demands, derived once per decision.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Demand {
    pub(super) effective_criticality: f64,
    pub(super) latency_sla_ms: f64,
    /// The largest jitter it bears; absent if it bears any.
    pub(super) jitter_limit_ms: Option<f64>,
    pub(super) is_release_path: bool,
    pub(super) transfer_budget_ms: Option<f64>,
    /// Where nothing is admissible the least bad is taken: asked for, or since the word is advice.
    pub(super) takes_least_bad: bool,
    /// A lease is asked for.
    pub(super) asks: bool,
    /// For how long a host's word that it is full holds; none for as long as it says no other.
    pub(super) full_for_ms: Option<u64>,
}

impl Demand {
    pub(super) fn of(terms: &Terms<'_>) -> Self {
        let workload = terms.workload;
        let tolerance = workload.jitter_tolerance;
        let judged = tolerance < JITTER_JUDGED_BELOW;
        Self {
            effective_criticality: workload.effective_criticality(),
            latency_sla_ms: workload.latency_sla_ms,
            jitter_limit_ms: judged.then_some(JITTER_SCALE_MS * (1.0 - tolerance)),
            is_release_path: workload.is_release_path,
            transfer_budget_ms: terms.transfer_budget_ms,
            takes_least_bad: takes_least_bad(workload),
            asks: false,
            full_for_ms: None,
        }
    }
}

pub(super) fn takes_least_bad(workload: &Workload) -> bool {
    workload.on_no_admissible == OnNoAdmissible::LeastBad || workload.mode == Mode::Advise
}
