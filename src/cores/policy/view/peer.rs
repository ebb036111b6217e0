//! The view's entry for one peer: its records, its headroom, and the backoff after lease timeouts.

use std::collections::BTreeSet;

use seam_types::api::RouteRequest;
use seam_types::core::{Mono, Now};
use seam_types::model::{Capacity, Generation, HostRecord, LoadRecord, ModelName, Mover, NodeName, NodeRecord, Reason};
use serde::{Deserialize, Serialize};

use super::Own;
use crate::policy::decide::Verdict;

/// Initial backoff after a lease request times out, in milliseconds. It doubles each time, up to the maximum.
const INITIAL_BACKOFF_MS: u64 = 1_000;
const MAX_BACKOFF_MS: u64 = 30_000;

/// A request's requirements on a host, whatever the path.
#[derive(Clone, Debug)]
pub(in crate::policy) struct Demand<'a> {
    pub(in crate::policy) kv_bytes: u64,
    pub(in crate::policy) model: Option<&'a ModelName>,
    pub(in crate::policy) exclude: BTreeSet<&'a NodeName>,
}

impl<'a> Demand<'a> {
    pub(in crate::policy) fn of(request: &'a RouteRequest) -> Self {
        Self { kv_bytes: request.kv_bytes, model: request.model.as_ref(), exclude: request.exclude.iter().collect() }
    }
}

/// A live peer.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Peer {
    /// The peer's incarnation.
    pub(super) generation: Generation,
    pub(super) record: NodeRecord,
    /// The peer's headroom, once it has reported any.
    pub(super) load: Option<Load>,
    /// The peer's other status.
    #[serde(default)]
    pub(super) host: HostRecord,
    /// Number of this node's lease requests in flight to the peer.
    pub(super) unanswered: u32,
    /// The backoff state, set while lease requests time out.
    pub(super) silence: Option<Backoff>,
}

/// Backoff after consecutive lease timeouts.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Backoff {
    /// Number of consecutive timeouts.
    times: u32,
    /// The end of the backoff.
    until: Mono,
}

/// A host's newest headroom report.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Load {
    pub(super) record: LoadRecord,
    /// The time at which it was received.
    pub(super) heard: Now,
}

impl Peer {
    pub(super) fn new(generation: Generation, record: NodeRecord) -> Self {
        Self { generation, record, load: None, host: HostRecord::default(), unanswered: 0, silence: None }
    }

    /// Starts or extends the exponential backoff after a lease timeout.
    pub(super) fn back_off(&mut self, now: Now, mover: Mover) {
        // Do not extend a backoff that is still running, so that simultaneous timeouts count as one. A gateway requests
        // leases for all choices (`n` > 1) of a request at once, so one stall makes them all time out.
        if mover == Mover::Engine && self.silence.is_some_and(|silence| silence.until > now.mono) {
            return;
        }
        let times = self.silence.map_or(0, |silence| silence.times);
        let hold_ms = (INITIAL_BACKOFF_MS << times.min(16)).min(MAX_BACKOFF_MS);
        self.silence = Some(Backoff { times: times.saturating_add(1), until: now.mono.plus_ms(hold_ms) });
    }

    pub(super) fn capacity(&self) -> Capacity {
        match &self.load {
            Some(Load { record, .. }) => Capacity {
                active_sessions: record.active_sessions.saturating_add(self.unanswered),
                max_capacity: record.max_sessions.max(1),
                soft_fraction: record.soft_fraction,
            },
            None => Capacity { active_sessions: self.unanswered, max_capacity: 1, soft_fraction: 1.0 },
        }
    }

    /// Whether this host can take a KV cache of `model` from the local host, `own`. If `model` is `None`, the local
    /// host's model is used.
    pub(super) fn is_compatible(&self, own: &Own, model: Option<&ModelName>) -> bool {
        let models = model.or(own.model.as_ref()).zip(self.record.model.as_ref());
        self.record.compat == own.compat && models.is_none_or(|(wanted, served)| wanted == served)
    }

    /// Returns a refusal if this host cannot serve the request, whatever its path's health.
    pub(super) fn bar(&self, now: Now, own: &Own, demand: &Demand<'_>) -> Option<Verdict> {
        let plain = |code| Some(Verdict { code, observed: None, limit: None });
        let record = &self.record;
        if demand.exclude.contains(&record.node) {
            return plain(Reason::RejectedOverride);
        }
        if !self.is_compatible(own, demand.model) {
            return plain(Reason::RejectedIncompatible);
        }
        let Some(Load { record: load, .. }) = &self.load else {
            return plain(Reason::RejectedUnproven);
        };
        if load.draining {
            return plain(Reason::RejectedDraining);
        }
        if self.silence.is_some_and(|silence| silence.until > now.mono) {
            return plain(Reason::RejectedLeaseRefused);
        }
        if self.host.recovers(load.kv_bytes_free) {
            return plain(Reason::RejectedRecovering);
        }
        if load.kv_bytes_free < demand.kv_bytes {
            let observed = Some(load.kv_bytes_free as f64);
            let limit = Some(demand.kv_bytes as f64);
            return Some(Verdict { code: Reason::RejectedCapacity, observed, limit });
        }
        None
    }
}
