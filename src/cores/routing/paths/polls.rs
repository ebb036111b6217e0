//! What an engine's own metrics add to the gateway's times: whether a delay was the path's or the engine's, and whether
//! a transfer has failed and was computed again.
//!
//! No metric names the peer. So a metric casts doubt on all transfers that it may be about, and confirms a sample only
//! if no other path can be meant.

use super::baseline::{HANGS_AFTER_MS, Size};
use super::evidence::{MEMORY, PathCondition};
use super::late::{Late, Symptom};
use super::transfer::{EngineView, Signal, Transfer};
use super::{Counters, Paths};
use crate::cores::policy::limits::Limits;
use crate::cores::routing::engines::{EndpointId, EngineId};
use crate::cores::routing::fleet::Fleet;

use crate::base::core::Mono;
use crate::engines::Fetches;

/// A poll usually shows what happened this many milliseconds before it.
const POLL_LAG_MS: u64 = 150;
/// A read that a poll does not show after this many milliseconds is missing.
const MAX_POLL_LAG_MS: u64 = 750;

impl Paths {
    pub(super) fn times_transfers(&self, engine: EngineId) -> bool {
        self.counters.get(&engine).is_some_and(|it| it.has_times)
    }

    /// Whether a transfer to this engine that seems good may have failed quickly, which only the next poll shows.
    pub(super) fn has_recent_failures(&self, now: Mono, engine: EngineId) -> bool {
        self.counters.get(&engine).and_then(|it| it.failed_at).is_some_and(|at| now.since(at) < MEMORY)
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
        let (now, polled_at, metrics_at) = (self.now, engine.polled_at, engine.metrics_at);
        let ranks = Vec::from_iter(engine.ranks().map(|(id, _)| id));
        let mut failures = 0;
        if let Some(totals) = engine.status.transfer_failures
            && !engine.status.pairing.connector.protocol().pushes_by_id
        {
            let has_times = !engine.status.pairing.connector.is_concurrent();
            let counters = self.paths.counters.entry(id).or_insert(Counters {
                totals,
                has_times,
                failed_at: None,
                expired_at: None,
            });
            let before = std::mem::replace(&mut counters.totals, totals);
            failures = totals.failed.saturating_sub(before.failed);
            if totals.expired > before.expired {
                counters.expired_at = Some(now);
            }
        } else if engine.status.load.is_read {
            self.paths.counters.remove(&id);
        }
        if self.paths.in_flight.values().any(|transfer| transfer.decode.engine == id) {
            ranks.iter().for_each(|rank| self.read_queue(*rank, polled_at));
        }
        if failures > 0 {
            self.match_failures(id, failures);
        }
        let mut pending = self.paths.unsettled.remove(&id).unwrap_or_default();
        ranks.into_iter().for_each(|rank| self.settle(rank, metrics_at, &mut pending));
        if !pending.is_empty() {
            self.paths.unsettled.insert(id, pending);
        }
    }

    /// Compares the transfers in flight to a rank with the requests that wait there.
    fn read_queue(&mut self, id: EndpointId, polled_at: Mono) {
        let Some(rank) = self.engines.endpoint(id).filter(|rank| rank.load.is_read) else { return };
        let is_full = rank.queued > Some(0);
        let tells_fetching = rank.queued.is_some();
        let (fetching, of_peers) = (rank.fetching(), rank.work().responses - rank.responses);
        let transfers = Vec::from_iter(self.paths.in_flight.values().filter(|it| it.decode == id).cloned());
        let may_be_hidden = |it: &Transfer| it.signal == Signal::Polls && polled_at >= it.due();
        let hidden = transfers.iter().filter(|it| may_be_hidden(it)).count() as u32;
        let likelihood = |it: &&Transfer| (self.paths.state(it.path) == PathCondition::Gray, it.since);
        let likeliest = transfers.iter().filter(|it| may_be_hidden(it)).max_by_key(likelihood).map(|it| it.owner);
        // The requests that wait for KV although their responses might have begun.
        let unexplained = fetching.saturating_sub(transfers.len() as u32 - hidden).saturating_sub(of_peers);
        // An engine that has stalled repeats its last metrics, which lack the transfers that have begun since.
        let late =
            transfers.iter().filter(|it| it.late.is_some() && !it.has_failed && polled_at >= it.due()).count() as u32;
        let are_all_fetching = fetching >= late.max(1);
        for mut transfer in transfers.into_iter().filter(|it| !it.has_failed) {
            let (owner, age_ms) = (transfer.owner, polled_at.ms_since(transfer.since));
            if is_full && transfer.late.is_none_or(|it| !it.is_confirmed) {
                self.withdraw(&mut transfer);
                transfer.signal = Signal::EngineTimes;
            }
            let is_unstreamed = transfer.signal == Signal::Polls && tells_fetching;
            let mut is_overdue = transfer.late.is_some() && polled_at >= transfer.due();
            if is_unstreamed && fetching > 0 && may_be_hidden(&transfer) {
                // Of several, one on a gray path or else the newest is the likeliest to be still waiting. A test then decides.
                let is_likeliest = Some(owner) == likeliest || self.paths.state(transfer.path) == PathCondition::Gray;
                is_overdue |= unexplained >= hidden
                    || unexplained > 0 && is_likeliest
                    || transfer.response_ms.is_some_and(|ms| polled_at >= transfer.due().plus_ms(ms));
            }
            // An engine may not say why its requests wait. A test is sent only if there is capacity for it.
            let is_fetching = are_all_fetching && (tells_fetching || transfer.is_test());
            if is_overdue && is_fetching {
                let late = transfer.late_at(self.now, true);
                self.report_late(&mut transfer, late);
            }
            // A leg that waits for its KV cache does not make its rank silent.
            let is_waiting =
                is_fetching && (is_overdue || transfer.handshake.is_some()) && self.paths.times_transfers(id.engine);
            if let Some(rank) = self.engines.endpoint_mut(id).filter(|_| is_waiting) {
                rank.silence.excuse(transfer.decode_choice);
            }
            // Each fetch of others could hide this one, but hardly at every poll.
            let is_unseen =
                unexplained == 0 && of_peers == 0 && polled_at >= transfer.due().plus_ms(transfer.limit_ms());
            let has_arrived =
                is_unstreamed && (fetching == 0 && age_ms >= transfer.expected_ms() + POLL_LAG_MS || is_unseen);
            self.paths.in_flight.insert(owner, transfer);
            if has_arrived {
                self.end_transfer(owner, true);
            }
        }
    }

