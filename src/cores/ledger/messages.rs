//! The inputs, outputs and errors of the ledger core. They are journaled, so their names and contents must stay stable.

use seam_types::model::{
    Extent, Generation, LeaseCall, LeaseCallReply, LeaseId, LoadRecord, NodeName, RequestId, coded,
};
use serde::{Deserialize, Serialize};

use super::{EngineWord, Settings};

/// An input from the core's caller (the I/O shell). `key` correlates a call with the output that answers it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Input {
    /// An RPC from another agent; the network layer has authenticated `from`.
    Call {
        /// Correlates the response.
        key: u64,
        /// The caller.
        from: NodeName,
        /// The RPC.
        call: LeaseCall,
    },
    /// A transport backend asks to write `bytes` from `sender` into a lease.
    Open {
        /// Correlates the response.
        key: u64,
        /// The lease.
        lease: LeaseId,
        /// The sending node.
        sender: NodeName,
        /// The size of the write.
        bytes: u64,
    },
    /// All bytes arrived and were verified.
    Delivered {
        /// Correlates the response.
        key: u64,
        /// The lease.
        lease: LeaseId,
        /// The number of bytes.
        bytes: u64,
        /// Their BLAKE3 hash, if that was the checksum.
        hash: Option<[u8; 32]>,
    },
    /// The stream that wrote into a lease is closed, so no more of its writes can arrive.
    Quiet {
        /// The lease.
        lease: LeaseId,
    },
    /// This host's own engine or operator ends a lease.
    EngineRelease {
        /// Correlates the response.
        key: u64,
        /// The lease.
        lease: LeaseId,
    },
    /// A status report from this host's own engine.
    Engine {
        /// Correlates the response.
        key: u64,
        /// The engine's status.
        word: EngineWord,
    },
    /// Starts (true) or stops (false) draining.
    Drain(bool),
    /// New settings. Only `max_sessions`, `soft_fraction`, `kv_bytes` and `fence_max_ms` are applied.
    Configure(Box<Settings>),
    /// An earlier incarnation of this host exited with leases outstanding. If sent, this must be the first input.
    Recover(LongestLease),
    /// A holder is down or has restarted: the leases of its incarnations up to `generation` are void.
    HolderDown {
        /// The holder.
        node: NodeName,
        /// The last incarnation that is gone.
        generation: Generation,
    },
    /// Time has passed.
    Tick,
    /// The requests of these leases have reached this host's engine, which fetches their bytes itself. The leases stop
    /// expiring.
    Begun(Vec<LeaseId>),
    /// A polled engine status. It includes the requests of these leases, which began before the poll, so the leases are
    /// freed.
    Read {
        /// The engine's status.
        word: EngineWord,
        /// The leases.
        contained: Vec<LeaseId>,
    },
}

/// A response or an event from the ledger.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Output {
    /// The response to [`Input::Call`], [`Input::EngineRelease`] and [`Input::Engine`].
    Reply {
        /// The key of the input.
        key: u64,
        /// The response.
        reply: LeaseCallReply,
    },
    /// The response to [`Input::Open`]: the extents to write to.
    Opened {
        /// The key of the input.
        key: u64,
        /// The lease.
        lease: LeaseId,
        /// The extents, or why not.
        result: Result<Vec<Extent>, OpenRefusal>,
    },
    /// The response to [`Input::Delivered`].
    Accepted {
        /// The key of the input.
        key: u64,
        /// The delivery, or why it was rejected.
        result: Result<Arrived, OpenRefusal>,
    },
    /// A lease changed its stage.
    Staged {
        /// The lease.
        lease: LeaseId,
        /// The previous stage; `None` for a new lease.
        from: Option<Stage>,
        /// The new stage; `None` for a freed lease.
        to: Option<Stage>,
    },
    /// The maximum lease duration has grown. The shell must persist it for the next incarnation before it handles any
    /// later output.
    Longest(LongestLease),
    /// A load record to publish to the mesh.
    Load(LoadRecord),
}

/// The maximum duration of one incarnation's leases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LongestLease {
    /// An upper bound of their TTL, in milliseconds.
    pub ttl_ms: u64,
    /// The fence time after the TTL, in milliseconds; 0 if unknown.
    pub fence_max_ms: u64,
}

/// A delivered transfer, as reported to the decode engine.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Arrived {
    /// The request.
    pub request_id: RequestId,
    /// The sending node.
    pub source: NodeName,
    /// The location of the bytes in the arena, in order.
    pub extents: Vec<Extent>,
}

coded!(
    /// The state of a lease.
    Stage {
        /// Waiting for its bytes.
        Granted = "granted",
        /// The bytes have arrived; the engine owns the session.
        Delivered = "delivered",
        /// Void, but a late write could still arrive.
        Fenced = "fenced",
    }
);

/// The reason that a write into a lease is refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum OpenRefusal {
    /// Never granted, or long freed.
    #[error("lease {0} is unknown to this host: it was never granted, was released, or has expired")]
    Unknown(LeaseId),
    /// Held by another node.
    #[error("lease {0} is held by another node")]
    NotHolder(LeaseId),
    /// Not waiting for bytes.
    #[error("lease {lease} is already {stage}, and accepts no more data")]
    Stage {
        /// The lease.
        lease: LeaseId,
        /// The lease's state.
        stage: Stage,
    },
    /// Another stream writes into it.
    #[error("another transfer is already writing into lease {0}")]
    Busy(LeaseId),
    /// The write is empty or larger than the lease.
    #[error("size of the write into lease {lease}: found {found} bytes, allowed 1 to {granted}")]
    Size {
        /// The lease.
        lease: LeaseId,
        /// The granted size, in bytes.
        granted: u64,
        /// The size of the write, in bytes.
        found: u64,
    },
}
