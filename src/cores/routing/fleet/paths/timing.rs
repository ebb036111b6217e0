//! Times each KV transfer, and passes the result to its pair's record. A transfer that is overdue counts while it is
//! still in flight.

use serde::{Deserialize, Serialize};

use super::baseline::{HANGS_AFTER_MS, LARGE_TOKENS, LATE_FACTOR, Limit, OWN_SAMPLES, Sample, Size};
use super::record::{DOUBT_HOLDS_MS, MIN_FAULT_MS, Record, STRIKES_TO_GRAY};
use super::transfer::{Owner, Signal, Transfer};
use super::{MAX_PAIRS, Pair, TestReason, has};
use crate::base::core::Mono;
use crate::cores::routing::fleet::{Dispatcher, Endpoint, EndpointId, Engine, EngineId, Fleet, Target};
use crate::cores::routing::{Demand, Subject};
use crate::engines::connector::Calls;

/// A transfer is delayed by at most this many of the newest others, which bounds the work for each request.
pub(super) const MAX_BESIDE: usize = 64;

/// The progress of a transfer that the gateway makes without a client: a test, or a long output check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TestEvent {
    /// A test of this many tokens has been sent. An output check has no such event, because it has its own budget.
    Sent(Subject, u64, TestReason),
    /// A test has been answered in full.
    Answered(Subject),
    /// A test has broken as it would if an engine had crashed. Each leg has its engine's `Contact::process`.
    Broken(Subject<(EngineId, u64)>),
    /// The transfer begins between these endpoints, with this many tokens.
    Began(Subject, u64),
    /// The KV cache has arrived.
    Arrived,
    /// A leg has failed, or was given up.
    Failed,
}

impl Endpoint {
    /// Whether a decode leg of this size may have to wait for a place in the batch, or for KV memory.
    pub(super) fn may_queue(&self, tokens: u64) -> bool {
        let lacks_memory = self.load.kv_tokens > 0 && self.load.kv_tokens_free < self.unreported_tokens.max(tokens);
        self.queued > Some(0) || lacks_memory || self.batch_limit().is_some_and(|limit| self.batch_size() > limit)
    }
}

impl Dispatcher<'_> {
    /// Begins to time the handover of a request, whose decode leg is already counted on `decode`.
    pub(crate) fn begin_handover(&mut self, request: u64, demand: &Demand, prefill: &Target, decode: &Target) {
        let Some(mut transfer) =
            self.fleet.new_transfer(Owner::Request(request), (prefill.endpoint, decode.endpoint), demand.tokens)
        else {
            return;
        };
        transfer.prefill_choice = prefill.choice;
        transfer.decode_choice = decode.choice;
        if transfer.signal == Signal::PrefillEnd {
            transfer.new_tokens = prefill.uncached_tokens;
            let pace_us = self.engines.endpoint(prefill.endpoint).map_or(0, |rank| rank.pace.usual_us);
            transfer.engine_ms = transfer.engine_ms.saturating_sub(prefill.uncached_tokens * pace_us / 1_000);
        } else {
            transfer.new_tokens = decode.uncached_tokens;
        }
        if transfer.signal == Signal::FirstToken && !demand.is_streamed {
            let step_ms = self.engines.endpoint(decode.endpoint).and_then(|rank| rank.load.token_time_ms);
            transfer.signal = Signal::Polls;
            transfer.response_ms = demand.max_output_tokens.zip(step_ms).map(|(n, ms)| (2.0 * n as f64 * ms) as u64);
        }
        // Media are downloaded and encoded first, and an adapter may wait for a slot.
        if demand.fetches_media || demand.adapter.is_some() && transfer.signal != Signal::PrefillEnd {
            transfer.signal = Signal::EngineTimes;
        }
        self.fleet.paths.copy_debt = self.fleet.paths.copy_debt.saturating_sub(1);
        self.fleet.paths.gray_copy_debt = self.fleet.paths.gray_copy_debt.saturating_sub(1);
        if let Some(culprit) = self.paths.culprit(transfer.pair()) {
            self.fleet.paths.half_open.remove(&culprit);
        }
        if let Some(model) = self.paths.records.get(&transfer.pair()).and_then(|record| record.model) {
            self.fleet.paths.budgets.entry(model).or_default().record_handover(decode.uncached_tokens);
        }
        self.fleet.start_transfer(transfer);
    }

    /// Stops timing a request's handover, if it has one in flight.
    pub(crate) fn end_handover(&mut self, request: u64, is_complete: bool) {
        self.fleet.end_transfer(Owner::Request(request), is_complete);
    }
}

