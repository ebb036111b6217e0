//! The positional wire types. Running agents and stored journals depend on this exact field order, so tests pin their
//! bytes.
//!
//! When a model type gains a field or variant, do not add it here. The conversions will fail to compile, which forces
//! you to choose what to send and what to assume. Send the new data in a
//! [`HostRecord`](seam_types::model::HostRecord).

use seam_types::codec::Wire;
use seam_types::model::{
    self, LeaseId, ModelName, NodeName, PoolName, RailName, RequestId, RiskGroup, shorten_with_hash,
};
use serde::{Deserialize, Serialize};

use super::{MAX_RECORD, MAX_RUMOUR};

/// Defines a wire type with the same fields as a model type, and the conversions between them.
macro_rules! mirror {
    ($(#[$doc:meta])* $name:ident = $model:ident { $($field:ident: $type:ty $(= $each:ident)?),+ $(,)? }) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
        #[allow(missing_docs, reason = "as in the model")]
        pub struct $name { $(pub $field: $type),+ }

        impl From<model::$model> for $name {
            fn from(model: model::$model) -> Self {
                let model::$model { $($field),+ } = model;
                Self { $($field: mirror!(@ $field $($each)?)),+ }
            }
        }

        impl From<$name> for model::$model {
            fn from(wire: $name) -> Self {
                let $name { $($field),+ } = wire;
                Self { $($field: mirror!(@ $field $($each)?)),+ }
            }
        }
    };
    ($(#[$doc:meta])* enum $name:ident = $model:ident { $($variant:ident),+ $(,)? }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
        #[allow(missing_docs, reason = "as in the model")]
        pub enum $name { $($variant),+ }

        impl From<model::$model> for $name {
            fn from(model: model::$model) -> Self {
                match model { $(model::$model::$variant => Self::$variant),+ }
            }
        }

        impl From<$name> for model::$model {
            fn from(wire: $name) -> Self {
                match wire { $($name::$variant => Self::$variant),+ }
            }
        }
    };
    (@ $field:ident) => { $field.into() };
    (@ $field:ident each) => { $field.into_iter().map(Into::into).collect() };
}

mirror!(
    /// A node's role.
    enum Role = Role { Prefill, Decode, Router }
);

mirror!(
    /// A rail's transport backend.
    enum Backend = BackendKind { Quic, Mock, Nixl, Verbs, Ucx }
);

mirror!(
    /// A path's state.
    enum State = PathState { Healthy, Restored, DegradedUsable, DegradedRestricted, QuarantineCandidate, Quarantined }
);

mirror!(
    /// One network attachment.
    Rail = RailRecord { name: RailName, group: RailName, backend: Backend, address: String, bandwidth_gbps: f64 }
);

mirror!(
    /// A node's identity, roles and rails.
    Node = NodeRecord {
        node: NodeName,
        roles: Vec<Role> = each,
        pool: Option<PoolName>,
        model: Option<ModelName>,
        compat: Option<ModelName>,
        risk_group: Option<RiskGroup>,
        rails: Vec<Rail> = each,
        certificate: Vec<u8>,
    }
);

mirror!(
    /// A decode host's headroom.
    Load = LoadRecord {
        revision: u64,
        active_sessions: u32,
        max_sessions: u32,
        soft_fraction: f64,
        kv_bytes_free: u64,
        inbound_bytes: u64,
        token_time_ms: Option<f64>,
        draining: bool,
    }
);

mirror!(
    /// A path's name.
    Path = PathId { source: NodeName, destination: NodeName, rail: RailName, backend: Backend }
);

mirror!(
    /// A path's health.
    Health = PathHealth {
        state: State,
        gfs: f64,
        p99_latency_ms: f64,
        jitter_ms: f64,
        mean_drop_rate: f64,
        sample_count: u32,
        bandwidth_ratio: Option<f64>,
        failed_bytes: u64,
    }
);

mirror!(
    /// One path that is not healthy.
    Observed = ObservedPath { path: Path, health: Health }
);

mirror!(
    /// One chunk of an observer's paths that are not healthy.
    Paths = PathsRecord { chunk: u16, paths: Vec<Observed> = each }
);

mirror!(
    /// A range of an arena.
    Extent = Extent { offset: u64, bytes: u64 }
);

/// Maximum length of a request id inside a call.
pub const MAX_REQUEST: usize = 128;

/// A request id, shortened with a hash if it is longer than [`MAX_REQUEST`]. The full id is then appended after the
/// encoded call.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Request(RequestId);

impl From<RequestId> for Request {
    fn from(name: RequestId) -> Self {
        // The shortened form uses only characters that are valid in an id.
        Self(RequestId::new(&shorten_with_hash(name.as_str(), MAX_REQUEST)).unwrap_or(name))
    }
}

impl From<Request> for RequestId {
    fn from(request: Request) -> Self {
        request.0
    }
}

mirror!(
    /// A lease request.
    Ask = LeaseAsk {
        holder: NodeName,
        holder_generation: u64,
        ask: u64,
        request_id: Request,
        kv_bytes: u64,
        ttl_ms: u64,
        model: Option<ModelName>,
    }
);

mirror!(
    /// A grant.
    Lease = Lease { id: LeaseId, kv_bytes: u64, extents: Vec<Extent> = each, ttl_ms: u64 }
);

mirror!(
    /// A host's headroom, sent with a lease response.
    Quote = Quote {
        revision: u64,
        active_sessions: u32,
        max_sessions: u32,
        kv_bytes_free: u64,
        inbound_bytes: u64,
        token_time_ms: Option<f64>,
    }
);

mirror!(
    /// The reason that a lease is refused.
    enum Refusal = LeaseRefusal {
        Sessions, KvBytes, Size, Draining, Model, NotHolder, NotDecode, Overloaded, Unreachable, Recovering,
    }
);

/// An RPC to another agent's ledger.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "as in the model")]
pub enum Call {
    Ask(Ask),
    Release(LeaseId),
    Renew { lease: LeaseId, ttl_ms: u64 },
    GiveUp(LeaseId),
}

/// The response to an [`Ask`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "as in the model")]
pub enum Reply {
    Granted { lease: Lease, quote: Quote },
    Refused { refusal: Refusal, quote: Option<Quote> },
}

/// The response to a [`Call`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "as in the model")]
pub enum CallReply {
    Lease(Reply),
    Changed(bool),
}

impl From<model::LeaseCall> for Call {
    fn from(call: model::LeaseCall) -> Self {
        match call {
            model::LeaseCall::Ask(ask) => Self::Ask(ask.into()),
            model::LeaseCall::Release(lease) => Self::Release(lease),
            model::LeaseCall::Renew { lease, ttl_ms } => Self::Renew { lease, ttl_ms },
            model::LeaseCall::GiveUp(lease) => Self::GiveUp(lease),
        }
    }
}

impl From<Call> for model::LeaseCall {
    fn from(call: Call) -> Self {
        match call {
            Call::Ask(ask) => Self::Ask(ask.into()),
            Call::Release(lease) => Self::Release(lease),
            Call::Renew { lease, ttl_ms } => Self::Renew { lease, ttl_ms },
            Call::GiveUp(lease) => Self::GiveUp(lease),
        }
    }
}

impl From<model::LeaseCallReply> for CallReply {
    fn from(reply: model::LeaseCallReply) -> Self {
        match reply {
            model::LeaseCallReply::Changed(changed) => Self::Changed(changed),
            model::LeaseCallReply::Lease(model::LeaseReply::Granted { lease, quote }) => {
                Self::Lease(Reply::Granted { lease: lease.into(), quote: quote.into() })
            }
            model::LeaseCallReply::Lease(model::LeaseReply::Refused { refusal, quote }) => {
                Self::Lease(Reply::Refused { refusal: refusal.into(), quote: quote.map(Into::into) })
            }
        }
    }
}

impl From<CallReply> for model::LeaseCallReply {
    fn from(reply: CallReply) -> Self {
        match reply {
            CallReply::Changed(changed) => Self::Changed(changed),
            CallReply::Lease(Reply::Granted { lease, quote }) => {
                Self::Lease(model::LeaseReply::Granted { lease: lease.into(), quote: quote.into() })
            }
            CallReply::Lease(Reply::Refused { refusal, quote }) => {
                Self::Lease(model::LeaseReply::Refused { refusal: refusal.into(), quote: quote.map(Into::into) })
            }
        }
    }
}

impl Wire for Node {
    const NAME: &'static str = "node record";
    const LIMIT: usize = MAX_RECORD;
}

impl Wire for Load {
    const NAME: &'static str = "load record";
    const LIMIT: usize = MAX_RUMOUR;
}

impl Wire for Paths {
    const NAME: &'static str = "paths record";
    const LIMIT: usize = MAX_RUMOUR;
}

impl Wire for Call {
    const NAME: &'static str = "lease call";
    const LIMIT: usize = 2 * 1024;
}

impl Wire for CallReply {
    const NAME: &'static str = "lease response";
    const LIMIT: usize = 256 * 1024;
}
