//! Turns transfers into samples. One that is overdue counts while it is still in flight, and is revised at its end.

use super::baseline::{LARGE_TOKENS, LATE_FACTOR, OWN_SAMPLES};
use super::costs::Exposure;
use super::evidence::PathCondition;
use super::late::{Late, Symptom};
use super::part::{Path, Side};
use super::sample::{Outcome, Sample};
use super::transfer::{EngineView, Owner, Reading, Signal, Transfer};
use super::{MAX_BESIDE, MAX_PAIRS, Paths, RECENT_MS, baseline};
use crate::cores::routing::fleet::Fleet;

impl Paths {
    /// Whether the path's receiver is fetching from another sender that is gray. The engine's metrics cannot tell the two
    /// apart, and they may slow each other.
    fn is_beside_fault(&self, path: Path) -> bool {
        let is_gray_sender = |it: Exposure<'_>| {
            it.state == PathCondition::Gray && it.part.side() == Some(Side::Prefill) && !path.crosses(it.part)
        };
        let mut others = self.in_flight.values().rev().take(MAX_BESIDE).filter(|it| it.path.to == path.to);
        others.any(|it| self.exposures(it.path).any(is_gray_sender))
    }
}

impl Fleet {
    fn report(&mut self, transfer: &Transfer, outcome: Outcome) {
        self.publish(Sample { transfer: transfer.id, path: transfer.path, began: transfer.since, outcome });
    }

    pub(super) fn report_late(&mut self, transfer: &mut Transfer, mut late: Late) {
        transfer.is_beside_fault |= transfer.late.is_none() && self.paths.is_beside_fault(transfer.path);
        late.is_confirmed &= !(self.paths.is_starved() || transfer.is_beside_fault) || late.is_lost();
        let kind = |it: Late| (it.symptom, it.severity(), it.is_confirmed);
        match transfer.late.replace(late) {
            None => self.report(transfer, Outcome::Late(late)),
            Some(known) if kind(known) != kind(late) => self.report(transfer, Outcome::Revised(late)),
            Some(_) => {
                self.paths.evidence.revise(transfer.id, late);
                self.paths.is_stale = true;
            }
        }
    }

    pub(super) fn withdraw(&mut self, transfer: &mut Transfer) {
        if transfer.late.take().is_some() {
            self.report(transfer, Outcome::Withdrawn);
        }
    }

    fn report_timely(&mut self, transfer: &mut Transfer) {
        self.withdraw(transfer);
        if !std::mem::replace(&mut transfer.is_counted_timely, true) {
            // The few tests that end a steady fault are free, or many gray pairs would return one by one.
            let is_ending = |it: Exposure<'_>| it.state == PathCondition::Gray && it.suspect.is_steady();
            if transfer.is_test() && self.paths.exposures(transfer.path).any(is_ending) {
                self.refund_test(transfer);
            }
            self.report(transfer, Outcome::Timely { tokens: transfer.new_tokens });
        }
        for id in [transfer.prefill, transfer.decode] {
            if let Some(rank) = self.engines.endpoint_mut(id) {
                rank.last_timely_transfer = rank.last_timely_transfer.max(transfer.since);
                if transfer.is_test() {
                    rank.silence.record_check(self.now, true);
                }
            }
        }
    }

    /// Reports a transfer that the gateway's clock finds late. If the engine times it, only its metrics confirm that.
    fn report_overdue(&mut self, transfer: &mut Transfer) {
        let is_fetching =
            transfer.late.is_some_and(|it| it.is_confirmed) || !self.paths.times_transfers(transfer.decode.engine);
        let mut late = transfer.late_at(self.now, is_fetching);
        // A slow GPU does not explain a leg that hangs while a later one of the same rank is timely.
        let has_overtaken = |id| self.engines.endpoint(id).is_some_and(|it| it.last_timely_transfer > transfer.since);
        late.is_confirmed |= transfer.signal == Signal::PrefillEnd
            && late.is_lost()
            && transfer.handshake.is_none()
            && has_overtaken(transfer.prefill);
        self.report_late(transfer, late);
    }

    /// Looks at a transfer in flight, which may have become late or later.
    pub(crate) fn review_transfer(&mut self, owner: Owner) {
        let is_overdue =
            |it: &&Transfer| !it.has_failed && (it.late.is_some() || it.is_timed() && self.now >= it.due());
        let Some(mut transfer) = self.paths.in_flight.get(&owner).filter(is_overdue).cloned() else { return };
        self.report_overdue(&mut transfer);
        self.paths.in_flight.insert(owner, transfer);
    }

    /// Keeps the legs on bad paths from making their ranks silent, if those serve other transfers or the fault is known
    /// to lie elsewhere. A leg may be overdue for its rank before its transfer is.
    pub(super) fn excuse_waiting_legs(&mut self) {
        let paths = &self.paths;
        for it in paths.in_flight.values().filter(|it| it.late.is_some() || paths.is_late(it.path)) {
            let gray = paths.worst(it.path).filter(|it| it.state == PathCondition::Gray).map(|it| it.part);
            for (side, id, choice) in
                [(Side::Prefill, it.prefill, it.prefill_choice), (Side::Decode, it.decode, it.decode_choice)]
            {
                if let Some(rank) = self.engines.endpoint_mut(id)
                    && (rank.last_timely_transfer > it.since || gray.is_some_and(|part| part.side() != Some(side)))
                {
                    rank.silence.excuse(choice);
                }
            }
        }
    }

