//! A candidate of one decision, and what every rule reads of it.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::model::{Blame, Capacity, Evidence, NodeName, PathHealth, PathId, PoolName, Reason, RiskGroup};

/// Where a candidate leads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// The pool.
    pub pool: PoolName,
    /// The decode host; absent where a what-if names only pools.
    pub node: Option<NodeName>,
    /// The path; absent where a what-if names only pools.
    pub path: Option<PathId>,
}

/// A pool, a path to it and the telemetry that one decision reads.
#[derive(Clone, Debug)]
pub struct Candidate {
    /// Where it leads; shared, so that a record costs no copy of the names.
    pub target: Arc<Target>,
    /// Hosts that fail together with it.
    pub risk_group: Option<RiskGroup>,
    /// The path's health.
    pub health: PathHealth,
    /// How old the newest sample is, in milliseconds, where there is one.
    pub health_age_ms: Option<u64>,
    /// Whose samples they are.
    pub evidence: Evidence,
    /// Sessions.
    pub capacity: Capacity,
    /// How old that word is, in milliseconds.
    pub capacity_age_ms: Option<u64>,
    /// How long the request's bytes would take, in milliseconds, where that can be said.
    pub predicted_ms: Option<f64>,
    /// The host's time per output token over its pool's median, where both are known.
    pub token_time_ratio: Option<f64>,
    /// Its engine has fallen silent: its headroom is a last word.
    pub engine_silent: bool,
    /// How many of the source's rails are configured before the first of its backend: what comes first
    /// is preferred among equals.
    pub backend_order: u16,
    /// The path's state is an operator's word.
    pub overridden: bool,
    /// Where the path's degradation is placed, if that can be said; of a sound path, what it shares with narrow ones.
    pub blame: Option<Blame>,
    /// A reason, known before any score, to refuse it for this request (draining, incompatible,
    /// tried and failed, not enough KV bytes), with the numbers compared.
    pub barred: Option<Verdict>,
}

impl Candidate {
    /// A candidate that nothing else is known of.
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

/// A reason and the numbers that it compared.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Verdict {
    /// The reason.
    pub code: Reason,
    /// What was observed, where a number was.
    pub observed: Option<f64>,
    /// What it was compared with.
    pub limit: Option<f64>,
}

impl Verdict {
    /// A reason that compared two numbers.
    #[must_use]
    pub fn compared(code: Reason, observed: f64, limit: f64) -> Self {
        Self { code, observed: Some(observed), limit: Some(limit) }
    }

    /// Whether the candidate may carry the workload.
    #[must_use]
    pub fn admits(&self) -> bool {
        matches!(self.code, Reason::Admitted | Reason::AdmittedDespiteDegradation | Reason::AdmittedLeastBad)
    }
}

/// What follows from a candidate's [`Capacity`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Load {
    /// Sessions in use.
    pub active_sessions: u32,
    /// Sessions that fit.
    pub max_capacity: u32,
    /// Sessions from which it is soft saturated.
    pub soft_limit: u32,
    /// Sessions in use as a share of those that fit.
    pub utilization: f64,
    /// Sessions that still fit.
    pub remaining: u32,
    /// At or above the soft limit.
    pub soft_saturated: bool,
    /// Full.
    pub hard_saturated: bool,
}

impl Load {
    /// The load of `capacity`.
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
