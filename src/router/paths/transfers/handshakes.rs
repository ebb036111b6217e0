//! Tracks the handshake that two ranks perform before their first transfer. A handshake is not a fault, but it takes
//! time. It therefore extends the transfer's limit, and strict requests prefer ranks that are already connected.
//! Tolerant requests and small tests connect the remaining ranks.

use std::collections::BTreeSet;

use seam_types::core::Mono;

use super::Transfers;
use super::records::{Connection, ModelRecord};
use super::transfer::{Ending, Handshake, Transfer};
use crate::engines::EngineId;
use crate::paths::part::{Path, is_end_of};
use crate::paths::scales::{MAX_BESIDE, MAX_PAIRS};

/// The maximum time allowed for one handshake, in milliseconds. According to llm-d, a NIXL handshake takes about half
/// as long.
const MAX_HANDSHAKE_MS: u64 = 10_000;
/// The usual time is the median of this many handshakes.
const HANDSHAKES: usize = 5;

impl ModelRecord {
    fn handshake_ms(&self) -> Option<u64> {
        let mut times = Vec::from_iter(self.handshakes_ms.iter().copied());
        let middle = times.len().checked_sub(1)? / 2;
        Some(*times.select_nth_unstable(middle).1)
    }

    fn allowed_handshake_ms(&self) -> u64 {
        self.handshake_ms().map_or(MAX_HANDSHAKE_MS / 2, |ms| (2 * ms).min(MAX_HANDSHAKE_MS))
    }

    /// Forgets the measured handshakes that took no time. Such a measurement may only mean that the two ranks were
    /// already connected when the gateway started.
    fn expect_handshakes(&mut self) {
        self.handshakes_ms.retain(|ms| *ms > 0);
    }
}

impl Transfers {
    fn connection(&self, now: Mono, path: Path) -> Option<Connection> {
        self.pairs.get(&path.pair())?.connection(now, path)
    }

    pub(crate) fn is_connected(&self, now: Mono, path: Path) -> bool {
        matches!(self.connection(now, path), Some(Connection::Made { .. }))
    }

    /// Whether the path's ranks are not connected, and have not tried to connect recently.
    pub(crate) fn needs_handshake(&self, now: Mono, path: Path) -> bool {
        match self.connection(now, path) {
            Some(Connection::Made { .. }) => false,
            Some(Connection::Pending { until }) => now.ms_since(until) >= MAX_HANDSHAKE_MS,
            None => true,
        }
    }

    fn set_connection(&mut self, path: Path, connection: Connection) {
        let Some(record) = self.pairs.get_mut(&path.pair()) else { return };
        record.connections.insert((path.from.rank, path.to.rank), connection);
        if record.connections.len() > MAX_PAIRS {
            record.connections.pop_last();
            self.dropped += 1;
        }
    }

    /// Returns the handshake that a new transfer may have to wait for, and marks a new connection as pending.
    pub(super) fn begin_handshake(&mut self, now: Mono, transfer: &Transfer) -> Option<Handshake> {
        let path = transfer.path;
        let until = match self.connection(now, path) {
            Some(Connection::Pending { until }) if until > now => Some(until),
            // If an engine picks the rank itself, any transfer may be the first one between its two ranks.
            Some(Connection::Made { .. })
                if path.from.rank.and(path.to.rank).is_none() && self.counts_reads(transfer.decode) =>
            {
                let each_ms = self.models.get(&path.model)?.allowed_handshake_ms();
                return Some(Handshake {
                    count: 1,
                    waited_ms: 0,
                    each_ms,
                    until: now.plus_ms(MAX_HANDSHAKE_MS),
                    is_initiator: false,
                });
            }
            Some(_) => return None,
            None => None,
        };
        // A decode rank shakes hands with one peer at a time.
        let ahead =
            self.in_flight.values().filter(|it| it.handshake.is_some() && it.path.to == path.to && it.path != path);
        let count = 1 + BTreeSet::from_iter(ahead.map(|it| it.prefill)).len() as u64;
        let is_initiator = until.is_none();
        let until = until.unwrap_or(now.plus_ms(count * MAX_HANDSHAKE_MS));
        self.set_connection(path, Connection::Pending { until });
        Some(Handshake {
            count,
            waited_ms: 0,
            each_ms: self.models.entry(path.model).or_default().allowed_handshake_ms(),
            until: until.min(now.plus_ms(MAX_HANDSHAKE_MS)),
            is_initiator,
        })
    }

