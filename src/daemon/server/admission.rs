//! The limit on a server's connections.
//!
//! An idle connection costs its client nothing. So when few connection slots are left, each connection is asked to
//! close as soon as it has no request in flight. This keeps one client from locking others out by holding connections
//! open.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::state::ServerState;

/// The time that a new connection has to send its first request, even if few slots are left.
const MIN_LIFETIME: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct Admission {
    permits: Arc<Semaphore>,
    server: Arc<ServerState>,
    /// The token that asks connections to close. It is cancelled and replaced when few slots are left. Shutdown cancels
    /// it too.
    recall: Arc<Mutex<CancellationToken>>,
    /// The `queue` label under which rejected and recalled connections are counted.
    pub(super) queue: &'static str,
}

/// The slot that one connection, or one HTTP/2 request, occupies in the connection limit.
pub(super) struct Place {
    _permit: OwnedSemaphorePermit,
    /// Asks this connection to close. Each connection has its own child token, because every poll locks the token.
    recall: CancellationToken,
    since: Instant,
}

impl Admission {
    pub(super) fn new(server: Arc<ServerState>, queue: &'static str) -> Self {
        let recall = Arc::new(Mutex::new(server.closing.child_token()));
        Self { permits: Arc::new(Semaphore::new(server.limits.connections)), server, recall, queue }
    }

    /// Takes a slot, or counts a rejection if none is free.
    pub(super) fn admit(&self) -> Option<Place> {
        let permit = Arc::clone(&self.permits).try_acquire_owned().ok();
        let mut recall = self.recall.lock().unwrap_or_else(PoisonError::into_inner);
        let place = permit.map(|_permit| Place { _permit, recall: recall.child_token(), since: Instant::now() });
        if self.permits.available_permits() < self.server.limits.connections / 16 {
            std::mem::replace(&mut *recall, self.server.closing.child_token()).cancel();
        }
        if place.is_none() {
            self.server.metrics.dropped(self.queue);
        }
        place
    }

    /// Resolves when a connection should close after its current requests, because slots are running out or the server
    /// is shutting down.
    pub(super) async fn recalled(&self, place: &Place) {
        place.recall.cancelled().await;
        let is_old_enough = sleep_until(place.since + MIN_LIFETIME);
        if Box::pin(self.server.closing.run_until_cancelled(is_old_enough)).await.is_some() {
            self.server.metrics.dropped(self.queue);
        }
    }
}