impl Fleet {
    pub(crate) fn record_test(&mut self, test: u64, event: TestEvent) {
        let (now, owner) = (self.now, Owner::Test(test));
        match event {
            TestEvent::Began(Subject { prefill: Some(prefill), target }, tokens) => {
                let Some(mut transfer) = self.new_transfer(owner, (prefill, target), tokens) else { return };
                let Some(record) = self.paths.records.get_mut(&transfer.pair()) else { return };
                let is_recent = record.tested_at.is_some_and(|at| now.ms_since(at) < 3 * DOUBT_HOLDS_MS);
                transfer.is_prompt_cached = is_recent && record.tested_tokens == tokens;
                (record.tested_at, record.tested_tokens) = (Some(now), tokens);
                self.start_transfer(transfer);
            }
            TestEvent::Began(..) => {}
            TestEvent::Sent(subject, tokens, reason) => self.charge_test(subject, tokens, reason),
            TestEvent::Answered(subject) => self.update_checks(|checker| checker.record_harmless_test(subject)),
            TestEvent::Broken(legs) => self.update_checks(|checker| checker.suspect_test(&legs)),
            TestEvent::Arrived => self.end_transfer(owner, true),
            TestEvent::Failed => {
                let pair = self.paths.in_flight.get(&owner).map(Transfer::pair);
                if let Some(record) = pair.and_then(|pair| self.paths.records.get_mut(&pair)) {
                    // The engine may refuse tests, or may still hold the blocks of this one.
                    (record.tested_at, record.tested_tokens) = (Some(now.plus_ms(HANGS_AFTER_MS)), 0);
                }
                self.end_transfer(owner, false);
            }
        }
    }

    /// A transfer that begins now; `None` if it cannot be judged.
    fn new_transfer(&mut self, owner: Owner, ends: (EndpointId, EndpointId), tokens: u64) -> Option<Transfer> {
        let (now, (prefill, decode)) = (self.now, ends);
        let protocol = self.engines.by_id(prefill.engine)?.status.pairing.connector.protocol();
        if matches!(protocol.calls, Calls::SequentialThroughCache) {
            return None;
        }
        let pair = (prefill.engine, decode.engine);
        if self.paths.records.len() >= MAX_PAIRS && !self.paths.records.contains_key(&pair) {
            self.paths.dropped += 1;
            return None;
        }
        let model = self.engines.by_id(decode.engine)?.model_key();
        if self.paths.records.get(&pair).is_some_and(|record| record.model.is_some_and(|known| known != model)) {
            self.change_record(pair, |record| *record = Record { version: record.version, ..Record::default() });
        }
        let record = self.paths.records.entry(pair).or_default();
        (record.model, record.used_at) = (Some(model), now);
        record.connected_at.get_or_insert(now.plus_ms(DOUBT_HOLDS_MS));

        let (engine, rank) = (self.engines.by_id(decode.engine)?, self.engines.endpoint(decode)?);
        let prompts_ms = |rank: &Endpoint| rank.queued_tokens().saturating_mul(rank.pace.usual_us) / 1_000;
        let (signal, engine_ms) = if protocol.prefill_awaits_transfer {
            (Signal::PrefillEnd, prompts_ms(self.engines.endpoint(prefill)?))
        } else {
            let stalling = engine.ranks().filter(|(id, _)| *id == decode || engine.status.steps_together);
            // The engine notices the KV cache in one step, and generates the first token in the next.
            let steps_ms = (2.0 * rank.load.token_time_ms.unwrap_or(0.0)).min(1e6) as u64;
            (Signal::FirstToken, steps_ms + stalling.map(|(_, rank)| prompts_ms(rank)).max().unwrap_or(0))
        };
        Some(Transfer {
            owner,
            prefill,
            decode,
            prefill_choice: 0,
            decode_choice: 0,
            signal: if rank.may_queue(tokens) { Signal::EngineTimes } else { signal },
            since: now,
            size: Size { tokens, beside_tokens: 0 },
            new_tokens: tokens,
            is_prompt_cached: false,
            limit: Limit::of(None, None, None),
            engine_ms,
            response_ms: None,
            is_late: false,
            strikes: 0,
            ended_at: None,
            is_complete: false,
            has_failed: false,
        })
    }

