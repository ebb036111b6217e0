//! Begins to time each KV transfer, and sets its limit.

use seam_cores::lateness::{Limit, Size, WORK_FACTOR};
use seam_engines::connector::Calls;
use seam_engines::copy_prompt::OUTPUT_TOKENS;
use seam_types::core::Mono;

use super::transfer::{EngineReport, Owner, Reported, Signal, Transfer, TransferState};
use super::{Context, Transfers};
use crate::engines::{Endpoint, EndpointId, Engines, Target};
use crate::paths::estimates::Estimates;
use crate::paths::observation::{Reference, TransferId};
use crate::paths::part::Path;
use crate::paths::scales::{MAX_BESIDE, RECENT_MS};
use crate::request::RequestProfile;

/// The number of transfers in flight whose limits allow for a new transfer or prompt. It bounds the work per request.
const MAX_IN_FLIGHT: usize = MAX_BESIDE * MAX_BESIDE;

impl Transfers {
    /// Begins to time the handover of a request between two legs. Returns `None` if it cannot be judged.
    pub(crate) fn begin_handover(
        &mut self,
        cx: Context<'_>,
        estimates: &Estimates,
        request: u64,
        demand: &RequestProfile,
        (prefill, decode): (&Target, &Target),
    ) -> Option<&Transfer> {
        let ends = (prefill.endpoint, decode.endpoint);
        let mut transfer = self.new_transfer(cx, Owner::Request(request), ends, demand.tokens)?;
        // On some HTTP routes the engine picks the rank, so the gateway does not know it.
        for (end, target) in [(&mut transfer.path.from, prefill), (&mut transfer.path.to, decode)] {
            if end.has_siblings && target.rank.is_none() {
                end.rank = None;
            }
        }
        transfer.prefill_choice = prefill.choice;
        transfer.decode_choice = decode.choice;
        if transfer.signal == Signal::PrefillEnd {
            transfer.new_tokens = prefill.uncached_tokens;
            let pace_us = cx.engines.endpoint(prefill.endpoint).map_or(0, |rank| rank.pace.usual_us);
            transfer.engine_ms = transfer.engine_ms.saturating_sub(prefill.uncached_tokens * pace_us / 1_000);
        } else {
            transfer.new_tokens = decode.uncached_tokens;
        }
        if transfer.signal == Signal::FirstToken && !demand.is_streamed {
            let step_ms = cx.engines.endpoint(decode.endpoint).and_then(|rank| rank.load.token_time_ms);
            transfer.signal = Signal::Polls;
            transfer.response_ms =
                demand.max_output_tokens.zip(step_ms).map(|(tokens, ms)| ((WORK_FACTOR * tokens) as f64 * ms) as u64);
        }
        // The gateway's clock cannot time the transfer of a request with media or a LoRA adapter. The engine first
        // downloads and encodes the media, and an adapter may have to wait for a slot.
        if demand.fetches_media || demand.adapter.is_some() && transfer.signal != Signal::PrefillEnd {
            transfer.signal = Signal::EngineTimes;
        }
        self.start(cx, estimates, transfer)
    }

    pub(crate) fn begin_test(
        &mut self,
        cx: Context<'_>,
        estimates: &Estimates,
        owner: Owner,
        ends: (EndpointId, EndpointId),
        tokens: u64,
    ) -> Option<&Transfer> {
        let mut transfer = self.new_transfer(cx, owner, ends, tokens)?;
        let has_cache = cx.engines.by_id(transfer.prefill.engine).is_some_and(|it| !it.status.lacks_prefix_cache);
        let last_test = self.ranks.get(&transfer.prefill).and_then(|rank| rank.last_test);
        transfer.is_prompt_cached =
            has_cache && last_test.is_some_and(|(at, size)| cx.now.ms_since(at) < RECENT_MS && size >= tokens * 2 / 3);
        self.start(cx, estimates, transfer)
    }

    /// Records that a test's KV cache has arrived. Returns the test's path, or `None` if the test is not in flight.
    pub(crate) fn record_test_arrival(&mut self, now: Mono, owner: Owner, may_be_cached: bool) -> Option<Path> {
        let test = self.in_flight.get_mut(&owner)?;
        test.is_prompt_cached &= may_be_cached;
        self.ranks.entry(test.prefill).or_default().last_test = Some((now, test.size.tokens));
        Some(test.path)
    }

