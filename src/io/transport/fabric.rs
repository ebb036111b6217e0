//! Rails whose payload is moved by a library that writes directly into a peer's memory (verbs, NIXL, UCX). Such a
//! direct write is called a put. This module defines the traits that the libraries implement, and the rail built on
//! them.
//!
//! ```text
//! sender                      QUIC                     receiver
//! link: greet ──────────── session: hello ───────────▶ welcome: entry
//!       connect ◀───────── connection data ───────────
//! write ──────────────────── offer a write ──────────▶ the ledger opens the lease
//!       ◀───────────── extents, and an arrival's number
//! put ═══════════════════ the library ═══════════════▶ arena
//!       ──────────── after each segment: bytes put ────▶ hash what the arena holds so far
//!       ─────────────────── hash of what was put ────▶ has it arrived? do the hashes match?
//!       ◀─────────────────────────────────── landed
//! ```
//!
//! Everything except the payload goes over the rail's own QUIC endpoint. That endpoint also authenticates the peer,
//! which none of the libraries does. A session lasts as long as its stream. A dead peer's put may still land after its
//! session has ended, unless the library can fence the peer by closing the receiving end of its link (the entry). If
//! the library cannot, and the sender has not confirmed the end of its put, the lease is reported as unfinished and
//! stays fenced until reuse is safe.

#[cfg(any(feature = "nixl", feature = "ucx", feature = "verbs"))]
mod arrivals;
mod rail;
mod receive;
#[cfg(any(feature = "nixl", feature = "ucx", feature = "verbs"))]
pub(crate) mod scratch;
mod send;
mod target;
mod verify;
mod wire;

use std::sync::Arc;
use std::time::Duration;

use seam_types::model::NodeName;
use tokio_util::sync::CancellationToken;

use super::BoxFuture;
#[cfg(any(feature = "nixl", feature = "ucx", feature = "verbs"))]
pub(super) use arrivals::Arrivals;
pub use rail::FabricRail;

/// The maximum size of a handshake message (a greeting or a welcome), in bytes.
pub(crate) const MAX_GREETING: usize = 64 * 1024;

/// The size in bytes of the scratch memory, which is registered in addition to the arena and used only for probes. This
/// host's probes read from one half of it, and peers' probes write to the other half.
pub const SCRATCH_BYTES: u64 = 2 * 1024 * 1024;

/// A library's error, classified by what it means for the path.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FabricError {
    /// The peer or the network is down.
    #[error("{0}")]
    PeerGone(String),
    /// The operation timed out.
    #[error("timed out")]
    TimedOut,
    /// A remote access violation: a wrong key, or an address outside the peer's registered memory.
    #[error("{0}")]
    Protection(String),
    /// The two sides' libraries are incompatible.
    #[error("{0}")]
    Skew(String),
    /// The caller cancelled it.
    #[error("cancelled")]
    Cancelled,
    /// This host is at fault.
    #[error("{0}")]
    Local(String),
}

/// A range of the local arena and its destination in the peer's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Piece {
    /// The offset in the local arena.
    pub local: u64,
    /// The offset in the peer's arena.
    pub remote: u64,
    /// The length; at least 1.
    pub bytes: u64,
}

/// The result of a put.
#[derive(Debug)]
pub struct Put {
    /// Whether the bytes are in the peer's memory.
    pub result: Result<(), FabricError>,
    /// No further byte of the put can land. Always true after success.
    pub over: bool,
}

#[cfg(any(feature = "nixl", feature = "ucx", feature = "verbs"))]
impl Put {
    /// Returns a failed put if any piece lies outside a peer's arena of `arena_bytes`.
    pub fn outside(pieces: &[Piece], arena_bytes: u64) -> Option<Self> {
        let is_outside = |piece: &&Piece| piece.remote.checked_add(piece.bytes).is_none_or(|end| end > arena_bytes);
        let piece = pieces.iter().find(is_outside)?;
        let detail = format!("{} bytes at offset {} are outside the peer's arena", piece.bytes, piece.remote);
        Some(Self { result: Err(FabricError::Protection(detail)), over: true })
    }
}

