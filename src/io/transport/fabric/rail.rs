//! The fabric backend: a QUIC endpoint for control messages and a library for the payload.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use seam_types::model::NodeName;
use tokio::sync::Semaphore;
use tokio_util::task::TaskTracker;

use super::Fabric;
use super::receive::{self, Session};
use super::send::{self, Outbound};
use crate::arena::Arena;
use crate::net::{Endpoint, EndpointOptions, NetError, NodeIdentity, Traffic};
use crate::transport::dial::Dialer;
use crate::transport::slots::Slots;
use crate::transport::{Backend, BoxFuture, Landing, PathError, Peer, Write, Written};

/// The maximum number of cached links; the least recently used is evicted.
const MAX_LINKS: usize = 1_024;
/// The maximum number of incoming sessions; further ones are refused.
pub(super) const MAX_SESSIONS: usize = 1_024;
/// The maximum number of sessions per peer. A peer needs only one, but may open a replacement before this side notices
/// that the old session has ended.
pub(super) const MAX_PEER_SESSIONS: usize = 8;
/// The maximum number of writes that are put in segments at one time. With more writes, each is verified while the
/// others move, and segments would only use up the library's limit on puts.
const MAX_SEGMENTED: usize = 4;
/// The time that [`Backend::close`] waits for the rail's tasks to end.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long [`Backend::close`] waits for the library to shut down, after it has waited for the rail's tasks. A library
/// can be slow to shut down if a peer is dead (2 s for UCX).
const LIBRARY_TIMEOUT: Duration = Duration::from_secs(4);

/// Counters of incoming writes and streams.
#[derive(Default)]
pub(super) struct Counters {
    /// Payload bytes received, whatever the outcome of their write.
    pub(super) received_bytes: AtomicU64,
    pub(super) landed: AtomicU64,
    pub(super) refused: AtomicU64,
    pub(super) broken: AtomicU64,
    pub(super) malformed: AtomicU64,
    /// Writes that ended while their bytes might still land.
    pub(super) fenced: AtomicU64,
}

/// State shared by the sending and receiving sides.
pub(super) struct Shared {
    pub(super) fabric: Arc<dyn Fabric>,
    pub(super) arena: Arc<Arena>,
    pub(super) landing: Arc<dyn Landing>,
    pub(super) counters: Counters,
    pub(super) dialer: Dialer,
    pub(super) links: Slots<(NodeName, String), Arc<Outbound>>,
    pub(super) segmented: Semaphore,
    sessions: Mutex<HashMap<u64, Arc<Session>>>,
    next: AtomicU64,
    pub(super) tasks: TaskTracker,
}

impl Shared {
    /// Returns a number that is unique on this rail.
    pub(super) fn number(&self) -> u64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn sessions(&self) -> MutexGuard<'_, HashMap<u64, Arc<Session>>> {
        // No update can panic halfway, so a poisoned lock is safe to use.
        self.sessions.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A rail whose payload goes through a library and whose control messages go over QUIC.
pub struct FabricRail {
    endpoint: Endpoint,
    shared: Arc<Shared>,
}

impl FabricRail {
    /// Listens on `bind` and starts serving. Puts land in `arena`, which must be registered with `fabric`, at the
    /// extents that `landing` grants. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// If the address cannot be bound or the identity is invalid.
    pub fn start(
        bind: SocketAddr,
        identity: &NodeIdentity,
        options: EndpointOptions,
        fabric: Arc<dyn Fabric>,
        arena: Arc<Arena>,
        landing: Arc<dyn Landing>,
    ) -> Result<Self, NetError> {
        Ok(Self::on_endpoint(Endpoint::bind_with(bind, identity, Traffic::Fabric, options)?, fabric, arena, landing))
    }