    fn new_transfer(
        &mut self,
        cx: Context<'_>,
        owner: Owner,
        (prefill, decode): (EndpointId, EndpointId),
        tokens: u64,
    ) -> Option<Transfer> {
        let protocol = cx.engines.by_id(prefill.engine)?.status.pairing.connector.protocol();
        if matches!(protocol.calls, Calls::SequentialThroughCache) {
            return None;
        }
        let path = cx.engines.path(prefill, decode)?;
        self.pair_mut(path)?.used_at = cx.now;
        self.count += 1;
        let (signal, prompts_ms, steps_ms) = if protocol.prefill_awaits_transfer {
            (Signal::PrefillEnd, self.prefill_work_ms(cx.engines, prefill)?, 0)
        } else {
            // A rank notices the KV cache in one step, and generates the first token in the next.
            (Signal::FirstToken, decode_work_ms(cx.engines, decode)?, steps_ms(cx.engines.endpoint(decode)?, 2))
        };
        Some(Transfer {
            id: TransferId { gateway: cx.gateway, number: self.count },
            owner,
            path,
            prefill,
            decode,
            prefill_choice: 0,
            decode_choice: 0,
            signal: if cx.engines.endpoint(decode)?.may_queue(tokens) { Signal::EngineTimes } else { signal },
            since: cx.now,
            state: TransferState::InFlight,
            reported: Reported::Nothing,
            engine_report: EngineReport::default(),
            size: Size { tokens, beside_tokens: 0 },
            new_tokens: tokens,
            is_prompt_cached: false,
            limit: Limit::unknown(),
            timely_ms: 0,
            moved_ms: None,
            handshake: None,
            slot: None,
            paused_ms: 0,
            engine_pause_ms: cx.engines.endpoint(decode)?.speed.pauses.map_or(0, |pauses| pauses.ms.into()),
            check_wait_ms: 0,
            engine_ms: prompts_ms.saturating_add(steps_ms),
            steps_ms,
            response_ms: None,
        })
    }

    /// The time for the prompts that a prefill rank has yet to compute, in milliseconds.
    fn prefill_work_ms(&self, engines: &Engines, prefill: EndpointId) -> Option<u64> {
        let sender = engines.endpoint(prefill)?;
        let legs = self.in_flight.values().take(MAX_BESIDE).filter(|it| it.prefill == prefill && !it.is_test());
        // A leg that is late, or has been overtaken by a later leg, has finished its prefill and is only waiting for
        // its transfer.
        let waiting = legs.filter(|it| it.reported != Reported::Nothing || self.has_overtaken(prefill, it));
        let computed = waiting.map(|it| it.new_tokens).sum();
        Some(sender.queued_tokens().saturating_sub(computed).saturating_mul(sender.pace.usual_us) / 1_000)
    }

    /// Sets a transfer's limit and adds it to those in flight. It is assumed to share bandwidth with the transfers on
    /// either of its ranks that are still within their expected time, and with the late ones of other senders that are
    /// probably faulty.
    fn start(&mut self, cx: Context<'_>, estimates: &Estimates, mut new: Transfer) -> Option<&Transfer> {
        let newest = self.in_flight.values().rev().take(MAX_IN_FLIGHT);
        let has_suspects = !estimates.is_all_clear();
        let mut sent = 0;
        let mut received = 0;
        let mut stretched = Vec::new();
        for other in newest.filter(|it| it.path.shares_nic_with(new.path)) {
            if !other.is_young(cx.now) {
                if has_suspects
                    && other.path.from != new.path.from
                    && estimates.is_likely_faulty_sender(other.path.from)
                {
                    received += other.new_tokens;
                }
                continue;
            }
            sent += if other.path.from == new.path.from { other.new_tokens } else { 0 };
            received += if other.path.to == new.path.to { other.new_tokens } else { 0 };
            let size = Size { beside_tokens: other.size.beside_tokens + new.new_tokens, ..other.size };
            stretched.push((other.owner, size));
        }
        for (number, (owner, size)) in stretched.into_iter().enumerate() {
            self.stretch(cx.engines, owner, size, number < MAX_BESIDE / 8);
        }
        new.size.beside_tokens = sent.max(received);
        new.limit = self.limit_of(cx.engines, &new, new.size);
        let mut of_moved = new.limit;
        if new.new_tokens < new.size.tokens * 3 / 4 && new.signal != Signal::PrefillEnd {
            of_moved = self.limit_of(cx.engines, &new, new.moved());
        }
        new.timely_ms = new.applied_ms(of_moved).min(new.applied_ms(new.limit));
        if matches!(of_moved.reference, Reference::Past | Reference::Peers) {
            new.moved_ms = Some(of_moved.usual_ms);
        }
        new.handshake = self.begin_handshake(cx.now, &new);
        self.assign_slot(cx.engines, estimates, &mut new);
        let owner = new.owner;
        let decode = new.decode;
        self.in_flight.insert(owner, new);
        self.allow_for_check(cx.engines, decode);
        self.in_flight.get(&owner)
    }

