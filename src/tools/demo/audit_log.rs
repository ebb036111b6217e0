//! The audit log that the simulated engines and the gateway share: hashes written and read back, and the lifetime of
//! every lease.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use seam_types::model::{Lease, LeaseId, RequestId};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::audit::Held;

/// A BLAKE3 hash.
pub(crate) type Hash = [u8; 32];

/// Maximum error messages to keep.
const MAX_ERRORS: usize = 32;

/// The audit log of one run.
pub(crate) struct AuditLog {
    start: Instant,
    seed: u64,
    entries: Mutex<Entries>,
    changed: Notify,
}

#[derive(Default)]
struct Entries {
    written: BTreeMap<usize, Hash>,
    verified: BTreeMap<usize, bool>,
    held: BTreeMap<LeaseId, Held>,
    errors: Vec<String>,
}

impl AuditLog {
    /// Creates the log and starts its clock.
    pub(crate) fn new(seed: u64) -> Self {
        Self { start: Instant::now(), seed, entries: Mutex::default(), changed: Notify::new() }
    }

    /// Milliseconds since the start.
    pub(crate) fn now_ms(&self) -> f64 {
        self.start.elapsed().as_secs_f64() * 1_000.0
    }

    fn now_ns(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// The ID of the request at `index`.
    pub(crate) fn request_id(&self, index: usize) -> Option<RequestId> {
        RequestId::new(&format!("demo-{}-{index}", self.seed)).ok()
    }

    /// The index of the request with this ID.
    pub(crate) fn index(&self, id: &RequestId) -> Option<usize> {
        id.as_str().strip_prefix(&format!("demo-{}-", self.seed))?.parse().ok()
    }

    /// Records the hash of the bytes that the prefill engine wrote for a request.
    pub(crate) fn wrote(&self, index: usize, hash: Hash) {
        self.entries().written.insert(index, hash);
    }

    /// Records that a lease is held from now on.
    pub(crate) fn granted(&self, lease: &Lease) {
        let from_ns = self.now_ns();
        let held = Held { lease: lease.id.clone(), extents: lease.extents.clone(), from_ns, until_ns: u64::MAX };
        self.entries().held.entry(lease.id.clone()).or_insert(held);
    }

    /// Records that the lease may end from now on. Call it before the action that ends the lease.
    pub(crate) fn ending(&self, lease: &LeaseId) {
        let now_ns = self.now_ns();
        self.end_at(lease, now_ns);
    }

    /// Records that the lease ended at an unknown time during a call that began at `since`.
    pub(crate) fn ended_since(&self, lease: &LeaseId, since: Instant) {
        let since_ns = u64::try_from(since.duration_since(self.start).as_nanos()).unwrap_or(u64::MAX);
        self.end_at(lease, since_ns);
    }

    fn end_at(&self, lease: &LeaseId, at_ns: u64) {
        if let Some(held) = self.entries().held.get_mut(lease) {
            held.until_ns = held.until_ns.min(at_ns);
        }
    }

    /// Records the `hash` of the bytes that a decode engine read from its arena for a request. It must match the
    /// hash of the bytes that were written.
    pub(crate) fn arrived(&self, index: usize, hash: Hash) {
        let mut entries = self.entries();
        let same = entries.written.get(&index) == Some(&hash);
        // Bytes that arrive twice must be correct both times.
        let verified = entries.verified.entry(index).or_insert(true);
        *verified &= same;
        drop(entries);
        self.changed.notify_waiters();
    }

    /// Whether the request's bytes were read back correctly; `None` if they have not been read.
    pub(crate) fn verified(&self, index: usize) -> Option<bool> {
        self.entries().verified.get(&index).copied()
    }

    /// The number of requests whose bytes were read back correctly.
    pub(crate) fn verified_count(&self) -> usize {
        self.entries().verified.values().filter(|verified| **verified).count()
    }

    /// Waits, without a timeout, until the bytes of all these requests have been read back.
    pub(crate) async fn all_read(&self, indices: &[usize]) {
        loop {
            let changed = self.changed.notified();
            if indices.iter().all(|index| self.verified(*index).is_some()) {
                return;
            }
            changed.await;
        }
    }

    /// Records an error.
    pub(crate) fn error(&self, error: impl std::fmt::Display) {
        let mut entries = self.entries();
        if entries.errors.len() < MAX_ERRORS {
            entries.errors.push(error.to_string());
        }
    }

    /// The recorded errors.
    pub(crate) fn errors(&self) -> Vec<String> {
        self.entries().errors.clone()
    }

    /// Every lease that was seen.
    pub(crate) fn held(&self) -> Vec<Held> {
        self.entries().held.values().cloned().collect()
    }

    fn entries(&self) -> MutexGuard<'_, Entries> {
        // Each update is a single insert, so a poisoned lock still guards consistent data.
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use seam_types::model::Extent;

    use super::*;

    fn lease(id: &str) -> Lease {
        let extents = vec![Extent { offset: 0, bytes: 65_536 }];
        Lease { id: id.parse().unwrap(), kv_bytes: 1, extents, ttl_ms: 1 }
    }

    #[tokio::test]
    async fn bytes_are_verified_only_if_they_are_what_was_written() {
        let audit_log = AuditLog::new(7);
        let good = [1; 32];
        let bad = [2; 32];
        for index in 0..3 {
            audit_log.wrote(index, good);
        }
        audit_log.arrived(0, good);
        audit_log.arrived(1, bad);
        assert_eq!([0, 1, 2].map(|index| audit_log.verified(index)), [Some(true), Some(false), None]);
        audit_log.arrived(0, bad);
        assert_eq!(audit_log.verified(0), Some(false));
    }

    #[tokio::test]
    async fn a_request_id_maps_back_to_its_index_only_in_this_run() {
        let audit_log = AuditLog::new(7);
        let id = audit_log.request_id(12).unwrap();
        assert_eq!(audit_log.index(&id), Some(12));
        assert_eq!(AuditLog::new(8).index(&id), None);
        assert_eq!(audit_log.index(&RequestId::new("demo-7-x").unwrap()), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_lease_is_held_from_its_grant_to_its_earliest_possible_end() {
        let audit_log = AuditLog::new(7);
        tokio::time::advance(std::time::Duration::from_nanos(5)).await;
        audit_log.granted(&lease("d0.1.1"));
        let since = Instant::now();
        tokio::time::advance(std::time::Duration::from_nanos(5)).await;
        audit_log.granted(&lease("d0.1.1"));
        audit_log.ending(&lease("d0.1.1").id);
        audit_log.ended_since(&lease("d0.1.1").id, since);
        audit_log.ending(&lease("d0.1.9").id);
        let held = audit_log.held();
        assert_eq!((held.len(), held[0].from_ns, held[0].until_ns), (1, 5, 5));
    }

    #[tokio::test]
    async fn all_read_returns_after_the_last_arrival() {
        let audit_log = std::sync::Arc::new(AuditLog::new(7));
        let waiting = tokio::spawn({
            let audit_log = audit_log.clone();
            async move { audit_log.all_read(&[0, 1]).await }
        });
        audit_log.arrived(0, [0; 32]);
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        audit_log.arrived(1, [0; 32]);
        waiting.await.unwrap();
    }
}
