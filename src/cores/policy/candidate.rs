//! The input to the decision rules: one candidate path, with its telemetry and its host's load.

use std::sync::Arc;

use seam_types::model::{
    Blame, Capacity, DEFAULT_RAIL, Evidence, NodeName, PathHealth, PathId, PoolName, Reason, RiskGroup,
};
use serde::{Deserialize, Serialize};

/// The destination of a candidate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// The pool.
    pub pool: PoolName,
    /// The decode host; absent in a what-if query that names only pools.
    pub node: Option<NodeName>,
    /// The path; absent in a what-if query that names only pools.
    pub path: Option<PathId>,
}

impl Target {
    /// Whether the path is on a rail that an operator has configured, and not on the management network.
    pub(super) fn is_on_kv_rail(&self) -> bool {
        self.path.as_ref().is_some_and(|path| path.rail.as_str() != DEFAULT_RAIL)
    }
}

/// A pool, a path to it and the telemetry that one decision reads.
#[derive(Clone, Debug)]
pub struct Candidate {
    /// The destination. Shared, so that a record need not copy the names.
    pub target: Arc<Target>,
    /// The host's failure domain.
    pub risk_group: Option<RiskGroup>,
    /// The path's health.
    pub health: PathHealth,
    /// Age of the newest sample, in milliseconds, if there is one.
    pub health_age_ms: Option<u64>,
    /// The origin of the samples.
    pub evidence: Evidence,
    /// The host's session capacity.
    pub capacity: Capacity,
    /// Age of the capacity report, in milliseconds.
    pub capacity_age_ms: Option<u64>,
    /// Predicted transfer time for this request, in milliseconds, if known.
    pub predicted_ms: Option<f64>,
    /// The host's time per output token over its pool's median, where both are known.
    pub token_time_ratio: Option<f64>,
    /// The engine has stopped reporting its load, so the headroom is the last known value.
    pub engine_silent: bool,
    /// The position, in the source's configuration, of the first rail that uses this path's backend. If two candidates
    /// tie, the one with the lower position wins.
    pub backend_order: u16,
    /// The path's state comes from an operator's override.
    pub overridden: bool,
    /// The cause of the path's degradation, if known. On a healthy path, it is set if the path shares a NIC or rail
    /// with low-bandwidth paths.
    pub blame: Option<Blame>,
    /// A refusal that is known before scoring: draining, incompatible, failed in an earlier attempt, or too few KV
    /// bytes.
    pub barred: Option<Verdict>,
}

impl Candidate {
    /// Creates a candidate with defaults for all other fields.
    #[must_use]
    pub fn new(target: Arc<Target>, health: PathHealth, capacity: Capacity) -> Self {
        Self {
            target,
            risk_group: None,
            health,
            health_age_ms: None,
            evidence: Evidence::Own,
            capacity,
            capacity_age_ms: None,
            predicted_ms: None,
            token_time_ratio: None,
            engine_silent: false,
            backend_order: 0,
            overridden: false,
            blame: None,
            barred: None,
        }
    }
}

/// A reason code with the observed value and the limit behind it.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Verdict {
    /// The reason.
    pub code: Reason,
    /// The observed value, if the rule compared numbers.
    pub observed: Option<f64>,
    /// The limit that it was compared with.
    pub limit: Option<f64>,
}

impl Verdict {
    /// Creates a verdict from a comparison.
    #[must_use]
    pub fn compared(code: Reason, observed: f64, limit: f64) -> Self {
        Self { code, observed: Some(observed), limit: Some(limit) }
    }

    /// Whether the verdict admits the candidate.
    #[must_use]
    pub fn admits(&self) -> bool {
        matches!(self.code, Reason::Admitted | Reason::AdmittedDespiteDegradation | Reason::AdmittedLeastBad)
    }
}

/// Load figures derived from a candidate's [`Capacity`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Load {
    /// Sessions in use.
    pub active_sessions: u32,
    /// Maximum number of sessions.
    pub max_capacity: u32,
    /// Number of sessions at which the host is soft saturated.
    pub soft_limit: u32,
    /// Sessions in use as a fraction of the maximum.
    pub utilization: f64,
    /// Free sessions.
    pub remaining: u32,
    /// At or above the soft limit.
    pub soft_saturated: bool,
    /// No session is free.
    pub hard_saturated: bool,
}

impl Load {
    /// Derives the load from `capacity`.
    #[must_use]
    #[inline]
    pub fn of(capacity: &Capacity) -> Self {
        let soft_limit = capacity.soft_limit();
        Self {
            active_sessions: capacity.active_sessions,
            max_capacity: capacity.max_capacity,
            soft_limit,
            utilization: capacity.utilization(),
            remaining: capacity.remaining(),
            soft_saturated: capacity.active_sessions >= soft_limit,
            hard_saturated: capacity.hard_saturated(),
        }
    }
}
