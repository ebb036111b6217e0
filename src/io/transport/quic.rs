//! The QUIC backend: works on any network that carries UDP, with nothing to install.
//!
//! A rail is one endpoint. It keeps two connections to each peer, one for small probes and one for bulk data, so that
//! bulk data does not distort probe latency. Each probe is echoed on its own stream. A write is one stream: the
//! request, the blocks in order, then their hash. The response comes back on the same stream, early if it is a refusal.

mod load;
mod receive;
mod send;
mod wire;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use seam_types::model::NodeName;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

use super::dial::Dialer;
use super::{Backend, BoxFuture, Landing, PathError, Peer, Write, Written};
use crate::arena::Arena;
use crate::net::{Endpoint, EndpointCounters, EndpointOptions, NetError, NodeIdentity, Traffic};
use load::{LoadLog, ResponderLoad};

/// The maximum size of a small probe. Larger probes use the bulk connection, so that they do not delay small ones.
const SMALL_PROBE_BYTES: u32 = 64 * 1024;
/// The time that [`Backend::close`] waits for its streams to end.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long [`Backend::close`] waits for incoming writes before it closes the connections, so that the sender of a
/// delivered write still gets its response.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Counters of the requests that a rail has served and refused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RailCounters {
    /// Probes echoed.
    pub probes: u64,
    /// Writes that landed and were verified.
    pub landed: u64,
    /// The total size of those writes.
    pub landed_bytes: u64,
    /// Requests refused with a reason.
    pub refused: u64,
    /// Streams that were cancelled, timed out or broke.
    pub broken: u64,
    /// Streams that carried no request.
    pub malformed: u64,
}

#[derive(Default)]
struct Counters {
    probes: AtomicU64,
    landed: AtomicU64,
    landed_bytes: AtomicU64,
    /// Payload bytes received, whatever the outcome of their write.
    received_bytes: AtomicU64,
    refused: AtomicU64,
    broken: AtomicU64,
    malformed: AtomicU64,
}

/// State shared by the sending and receiving sides.
struct Shared {
    arena: Arc<Arena>,
    landing: Arc<dyn Landing>,
    counters: Counters,
    load: LoadLog,
    /// One token per incoming write, held until its sender has acknowledged the response.
    writes: TaskTracker,
}

/// A QUIC rail, which sends probes and writes to peers and serves theirs.
pub struct QuicRail {
    endpoint: Endpoint,
    dialer: Dialer,
    shared: Arc<Shared>,
    tasks: TaskTracker,
}

impl QuicRail {
    /// Listens on `bind` and starts serving. Writes land in `arena` at the extents that `landing` grants. Must be
    /// called within a tokio runtime.
    ///
    /// # Errors
    /// If the address cannot be bound or the identity is invalid.
    pub fn start(
        bind: SocketAddr,
        identity: &NodeIdentity,
        arena: Arc<Arena>,
        landing: Arc<dyn Landing>,
    ) -> Result<Self, NetError> {
        Self::start_with(bind, identity, EndpointOptions::default(), arena, landing)
    }

    /// Like [`start`](Self::start), but with an operator's options.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    pub fn start_with(
        bind: SocketAddr,
        identity: &NodeIdentity,
        options: EndpointOptions,
        arena: Arc<Arena>,
        landing: Arc<dyn Landing>,
    ) -> Result<Self, NetError> {
        Ok(Self::on_endpoint(Endpoint::bind_with(bind, identity, Traffic::Rail, options)?, arena, landing))
    }

    pub fn on_endpoint(endpoint: Endpoint, arena: Arc<Arena>, landing: Arc<dyn Landing>) -> Self {
        let counters = Counters::default();
        let load = LoadLog::default();
        let shared = Arc::new(Shared { arena, landing, counters, load, writes: TaskTracker::new() });
        let tasks = TaskTracker::new();
        tasks.spawn(receive::serve(endpoint.clone(), Arc::clone(&shared), tasks.clone()));
        Self { dialer: Dialer::new(endpoint.clone()), endpoint, shared, tasks }
    }

    /// Registers a callback that returns how long this process has been stalled since a given instant. The rail uses it
    /// to answer load queries. Only the first registration takes effect.
    pub fn report_stalls(&self, stalled_since: impl Fn(Instant) -> Duration + Send + Sync + 'static) {
        let _ = self.shared.load.stalled_since.set(Box::new(stalled_since));
    }

    /// Queries a peer's load since `start`. `None` on a timeout, or if the peer's version lacks the query.
    pub async fn load_of(&self, peer: &Peer, start: Instant, deadline: Duration) -> Option<ResponderLoad> {
        load::query(&self.dialer, peer, start, deadline).await
    }

    /// The listen address.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.endpoint.local_addr()
    }

    /// The QUIC endpoint, for operations on all of its connections.
    #[must_use]
    pub fn endpoint(&self) -> Endpoint {
        self.endpoint.clone()
    }

    /// Counters of incoming connections.
    #[must_use]
    pub fn connections(&self) -> EndpointCounters {
        self.endpoint.counters()
    }

    /// Counters of the requests served and refused.
    #[must_use]
    pub fn counters(&self) -> RailCounters {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let Counters { probes, landed, landed_bytes, refused, broken, malformed, .. } = &self.shared.counters;
        RailCounters {
            probes: load(probes),
            landed: load(landed),
            landed_bytes: load(landed_bytes),
            refused: load(refused),
            broken: load(broken),
            malformed: load(malformed),
        }
    }
}

impl Drop for QuicRail {
    fn drop(&mut self) {
        self.endpoint.close_now();
    }
}

impl Backend for QuicRail {
    fn address(&self) -> String {
        self.local_addr().to_string()
    }

    fn probe<'a>(
        &'a self,
        peer: &'a Peer,
        payload_bytes: u32,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<Duration, PathError>> {
        Box::pin(send::probe(&self.dialer, peer, payload_bytes, deadline))
    }

    fn write<'a>(&'a self, peer: &'a Peer, write: Write) -> BoxFuture<'a, Result<Written, PathError>> {
        Box::pin(send::write(&self.dialer, &self.shared.arena, peer, write))
    }

    fn refusals(&self) -> Vec<(&'static str, u64)> {
        let streams = self.counters();
        let connections = self.connections();
        vec![
            ("refused", streams.refused),
            ("broken", streams.broken),
            ("malformed", streams.malformed),
            ("connection_refused", connections.refused),
            ("connection_failed", connections.failed),
        ]
    }

    fn forget(&self, node: &NodeName) {
        self.dialer.forget(node);
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.shared.writes.close();
            // Give incoming writes a moment to finish. Any that take longer fail when their connection closes.
            let _ = tokio::time::timeout(RESPONSE_TIMEOUT, self.shared.writes.wait()).await;
            self.dialer.clear();
            self.endpoint.close().await;
            self.tasks.close();
            if tokio::time::timeout(CLOSE_TIMEOUT, self.tasks.wait()).await.is_err() {
                tracing::warn!(streams = self.tasks.len(), "rail closed while streams still wait for the ledger");
            }
        })
    }
}
