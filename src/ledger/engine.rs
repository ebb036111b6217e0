//! The engine's own word on its sessions, and which leases it contains already.

use std::collections::BTreeSet;

use super::{EngineWord, Held, Ledger, Output, Stage};
use crate::core::Now;
use crate::model::LeaseId;

/// For so long after an engine's word its earlier life is not heard, in milliseconds. Not for ever: first words can
/// overtake each other, and then it is the one that lives.
const OVERLAP_MS: u64 = 10_000;

impl Ledger {
    /// Takes the engine's word, unless a later reading, or one of a later life, was taken already.
    pub(super) fn engine_said(&mut self, now: Now, mut word: EngineWord, out: &mut Vec<Output>) -> bool {
        if let (Some(known), Some(said)) = (self.engine.as_of_ms, word.as_of_ms)
            && said < known
        {
            return false;
        }
        let is_earlier = word.started_ms.is_some() && word.started_ms == self.earlier_started_ms;
        if is_earlier && self.habit.quiet_ms(now.mono) < OVERLAP_MS {
            return false;
        }
        self.recover_by(now, &word);
        let adopted = word.adopted.take();
        let named: Option<BTreeSet<u64>> = adopted
            .as_ref()
            .map(|leases| leases.iter().filter(|lease| self.find(lease).is_some()).map(|lease| lease.number).collect());
        let before =
            |held: &Held| held.stage == Stage::Delivered && word.as_of_ms.is_some_and(|at| held.delivered_ms < at);
        let seen: Vec<u64> = self.held.iter().filter(|(_, held)| before(held)).map(|(&number, _)| number).collect();
        let takes_up = |number: &u64| self.held.get(number).is_some_and(|held| !held.taken_up);
        let has_more = named.iter().flatten().any(takes_up);
        match &named {
            // An engine that names its leases is believed by name alone: a delivered lease that it has
            // not taken up yet would otherwise count nowhere.
            Some(named) => named.iter().for_each(|&number| self.take_up(number)),
            None => seen.iter().for_each(|&number| self.absorb(number)),
        }
        let is_named = |number: &u64| named.as_ref().is_some_and(|named| named.contains(number));
        let known = self.engine.started_ms;
        word.started_ms = word.started_ms.or(known);
        if known.is_some() && known != word.started_ms {
            self.earlier_started_ms = known;
            self.started_anew(now, is_named, out);
        } else if word.active_sessions > 0 {
            self.runs(&word, named.is_some());
        } else {
            for &number in seen.iter().filter(|number| !is_named(number)) {
                if word.started_ms.is_some() {
                    self.unclaimed(now, number, out);
                } else if named.is_some() && self.held.get(&number).is_some_and(|held| held.has_run && !held.taken_up) {
                    // Such an engine may count no sessions at all, or keep what no session runs on. But it ran this
                    // one, runs nothing now, and has never called it its own.
                    self.free(number, out);
                }
            }
        }
        let before = std::mem::replace(&mut self.engine, word);
        let repeats = !has_more && self.engine.repeats(&before);
        self.spoke(now, repeats);
        true
    }

    /// The engine names this lease as one of its own.
    fn take_up(&mut self, number: u64) {
        self.absorb(number);
        if let Some(held) = self.held.get_mut(&number) {
            (held.taken_up, held.idle_since) = (true, None);
        }
    }

    /// The engine runs sessions. Any lease may be one of them, or wait behind them, unless it names its own.
    fn runs(&mut self, word: &EngineWord, names_them: bool) {
        let is_landed = |held: &Held| held.stage == Stage::Delivered;
        let runs_all =
            !names_them && self.held.values().filter(|held| is_landed(held)).count() <= word.active_sessions as usize;
        for held in self.held.values_mut() {
            held.idle_since = None;
            held.has_run |= runs_all && is_landed(held) && word.as_of_ms.is_none_or(|at| held.delivered_ms < at);
        }
    }

    /// The engine is another one than before: what had landed until the last word of the earlier one is nobody's. What
    /// came later may have found no engine at all, and this one hears of it.
    fn started_anew(&mut self, now: Now, is_named: impl Fn(&u64) -> bool, out: &mut Vec<Output>) {
        let until_ms = now.wall_ms.saturating_sub(self.habit.quiet_ms(now.mono));
        let lost = |held: &Held| held.stage == Stage::Delivered && held.delivered_ms <= until_ms;
        let lost = self.held.iter().filter(|(number, held)| lost(held) && !is_named(number));
        for number in lost.map(|(&number, _)| number).collect::<Vec<_>>() {
            self.free(number, out);
        }
    }

    /// The engine runs nothing, though this lease had landed already. It may be about to take it up, and then says
    /// so; or it knows nothing of it. It has as long as the bytes had to come. Its word alone ends the lease, no
    /// clock: an engine that stands still may have it.
    fn unclaimed(&mut self, now: Now, number: u64, out: &mut Vec<Output>) {
        let Some(held) = self.held.get_mut(&number) else { return };
        if held.idle_since.get_or_insert(now.mono).plus_ms(held.lease.ttl_ms) <= now.mono {
            self.free(number, out);
        }
    }

    /// The request of a lease is with the engine. It counts until a reading contains it, and no write of
    /// Seam's is to come.
    pub(super) fn begun(&mut self, now: Now, lease: &LeaseId, out: &mut Vec<Output>) {
        let waits = |held: &&Held| held.stage == Stage::Granted && !held.open;
        if self.find(lease).filter(waits).is_some() {
            self.land(now, lease.number, None, out);
        }
    }

    /// The engine's own numbers contain the request of a lease: it has done its work.
    pub(super) fn contained(&mut self, lease: &LeaseId, out: &mut Vec<Output>) {
        if self.find(lease).is_some_and(|held| held.stage == Stage::Delivered) {
            self.free(lease.number, out);
        }
    }

    /// The engine's own numbers contain this lease from now on.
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