    /// Adds a transfer to those in flight. It shares a link with the young ones of either engine.
    fn start_transfer(&mut self, mut new: Transfer) {
        let (now, pair) = (self.now, new.pair());
        let newest = self.paths.in_flight.values().rev().take(MAX_BESIDE);
        let beside =
            newest.filter(|it| (has(pair, it.prefill.engine) || has(pair, it.decode.engine)) && it.is_young(now));
        let (mut sent, mut received, mut stretched) = (0, 0, Vec::new());
        for other in beside {
            sent += if other.prefill.engine == pair.0 { other.new_tokens } else { 0 };
            received += if other.decode.engine == pair.1 { other.new_tokens } else { 0 };
            let size = Size { beside_tokens: other.size.beside_tokens + new.new_tokens, ..other.size };
            stretched.push((other.owner, size));
        }
        // Only the newest few are judged again, because each costs a search among the samples.
        for (owner, size) in stretched.into_iter().take(MAX_BESIDE / 8) {
            let limit = self.paths.in_flight.get(&owner).map(|other| self.limit_of(other, size));
            if let Some((other, limit)) = self.paths.in_flight.get_mut(&owner).zip(limit) {
                other.size = size;
                if limit.ms > other.limit.ms {
                    other.limit = limit;
                }
            }
        }
        new.size.beside_tokens = sent.max(received);
        new.limit = self.limit_of(&new, new.size);
        self.paths.in_flight.insert(new.owner, new);
    }

    fn limit_of(&self, transfer: &Transfer, size: Size) -> Limit {
        let (own_ms, peers_ms) = self.usual_times(transfer.pair(), size);
        let token_us = self.engines.endpoint(transfer.prefill).and_then(|rank| rank.pace.mean_us());
        let all_tokens = size.tokens.saturating_add(size.beside_tokens);
        Limit::of(own_ms, peers_ms, token_us.map(|us| (us * all_tokens as f64 / 1e3) as u64))
    }

    /// The usual milliseconds of the pair, and of its peers.
    fn usual_times(&self, pair: Pair, size: Size) -> (Option<u64>, Option<u64>) {
        let of_model = self.engines.by_id(pair.1).and_then(|engine| self.paths.of_model.get(&engine.model_key()));
        let own_ms = self.paths.records.get(&pair).and_then(|record| record.samples.own_ms(size));
        (own_ms, of_model.and_then(|samples| samples.peers_ms(pair, size)))
    }

    /// Extends the limits of the transfers that a new prompt on this endpoint delays.
    pub(crate) fn delay_transfers(&mut self, id: EndpointId, tokens: u64) {
        if self.paths.in_flight.is_empty() {
            return;
        }
        let Some((engine, rank)) = self.engines.by_id(id.engine).zip(self.engines.endpoint(id)) else { return };
        let (now, ms) = (self.now, tokens.saturating_mul(rank.pace.usual_us) / 1_000);
        for transfer in self.paths.in_flight.values_mut().rev().take(MAX_BESIDE) {
            let other = transfer.delayed_by();
            let is_stalled = other == id || other.engine == id.engine && engine.status.steps_together;
            // A prefill engine batches a later prompt only with those that still wait.
            let is_exposed = match transfer.signal {
                Signal::PrefillEnd => transfer.elapsed_ms(now) < transfer.engine_ms,
                Signal::FirstToken | Signal::Polls | Signal::EngineTimes => transfer.is_young(now),
            };
            if is_stalled && is_exposed {
                transfer.engine_ms = transfer.engine_ms.saturating_add(ms);
            }
        }
    }

    pub(crate) fn end_transfer(&mut self, owner: Owner, is_complete: bool) {
        let Some(mut transfer) = self.paths.in_flight.remove(&owner) else { return };
        let (now, decode) = (self.now, transfer.decode.engine);
        (transfer.ended_at, transfer.is_complete) = (Some(now), is_complete);
        if is_complete && transfer.is_timed() && !transfer.has_failed {
            if now > transfer.due() {
                self.mark_late(&mut transfer);
            } else {
                self.clear_ranks(&transfer);
                if !self.paths.has_recent_failures(now, decode) {
                    self.record_timed(&transfer);
                }
            }
        }
        if let Some(record) = self.paths.records.get_mut(&transfer.pair()).filter(|_| is_complete) {
            record.connected_at = record.connected_at.min(Some(now));
        }
        if self.paths.counts_transfers(decode) {
            let unsettled = self.paths.unsettled.entry(decode).or_default();
            if unsettled.len() < MAX_PAIRS {
                unsettled.push(transfer);
            } else {
                self.paths.dropped += 1;
            }
        }
    }

