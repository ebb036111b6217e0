//! The inputs, outputs and errors of the policy core. They are journaled, so their names and contents must stay stable.

use std::sync::Arc;

use seam_types::api::RouteRequest;
use seam_types::model::{
    DecisionId, Generation, HostRecord, Lease, LeaseAsk, LeaseId, LeaseReply, LoadRecord, NodeName, NodeRecord,
    ObservedPath, PathSpec, PathsRecord, RequestId,
};
use serde::{Deserialize, Serialize};

use super::forecast::Forecast;
use super::overrides::{Override, OverrideTarget};
use super::record::DecisionRecord;
use super::{PathFault, Settings};
use crate::health::PathReport;

/// An input from the core's caller (the I/O shell). `key` correlates a call with the output that answers it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Input {
    /// A peer is alive and has published its node record.
    Peer {
        /// The peer's incarnation.
        generation: Generation,
        /// The peer's node record.
        record: Arc<NodeRecord>,
    },
    /// A peer is gone; its records and leases are void.
    PeerGone {
        /// The peer.
        node: NodeName,
        /// The incarnation that is gone.
        generation: Generation,
    },
    /// A decode host's headroom.
    Load {
        /// The decode host.
        node: NodeName,
        /// The host's incarnation.
        generation: Generation,
        /// The load record.
        record: LoadRecord,
    },
    /// Another host's paths that are not healthy.
    Paths {
        /// The observing node.
        observer: NodeName,
        /// One chunk of its path reports.
        record: PathsRecord,
    },
    /// A report from this node's health core on one of its paths.
    Report(PathReport),
    /// A request asks for a path.
    Route {
        /// Correlates the response.
        key: u64,
        /// The caller's request id, or a generated one.
        request_id: RequestId,
        /// The routing request.
        request: RouteRequest,
        /// The caller's W3C trace context, carried into the record.
        traceparent: Option<Arc<str>>,
        /// The gateway's class and its offer of decode hosts; absent if the caller is not a gateway.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        forecast: Option<Arc<Forecast>>,
    },
    /// A decode host responded to a lease request, or was unreachable.
    LeaseAnswer {
        /// The lease request's number.
        ask: u64,
        /// The grant or refusal.
        reply: LeaseReply,
    },
    /// The caller wants to move bytes into a lease.
    TransferStart {
        /// Correlates the response.
        key: u64,
        /// The lease.
        lease: LeaseId,
        /// The size of the transfer.
        bytes: u64,
    },
    /// A transfer attempt failed, and the caller wants to retry on another path.
    TransferFailed {
        /// Correlates the response.
        key: u64,
        /// The lease of the failed attempt.
        lease: LeaseId,
        /// The error text, for the next decision record.
        detail: Arc<str>,
    },
    /// A transfer ended for good: delivered, or cancelled.
    TransferEnded {
        /// The lease of the last attempt.
        lease: LeaseId,
        /// Whether the bytes arrived.
        delivered: bool,
    },
    /// The caller releases a lease.
    Release {
        /// Correlates the response.
        key: u64,
        /// The lease.
        lease: LeaseId,
    },
    /// A decode host has renewed a lease.
    Renewed {
        /// The lease.
        lease: LeaseId,
        /// The new TTL, in milliseconds from this input.
        ttl_ms: u64,
    },
    /// The caller cancels a request.
    Cancel {
        /// Correlates the response.
        key: u64,
        /// The request.
        request_id: RequestId,
    },
    /// Sets an operator's override on a path or host, replacing any earlier one on that target.
    Override {
        /// Correlates the response.
        key: u64,
        /// The override.
        said: Override,
        /// The time until it expires, in milliseconds.
        ttl_ms: u64,
    },
    /// Removes an operator's override.
    Withdraw {
        /// Correlates the response.
        key: u64,
        /// The override's target.
        target: OverrideTarget,
    },
    /// New settings, in effect from the next decision.
    Configure(Box<Settings>),
    /// Time has passed.
    Tick,
    /// A transfer has waited for its source data. That time does not count against its budget.
    TransferWaited {
        /// The lease of the attempt.
        lease: LeaseId,
        /// The wait since the previous report, in milliseconds.
        ms: u64,
    },
    /// Like [`Input::Route`], but uses the least bad path if none is admissible, whatever the class specifies.
    Serve {
        /// Correlates the response.
        key: u64,
        /// The caller's request id.
        request_id: RequestId,
        /// The routing request.
        request: RouteRequest,
        /// The caller's W3C trace context, carried into the record.
        traceparent: Option<Arc<str>>,
        /// The gateway's class and its offer of decode hosts; absent if the caller is not a gateway.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        forecast: Option<Arc<Forecast>>,
    },
    /// A caller disconnected before it received the decision.
    Unheard {
        /// The lease in that decision.
        lease: LeaseId,
    },
    /// A host's status other than its headroom.
    Host {
        /// The host.
        node: NodeName,
        /// The host's incarnation.
        generation: Generation,
        /// The host record.
        record: HostRecord,
    },
    /// The paths from this node that have a fault which their own probes do not show.
    Faults {
        /// The kind of fault.
        fault: PathFault,
        /// Every path that has it now, with the best health that the fault allows.
        paths: Vec<ObservedPath>,
    },
}

