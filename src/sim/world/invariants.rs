//! Checks after every grant that no decode host is overcommitted and no page is granted twice.

use seam_cores::ledger::{Held, Stage};
use seam_types::model::{Extent, LeaseId};

use super::World;

fn overlap(one: &[Extent], other: &[Extent]) -> bool {
    let meets = |a: &Extent, b: &Extent| {
        a.offset < b.offset.saturating_add(b.bytes) && b.offset < a.offset.saturating_add(a.bytes)
    };
    one.iter().any(|a| other.iter().any(|b| meets(a, b)))
}

impl World {
    /// Checks after a grant that the engine's real sessions, plus the undelivered leases, fit the configured capacity.
    /// The check does not trust the ledger's own session count. Delivered leases are not added, because their sessions
    /// start on delivery, and so are either counted already or finished.
    pub(super) fn audit_sessions(&mut self, node: usize) {
        let Some(host) = self.nodes.get(node) else { return };
        let Some(ledger) = host.cores.as_ref().and_then(|cores| cores.ledger.as_ref()) else { return };
        let undelivered = ledger.held().filter(|held| held.stage != Stage::Delivered).count();
        let over = host.engine.is_over_committed(self.settings.ledger.max_sessions, undelivered);
        self.audit.over_commits += u64::from(over);
    }

    /// Checks that newly granted pages belong to no other lease, and that no write can still reach them.
    pub(super) fn audit_pages(&mut self, node: usize, lease: &LeaseId) {
        let Some(ledger) = self.cores_of(node).and_then(|cores| cores.ledger.as_ref()) else { return };
        let Some(granted) = ledger.held().find(|held| held.lease.id == *lease) else { return };
        let extents = granted.lease.extents.clone();
        let doubled =
            ledger.held().any(|held: &Held| held.lease.id != *lease && overlap(&extents, &held.lease.extents));
        let written = self.rails.writes.values().any(|write| {
            write.destination == node && write.receiving && write.lease != *lease && overlap(&extents, &write.extents)
        });
        self.audit.double_grants += u64::from(doubled);
        self.audit.late_writes += u64::from(written);
    }
}