    /// Looks at a transfer in flight, which may have become late or later.
    pub(crate) fn review_transfer(&mut self, owner: Owner) {
        let is_overdue = |it: &&Transfer| !it.has_failed && (it.is_late || it.is_timed() && self.now >= it.due());
        let Some(mut transfer) = self.paths.in_flight.get(&owner).filter(is_overdue).cloned() else { return };
        self.mark_late(&mut transfer);
        // The decode engine is not silent while it serves its other pairs.
        if self.paths.trouble(transfer.pair()).is_some_and(|trouble| trouble.is_decode_cleared) {
            self.excuse(&transfer);
        }
        // Neither is a prefill engine whose leg ends only with the transfer.
        if self.paths.trouble(transfer.pair()).is_some_and(|trouble| trouble.is_prefill_cleared)
            && let Some(rank) = self.engines.endpoint_mut(transfer.prefill)
        {
            rank.silence.excuse(transfer.prefill_choice);
        }
        self.paths.in_flight.insert(owner, transfer);
    }

    /// Casts doubt on a late transfer's pair. Its strikes wait for a poll if that can show where the time went.
    pub(super) fn mark_late(&mut self, transfer: &mut Transfer) {
        let (now, is_first) = (self.now, !std::mem::replace(&mut transfer.is_late, true));
        let fault = transfer.fault(transfer.elapsed_ms(now));
        self.change_record(transfer.pair(), |record| record.doubt(now, transfer, fault, is_first));
        if !self.paths.counts_transfers(transfer.decode.engine) {
            if transfer.is_complete {
                self.change_record(transfer.pair(), |record| record.record_slow(fault));
            }
            self.strike(transfer, fault.took_ms);
        }
    }

    /// Adds the strikes of a transfer that has certainly spent much of `took_ms` on its path.
    pub(super) fn strike(&mut self, transfer: &mut Transfer, took_ms: u64) {
        let (now, total) = (self.now, if took_ms / LATE_FACTOR >= transfer.limit_ms() { 2 } else { 1 });
        let (pair, before) = (transfer.pair(), transfer.strikes);
        self.change_record(pair, |record| record.strike(now, transfer, total));
        // A test is independent of the stall that may have delayed the others.
        if transfer.is_test() && transfer.strikes > before && transfer.can_prove_fault(now) {
            [pair.0, pair.1].into_iter().for_each(|engine| self.pool_strikes(engine));
        }
    }

    /// The strikes of a suspect's pairs count together, because one fault at its end would cause them all.
    fn pool_strikes(&mut self, engine: EngineId) {
        let (now, paths) = (self.now, &self.paths);
        let Some(first) = paths.suspects.get(&engine).and_then(|pair| paths.trouble(*pair)) else { return };
        let own = paths.troubled.iter().filter(|pair| has(**pair, engine));
        let struck =
            own.filter_map(|pair| Some((*pair, paths.trouble(*pair)?.strikes))).filter(|(_, strikes)| *strikes > 0);
        let (pairs, strikes): (Vec<Pair>, Vec<u8>) = struck.unzip();
        let total = strikes.into_iter().fold(0, u8::saturating_add);
        if total >= STRIKES_TO_GRAY && now.ms_since(first.since) >= MIN_FAULT_MS {
            pairs.into_iter().for_each(|pair| self.change_record(pair, |record| record.mark_gray(now)));
        }
    }

    /// Keeps a decode leg that waits for its KV cache from making its endpoint silent.
    pub(super) fn excuse(&mut self, transfer: &Transfer) {
        if let Some(rank) = self.engines.endpoint_mut(transfer.decode) {
            rank.silence.excuse(transfer.decode_choice);
        }
    }

    /// Takes a timed transfer that was not late.
    pub(super) fn record_timed(&mut self, transfer: &Transfer) {
        let (now, took_ms) = (self.now, transfer.elapsed_ms(self.now));
        if !transfer.is_good(now) {
            return;
        }
        self.record_good(transfer, took_ms);
        let lacks_prefill = transfer.signal == Signal::PrefillEnd && transfer.is_prompt_cached;
        // The estimate of the engine's work must be a small part of the sample.
        if !lacks_prefill && transfer.engine_ms <= took_ms {
            self.add_sample(transfer, (took_ms - transfer.engine_ms).max(took_ms / 2));
        }
    }