    pub fn on_endpoint(
        endpoint: Endpoint,
        fabric: Arc<dyn Fabric>,
        arena: Arc<Arena>,
        landing: Arc<dyn Landing>,
    ) -> Self {
        let shared = Arc::new(Shared {
            fabric,
            arena,
            landing,
            counters: Counters::default(),
            dialer: Dialer::new(endpoint.clone()),
            links: Slots::new(MAX_LINKS),
            segmented: Semaphore::new(MAX_SEGMENTED),
            sessions: Mutex::default(),
            next: AtomicU64::new(1),
            tasks: TaskTracker::new(),
        });
        shared.tasks.spawn(receive::serve(endpoint.clone(), Arc::clone(&shared)));
        Self { endpoint, shared }
    }

    /// The QUIC endpoint, for operations on all of its connections.
    #[must_use]
    pub fn endpoint(&self) -> Endpoint {
        self.endpoint.clone()
    }

    /// The listen address.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.endpoint.local_addr()
    }
}

impl Drop for FabricRail {
    fn drop(&mut self) {
        self.endpoint.close_now();
    }
}

impl Backend for FabricRail {
    fn address(&self) -> String {
        self.local_addr().to_string()
    }

    fn probe<'a>(
        &'a self,
        peer: &'a Peer,
        payload_bytes: u32,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<Duration, PathError>> {
        Box::pin(send::probe(&self.shared, peer, payload_bytes, deadline))
    }

    fn write<'a>(&'a self, peer: &'a Peer, write: Write) -> BoxFuture<'a, Result<Written, PathError>> {
        Box::pin(send::write(&self.shared, peer, write))
    }

    fn refusals(&self) -> Vec<(&'static str, u64)> {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let counters = &self.shared.counters;
        let connections = self.endpoint.counters();
        vec![
            ("refused", load(&counters.refused)),
            ("broken", load(&counters.broken)),
            ("malformed", load(&counters.malformed)),
            ("fenced", load(&counters.fenced)),
            ("connection_refused", connections.refused),
            ("connection_failed", connections.failed),
        ]
    }

    fn device_errors(&self) -> Vec<(&'static str, u64)> {
        self.shared.fabric.device_errors()
    }

    fn forget(&self, node: &NodeName) {
        self.shared.links.forget(|(peer, _)| peer == node);
        self.shared.dialer.forget(node);
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.shared.links.clear();
            self.shared.dialer.clear();
            self.endpoint.close().await;
            self.shared.tasks.close();
            if tokio::time::timeout(CLOSE_TIMEOUT, self.shared.tasks.wait()).await.is_err() {
                tracing::warn!(left = self.shared.tasks.len(), "rail closed with tasks still running");
            }
            close(&*self.shared.fabric, &self.address()).await;
        })
    }
}

/// Closes the library, abandoning it if that times out.
async fn close(fabric: &dyn Fabric, rail: &str) {
    if tokio::time::timeout(LIBRARY_TIMEOUT, fabric.close()).await.is_err() {
        let library = fabric.name();
        tracing::warn!(rail, library, "library shutdown failed: timed out; abandoning its thread");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::fabric::{FabricError, Greeting, Welcome};

    struct Hangs;

    impl Fabric for Hangs {
        fn name(&self) -> String {
            "one that hangs".to_owned()
        }

        fn greet<'a>(&'a self, _: &'a NodeName) -> BoxFuture<'a, Result<Greeting, FabricError>> {
            Box::pin(std::future::pending())
        }

        fn welcome<'a>(&'a self, _: &'a NodeName, _: Vec<u8>) -> BoxFuture<'a, Result<Welcome, FabricError>> {
            Box::pin(std::future::pending())
        }

        fn close(&self) -> BoxFuture<'_, ()> {
            Box::pin(std::future::pending())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_library_that_hangs_on_close_is_abandoned() {
        let begun = tokio::time::Instant::now();
        close(&Hangs, "127.0.0.1:7982").await;
        assert!(begun.elapsed() >= LIBRARY_TIMEOUT);
    }
}
