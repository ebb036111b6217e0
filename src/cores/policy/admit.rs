//! Admission: decides whether a candidate may carry a class. The first rule that applies gives the verdict.

use seam_types::model::{PathHealth, PathState, Reason};

use super::candidate::{Candidate, Load, Verdict};
use super::demand::Demand;
pub use super::demand::{JITTER_JUDGED_BELOW, JITTER_SCALE_MS};
use super::full::is_full_report_stale;
use super::rules::Rules;

/// The highest effective criticality admitted on a DEGRADED_RESTRICTED path.
pub const RESTRICTED_CRITICALITY: f64 = 0.50;
/// The highest effective criticality admitted on a DEGRADED_USABLE path. A release-path class always exceeds it.
pub const USABLE_CRITICALITY: f64 = 0.85;
/// The highest effective criticality admitted on a RESTORED path.
pub const RESTORED_CRITICALITY: f64 = 0.60;

/// A class's limits on a path's p99 latency and jitter. Callers fill in either the limits for probes or the limits for
/// transfers, depending on how the path was measured.
pub(super) struct Bounds {
    pub(super) p99_ms: f64,
    pub(super) jitter_ms: Option<f64>,
}

impl Bounds {
    /// Returns a refusal if `health` exceeds these limits.
    #[inline]
    pub(super) fn breach(&self, health: &PathHealth) -> Option<Verdict> {
        if health.p99_latency_ms > self.p99_ms {
            return Some(Verdict::compared(Reason::RejectedLatencySlaViolation, health.p99_latency_ms, self.p99_ms));
        }
        let limit = self.jitter_ms.filter(|limit| health.jitter_ms > *limit)?;
        Some(Verdict::compared(Reason::RejectedJitterIntolerance, health.jitter_ms, limit))
    }
}

/// The highest effective criticality that a state admits, if it admits any traffic.
#[inline]
pub(super) fn highest_criticality(state: PathState) -> f64 {
    match state {
        PathState::Healthy => 1.0,
        PathState::Restored => RESTORED_CRITICALITY,
        PathState::DegradedUsable => USABLE_CRITICALITY,
        PathState::DegradedRestricted | PathState::QuarantineCandidate | PathState::Quarantined => {
            RESTRICTED_CRITICALITY
        }
    }
}

/// Returns the verdict on `candidate`, whose propagation risk is `prs`. `is_blackout` is set if no candidate has fresh
/// telemetry and the class tolerates that.
#[inline]
pub(super) fn verdict_on(
    rules: &Rules<'_>,
    demand: &Demand,
    candidate: &Candidate,
    load: &Load,
    prs: f64,
    is_blackout: bool,
) -> Verdict {
    if let Some(barred) = candidate.barred {
        return barred;
    }
    if load.hard_saturated && !is_full_report_stale(candidate, demand.full_for_ms) {
        let active = f64::from(load.active_sessions);
        let max = f64::from(load.max_capacity);
        return Verdict::compared(Reason::RejectedCapacity, active, max);
    }
    let unknown = rules.live.and_then(|live| live.unknown(candidate));
    if let Some(unknown) = unknown
        && !is_blackout
    {
        return unknown;
    }
    verdict_on_path(rules, demand, candidate, prs, unknown)
}

/// Returns the verdict on the candidate's path, whatever its host's state. `unknown` is set if the path has too few
/// fresh samples.
#[inline]
pub(super) fn verdict_on_path(
    rules: &Rules<'_>,
    demand: &Demand,
    candidate: &Candidate,
    prs: f64,
    unknown: Option<Verdict>,
) -> Verdict {
    let health = &candidate.health;
    if !health.state.carries() {
        return refused_state(rules, candidate);
    }
    if prs > rules.prs_limit {
        return Verdict::compared(Reason::RejectedPrsTooHigh, prs, rules.prs_limit);
    }
    if let Some(breach) = (Bounds { p99_ms: demand.latency_sla_ms, jitter_ms: demand.jitter_limit_ms }).breach(health) {
        return breach;
    }
    if let (Some(mesh_budget_ms), Some(predicted_ms), Some(_)) =
        (demand.transfer_budget_ms, candidate.predicted_ms, rules.live)
        && predicted_ms > mesh_budget_ms
    {
        return Verdict::compared(Reason::RejectedTransferBudget, predicted_ms, mesh_budget_ms);
    }
    let limit = match health.state {
        PathState::Healthy => match (unknown, rules.live) {
            (Some(_), Some(live)) => live.blackout_criticality(),
            _ => return Verdict { code: Reason::Admitted, observed: None, limit: None },
        },
        state => highest_criticality(state),
    };
    if demand.effective_criticality <= limit {
        return Verdict::compared(Reason::AdmittedDespiteDegradation, demand.effective_criticality, limit);
    }
    if candidate.overridden {
        return Verdict::compared(Reason::RejectedOverride, demand.effective_criticality, limit);
    }
    by_bandwidth(rules, candidate).unwrap_or_else(|| {
        Verdict::compared(Reason::RejectedCriticalityTooHighForState, demand.effective_criticality, limit)
    })
}

/// Returns the verdict on a path whose state admits no traffic.
fn refused_state(rules: &Rules<'_>, candidate: &Candidate) -> Verdict {
    let severity = candidate.health.state.severity();
    let limit = PathState::DegradedRestricted.severity();
    if candidate.overridden {
        return Verdict::compared(Reason::RejectedOverride, severity, limit);
    }
    by_bandwidth(rules, candidate).unwrap_or_else(|| Verdict::compared(Reason::RejectedPoolState, severity, limit))
}

/// Returns a bandwidth verdict if low bandwidth alone explains the path's state.
fn by_bandwidth(rules: &Rules<'_>, candidate: &Candidate) -> Option<Verdict> {
    let ratio = candidate.health.bandwidth_ratio?;
    let (state, below) = rules.live?.bandwidth_step(ratio)?;
    let leads = state.severity() >= candidate.health.state.severity();
    leads.then(|| Verdict::compared(Reason::RejectedBandwidth, ratio, below))
}
