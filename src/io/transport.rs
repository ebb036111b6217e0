//! The interface that every transport backend implements, with one module per backend.
//!
//! A backend probes paths and moves KV bytes once a request has been routed; it makes no decisions. It puts a deadline
//! on every operation, classifies each error by what it means for the path, and writes only into extents that the
//! receiver's [`Landing`] has confirmed for the lease. Over QUIC, the receiver enforces those extents. With a library
//! that writes directly to remote memory, the receiver must trust every mesh member to stay within them.

mod blocks;
mod dial;
pub mod fabric;
#[cfg(any(feature = "nixl", feature = "ucx", feature = "verbs"))]
mod loader;
pub mod mock;
pub mod nixl;
pub mod quic;
mod slots;
#[cfg(any(feature = "nixl", feature = "ucx", feature = "verbs"))]
mod starting;
mod stream;
pub mod ucx;
pub mod verbs;
#[cfg(any(feature = "nixl", feature = "ucx", feature = "verbs"))]
mod waker;
#[cfg(any(feature = "nixl", feature = "ucx"))]
mod worker;

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use seam_cores::host::transfers::Ended;
use seam_types::model::{Checksum, Extent, LeaseId, NodeName};

pub use blocks::{Blocks, Feed};

/// The largest probe, in bytes.
pub(crate) const MAX_PROBE_BYTES: u32 = 16 * 1024 * 1024;

fn check_probe(payload_bytes: u32) -> Result<(), PathError> {
    match payload_bytes {
        0..=MAX_PROBE_BYTES => Ok(()),
        _ => {
            Err(PathError::Local(format!("probe size: found {payload_bytes} bytes, allowed at most {MAX_PROBE_BYTES}")))
        }
    }
}

/// A boxed future, so that backends can be chosen at run time.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The remote end of a path.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Peer {
    /// The expected node, checked against the peer's certificate.
    pub node: NodeName,
    /// Its address, in the backend's own format.
    pub address: String,
}

/// A failed operation, classified by what it means for the path.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PathError {
    /// No response arrived before the deadline. Counts as lost.
    #[error("timeout: no response from {peer} within {limit_ms} ms{}", doubt.as_ref().map(|doubt| format!("; {doubt}")).unwrap_or_default())]
    TimedOut {
        /// The remote node.
        peer: NodeName,
        /// The deadline in milliseconds.
        limit_ms: u64,
        /// A possible cause, such as a library version mismatch.
        doubt: Option<String>,
    },
    /// The peer is unreachable or has disconnected. Counts as failed.
    #[error("{peer} is gone: {detail}")]
    PeerGone {
        /// The remote node.
        peer: NodeName,
        /// The transport's error message.
        detail: String,
    },
    /// The peer refused the request, which is not the path's fault.
    #[error("{peer} refused: {detail}")]
    Refused {
        /// The remote node.
        peer: NodeName,
        /// The peer's reason.
        detail: String,
    },
    /// The received bytes differ from those sent. Counts as failed.
    #[error("{peer} received corrupt data")]
    Corrupt {
        /// The remote node.
        peer: NodeName,
    },
    /// This host is at fault (memory, file descriptors, arguments). Never used as a sample of the path.
    #[error("local fault: {0}")]
    Local(String),
}

/// Maps the result of an operation on a path to its outcome code.
pub fn ended<T>(result: &Result<T, PathError>) -> Ended {
    match result {
        Ok(_) => Ended::Landed,
        Err(PathError::TimedOut { .. }) => Ended::TimedOut,
        Err(PathError::PeerGone { .. }) => Ended::PeerGone,
        Err(PathError::Refused { .. }) => Ended::Refused,
        Err(PathError::Corrupt { .. }) => Ended::Corrupt,
        Err(PathError::Local(_)) => Ended::Local,
    }
}

/// One transfer: blocks of the local arena, in order, into one lease.
#[derive(Clone, Debug)]
pub struct Write {
    /// The lease to write into.
    pub lease: LeaseId,
    /// Blocks of the local arena, checked against its size.
    pub blocks: Blocks,
    /// The checksum to verify them with, if the peer knows it.
    pub checksum: Checksum,
    /// The time allowed, excluding time spent waiting for the source.
    pub deadline: Duration,
}