    pub(crate) fn end_transfer(&mut self, owner: Owner, is_complete: bool) {
        let Some(mut transfer) = self.paths.in_flight.remove(&owner) else { return };
        let (now, &Transfer { path, decode, new_tokens, .. }) = (self.now, &transfer);
        (transfer.ended_at, transfer.is_complete) = (Some(now), is_complete);
        self.paths.update_traffic(path, |it| it.tokens_in_flight = it.tokens_in_flight.saturating_sub(new_tokens));
        if transfer.has_failed {
            return;
        }
        if is_complete {
            self.mark_connected(path);
        } else if transfer.handshake.is_some() && now < transfer.since.plus_ms(transfer.limit_ms()) {
            // The leg may have been refused before any handshake.
            self.paths
                .records
                .entry(path.pair())
                .and_modify(|it| _ = it.connections.remove(&(path.from.rank, path.to.rank)));
        }
        let counts_tokens = self.engines.endpoint(decode).is_some_and(|rank| rank.fetches.counts_tokens());
        if !counts_tokens && !self.paths.counters.contains_key(&decode.engine) {
            return self.conclude(transfer, EngineView::Untimed);
        }
        // Placement does not wait for the poll, unless a failure or a cached prompt could clear a gray part.
        let needs_poll = self.paths.has_recent_failures(now, decode.engine)
            || counts_tokens && !transfer.is_test() && self.paths.state(path) == PathCondition::Gray;
        let has_hung = transfer.late.is_some_and(|it| it.symptom == Symptom::Hanging);
        match transfer.reading(now, EngineView::Untimed) {
            _ if !is_complete || has_hung => {}
            Reading::Timely { .. } if !needs_poll => self.report_timely(&mut transfer),
            Reading::Late(_) => self.report_overdue(&mut transfer),
            Reading::Timely { .. } | Reading::Excused | Reading::Unknown => {}
        }
        let unsettled = self.paths.unsettled.entry(decode.engine).or_default();
        if unsettled.len() < MAX_PAIRS {
            unsettled.push(transfer);
        } else {
            self.paths.dropped += 1;
        }
    }

    /// Judges a transfer for the last time.
    pub(super) fn conclude(&mut self, mut transfer: Transfer, view: EngineView) {
        if !transfer.is_complete {
            return;
        }
        let (now, reading) = (self.now, transfer.reading(self.now, view));
        let mut handshake_ms = 0;
        if transfer.handshake.is_some() && transfer.is_timed() && !matches!(view, EngineView::NoRead) {
            handshake_ms = transfer.unexplained_ms(now, view);
            self.paths.record_handshake(now, &transfer, handshake_ms);
        }
        match reading {
            Reading::Timely { ms } => {
                self.report_timely(&mut transfer);
                // The estimate of the engine's work must be a small part of a time.
                let engine_ms = if transfer.is_timed() { transfer.engine_ms } else { 0 };
                if handshake_ms + transfer.paused_ms == 0 && !transfer.lacks_prefill() && engine_ms <= ms {
                    self.add_to_baselines(&transfer, (ms - engine_ms).max(ms / 2));
                }
            }
            Reading::Late(late) => self.report_late(&mut transfer, late),
            Reading::Excused => self.withdraw(&mut transfer),
            Reading::Unknown => {}
        }
    }

    fn add_to_baselines(&mut self, transfer: &Transfer, ms: u64) {
        let (now, path, pair) = (self.now, transfer.path, transfer.path.pair());
        // A slow path's luckiest transfers would raise its limit until all pass.
        let is_likely_faulty = self.paths.exposures(path).any(|it| it.suspect.probability > 0.5);
        let Some(record) = self.paths.records.get_mut(&pair).filter(|_| !is_likely_faulty) else { return };
        // An engine's own times lack its server's, so they serve only where the gateway has none.
        if transfer.is_timed() {
            record.timed_at = Some(now);
        } else if record.timed_at.is_some_and(|at| now.ms_since(at) < RECENT_MS) {
            return;
        }
        let sample = baseline::Sample { pair, size: transfer.moved(), ms };
        record.samples.add(sample, OWN_SAMPLES);
        self.paths.models.entry(path.model).or_default().samples.add(sample, 3 * OWN_SAMPLES);
        if sample.size.tokens >= LARGE_TOKENS
            && let (Some(own_ms), Some(peers_ms)) = self.usual_times(path, sample.size)
            && let Some(record) = self.paths.records.get_mut(&pair)
        {
            // A smaller difference is noise, which would keep a healthy pair idle.
            let extra_ms = if own_ms / LATE_FACTOR >= peers_ms { own_ms - peers_ms } else { 0 };
            record.extra_us = (extra_ms.saturating_mul(1_000) / sample.size.tokens).min(1_000_000);
            self.paths.has_distant_pairs |= record.extra_us > 0;
        }
    }
}
