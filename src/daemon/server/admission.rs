//! The limit on a server's connections.
//!
//! An idle connection costs its client nothing. So when few connection slots are left, each connection is asked to
//! close as soon as it has no request in flight. This keeps one client from locking others out by holding connections
//! open.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::state::ServerState;

/// The time that a new connection has to send its first request, even if few slots are left.
const MIN_LIFETIME: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct Admission {
    /// The number of slots in use.
    taken: Arc<AtomicUsize>,
    server: Arc<ServerState>,
    /// The token that asks connections to close. It is cancelled and replaced when few slots are left. Shutdown cancels
    /// it too.
    recall: Arc<Mutex<CancellationToken>>,
    /// The `queue` label under which rejected and recalled connections are counted.
    pub(super) queue: &'static str,
}

/// The slot that one connection, or one HTTP/2 request, occupies in the connection limit.
pub(super) struct Place {
    taken: Arc<AtomicUsize>,
    /// Asks this connection to close. Each connection has its own child token, because every poll locks the token.
    recall: CancellationToken,
    since: Instant,
}

impl Drop for Place {
    fn drop(&mut self) {
        self.taken.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Admission {
    pub(super) fn new(server: Arc<ServerState>, queue: &'static str) -> Self {
        let recall = Arc::new(Mutex::new(server.closing.child_token()));
        Self { taken: Arc::default(), server, recall, queue }
    }

    /// Takes a slot, or counts a rejection if none is free.
    pub(super) fn admit(&self) -> Option<Place> {
        let limit = self.server.max_connections();
        // Slots are taken only under this lock, so the count cannot rise between the check and the increment.
        let mut recall = self.recall.lock().unwrap_or_else(PoisonError::into_inner);
        let mut free = limit.saturating_sub(self.taken.load(Ordering::Relaxed));
        let mut place = None;
        if free > 0 {
            free -= 1;
            self.taken.fetch_add(1, Ordering::Relaxed);
            place = Some(Place { taken: self.taken.clone(), recall: recall.child_token(), since: Instant::now() });
        }
        if free < limit / 16 {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::Metrics;
    use crate::server::{Access, Limits};

    #[test]
    fn a_changed_limit_applies_to_the_next_connection() {
        let limits = Limits { connections: 64, ..Limits::default() };
        let server = ServerState::new(Arc::new(Metrics::new("reference", 1)), limits, Access::default());
        let admission = Admission::new(server.clone(), "gateway_connections");
        let mut places = Vec::from_iter((0..40).map(|_| admission.admit().unwrap()));
        assert!(!places[0].recall.is_cancelled());

        server.set_max_connections(32);
        assert!(admission.admit().is_none());
        assert!(places.iter().all(|place| place.recall.is_cancelled()));
        places.truncate(31);
        places.extend(std::iter::from_fn(|| admission.admit()));
        assert_eq!(places.len(), 32);

        server.set_max_connections(100);
        places.extend(std::iter::from_fn(|| admission.admit()));
        assert_eq!(places.len(), 100);
    }
}