    /// Extends the limits of the transfers to a rank whose last session has just been given out. No gateway counts the
    /// sessions of output checks, so one of these legs may have to wait until a check has ended.
    fn allow_for_check(&mut self, engines: &Engines, decode: EndpointId) {
        let Some(rank) = engines.endpoint(decode) else { return };
        if rank.batch_limit().is_none_or(|limit| rank.batch_size() < limit) {
            return;
        }
        let check_ms = steps_ms(rank, OUTPUT_TOKENS as u32);
        for transfer in self.in_flight.values_mut().rev().take(MAX_IN_FLIGHT) {
            if transfer.decode == decode && transfer.reported == Reported::Nothing {
                transfer.check_wait_ms = check_ms;
            }
        }
    }

    /// Extends the limit of a transfer in flight after its concurrent load has grown. A search through the samples
    /// gives a tighter limit, but is affordable for only a few transfers.
    fn stretch(&mut self, engines: &Engines, owner: Owner, size: Size, may_search: bool) {
        let limit = self.in_flight.get(&owner).map(|transfer| {
            if may_search {
                self.limit_of(engines, transfer, size)
            } else {
                transfer.limit.stretched(transfer.size, size)
            }
        });
        let Some((transfer, limit)) = self.in_flight.get_mut(&owner).zip(limit) else { return };
        transfer.size = size;
        let added_ms = transfer.applied_ms(limit).saturating_sub(transfer.applied_ms(transfer.limit));
        if added_ms > 0 {
            transfer.timely_ms = transfer.timely_ms.saturating_add(added_ms);
            let longer_ms = limit.usual_ms.saturating_sub(transfer.limit.usual_ms);
            transfer.moved_ms = transfer.moved_ms.map(|ms| ms.saturating_add(longer_ms));
            transfer.limit = limit;
        }
    }

    /// Extends the limits of the transfers that a new prompt on this endpoint delays.
    pub(crate) fn delay_by_prompt(&mut self, now: Mono, engines: &Engines, id: EndpointId, tokens: u64) {
        if self.in_flight.is_empty() {
            return;
        }
        let Some((engine, rank)) = engines.by_id(id.engine).zip(engines.endpoint(id)) else { return };
        let ms = tokens.saturating_mul(rank.pace.usual_us) / 1_000;
        for transfer in self.in_flight.values_mut().rev().take(MAX_IN_FLIGHT) {
            let other = transfer.delayed_by();
            let is_sibling = || engines.by_id(other.engine).is_some_and(|it| it.sibling_group == engine.sibling_group);
            // Assume that the ranks of one decode engine run in lockstep, even if the gateway has not detected that.
            // Decode ranks compute so few prompts that it may have had no chance to.
            let may_share_step = engine.status.steps_together || transfer.signal != Signal::PrefillEnd;
            let is_stalled = other == id || may_share_step && engine.sibling_group.is_some() && is_sibling();
            // On a prefill engine, a new prompt delays the legs that would still be running on a healthy path. It is
            // batched with them, or forms the next batch, after which the engine looks for finished transfers.
            let is_exposed = match transfer.signal {
                Signal::PrefillEnd => transfer.elapsed_ms(now) < transfer.expected_ms(),
                Signal::FirstToken | Signal::Polls | Signal::EngineTimes => now < transfer.due(),
            };
            if is_stalled && is_exposed {
                transfer.engine_ms = transfer.engine_ms.saturating_add(ms);
            }
        }
    }
}

/// The longest time that a decode rank or any of its siblings needs for its queued prompts, in milliseconds.
fn decode_work_ms(engines: &Engines, decode: EndpointId) -> Option<u64> {
    let engine = engines.by_id(decode.engine)?;
    let rank = engines.endpoint(decode)?;
    let prompts_ms = |rank: &Endpoint| rank.queued_tokens().saturating_mul(rank.pace.usual_us) / 1_000;
    let mut longest_ms = prompts_ms(rank);
    if engine.sibling_group.is_some() {
        let siblings = engines.iter().filter(|it| it.sibling_group == engine.sibling_group);
        longest_ms = siblings.flat_map(|it| &it.endpoints).map(prompts_ms).fold(longest_ms, u64::max);
    }
    Some(longest_ms)
}

/// The time of this many decode steps, in milliseconds.
fn steps_ms(rank: &Endpoint, steps: u32) -> u64 {
    u64::from((f64::from(steps) * rank.load.token_time_ms.unwrap_or(0.0) * rank.speed.tokens_per_step()) as u32)
}
