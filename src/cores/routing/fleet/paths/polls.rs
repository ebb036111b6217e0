//! What an engine's own metrics add to the gateway's times: whether a delay was the path's or the engine's, and whether
//! a transfer has failed and was computed again.
//!
//! No metric names the peer. So a metric casts doubt on all transfers that it may be about, and counts against a pair
//! only if no other pair can be meant.

use std::collections::BTreeSet;

use super::baseline::HANGS_AFTER_MS;
use super::record::{Fault, MEMORY_MS, Symptom};
use super::transfer::{Signal, Transfer};
use super::{Counters, Paths};
use crate::base::core::Mono;
use crate::cores::routing::fleet::{EndpointId, EngineId, Fleet};

/// A poll shows what has happened at least this many milliseconds before it.
const POLL_LAG_MS: u64 = 150;

impl Paths {
    /// Whether the engine's metrics time its transfers, and count those that fail.
    pub(super) fn counts_transfers(&self, engine: EngineId) -> bool {
        self.counters.contains_key(&engine)
    }

    /// Whether a transfer to this engine that seems good may have failed quickly, which only the next poll shows.
    pub(super) fn has_recent_failures(&self, now: Mono, engine: EngineId) -> bool {
        self.counters.get(&engine).and_then(|it| it.failed_at).is_some_and(|at| now.ms_since(at) < MEMORY_MS)
    }

    /// Whether a transfer to this engine waits for its next poll.
    pub(crate) fn awaits_poll(&self, engine: EngineId) -> bool {
        self.unsettled.contains_key(&engine)
            || self.in_flight.values().any(|it| it.is_test() && it.decode.engine == engine)
    }
}

impl Fleet {
    /// Takes the status that an engine has just reported.
    pub(crate) fn read_transfer_metrics(&mut self, id: EngineId) {
        let Some(engine) = self.engines.by_id(id).filter(|it| it.is_up() && !it.status.aggregated_only) else { return };
        let (now, polled_at) = (self.now, engine.polled_at);
        let ranks = Vec::from_iter(engine.ranks().map(|(id, _)| id));
        let mut failures = 0;
        if let Some(totals) = engine.status.transfer_failures
            && !engine.status.pairing.connector.protocol().pushes_by_id
        {
            let counters =
                self.paths.counters.entry(id).or_insert(Counters { totals, failed_at: None, expired_at: None });
            let before = std::mem::replace(&mut counters.totals, totals);
            failures = totals.failed.saturating_sub(before.failed);
            if totals.expired > before.expired {
                counters.expired_at = Some(now);
            }
        } else if engine.status.load.is_read {
            self.paths.counters.remove(&id);
            self.paths.unsettled.remove(&id);
        }
        if self.paths.in_flight.values().any(|transfer| transfer.decode.engine == id) {
            ranks.into_iter().for_each(|rank| self.read_queue(rank, polled_at));
        }
        if failures > 0 {
            self.match_failures(id);
        }
        self.settle(id, polled_at);
    }

    /// Compares the transfers in flight to a rank with the requests that wait there.
    fn read_queue(&mut self, id: EndpointId, polled_at: Mono) {
        let Some(rank) = self.engines.endpoint(id).filter(|rank| rank.load.is_read) else { return };
        let (now, is_full) = (self.now, rank.queued > Some(0));
        let tells_fetching = rank.queued.is_some();
        let (fetching, of_peers) = (rank.fetching(), rank.work().responses - rank.responses);
        let transfers = Vec::from_iter(self.paths.in_flight.values().filter(|it| it.decode == id).cloned());
        let may_be_hidden = |it: &Transfer| it.signal == Signal::Polls && polled_at >= it.due();
        let hidden = transfers.iter().filter(|it| may_be_hidden(it)).count() as u32;
        // The requests that wait for KV although their responses might have begun.
        let unexplained = fetching.saturating_sub(transfers.len() as u32 - hidden).saturating_sub(of_peers);
        // An engine that has stalled repeats its last metrics, which lack the transfers that have begun since.
        let late = transfers.iter().filter(|it| it.is_late && !it.has_failed && polled_at >= it.due()).count() as u32;
        let are_all_fetching = fetching >= late.max(1);
        for mut transfer in transfers {
            let (owner, age_ms) = (transfer.owner, polled_at.ms_since(transfer.since));
            if is_full && transfer.strikes == 0 {
                self.change_record(transfer.pair(), |record| record.withdraw(&transfer));
                (transfer.signal, transfer.is_late) = (Signal::EngineTimes, false);
            }
            let is_unstreamed = transfer.signal == Signal::Polls && tells_fetching;
            if is_unstreamed && fetching > 0 && may_be_hidden(&transfer) {
                let is_known = unexplained >= hidden || unexplained > 0 && self.paths.is_gray(transfer.pair());
                if is_known || transfer.response_ms.is_some_and(|ms| polled_at >= transfer.due().plus_ms(ms)) {
                    self.mark_late(&mut transfer);
                } else if unexplained > 0 {
                    let fault = transfer.fault(transfer.limit_ms());
                    self.change_record(transfer.pair(), |record| record.doubt(now, &transfer, fault, true));
                }
            }
            let is_overdue = transfer.is_late && polled_at >= transfer.due();
            // An engine may not say why its requests wait. A test is sent only if there is room for it.
            let is_fetching = are_all_fetching && (tells_fetching || transfer.is_test());
            if is_overdue && is_fetching && self.paths.counts_transfers(id.engine) {
                self.strike(&mut transfer, age_ms);
                self.excuse(&transfer);
            }
            // Each fetch of others could hide this one, but hardly at every poll.
            let is_unseen = unexplained == 0 && of_peers == 0 && age_ms >= 2 * transfer.limit_ms();
            let has_arrived =
                is_unstreamed && (fetching == 0 && age_ms >= transfer.expected_ms() + POLL_LAG_MS || is_unseen);
            self.paths.in_flight.insert(owner, transfer);
            if has_arrived {
                self.end_transfer(owner, true);
            }
        }
    }

