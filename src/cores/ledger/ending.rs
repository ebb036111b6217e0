//! Ends leases: by release, by expiry, or because their holder is down.

use seam_types::core::Now;
use seam_types::model::{Generation, LeaseId, NodeName};

use super::{Ledger, Output, Stage};

impl Ledger {
    /// Releases a lease for its holder or the engine. Returns true if anything changed.
    pub(super) fn release(&mut self, now: Now, lease: &LeaseId, out: &mut Vec<Output>) -> bool {
        let Some(held) = self.find(lease) else { return false };
        match held.stage {
            Stage::Granted if held.open => self.fence(now, lease.number, out),
            Stage::Granted | Stage::Delivered => self.free(lease.number, out),
            Stage::Fenced if held.open => return false,
            // The release confirms that no more writes will come.
            Stage::Fenced => self.free(lease.number, out),
        }
        true
    }

    pub(super) fn on_holder_down(&mut self, now: Now, node: &NodeName, generation: Generation, out: &mut Vec<Output>) {
        let from = (node.clone(), 0, 0);
        let orphans: Vec<u64> = self
            .asks
            .range(from..)
            .take_while(|((holder, holder_generation, _), _)| holder == node && *holder_generation <= generation)
            .map(|(_, &number)| number)
            .collect();
        for number in orphans {
            self.void(now, number, out);
        }
    }

    /// Acts on every deadline that has passed.
    pub(super) fn fire_deadlines(&mut self, now: Now, out: &mut Vec<Output>) {
        self.end_expired_recovery(now);
        self.detect_silence(now);
        while let Some(&(at, number)) = self.deadlines.first()
            && at <= now.mono
        {
            match self.held.get(&number).map(|held| held.stage) {
                Some(Stage::Granted) => {
                    self.void(now, number, out);
                }
                Some(Stage::Fenced) => self.free(number, out),
                Some(Stage::Delivered) | None => {
                    self.deadlines.remove(&(at, number));
                }
            }
        }
    }

    /// Voids a granted lease that its holder did not release, fencing it if a write may still arrive. Delivered leases
    /// belong to the engine and are kept. Returns true if the lease was in the granted stage.
    pub(super) fn void(&mut self, now: Now, number: u64, out: &mut Vec<Output>) -> bool {
        let Some(held) = self.held.get(&number) else { return false };
        match held.stage {
            Stage::Granted if held.open || !self.settings.writes_are_gated => self.fence(now, number, out),
            Stage::Granted => self.free(number, out),
            Stage::Delivered | Stage::Fenced => return false,
        }
        true
    }

    fn fence(&mut self, now: Now, number: u64, out: &mut Vec<Output>) {
        let Some(held) = self.held.get_mut(&number) else { return };
        if let Some(old) = held.until.take() {
            self.deadlines.remove(&(old, number));
        }
        if !held.open {
            let until = now.mono.plus_ms(self.settings.fence_max_ms);
            held.until = Some(until);
            self.deadlines.insert((until, number));
        }
        held.stage = Stage::Fenced;
        self.inbound_bytes -= held.lease.kv_bytes;
        let lease = held.lease.id.clone();
        out.push(Output::Staged { lease, from: Some(Stage::Granted), to: Some(Stage::Fenced) });
    }

    pub(super) fn free(&mut self, number: u64, out: &mut Vec<Output>) {
        let Some(held) = self.held.remove(&number) else { return };
        if let Some(until) = held.until {
            self.deadlines.remove(&(until, number));
        }
        let ask = (held.ask.holder, held.ask.holder_generation, held.ask.ask);
        if self.asks.get(&ask) == Some(&number) {
            self.asks.remove(&ask);
        }
        self.pages.deallocate(&held.lease.extents);
        if !held.absorbed {
            self.unabsorbed_sessions -= 1;
            self.unabsorbed_bytes -= held.lease.kv_bytes;
        }
        if held.stage == Stage::Granted {
            self.inbound_bytes -= held.lease.kv_bytes;
        }
        out.push(Output::Staged { lease: held.lease.id, from: Some(held.stage), to: None });
    }
}