    /// Takes a good transfer as evidence for its pair, and for both of its engines.
    pub(super) fn record_good(&mut self, transfer: &Transfer, took_ms: u64) {
        let (now, pair, mut counts) = (self.now, transfer.pair(), false);
        let is_test_of_gray = transfer.is_test() && self.paths.has_gray_transfers(pair);
        self.change_record(pair, |record| counts = record.pass(now, transfer, took_ms));
        if counts && is_test_of_gray {
            self.refund_test(pair, transfer.size.tokens);
        }
        if !counts || self.paths.is_all_clear() {
            return;
        }
        let others = self.paths.troubled.iter().filter(|it| **it != pair && (it.0 == pair.0 || it.1 == pair.1));
        for other in Vec::from_iter(others.copied()) {
            self.change_record(other, |record| {
                let Some(trouble) = record.trouble.as_mut().filter(|it| it.is_refuted_by(transfer)) else { return };
                let (from, to) = trouble.fault.ranks;
                trouble.is_prefill_cleared |=
                    other.0 == pair.0 && (transfer.is_test() || from == transfer.prefill.rank);
                trouble.is_decode_cleared |= other.1 == pair.1 && (transfer.is_test() || to == transfer.decode.rank);
            });
        }
    }

    /// Adds a good transfer of this many milliseconds to the baselines.
    pub(super) fn add_sample(&mut self, transfer: &Transfer, ms: u64) {
        let (now, pair) = (self.now, transfer.pair());
        let Some(model) = self.engines.by_id(pair.1).map(Engine::model_key) else { return };
        let is_clear = self.paths.is_clear(pair);
        let Some(record) = self.paths.records.get_mut(&pair) else { return };
        // An engine's own times lack its server's, so they serve only where the gateway has none.
        let has_better =
            !transfer.is_timed() && record.timed_at.is_some_and(|at| now.ms_since(at) < 3 * DOUBT_HOLDS_MS);
        if !is_clear || has_better {
            return;
        }
        if transfer.is_timed() {
            record.timed_at = Some(now);
        }
        let sample = Sample { pair, size: Size { tokens: transfer.new_tokens, ..transfer.size }, ms };
        record.samples.add(sample, OWN_SAMPLES);
        self.paths.of_model.entry(model).or_default().add(sample, 3 * OWN_SAMPLES);
        if sample.size.tokens >= LARGE_TOKENS
            && let (Some(own_ms), Some(peers_ms)) = self.usual_times(pair, sample.size)
            && let Some(record) = self.paths.records.get_mut(&pair)
        {
            // A smaller difference is noise, which would keep a healthy pair idle.
            let extra_ms = if own_ms / LATE_FACTOR >= peers_ms { own_ms - peers_ms } else { 0 };
            record.extra_us = (extra_ms.saturating_mul(1_000) / sample.size.tokens).min(1_000_000);
        }
    }

    /// Changes a record. If that changes its trouble, placement and the other gateways learn of it.
    pub(super) fn change_record(&mut self, pair: Pair, change: impl FnOnce(&mut Record)) {
        let Some(record) = self.paths.records.get_mut(&pair) else { return };
        let (verdict, test_judged_at) = (record.trouble.map(|it| it.verdict()), record.test_judged_at);
        change(record);
        let has_changed = record.trouble.map(|it| it.verdict()) != verdict;
        if has_changed || record.test_judged_at != test_judged_at {
            (record.version, record.changed_at) = (self.checks.wall_ms.max(record.version.saturating_add(1)), self.now);
        }
        if has_changed {
            self.paths.reindex(&self.engines, [pair]);
        }
    }

    /// The periodic upkeep.
    pub(crate) fn refresh_paths(&mut self) {
        self.read_link_faults();
        self.count_late_transfers();
        if self.paths.records.is_empty() {
            return;
        }
        let now = self.now;
        let overdue = self.paths.in_flight.values().filter(|it| it.is_late || now >= it.due());
        Vec::from_iter(overdue.map(|it| it.owner)).into_iter().for_each(|owner| self.review_transfer(owner));
        self.drop_unpolled();
        self.paths.refresh(now, &self.engines);
        self.open_untested_pairs();
        let times = Vec::from_iter(self.paths.of_model.iter().map(|(model, samples)| (*model, samples.token_us())));
        for engine in self.engines.iter_mut().filter(|engine| !engine.status.aggregated_only) {
            let (model, includes_prefill) =
                (engine.model_key(), engine.status.pairing.connector.protocol().prefill_awaits_transfer);
            let measured = times.iter().find(|(known, _)| *known == model && !includes_prefill);
            engine.transfer_us = measured.and_then(|(_, us)| *us).unwrap_or(0).min(1_000_000);
        }
    }

    /// The time at which a request's handover is overdue, if the gateway's own clock can tell.
    #[must_use]
    pub fn handover_due(&self, request: u64) -> Option<Mono> {
        self.paths.in_flight.get(&Owner::Request(request)).filter(|it| it.is_timed() || it.is_late).map(Transfer::due)
    }
}