    /// Finds the transfers that an engine may have counted as failed since its last poll.
    fn match_failures(&mut self, id: EngineId) {
        let now = self.now;
        if let Some(counters) = self.paths.counters.get_mut(&id) {
            counters.failed_at = Some(now);
        }
        let ended = self.paths.unsettled.remove(&id).unwrap_or_default();
        let running = self.paths.in_flight.values().filter(|it| it.decode.engine == id).cloned();
        let mut candidates = Vec::from_iter(running.chain(ended));
        let is_suspected = |it: &Transfer| it.is_late || it.is_test() && self.paths.is_troubled(it.pair());
        let has_late = candidates.iter().any(|it| it.is_late);
        // A test of a doubted pair matches if the other transfers have not ended, and so have probably not failed.
        let has_test = candidates.iter().all(|it| is_suspected(it) == it.ended_at.is_some());
        if has_late {
            candidates.retain(|it| it.is_late);
        } else if has_test && candidates.iter().any(is_suspected) {
            candidates.retain(is_suspected);
        }
        let is_certain = BTreeSet::from_iter(candidates.iter().map(Transfer::pair)).len() == 1;
        for mut transfer in candidates {
            // A KV cache may expire while its leg waits in a full engine, which is no fault of the path.
            let is_blamed = is_certain && transfer.signal != Signal::EngineTimes;
            let symptom = if is_blamed { Symptom::Failed } else { Symptom::Overdue };
            let fault = Fault { symptom, ..transfer.fault(transfer.elapsed_ms(now)) };
            self.change_record(transfer.pair(), |record| {
                // The transfer may have seemed good, because the engine has computed its prompt quickly.
                record.passed_at = record.passed_at.filter(|at| *at < transfer.since);
                record.doubt(now, &transfer, fault, true);
                if is_blamed {
                    record.connected_at = record.connected_at.min(Some(transfer.since));
                    record.strike(now, &mut transfer, 2);
                }
            });
            if let Some(running) = self.paths.in_flight.get_mut(&transfer.owner).filter(|it| it.since == transfer.since)
            {
                // Its time will include computing the prompt, so it is judged no further.
                (running.strikes, running.has_failed) = (transfer.strikes, true);
            }
        }
    }

    /// Judges the transfers to an engine that ended before its poll at `polled_at`.
    fn settle(&mut self, id: EngineId, polled_at: Mono) {
        let Some(transfers) = self.paths.unsettled.remove(&id) else { return };
        let is_included = |it: &Transfer| it.ended_at.is_some_and(|at| at.plus_ms(POLL_LAG_MS) <= polled_at);
        let (included, later): (Vec<_>, Vec<_>) = transfers.into_iter().partition(is_included);
        if !later.is_empty() {
            self.paths.unsettled.insert(id, later);
        }
        for mut transfer in included.into_iter().filter(|it| it.is_complete && !it.has_failed) {
            let (now, took_ms) = (self.now, transfer.elapsed_ms(self.now));
            let times = self.engines.endpoint(transfer.decode).and_then(|rank| rank.load.fetch_ms);
            let (shortest_ms, longest_ms) = times.map_or((0, 0), |(least, most)| (least as u64, most as u64));
            if transfer.is_timed() && !transfer.is_late {
                if self.paths.has_recent_failures(now, id) {
                    self.record_timed(&transfer);
                }
            } else if transfer.is_timed() {
                if longest_ms >= took_ms.saturating_sub(transfer.expected_ms()) / 2 {
                    self.change_record(transfer.pair(), |record| record.record_slow(transfer.fault(took_ms)));
                    self.strike(&mut transfer, took_ms);
                } else {
                    self.change_record(transfer.pair(), |record| record.withdraw(&transfer));
                }
            } else if shortest_ms.min(took_ms) > transfer.path_limit_ms() {
                let fault = transfer.fault(shortest_ms.min(took_ms));
                self.change_record(transfer.pair(), |record| record.doubt(now, &transfer, fault, true));
                self.strike(&mut transfer, fault.took_ms);
            } else if times.is_some() && longest_ms <= transfer.path_limit_ms() {
                self.change_record(transfer.pair(), |record| record.withdraw(&transfer));
                self.record_good(&transfer, longest_ms);
                self.add_sample(&transfer, longest_ms.min(took_ms));
            }
        }
    }

    /// Drops the transfers whose engines have not been polled in time. An engine's times cover only a few seconds.
    pub(super) fn drop_unpolled(&mut self) {
        let now = self.now;
        self.paths.unsettled.retain(|_, transfers| {
            transfers.retain(|it| it.ended_at.is_some_and(|at| now.ms_since(at) < HANGS_AFTER_MS));
            !transfers.is_empty()
        });
    }
}