/// The measurements of a completed transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Written {
    /// Bytes moved.
    pub bytes: u64,
    /// The BLAKE3 hash of the bytes, if that was the checksum.
    pub hash: Option<[u8; 32]>,
    /// The time from the first byte sent to the peer's confirmation, excluding idle time spent waiting for the source.
    pub elapsed: Duration,
    /// The bytes of other writes that the peer received on the same rail during this write, or 0 if the backend cannot
    /// tell.
    pub shared_bytes: u64,
}

/// A transport that moves bytes between arenas.
///
/// Dropping a future of this trait cancels the operation: no byte is written after the peer has noticed, and the peer
/// then calls [`Landing::quiet`] for the lease.
pub trait Backend: Send + Sync + 'static {
    /// The listen address, in the backend's own format. Published in the node record unless another address is
    /// advertised.
    fn address(&self) -> String;

    /// Sends `payload_bytes` on the path and waits for the echo. The deadline includes connection setup; the returned
    /// time does not.
    fn probe<'a>(
        &'a self,
        peer: &'a Peer,
        payload_bytes: u32,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<Duration, PathError>>;

    /// Moves bytes into a lease and waits until the peer has verified them.
    fn write<'a>(&'a self, peer: &'a Peer, write: Write) -> BoxFuture<'a, Result<Written, PathError>>;

    /// Counts of refused or aborted requests by reason. The reasons are a small fixed set, each listed once.
    fn refusals(&self) -> Vec<(&'static str, u64)> {
        Vec::new()
    }

    /// The device's error counters since start. The names are a small fixed set, each listed once.
    fn device_errors(&self) -> Vec<(&'static str, u64)> {
        Vec::new()
    }

    /// Drops cached connections to a peer that has restarted or left. Operations in flight continue until they fail.
    fn forget(&self, node: &NodeName) {
        let _ = node;
    }

    /// Stops serving and closes every connection.
    fn close(&self) -> BoxFuture<'_, ()>;
}

impl<B: Backend + ?Sized> Backend for Arc<B> {
    fn forget(&self, node: &NodeName) {
        (**self).forget(node);
    }

    fn address(&self) -> String {
        (**self).address()
    }

    fn probe<'a>(
        &'a self,
        peer: &'a Peer,
        payload_bytes: u32,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<Duration, PathError>> {
        (**self).probe(peer, payload_bytes, deadline)
    }

    fn write<'a>(&'a self, peer: &'a Peer, write: Write) -> BoxFuture<'a, Result<Written, PathError>> {
        (**self).write(peer, write)
    }

    fn refusals(&self) -> Vec<(&'static str, u64)> {
        (**self).refusals()
    }

    fn device_errors(&self) -> Vec<(&'static str, u64)> {
        (**self).device_errors()
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        (**self).close()
    }
}

/// The receiver's ledger, as a backend sees it.
pub trait Landing: Send + Sync + 'static {
    /// Opens `lease` for a write of `bytes` by `sender` and returns the target extents, or a refusal message for the
    /// sender. Only the holder can open a lease, and only for one write at a time.
    fn open<'a>(
        &'a self,
        lease: &'a LeaseId,
        sender: &'a NodeName,
        bytes: u64,
    ) -> BoxFuture<'a, Result<Vec<Extent>, String>>;

    /// Reports that all bytes have landed and are verified. `hash` is their BLAKE3 hash, if that was the checksum. An
    /// `Err` means that the lease ended meanwhile, and the transfer must fail.
    fn delivered<'a>(
        &'a self,
        lease: &'a LeaseId,
        bytes: u64,
        hash: Option<[u8; 32]>,
    ) -> BoxFuture<'a, Result<(), String>>;

    /// Resolves once an open lease is voided (ended without a delivery). The backend must then stop writing into the
    /// lease and call [`quiet`](Self::quiet).
    fn voided<'a>(&'a self, lease: &'a LeaseId) -> BoxFuture<'a, ()> {
        let _ = lease;
        Box::pin(std::future::pending())
    }

    /// Reports that bytes may still land in an open lease, because its sender is gone and the transfer library cannot
    /// block that sender's writes. The pages must not be reused until no write can land. Called instead of
    /// [`quiet`](Self::quiet).
    fn unfinished<'a>(&'a self, lease: &'a LeaseId) -> BoxFuture<'a, ()>;

    /// Reports that the stream into `lease` is closed and none of its writes can still land. Called once per successful
    /// `open`, after any `delivered`, and before the sender is sent the outcome.
    fn quiet<'a>(&'a self, lease: &'a LeaseId) -> BoxFuture<'a, ()>;
}
