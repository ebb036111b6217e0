//! The sessions of a simulated decode engine.

use std::collections::BTreeSet;

use seam_types::model::LeaseId;

/// The true state of one host's engine, which may differ from what its agent believes.
#[derive(Default)]
pub(super) struct Engine {
    /// The running sessions that have a lease.
    pub(super) sessions: BTreeSet<LeaseId>,
    /// The number of sessions without a lease.
    pub(super) others: u32,
}

impl Engine {
    /// Ends the session of a freed lease, if it had started.
    pub(super) fn end_session(&mut self, lease: &LeaseId) {
        self.sessions.remove(lease);
    }

    /// Whether the running sessions, plus the `undelivered` leases that may still start one, exceed `capacity`.
    pub(super) fn is_over_committed(&self, capacity: u32, undelivered: usize) -> bool {
        let all = u32::try_from(self.sessions.len().saturating_add(undelivered)).unwrap_or(u32::MAX);
        all.saturating_add(self.others) > capacity
    }
}
