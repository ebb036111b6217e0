//! Reconciles the engine's status reports with the leases, so that each session is counted once.

use std::collections::BTreeSet;

use seam_types::core::Now;
use seam_types::model::LeaseId;

use super::{EngineWord, Held, Ledger, Output, Stage};

/// Reports from the engine's previous incarnation are ignored until no report has been accepted for this many
/// milliseconds. They are not ignored forever, because reordered reports can make the live incarnation look like the
/// previous one.
const OVERLAP_MS: u64 = 10_000;

impl Ledger {
    /// Applies an engine's report. Returns false if a newer report, or one of a later incarnation, was already applied.
    pub(super) fn apply_engine_report(&mut self, now: Now, mut report: EngineWord, out: &mut Vec<Output>) -> bool {
        if let (Some(known), Some(reported_ms)) = (self.engine.as_of_ms, report.as_of_ms)
            && reported_ms < known
        {
            return false;
        }
        let is_earlier = report.started_ms.is_some() && report.started_ms == self.earlier_started_ms;
        if is_earlier && self.habit.quiet_ms(now.mono) < OVERLAP_MS {
            return false;
        }
        self.update_recovery(now, &report);
        let adopted = report.adopted.take();
        let named: Option<BTreeSet<u64>> = adopted
            .as_ref()
            .map(|leases| leases.iter().filter(|lease| self.find(lease).is_some()).map(|lease| lease.number).collect());
        let before =
            |held: &Held| held.stage == Stage::Delivered && report.as_of_ms.is_some_and(|at| held.delivered_ms < at);
        let seen: Vec<u64> = self.held.iter().filter(|(_, held)| before(held)).map(|(&number, _)| number).collect();
        let is_newly_adopted = |number: &u64| self.held.get(number).is_some_and(|held| !held.taken_up);
        let has_adopted_more = named.iter().flatten().any(is_newly_adopted);
        match &named {
            // If the engine lists its leases, mark only the listed ones as included in its session count. The ledger
            // keeps counting the other delivered leases, which would otherwise be counted by nobody.
            Some(named) => named.iter().for_each(|&number| self.mark_adopted(number)),
            None => seen.iter().for_each(|&number| self.absorb(number)),
        }
        let is_named = |number: &u64| named.as_ref().is_some_and(|named| named.contains(number));
        let known = self.engine.started_ms;
        report.started_ms = report.started_ms.or(known);
        if known.is_some() && known != report.started_ms {
            self.earlier_started_ms = known;
            self.on_engine_restart(now, is_named, out);
        } else if report.active_sessions > 0 {
            self.on_active_sessions(&report, named.is_some());
        } else {
            for &number in seen.iter().filter(|number| !is_named(number)) {
                if report.started_ms.is_some() {
                    self.on_idle_report(now, number, out);
                } else if named.is_some() && self.held.get(&number).is_some_and(|held| held.has_run && !held.taken_up) {
                    // Free the lease, because the engine ran its request, is idle now, and never listed the lease as
                    // adopted. In all other cases, an idle report frees nothing if it lacks the engine's start time. An
                    // engine that omits its start time may not count sessions, or may keep a lease without a session.
                    self.free(number, out);
                }
            }
        }
        let before = std::mem::replace(&mut self.engine, report);
        self.polled.begin_poll(before.active_sessions);
        let repeats = !has_adopted_more && self.engine.repeats(&before);
        self.update_cadence(now, repeats);
        true
    }

    /// Marks a lease as adopted by the engine.
    fn mark_adopted(&mut self, number: u64) {
        self.absorb(number);
        if let Some(held) = self.held.get_mut(&number) {
            held.taken_up = true;
            held.idle_since = None;
        }
    }

    /// Handles a report with active sessions by resetting the idle time of every lease. If the engine does not list its
    /// leases, and reports at least one session per delivered lease, the delivered leases are also marked as having
    /// run.
    fn on_active_sessions(&mut self, report: &EngineWord, names_leases: bool) {
        let is_delivered = |held: &Held| held.stage == Stage::Delivered;
        let runs_all = !names_leases
            && self.held.values().filter(|held| is_delivered(held)).count() <= report.active_sessions as usize;
        for held in self.held.values_mut() {
            held.idle_since = None;
            held.has_run |= runs_all && is_delivered(held) && report.as_of_ms.is_none_or(|at| held.delivered_ms < at);
        }
    }

    /// Handles an engine restart: frees the leases delivered up to the previous incarnation's last report. Later
    /// deliveries may have found no engine, so they are kept for the new one.
    fn on_engine_restart(&mut self, now: Now, is_named: impl Fn(&u64) -> bool, out: &mut Vec<Output>) {
        let until_ms = now.wall_ms.saturating_sub(self.habit.quiet_ms(now.mono));
        let lost = |held: &Held| held.stage == Stage::Delivered && held.delivered_ms <= until_ms;
        let lost = self.held.iter().filter(|(number, held)| lost(held) && !is_named(number));
        for number in lost.map(|(&number, _)| number).collect::<Vec<_>>() {
            self.free(number, out);
        }
    }

    /// Handles a delivered lease while the engine reports being idle. The engine gets one lease TTL to adopt it. Only a
    /// further report frees the lease, never a timer, because a stalled engine may still be using it.
    fn on_idle_report(&mut self, now: Now, number: u64, out: &mut Vec<Output>) {
        let Some(held) = self.held.get_mut(&number) else { return };
        if held.idle_since.get_or_insert(now.mono).plus_ms(held.lease.ttl_ms) <= now.mono {
            self.free(number, out);
        }
    }

    /// Records that a lease's request has reached the engine. Seam will not write into this lease. The ledger keeps
    /// counting the lease until a polled engine status includes the request.
    pub(super) fn mark_begun(&mut self, now: Now, lease: &LeaseId, out: &mut Vec<Output>) {
        let waits = |held: &&Held| held.stage == Stage::Granted && !held.open;
        if self.find(lease).filter(waits).is_some() {
            self.mark_delivered(now, lease.number, None, out);
        }
    }

    /// Frees a lease whose request is included in the engine's own counts.
    pub(super) fn free_counted(&mut self, lease: &LeaseId, out: &mut Vec<Output>) {
        if self.find(lease).is_some_and(|held| held.stage == Stage::Delivered) {
            self.free(lease.number, out);
            self.polled.add(lease.number);
        }
    }

    /// Stops counting a lease separately, because the engine's counts include it.
    fn absorb(&mut self, number: u64) {
        if let Some(held) = self.held.get_mut(&number)
            && !held.absorbed
        {
            held.absorbed = true;
            self.unabsorbed_sessions -= 1;
            self.unabsorbed_bytes -= held.lease.kv_bytes;
        }
    }
}
