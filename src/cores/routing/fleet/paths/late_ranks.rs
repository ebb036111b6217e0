//! Counts late transfers against their two ranks. A record covers all ranks of a pair, so nothing else would prefer the
//! siblings of a rank whose NIC is bad.

use super::baseline::HANGS_AFTER_MS;
use super::transfer::Transfer;
use crate::cores::routing::fleet::{EndpointId, Fleet};

/// A hanging transfer counts as one late transfer for each second that it takes at least.
const HANGING_WEIGHT: u32 = (HANGS_AFTER_MS / 1_000) as u32;
/// It counts for this long after its end, which covers the time until the next test hangs.
const HANG_HOLDS_MS: u64 = 20_000;

impl Fleet {
    /// Counts the late transfers in flight, each troubled pair's last bad one, and those that have recently hung.
    pub(super) fn count_late_transfers(&mut self) {
        for id in std::mem::take(&mut self.paths.late_ranks) {
            if let Some(rank) = self.engines.endpoint_mut(id) {
                rank.late_transfers = 0;
            }
        }
        let mut counts = Vec::new();
        for transfer in self.paths.in_flight.values().filter(|it| it.is_late) {
            for id in [transfer.prefill, transfer.decode] {
                // A rank that has since carried a transfer in time is not the cause.
                if self.engines.endpoint(id).is_none_or(|rank| rank.last_timely_transfer > transfer.since) {
                    continue;
                }
                counts.push((id, 1));
                if transfer.hangs(self.now) {
                    self.paths.hung_ranks.retain(|(other, _)| *other != id);
                    self.paths.hung_ranks.push((id, self.now));
                }
            }
        }
        self.paths.hung_ranks.retain(|(id, at)| {
            self.now.ms_since(*at) < HANG_HOLDS_MS && self.paths.troubled.iter().any(|it| super::has(*it, id.engine))
        });
        counts.extend(self.paths.hung_ranks.iter().map(|(id, _)| (*id, HANGING_WEIGHT)));
        for &(prefill, decode) in self.paths.troubled.iter().filter(|pair| !self.paths.half_open.contains_key(pair)) {
            if let Some(trouble) = self.paths.trouble((prefill, decode)).filter(|trouble| !trouble.is_weak()) {
                let (from, to) = trouble.fault.ranks;
                counts.push((EndpointId { engine: prefill, rank: from }, 1));
                counts.push((EndpointId { engine: decode, rank: to }, 1));
            }
        }
        for (id, count) in counts {
            if self.engines.by_id(id.engine).is_some_and(|engine| engine.endpoints.len() > 1)
                && let Some(rank) = self.engines.endpoint_mut(id)
            {
                rank.late_transfers += count;
                self.paths.late_ranks.push(id);
            }
        }
    }

    /// Clears the two ranks of a transfer that has arrived in time.
    pub(super) fn clear_ranks(&mut self, transfer: &Transfer) {
        for id in [transfer.prefill, transfer.decode] {
            self.paths.hung_ranks.retain(|(other, _)| *other != id);
            if let Some(rank) = self.engines.endpoint_mut(id) {
                rank.last_timely_transfer = rank.last_timely_transfer.max(transfer.since);
            }
        }
    }
}
