//! Computes the host's free capacity, for lease quotes and for the load record that is gossiped to the mesh.

use seam_types::core::Now;
use seam_types::model::{LoadRecord, Quote};

use super::{Ledger, Output};

/// Sets how finely the published count of inbound bytes is rounded up: the error is less than 1 / `INBOUND_PARTS` of
/// the count. Coarser rounding would distort the transfer times that peers predict from that count.
const INBOUND_PARTS: u64 = 8;

impl Ledger {
    /// Returns the headroom for a lease response. During recovery, everything counts as used.
    #[must_use]
    pub fn quote(&self) -> Quote {
        let max_sessions = self.max_sessions();
        let (active_sessions, kv_bytes_free) =
            if self.is_recovering() { (max_sessions, 0) } else { (self.used_sessions(), self.kv_bytes_free()) };
        Quote {
            revision: self.revision,
            active_sessions,
            max_sessions,
            kv_bytes_free,
            inbound_bytes: self.inbound_bytes,
            token_time_ms: self.engine.token_time_ms,
        }
    }

    /// Returns the fraction of KV bytes in use, in [0, 1]; `None` if the host has none.
    #[must_use]
    pub fn kv_used(&self) -> Option<f64> {
        let all = self.settings.kv_bytes;
        (all > 0).then(|| all.saturating_sub(self.kv_bytes_free()) as f64 / all as f64)
    }

    pub(super) fn used_sessions(&self) -> u32 {
        self.polled.in_use(self.engine.active_sessions).saturating_add(self.unabsorbed_sessions)
    }

    pub(super) fn max_sessions(&self) -> u32 {
        self.engine.max_sessions.unwrap_or(self.settings.max_sessions)
    }

    pub(super) fn kv_bytes_free(&self) -> u64 {
        let engine = self.engine.kv_bytes_free.unwrap_or(self.settings.kv_bytes).saturating_sub(self.unabsorbed_bytes);
        if self.settings.arena_bytes.is_some() { engine.min(self.pages.free_bytes()) } else { engine }
    }

    /// Returns the maximum size of a lease, in bytes.
    pub(super) fn kv_bytes_total(&self) -> u64 {
        match self.settings.arena_bytes {
            Some(_) => self.settings.kv_bytes.min(self.pages.total_bytes()),
            None => self.settings.kv_bytes,
        }
    }

    /// Publishes a changed headroom to the mesh, at most once per interval.
    pub(super) fn publish_load(&mut self, now: Now, out: &mut Vec<Output>) {
        let quantum = (self.kv_bytes_total() / 64).max(1);
        let quote = self.quote();
        let load = LoadRecord {
            revision: quote.revision,
            active_sessions: quote.active_sessions,
            max_sessions: quote.max_sessions,
            soft_fraction: self.settings.soft_fraction,
            kv_bytes_free: quote.kv_bytes_free / quantum * quantum,
            inbound_bytes: quote
                .inbound_bytes
                .next_multiple_of((quote.inbound_bytes / INBOUND_PARTS / 2).next_power_of_two()),
            token_time_ms: quote.token_time_ms,
            draining: self.draining,
        };
        self.tell_at = None;
        if let Some((at, published)) = &self.told {
            if !self.quoted && (LoadRecord { revision: load.revision, ..published.clone() }) == load {
                return;
            }
            let earliest = at.plus_ms(self.settings.load_interval_ms);
            if now.mono < earliest {
                self.tell_at = Some(earliest);
                return;
            }
        }
        self.quoted = false;
        self.told = Some((now.mono, load.clone()));
        out.push(Output::Load(load));
    }
}
