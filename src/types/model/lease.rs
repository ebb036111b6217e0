//! Leases, and the RPCs by which a prefill host obtains them from a decode host before a KV transfer.

use serde::{Deserialize, Serialize};

use super::reason::coded;
use super::{Generation, LeaseId, ModelName, NodeName, RequestId};

/// Arena memory is handed out in pages of this many bytes.
pub const PAGE_BYTES: u64 = 64 * 1024;

coded!(
    /// The component that moves the KV bytes of a lease.
    Mover {
        /// Seam moves the bytes, from one arena to another.
        Seam = "seam",
        /// The engines move the bytes, and the lease serves as an admission token.
        Engine = "engine",
    }
);

#[allow(clippy::derivable_impls, reason = "the macro that makes the enum derives no default")]
impl Default for Mover {
    fn default() -> Self {
        Self::Seam
    }
}

/// A range of a decode host's arena, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Extent {
    /// First byte, counted from the arena's start.
    pub offset: u64,
    /// Length in bytes, above 0.
    pub bytes: u64,
}

impl Extent {
    /// Returns the offset of the first byte after the extent, or `None` on overflow.
    #[must_use]
    pub fn end(&self) -> Option<u64> {
        self.offset.checked_add(self.bytes)
    }
}

/// A lease request from a prefill host, for one session and its KV bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseAsk {
    /// The requesting node, authenticated by the network layer.
    pub holder: NodeName,
    /// The holder's incarnation.
    pub holder_generation: Generation,
    /// The number of this lease request within the holder's incarnation. It serves as an idempotency key.
    pub ask: u64,
    /// The client request that the lease is for.
    pub request_id: RequestId,
    /// The size of the transfer, at least 1.
    pub kv_bytes: u64,
    /// The time allowed for the bytes to arrive, in milliseconds.
    pub ttl_ms: u64,
    /// The model that the holder serves. A decode host that serves a different model refuses the lease.
    pub model: Option<ModelName>,
}

/// A decode host's grant of one session and its KV memory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The lease's id: the granting node, its incarnation and a sequence number.
    pub id: LeaseId,
    /// The requested size, in bytes.
    pub kv_bytes: u64,
    /// The arena ranges to write to, in order. They consist of whole pages, so their total size may exceed `kv_bytes`.
    pub extents: Vec<Extent>,
    /// The time allowed for the bytes to arrive, in milliseconds from the grant on the decode host's clock.
    pub ttl_ms: u64,
}

/// A decode host's current headroom, sent with a lease response.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Quote {
    /// Increases with every change of this host's headroom within an incarnation.
    pub revision: u64,
    /// Sessions in use, the one just granted included.
    pub active_sessions: u32,
    /// Maximum number of sessions.
    pub max_sessions: u32,
    /// KV bytes free for leases.
    pub kv_bytes_free: u64,
    /// Bytes leased and not yet delivered.
    pub inbound_bytes: u64,
    /// The engine's time per output token in milliseconds, where known.
    pub token_time_ms: Option<f64>,
}

coded!(
    /// The reason that a lease is refused.
    LeaseRefusal {
        /// No session free.
        Sessions = "sessions",
        /// Not enough KV bytes free.
        KvBytes = "kv_bytes",
        /// The requested size is 0, or larger than the arena.
        Size = "size",
        /// The host is draining.
        Draining = "draining",
        /// The host serves a different model.
        Model = "model",
        /// The caller is not the holder named in the request.
        NotHolder = "not_holder",
        /// The host is not a decode host.
        NotDecode = "not_decode",
        /// Too many leases, or too many lease requests queued.
        Overloaded = "overloaded",
        /// The host was unreachable, or the request timed out.
        Unreachable = "unreachable",
        /// The host restarted, and leases of its previous incarnation may still be in use.
        Recovering = "recovering",
    }
);

/// The response to a [`LeaseAsk`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum LeaseReply {
    /// The lease was granted.
    Granted {
        /// The grant.
        lease: Lease,
        /// The host's headroom after the grant.
        quote: Quote,
    },
    /// The lease was refused.
    Refused {
        /// The reason.
        refusal: LeaseRefusal,
        /// The headroom, if the host sent it.
        quote: Option<Quote>,
    },
}

/// An RPC to another agent's ledger, sent on a stream of the mesh endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseCall {
    /// Requests a lease.
    Ask(LeaseAsk),
    /// Releases a lease; the holder has no write in flight.
    Release(LeaseId),
    /// Extends a lease.
    Renew {
        /// The lease.
        lease: LeaseId,
        /// The new TTL, in milliseconds from this call.
        ttl_ms: u64,
    },
    /// Abandons a lease when the holder does not know whether its bytes arrived. If the bytes were delivered, the
    /// decode engine owns the session. Otherwise the lease becomes void.
    GiveUp(LeaseId),
}

impl LeaseCall {
    /// Returns the RPC's name for logs.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Ask(_) => "ask",
            Self::Release(_) => "release",
            Self::Renew { .. } => "renew",
            Self::GiveUp(_) => "give_up",
        }
    }
}

/// The response to a [`LeaseCall`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum LeaseCallReply {
    /// The response to [`LeaseCall::Ask`].
    Lease(LeaseReply),
    /// The response to the other calls: whether the lease was known and could still be changed.
    Changed(bool),
}