    /// Records a handshake's duration. `waited_ms` is the part of a first transfer's time that neither the path nor the
    /// engine's work explains.
    pub(super) fn record_handshake(&mut self, now: Mono, transfer: &Transfer, waited_ms: u64) {
        let Some(handshake) = transfer.handshake.filter(|it| it.is_initiator) else { return };
        let Some(model) = self.models.get_mut(&transfer.path.model) else { return };
        // Divide the wait among the queued handshakes. Do not count the first in the queue, which may have been nearly
        // done.
        model.handshakes_ms.push_front((waited_ms / (handshake.count - 1).max(1)).min(MAX_HANDSHAKE_MS));
        model.handshakes_ms.truncate(HANDSHAKES);
        model.handshake_at = now;
        let each_ms = model.allowed_handshake_ms();
        let others = self.in_flight.values_mut().take(MAX_BESIDE).filter(|it| it.path.model == transfer.path.model);
        others.filter_map(|it| it.handshake.as_mut()).for_each(|it| it.each_ms = each_ms);
    }

    /// The penalty that a strict request pays for unconnected ranks, in microseconds. If tests cannot run, the penalty
    /// expires, because the ranks might otherwise never get connected.
    pub(crate) fn handshake_cost_us(&self, now: Mono, model: u64, can_test: bool) -> u64 {
        let Some(model) = self.models.get(&model) else { return 0 };
        let is_known =
            model.handshakes_ms.len() > 1 && (can_test || now.ms_since(model.handshake_at) < MAX_HANDSHAKE_MS);
        if is_known { model.handshake_ms().unwrap_or(0) * 1_000 } else { 0 }
    }

    /// Notes what the end of a transfer shows about the connection between its ranks.
    pub(super) fn update_connection(&mut self, now: Mono, transfer: &Transfer) {
        let path = transfer.path;
        if transfer.has_ended(Ending::Arrived) {
            self.mark_connected(now, path);
            if transfer.handshake.is_some_and(|it| it.is_initiator) {
                self.advance_handshakes(now, path);
            }
        } else if transfer.handshake.is_some()
            && transfer.elapsed_ms(now) < transfer.limit_ms()
            && let Some(record) = self.pairs.get_mut(&path.pair())
        {
            // The leg may have been refused before any handshake.
            record.connections.remove(&(path.from.rank, path.to.rank));
        }
    }

    /// Restarts the handshake timeout of the transfers that were queued behind the completed handshake on `done`.
    fn advance_handshakes(&mut self, now: Mono, done: Path) {
        let behind = self.in_flight.values_mut().filter(|it| it.path.to == done.to && it.path != done);
        for transfer in behind {
            if let Some(handshake) = &mut transfer.handshake {
                handshake.waited_ms = now.ms_since(transfer.since);
                handshake.until = now.plus_ms(MAX_HANDSHAKE_MS);
            }
        }
    }

    pub(super) fn mark_connected(&mut self, now: Mono, path: Path) {
        self.set_connection(path, Connection::Made { used_at: now });
        if path.from.rank.is_some() {
            self.ranks.entry(path.from.endpoint()).or_default().has_sent_kv = true;
        }
    }

    /// Forgets an engine's connections, because its ranks repeat their handshakes after they wake up or restart.
    pub(crate) fn forget_connections(&mut self, id: EngineId) {
        self.pairs
            .iter_mut()
            .filter(|(pair, _)| is_end_of(**pair, id))
            .for_each(|(_, record)| record.connections.clear());
        self.models.values_mut().for_each(ModelRecord::expect_handshakes);
    }
}