/// A library, with this host's arena registered in it.
pub trait Fabric: Send + Sync + 'static {
    /// The library's name and version, for display.
    fn name(&self) -> String;

    /// Starts the handshake of a link to a peer.
    fn greet<'a>(&'a self, peer: &'a NodeName) -> BoxFuture<'a, Result<Greeting, FabricError>>;

    /// Accepts a peer's greeting and creates the receiving end of its link.
    fn welcome<'a>(&'a self, peer: &'a NodeName, greeting: Vec<u8>) -> BoxFuture<'a, Result<Welcome, FabricError>>;

    /// The device's error counters since start. The names are a small fixed set, each listed once.
    fn device_errors(&self) -> Vec<(&'static str, u64)> {
        Vec::new()
    }

    /// Releases all resources.
    fn close(&self) -> BoxFuture<'_, ()>;
}

/// The sender's half of the link handshake.
pub struct Greeting {
    /// Connection data for the peer, at most `MAX_GREETING` bytes.
    pub words: Vec<u8>,
    /// The pending link.
    pub opening: Box<dyn Opening>,
}

/// The receiver's half of the link handshake.
pub struct Welcome {
    /// Connection data for the peer, at most `MAX_GREETING` bytes.
    pub words: Vec<u8>,
    /// The receiving end for the peer's puts.
    pub entry: Arc<dyn Entry>,
}

/// A link that waits for the peer's welcome.
pub trait Opening: Send {
    /// Completes the link with the peer's welcome.
    fn connect(self: Box<Self>, welcome: Vec<u8>) -> BoxFuture<'static, Result<Arc<dyn Link>, FabricError>>;
}

/// The sending end of a link.
pub trait Link: Send + Sync {
    /// Writes the pieces into the peer's arena. If `number` is given, that number is then sent to the peer as an
    /// announcement, which signals that this put and all earlier ones are complete; `pieces` may be empty in that case.
    /// Each piece must lie within the local arena and within the extents that the peer sent. Returns soon after
    /// `cancel` or the deadline.
    fn put<'a>(
        &'a self,
        pieces: Vec<Piece>,
        number: Option<u64>,
        deadline: Duration,
        cancel: &'a CancellationToken,
    ) -> BoxFuture<'a, Put>;

    /// Puts one segment of the write with this `number`, and announces nothing. A write's segments should end in order.
    fn put_segment<'a>(
        &'a self,
        pieces: Vec<Piece>,
        _number: u64,
        deadline: Duration,
        cancel: &'a CancellationToken,
    ) -> BoxFuture<'a, Put> {
        self.put(pieces, None, deadline, cancel)
    }

    /// A hint that a put is about to follow, so that the library's thread can be awake by then.
    fn expect_put(&self) {}

    /// Puts `payload_bytes` into the peer's probe memory and waits for completion.
    fn probe(&self, payload_bytes: u32, deadline: Duration) -> BoxFuture<'_, Result<(), FabricError>>;

    /// Whether a large write may be divided into several puts that are in flight together.
    fn takes_segments(&self) -> bool {
        true
    }

    /// A possible cause to report with a timeout, such as a version mismatch.
    fn doubt(&self) -> Option<String> {
        None
    }

    /// Whether the link has failed permanently and must be replaced.
    fn is_over(&self) -> bool {
        false
    }
}

/// The receiving end of one peer's link.
pub trait Entry: Send + Sync {
    /// A hint that the peer is about to put, so that the library's thread can be awake by then.
    fn expect_put(&self) {}

    /// Resolves once the peer has announced `number`, and everything that it put before that is in the arena.
    fn arrived(&self, number: u64) -> BoxFuture<'_, ()>;

    /// Closes the entry. Returns true if none of the peer's puts can land afterwards.
    fn close(&self) -> BoxFuture<'_, bool>;
}