    /// Finds the transfers that an engine may have counted as failed since its last poll.
    fn match_failures(&mut self, id: EngineId, failures: u64) {
        let now = self.now;
        if let Some(counters) = self.paths.counters.get_mut(&id) {
            counters.failed_at = Some(now);
        }
        let Some(engine) = self.engines.by_id(id) else { return };
        let is_rank_known = engine.endpoints.iter().any(|rank| rank.fetches.unclaimed.failed > 0);
        let may_have_failed = |it: &&Transfer| {
            let Some(rank) = self.engines.endpoint(it.decode).filter(|_| it.decode.engine == id) else { return false };
            // A failed notification counts as a failed transfer too. The count of reads shows whether one is missing.
            let is_decided_by_reads = self.other_gateways.is_empty()
                && rank.fetches.counts_reads()
                && it.late.is_none()
                && it.is_complete == it.ended_at.is_some();
            !it.has_failed
                && (it.path.to.rank.is_none()
                    || !is_decided_by_reads && (!is_rank_known || rank.fetches.unclaimed.failed > 0))
        };
        let all = self.paths.in_flight.values().chain(self.paths.unsettled.get(&id).into_iter().flatten());
        let mut candidates = Vec::from_iter(all.filter(may_have_failed).cloned());
        let likelihood = |it: &Transfer| {
            (it.late.is_some(), it.ended_at.is_some() && self.paths.state(it.path) != PathCondition::Clear)
        };
        let likeliest = candidates.iter().map(likelihood).max();
        candidates.retain(|it| Some(likelihood(it)) == likeliest);
        let is_certain = candidates.iter().zip(candidates.iter().skip(1)).all(|(one, next)| one.path == next.path);
        // Transfers time out in the order in which they began, so the younger ones are still hanging. And one failure
        // must not count for each of a path's repeated tests.
        if candidates.iter().all(|it| it.late.is_some() || is_certain && it.is_test()) {
            candidates.sort_by_key(|it| it.since);
            candidates.truncate(usize::try_from(failures).unwrap_or(usize::MAX));
        }
        for mut transfer in candidates {
            let is_certain = is_certain || transfer.late.is_some_and(|it| it.is_lost());
            self.report_failure(&mut transfer, is_certain);
            if transfer.ended_at.is_none() {
                self.paths.in_flight.insert(transfer.owner, transfer);
            } else if let Some(ended) = self.paths.unsettled.get_mut(&id) {
                ended.retain(|it| it.id != transfer.id);
            }
        }
    }

    fn report_failure(&mut self, transfer: &mut Transfer, is_certain: bool) {
        // A KV cache may expire while its leg waits in a full engine, which is no fault of the path.
        let is_confirmed = is_certain && transfer.signal != Signal::EngineTimes;
        let symptom = if is_confirmed { Symptom::Failed } else { Symptom::PossiblyFailed };
        let late = transfer.late_at(self.now, true);
        self.report_late(transfer, Late { symptom, is_confirmed, took: late.took.max(late.limit), ..late });
        // Its time will include computing the prompt, so it is judged no further.
        transfer.has_failed = true;
        self.paths.update_traffic(transfer.path, |traffic| traffic.refused_tests = 0);
        if transfer.is_test() {
            self.paths.counters.entry(transfer.decode.engine).and_modify(|it| it.failed_at = Some(self.now));
            self.paths.records.entry(transfer.path.pair()).and_modify(|it| it.tested_at = Some(transfer.since));
        }
    }

