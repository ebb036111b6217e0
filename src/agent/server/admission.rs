//! The limit on a server's connections.
//!
//! An idle connection costs its client nothing. So when few places are left, each connection is asked to close as soon
//! as it has no request, and one client cannot keep others out by holding connections open.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::state::ServerState;

/// The time that a new connection has for its first request, however few places are left.
const MIN_LIFETIME: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct Admission {
    permits: Arc<Semaphore>,
    server: Arc<ServerState>,
    /// Cancelled, and replaced, when few places are left. Shutdown cancels it too.
    recall: Arc<Mutex<CancellationToken>>,
    /// The `queue` label under which rejected and recalled connections are counted.
    pub(super) queue: &'static str,
}

/// The place of one connection, or of one HTTP/2 request.
pub(super) struct Place {
    _permit: OwnedSemaphorePermit,
    /// A token of its own, because each poll of a connection locks it.
    recall: CancellationToken,
    since: Instant,
}

impl Admission {
    pub(super) fn new(server: Arc<ServerState>, queue: &'static str) -> Self {
        let recall = Arc::new(Mutex::new(server.closing.child_token()));
        Self { permits: Arc::new(Semaphore::new(server.limits.connections)), server, recall, queue }
    }

    /// Takes a place, or counts a rejection.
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

    /// Resolves when a connection is to close after its requests, for lack of places or because the server shuts down.
    pub(super) async fn recalled(&self, place: &Place) {
        place.recall.cancelled().await;
        let is_old_enough = sleep_until(place.since + MIN_LIFETIME);
        if Box::pin(self.server.closing.run_until_cancelled(is_old_enough)).await.is_some() {
            self.server.metrics.dropped(self.queue);
        }
    }
}