/// A response or a command from the policy core to the shell.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Output {
    /// A decision was made. There is one for every attempt, and none for a dry run.
    Decided(Arc<DecisionRecord>),
    /// The response to [`Input::Route`].
    Answer {
        /// The key of the input.
        key: u64,
        /// The decision, or why there is none.
        result: Result<Arc<DecisionRecord>, RouteProblem>,
    },
    /// Request a lease from a decode host, and feed the response back as an input.
    Ask {
        /// The decode host.
        node: NodeName,
        /// The lease request; [`LeaseAsk::ask`] correlates the response.
        ask: LeaseAsk,
        /// The timeout, in milliseconds.
        timeout_ms: u64,
    },
    /// Ask a decode host to renew a lease, so that it outlasts its transfer.
    Renew {
        /// The lease.
        lease: LeaseId,
        /// The new TTL, in milliseconds from this output.
        ttl_ms: u64,
    },
    /// Release a lease at its decode host, whatever its state.
    GiveBack(LeaseId),
    /// Abandon a lease at its decode host, unless its bytes have arrived.
    GiveUp(LeaseId),
    /// The response to [`Input::TransferStart`] and [`Input::TransferFailed`].
    Plan {
        /// The key of the input.
        key: u64,
        /// The next attempt, or why there is none.
        result: Result<Plan, TransferProblem>,
    },
    /// Stop an attempt of a transfer.
    Stop {
        /// The transfer: the lease that it was started with.
        transfer: LeaseId,
        /// The lease that the attempt writes into.
        lease: LeaseId,
        /// Whether the request is cancelled; otherwise the attempt has failed.
        cancelled: bool,
    },
    /// An override has expired.
    OverrideEnded(OverrideTarget),
    /// The response to [`Input::Release`], [`Input::Cancel`], [`Input::Override`] and [`Input::Withdraw`].
    Done {
        /// The key of the input.
        key: u64,
        /// Whether anything changed.
        changed: bool,
    },
}

/// One attempt to move bytes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Plan {
    /// The request.
    pub request_id: RequestId,
    /// The decision that chose the path.
    pub decision: DecisionId,
    /// The lease to write into.
    pub lease: Lease,
    /// The path.
    pub path: PathSpec,
    /// How long this attempt may take, in milliseconds.
    pub deadline_ms: u64,
}

/// The reason that a request gets no decision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RouteProblem {
    /// The class does not exist.
    #[error("found {found:?}, allowed one of {known}")]
    UnknownWorkload {
        /// The requested class.
        found: String,
        /// The configured classes, separated by commas.
        known: String,
    },
    /// The size is out of range.
    #[error("found {found}, allowed 1 to {limit} bytes")]
    KvBytes {
        /// The requested size, in bytes.
        found: u64,
        /// The maximum, in bytes.
        limit: u64,
    },
    /// The transfer budget is out of range.
    #[error("found {found}, allowed 1 to {limit} ms")]
    TransferBudget {
        /// The requested budget, in milliseconds.
        found: u64,
        /// The maximum, in milliseconds.
        limit: u64,
    },
    /// A node can request leases only for its own paths.
    #[error("found {found}, allowed only this node; to query another source, set \"dry_run\": true")]
    ForeignSource {
        /// The requested source.
        found: NodeName,
    },
    /// The source is not a member.
    #[error("found {found}, but the mesh has no such member")]
    UnknownSource {
        /// The requested source.
        found: NodeName,
    },
    /// The request id was used for another request.
    #[error("request id {0} was already used for a request with a different body")]
    IdReused(RequestId),
    /// The request was cancelled.
    #[error("request {0} was cancelled")]
    Cancelled(RequestId),
    /// Too many requests are open, or too many callers are waiting for this one.
    #[error("too many open requests, or too many callers waiting for this request id (limit {limit}); retry later")]
    Full {
        /// The limit that was reached.
        limit: usize,
    },
}

impl RouteProblem {
    /// Returns the invalid field of the request, if the error is about one.
    #[must_use]
    pub fn field(&self) -> Option<&'static str> {
        match self {
            Self::UnknownWorkload { .. } => Some("workload"),
            Self::KvBytes { .. } => Some("kv_bytes"),
            Self::TransferBudget { .. } => Some("transfer_budget_ms"),
            Self::ForeignSource { .. } | Self::UnknownSource { .. } => Some("source"),
            Self::IdReused(_) | Self::Cancelled(_) | Self::Full { .. } => None,
        }
    }
}

/// The reason that a transfer is not started or not retried.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum TransferProblem {
    /// No such lease.
    #[error("lease {0} is not held by this node: it was never granted to this node, or ended long ago")]
    Unknown(LeaseId),
    /// The lease is in use, was used, or has ended.
    #[error("lease {lease} cannot be used: it {state}")]
    Ended {
        /// The lease.
        lease: LeaseId,
        /// The lease's state, as a phrase that follows "it".
        state: String,
    },
    /// The transfer is empty or larger than the lease.
    #[error("the blocks total {found} bytes, but lease {lease} allows 1 to {limit}")]
    Size {
        /// The lease.
        lease: LeaseId,
        /// The requested size, in bytes.
        found: u64,
        /// The granted size, in bytes.
        limit: u64,
    },
    /// No attempt, budget or admissible path is left.
    #[error("{0}")]
    Exhausted(String),
    /// The request was cancelled meanwhile.
    #[error("the request was cancelled")]
    Cancelled,
}
