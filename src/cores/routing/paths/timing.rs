//! Begins to time each KV transfer, and sets its limit.

use serde::{Deserialize, Serialize};

use super::baseline::{HANGS_AFTER_MS, Limit, Size};
use super::budget::TestReason;
use super::evidence::TransferId;
use super::part::Path;
use super::transfer::{Owner, Signal, Transfer};
use super::{MAX_BESIDE, RECENT_MS, Trial};
use crate::cores::routing::engines::{Endpoint, EndpointId, EngineId, Target};
use crate::cores::routing::fleet::Fleet;
use crate::cores::routing::health::Subject;
use crate::cores::routing::lifecycle::Dispatcher;
use crate::cores::routing::request::Demand;

use crate::base::core::Mono;
use crate::engines::connector::Calls;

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
    /// It has arrived, but the time includes computing the prompt, which the prefill engine's cache lacked.
    ArrivedUncached,
    /// A leg has failed, or was given up.
    Failed,
}

impl Endpoint {
    pub(super) fn lacks_memory(&self, tokens: u64) -> bool {
        self.load.kv_tokens > 0 && self.load.kv_tokens_free < self.unreported_tokens.max(tokens)
    }

    /// Whether a decode leg of this size may have to wait for a place in the batch, or for KV memory.
    pub(super) fn may_queue(&self, tokens: u64) -> bool {
        self.queued > Some(0)
            || self.lacks_memory(tokens)
            || self.batch_limit().is_some_and(|limit| self.batch_size() > limit)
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
        // On some routes the engine picks the rank.
        for (end, target) in [(&mut transfer.path.from, prefill), (&mut transfer.path.to, decode)] {
            end.rank = end.rank.filter(|_| !end.has_siblings || target.rank.is_some());
        }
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
        self.fleet.paths.update_traffic(transfer.path, |it| (it.used_at, it.trial) = (transfer.since, Trial::None));
        self.fleet.paths.budget_mut(transfer.path.model).record_handover(decode.uncached_tokens);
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
                let has_cache = self.engines.by_id(prefill.engine).is_some_and(|it| !it.status.lacks_prefix_cache);
                let last_test = self.engines.endpoint(prefill).and_then(|rank| rank.last_test).filter(|_| has_cache);
                transfer.is_prompt_cached =
                    last_test.is_some_and(|(at, size)| now.ms_since(at) < RECENT_MS && size >= tokens * 2 / 3);
                self.paths.records.entry(transfer.path.pair()).and_modify(|record| record.tested_at = Some(now));
                self.paths.update_traffic(transfer.path, |traffic| traffic.sampled_at = now);
                self.start_transfer(transfer);
            }
            TestEvent::Began(..) => {}
            TestEvent::Sent(subject, tokens, reason) => self.charge_test(subject, tokens, reason),
            TestEvent::Answered(subject) => self.update_checks(|checker| checker.record_harmless_test(subject)),
            TestEvent::Broken(legs) => self.update_checks(|checker| checker.suspect_test(&legs)),
            TestEvent::Arrived | TestEvent::ArrivedUncached => {
                let Some(test) = self.paths.in_flight.get_mut(&owner) else { return };
                test.is_prompt_cached &= event == TestEvent::Arrived;
                if let Some(rank) = self.engines.endpoint_mut(test.prefill) {
                    rank.last_test = Some((now, test.size.tokens));
                }
                let path = test.path;
                self.paths.update_traffic(path, |traffic| traffic.refused_tests = 0);
                self.paths.models.entry(path.model).or_default().is_test_refused = false;
                self.end_transfer(owner, true);
            }
            TestEvent::Failed => {
                let Some(&Transfer { path, late, .. }) = self.paths.in_flight.get(&owner) else { return };
                if late.is_none() {
                    self.paths.models.entry(path.model).or_default().is_test_refused = true;
                    self.paths
                        .records
                        .entry(path.pair())
                        .and_modify(|it| it.tested_at = Some(now.plus_ms(HANGS_AFTER_MS)));
                    self.paths.update_traffic(path, |it| it.refused_tests = it.refused_tests.saturating_add(1));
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
        let path = self.engines.path(prefill, decode)?;
        self.paths.record_mut(path)?.used_at = now;
        self.paths.transfers += 1;

        let (engine, rank) = (self.engines.by_id(decode.engine)?, self.engines.endpoint(decode)?);
        let prompts_ms = |rank: &Endpoint| rank.queued_tokens().saturating_mul(rank.pace.usual_us) / 1_000;
        let (signal, engine_ms) = if protocol.prefill_awaits_transfer {
            // A leg that is late, or that a later one has overtaken, only waits for its transfer.
            let sender = self.engines.endpoint(prefill)?;
            let legs =
                self.paths.in_flight.values().take(MAX_BESIDE).filter(|it| it.prefill == prefill && !it.is_test());
            let waiting = legs.filter(|it| it.late.is_some() || it.since < sender.last_timely_transfer);
            let computed = waiting.map(|it| it.new_tokens).sum();
            (
                Signal::PrefillEnd,
                sender.queued_tokens().saturating_sub(computed).saturating_mul(sender.pace.usual_us) / 1_000,
            )
        } else {
            let siblings = self.engines.iter().take_while(|_| engine.sibling_group.is_some());
            let siblings = siblings.filter(|it| it.sibling_group == engine.sibling_group).flat_map(|it| &it.endpoints);
            // The engine notices the KV cache in one step, and generates the first token in the next.
            let steps_ms = (2.0 * rank.load.token_time_ms.unwrap_or(0.0)).min(1e6) as u64;
            (Signal::FirstToken, steps_ms + siblings.map(prompts_ms).fold(prompts_ms(rank), u64::max))
        };
        Some(Transfer {
            id: TransferId { gateway: self.checks.ticket, number: self.paths.transfers },
            path,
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
            timely_ms: 0,
            handshake: None,
            paused_ms: 0,
            late: None,
            is_beside_fault: false,
            is_counted_timely: false,
            ended_at: None,
            is_complete: false,
            has_failed: false,
        })
    }

    /// Adds a transfer to those in flight. It shares a link with the young ones of either rank.
    fn start_transfer(&mut self, mut new: Transfer) {
        let (now, path) = (self.now, new.path);
        let newest = self.paths.in_flight.values().rev().take(MAX_BESIDE);
        let beside = newest.filter(|it| it.path.shares_nic_with(path) && it.is_young(now));
        let (mut sent, mut received, mut stretched) = (0, 0, Vec::new());
        for other in beside {
            sent += if other.path.from == path.from { other.new_tokens } else { 0 };
            received += if other.path.to == path.to { other.new_tokens } else { 0 };
            let size = Size { beside_tokens: other.size.beside_tokens + new.new_tokens, ..other.size };
            stretched.push((other.owner, size));
        }
        // Only the newest few are judged again, because each costs a search among the samples.
        for (owner, size) in stretched.into_iter().take(MAX_BESIDE / 8) {
            let limit = self.paths.in_flight.get(&owner).map(|other| self.limit_of(other, size));
            if let Some((other, limit)) = self.paths.in_flight.get_mut(&owner).zip(limit) {
                other.size = size;
                if limit.ms > other.limit.ms {
                    other.timely_ms = other.timely_ms.saturating_add(limit.ms - other.limit.ms);
                    other.limit = limit;
                }
            }
        }
        new.size.beside_tokens = sent.max(received);
        new.limit = self.limit_of(&new, new.size);
        let is_mostly_new = new.new_tokens >= new.size.tokens * 3 / 4 || new.signal == Signal::PrefillEnd;
        new.timely_ms =
            if is_mostly_new { new.limit.ms } else { self.limit_of(&new, new.moved()).ms.min(new.limit.ms) };
        new.handshake = self.paths.begin_handshake(now, path);
        self.paths.update_traffic(path, |traffic| traffic.tokens_in_flight += new.new_tokens);
        self.paths.in_flight.insert(new.owner, new);
    }

    pub(super) fn limit_of(&self, transfer: &Transfer, size: Size) -> Limit {
        let (own_ms, peers_ms) = self.usual_times(transfer.path, size);
        let token_us = self.engines.endpoint(transfer.prefill).and_then(|rank| rank.pace.mean_us());
        let all_tokens = size.tokens.saturating_add(size.beside_tokens);
        Limit::of(own_ms, peers_ms, token_us.map(|us| (us * all_tokens as f64 / 1e3) as u64))
    }

    /// The usual milliseconds of the pair, and of its peers.
    pub(super) fn usual_times(&self, path: Path, size: Size) -> (Option<u64>, Option<u64>) {
        let (pair, of_model) = (path.pair(), self.paths.models.get(&path.model).map(|it| &it.samples));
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
            let is_sibling =
                || self.engines.by_id(other.engine).is_some_and(|it| it.sibling_group == engine.sibling_group);
            // Decode ranks compute so few prompts that nothing may have shown yet that they step together.
            let may_share_step = engine.status.steps_together || transfer.signal != Signal::PrefillEnd;
            let is_stalled = other == id || may_share_step && engine.sibling_group.is_some() && is_sibling();
            // A prefill engine batches a later prompt only with those that still wait.
            let is_exposed = match transfer.signal {
                Signal::PrefillEnd => transfer.elapsed_ms(now) < transfer.engine_ms,
                Signal::FirstToken | Signal::Polls | Signal::EngineTimes => now < transfer.due(),
            };
            if is_stalled && is_exposed {
                transfer.engine_ms = transfer.engine_ms.saturating_add(ms);
            }
        }
    }

    /// The time at which a request's handover is overdue, if the gateway's own clock can tell.
    #[must_use]
    pub fn handover_due(&self, request: u64) -> Option<Mono> {
        self.paths
            .in_flight
            .get(&Owner::Request(request))
            .filter(|it| it.is_timed() || it.late.is_some())
            .map(Transfer::due)
    }
}