    /// Judges and removes the transfers to a rank that ended before its poll at `polled_at`.
    fn settle(&mut self, id: EndpointId, polled_at: Mono, pending: &mut Vec<Transfer>) {
        let Some(rank) = self.engines.endpoint(id) else { return };
        let (mut counts, times) = (rank.fetches, rank.load.fetch_ms);
        let lacks_all_reads =
            counts.lacks_read() || times.is_none() && self.paths.has_recent_failures(self.now, id.engine);
        let lag_ms = if lacks_all_reads && counts.unclaimed.failed == 0 { MAX_POLL_LAG_MS } else { POLL_LAG_MS };
        let is_included =
            |it: &mut Transfer| it.decode == id && it.ended_at.is_some_and(|at| at.plus_ms(lag_ms) <= polled_at);
        let mut included = Vec::from_iter(pending.extract_if(.., is_included).filter(|it| it.is_complete));
        if included.is_empty() && counts.unclaimed == Fetches::default() {
            return;
        }
        let others = self.paths.in_flight.values().chain(&*pending).filter(|it| it.decode == id);
        let (mut ages_ms, sizes): (Vec<u64>, Vec<u64>) =
            others.map(|it| (it.elapsed_ms(polled_at), it.size.tokens)).unzip();
        ages_ms.extend(included.iter().map(|it| it.elapsed_ms(polled_at)));
        // A request waits for its slowest worker. The legs that took this long all count as slow if each has a slow read.
        for (ms, reads) in Fetches::SLOW_MS.into_iter().zip(&mut counts.unclaimed.slow_reads) {
            *reads = if times.is_some_and(|(_, most)| most > ms as f64) { *reads } else { 0 };
        }
        let is_common =
            |(ms, reads): &(u64, u64)| *reads >= ages_ms.iter().filter(|age_ms| *age_ms > ms).count().max(1) as u64;
        let slow_ms =
            Fetches::SLOW_MS.into_iter().zip(counts.unclaimed.slow_reads).rfind(is_common).map_or(0, |(ms, _)| ms);
        let (moved, claimed) = (counts.unclaimed.tokens, included.iter().map(|it| it.new_tokens).sum::<u64>());
        // If reads are missing, they are probably those of the suspects.
        included.sort_by_key(|it| self.paths.penalty(it.path, Limits::TIGHTEST).total_us(it.size.tokens));
        for mut transfer in included {
            let is_rank_known = transfer.path.to.rank.is_some();
            let times = if is_rank_known {
                times
            } else {
                self.engines.by_id(id.engine).and_then(|it| it.status.load.fetch_ms)
            };
            let slow_ms = if is_rank_known && transfer.elapsed_ms(polled_at) > slow_ms { slow_ms } else { 0 };
            let lacks_read = counts.lacks_read() || times.is_none() && self.paths.times_transfers(id.engine);
            let is_missing = is_rank_known && lacks_read && self.paths.has_recent_failures(self.now, id.engine);
            let view = match times {
                _ if !self.paths.times_transfers(id.engine) => EngineView::Untimed,
                Some((least, most)) if !is_missing => {
                    EngineView::Timed { least_ms: slow_ms.max(least as u64), most_ms: most as u64 }
                }
                None if !is_missing && transfer.is_timed() && transfer.late.is_none() => EngineView::Untimed,
                Some(_) | None => EngineView::NoRead,
            };
            // After repeated disconnects, vLLM fails reads without counting that. A client's prompt may have been cached.
            let failed_at = self.paths.counters.get(&id.engine).and_then(|it| it.failed_at);
            if is_missing && counts.unclaimed.declined == 0 && (transfer.is_test() || failed_at >= Some(transfer.since))
            {
                let is_certain = lacks_all_reads || self.paths.is_late(transfer.path);
                self.report_failure(&mut transfer, is_certain);
                continue;
            }
            if is_rank_known && counts.counts_tokens() && !transfer.is_test() {
                self.resize(&mut transfer, moved, claimed);
            }
            counts.claim(transfer.new_tokens, slow_ms);
            self.conclude(transfer, view);
        }
        counts.limit_to(sizes.len() as u64, sizes.iter().sum());
        self.engines.endpoint_mut(id).into_iter().for_each(|rank| rank.fetches = counts);
    }

    /// Corrects a transfer's size. Its rank has fetched `moved` tokens for transfers that were thought to have `claimed`.
    /// The gateway does not know all that an engine has cached, least of all after its own restart.
    fn resize(&self, transfer: &mut Transfer, moved: u64, claimed: u64) {
        let most_tokens = moved.saturating_add(moved / 4);
        if most_tokens < claimed {
            transfer.new_tokens = (transfer.new_tokens as f64 * moved as f64 / claimed as f64) as u64;
        } else if most_tokens < transfer.size.tokens / 2 {
            transfer.limit = self.limit_of(transfer, Size { tokens: most_tokens, ..transfer.size });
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
