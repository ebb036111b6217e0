//! Crash recovery: the ledger grants nothing until the previous incarnation's leases are accounted for or have expired.
//!
//! The risk depends on who moves the bytes. If every write asks the ledger first, the old streams died with the
//! process; only the engine's sessions, and the pages that it still reads, are unknown. If the engine moves the bytes,
//! writes under the old leases may still arrive. Either way, the engine's report gives its sessions. A report that
//! names an old lease means that the engine still uses arena pages whose location is lost, so it restarts the wait.

use seam_types::core::{Mono, Now};
use seam_types::model::LeaseId;
use serde::{Deserialize, Serialize};

use super::{EngineWord, Ledger, LongestLease, Output, Stage};

/// Upper bound of any incarnation's fence time, in milliseconds.
const MAX_FENCE_MS: u64 = 3_600_000;

/// The state of a crash recovery.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Recovery {
    /// The time by which all leases of the previous incarnation have expired.
    until: Mono,
    /// The length of the wait, in milliseconds.
    wait_ms: u64,
    /// The wall time at which the wait began; older engine reports do not end it.
    since_ms: u64,
}

impl Ledger {
    /// Whether the ledger refuses leases because those of an earlier incarnation are unknown.
    #[must_use]
    pub fn is_recovering(&self) -> bool {
        self.recovery.is_some()
    }

    /// Whether the next incarnation may skip crash recovery if this one exits now with all streams closed. That
    /// requires that the engine holds no delivered lease, and that no write can arrive without the ledger's consent.
    #[must_use]
    pub fn leaves_nothing(&self) -> bool {
        let gone = |stage| stage != Stage::Delivered && self.settings.writes_are_gated;
        self.recovery.is_none() && self.held().all(|held| gone(held.stage))
    }

    /// Starts the recovery wait. It uses the longer of the old and the current fence time, since the setting may have
    /// changed either way.
    pub(super) fn recover(&mut self, now: Now, longest: LongestLease) {
        let ttl_ms = longest.ttl_ms.min(self.settings.max_ttl_ms.next_power_of_two());
        let wait_ms = ttl_ms + longest.fence_max_ms.min(MAX_FENCE_MS).max(self.settings.fence_max_ms);
        self.recovery = Some(Recovery { until: now.mono.plus_ms(wait_ms), wait_ms, since_ms: now.wall_ms });
    }

    pub(super) fn recovered_at(&self) -> Option<Mono> {
        self.recovery.as_ref().map(|recovery| recovery.until)
    }

    pub(super) fn end_expired_recovery(&mut self, now: Now) {
        self.recovery.take_if(|recovery| recovery.until <= now.mono);
    }

    /// Ends or restarts the recovery wait on an accepted engine report.
    pub(super) fn update_recovery(&mut self, now: Now, report: &EngineWord) {
        let Some(recovery) = &mut self.recovery else { return };
        if report.as_of_ms.is_some_and(|as_of_ms| as_of_ms < recovery.since_ms) {
            return;
        }
        let earlier = |lease: &LeaseId| lease.node == self.node && lease.generation < self.generation;
        if self.settings.arena_bytes.is_some() && report.adopted.iter().flatten().any(earlier) {
            recovery.until = now.mono.plus_ms(recovery.wait_ms);
        } else {
            self.recovery = None;
        }
    }

    /// Asks the caller to persist a longer TTL or fence time before the lease is returned. The TTL is rounded up to a
    /// power of two, so that the value is rarely rewritten.
    pub(super) fn persist_longest_lease(&mut self, ttl_ms: u64, out: &mut Vec<Output>) {
        let noted = self.noted;
        if ttl_ms > noted.ttl_ms {
            self.noted.ttl_ms = ttl_ms.next_power_of_two();
        }
        self.noted.fence_max_ms = noted.fence_max_ms.max(self.settings.fence_max_ms);
        if self.noted != noted {
            out.push(Output::Longest(self.noted));
        }
    }
}
