//! Counts each request on its endpoints from the moment that they are chosen, long before a poll would show it.

use super::dispatcher::Dispatcher;
use crate::engines::{EndpointId, EnginePriority, Prompt, Purpose, Target};
use crate::placement::{Choice, PrefixUse};
use crate::request::RequestProfile;

/// A request is overdue after this many times the expected time to compute its prompt and those queued before it.
const PROMPT_FACTOR: u64 = 3;

impl Dispatcher<'_> {
    /// Counts a leg on its endpoint; `source` is the prefill endpoint of a decode leg. The caller must later release
    /// the leg's prompt, and then its response or its claim on a decode endpoint.
    pub(crate) fn reserve(&mut self, demand: &RequestProfile, choice: &Choice, source: Option<&Target>) {
        let now = self.fleet.now;
        let Choice { target, purpose, is_slice, .. } = choice;
        let remembers_prompt = self.fleet.placement.remembers(choice);
        self.fleet.health.record_start(now, target, source);
        self.fleet.health.outliers.record_attempt(&mut self.fleet.engines, target.endpoint);
        self.fleet.placement.record(now, demand, choice);
        if remembers_prompt && let Some(engine) = self.fleet.engines.by_id(target.endpoint.engine) {
            self.fleet.placement.homes.record_prompt(engine, &demand.blocks);
        }
        if source.is_none() {
            self.fleet.paths.delay_by_prompt(now, &self.fleet.engines, target.endpoint, target.uncached_tokens);
        }
        if *purpose == Purpose::Aggregated {
            self.record_stall(choice);
        }
        let Some(endpoint) = self.fleet.engines.endpoint_mut(target.endpoint) else { return };
        *if *purpose == Purpose::Prefill { &mut endpoint.prefills } else { &mut endpoint.responses } += 1;
        endpoint.queue.record_sent();
        let lacks_slot = *purpose != Purpose::Prefill && endpoint.adapters.add(now, demand, target.choice);
        endpoint.last_chosen = target.choice;
        endpoint.served_at = now;
        let index_uses = endpoint.prefixes.use_count();
        let mut new_blocks = 0;
        if remembers_prompt {
            if demand.is_text {
                endpoint.token_ratio = Some(demand.tokens as f64 / demand.block_tokens.max(1) as f64);
            }
            let known = endpoint.prefixes.matching(&demand.blocks) as u64;
            // Let the index undo the insertion of all prompts that have not been computed yet. Double their token count
            // as a safety margin, because the index counts only estimated tokens.
            let unconfirmed_tokens = 2 * (endpoint.queued_tokens() + demand.tokens);
            endpoint.prefixes.allow_undo_of(unconfirmed_tokens);
            endpoint.remember_prompt(&demand.blocks);
            new_blocks = (endpoint.prefixes.use_count() - index_uses).saturating_sub(known);
        }
        let queued_tokens = endpoint.queued_tokens();
        if let Some(step) = &mut endpoint.shared_step {
            step.limit_to(queued_tokens);
        }
        let tokens_ahead = queued_tokens + demand.tokens;
        endpoint.silence.expect(now, target.choice, PROMPT_FACTOR * tokens_ahead * endpoint.pace.usual_us / 1_000);
        if matches!(purpose, Purpose::Decode { .. }) {
            endpoint.unreported_tokens += target.uncached_tokens;
        } else {
            let id = target.choice;
            let tokens = target.uncached_tokens;
            let is_observed = *purpose == Purpose::Prefill || *is_slice || demand.is_streamed && !lacks_slot;
            let prompt = Prompt { id, sent_at: now, tokens, start: choice.start, is_observed, index_uses, new_blocks };
            endpoint.prompts.push(now, prompt, endpoint.peer_tokens());
        }
    }

    fn record_stall(&mut self, Choice { target, start, .. }: &Choice) {
        let Some(engine) = self.fleet.engines.by_id(target.endpoint.engine) else { return };
        if let Some(pace) = self.fleet.queue.expected.stream_pace(engine.model_key())
            && let Some(endpoint) = self.fleet.engines.endpoint_mut(target.endpoint)
        {
            let stall_us = endpoint.pace.compute_us(*start, target.uncached_tokens);
            endpoint.record_stall(self.fleet.now, pace, stall_us);
        }
    }

    /// Records a request's priority on the endpoint that generates its response, until that response is released.
    pub(crate) fn record_priority(&mut self, target: &Target, priority: EnginePriority) {
        if let Some(endpoint) = self.fleet.engines.endpoint_mut(target.endpoint) {
            endpoint.preemption.add(target.choice, priority);
        }
    }

    pub(crate) fn record_prefix_use(&mut self, prefix_use: Option<PrefixUse>) {
        self.fleet.placement.record_prefix_use(self.fleet.now, prefix_use);
    }

    /// Adds `change` to the number of requests that an agent is expected to place on this endpoint. A request is
    /// counted before the agent has answered, so that the next request sees a higher cost here.
    pub(crate) fn expect_decode(&mut self, id: EndpointId, change: i32) {
        if let Some(endpoint) = self.fleet.engines.endpoint_mut(id) {
            endpoint.expected = endpoint.expected.saturating_add_signed(change);
        }
    }

    /// Releases a prefill leg that has ended, or will not be sent.
    pub(crate) fn release_prefill(&mut self, prefill: &Target) {
        self.release_prompt(prefill);
        self.release_decode_claim(prefill);
    }

    /// Records that a prompt has been computed, and samples the endpoint's prefill speed.
    pub(crate) fn finish_prompt(&mut self, target: &Target) {
        self.record_success(target, None);
        self.fleet.queue.unblock_turns(Some(target.endpoint));
        let now = self.fleet.now;
        if let Some(endpoint) = self.fleet.engines.endpoint_mut(target.endpoint) {
            let start = endpoint.prompts.start_of(target.choice);
            let run = endpoint.prompts.finish(now, target.choice);
            endpoint.pace.record(now, run);
            if let Some((sent_at, tokens)) = start {
                self.fleet.engines.record_step(self.fleet.now, target.endpoint, sent_at, tokens);
            }
        }
    }

    /// Records that a slice has been computed. Its time is no sample of the endpoint's speed, because it would be too
    /// long if the earlier slices were lost, and that has to be noticed.
    pub(crate) fn finish_slice(&mut self, target: &Target) {
        self.record_success(target, None);
        self.fleet.queue.unblock_turns(Some(target.endpoint));
        if let Some(endpoint) = self.fleet.engines.endpoint_mut(target.endpoint) {
            endpoint.prompts.finish(self.fleet.now, target.choice);
        }
    }

    /// Takes a prompt out of an endpoint's prefix index, after its slices have been given up.
    pub(crate) fn forget_prompt(&mut self, id: EndpointId, prompt: Prompt) {
        if let Some(endpoint) = self.fleet.engines.endpoint_mut(id) {
            endpoint.prefixes.undo(prompt.index_uses, prompt.new_blocks);
        }
    }

    /// Releases a prompt that is not awaited any more. Calling it again has no effect.
    pub(crate) fn release_prompt(&mut self, target: &Target) {
        let now = self.fleet.now;
        if let Some(endpoint) = self.fleet.engines.endpoint_mut(target.endpoint) {
            endpoint.prompts.cancel(now, target.choice);
            endpoint.silence.release(target.choice);
        }
    }

    /// Stops waiting for a prompt that its engine goes on computing.
    pub(crate) fn leave_prompt(&mut self, target: &Target) {
        if let Some(endpoint) = self.fleet.engines.endpoint_mut(target.endpoint) {
            endpoint.prompts.stop_observing(target.choice);
            endpoint.silence.release(target.choice);
        }
    }

    /// Releases a prompt that the engine has not begun, and removes its new blocks from the prefix index.
    pub(crate) fn discard_prompt(&mut self, target: &Target) {
        let now = self.fleet.now;
        if let Some(endpoint) = self.fleet.engines.endpoint_mut(target.endpoint)
            && let Some(Prompt { index_uses, new_blocks, .. }) = endpoint.prompts.cancel(now, target.choice)
        {
            endpoint.prefixes.undo(index_uses, new_blocks);
            endpoint.silence.release(target.choice);
        }
    }

    /// Stops counting a prefill leg's request as one that will need a decode endpoint.
    pub(crate) fn release_decode_claim(&mut self, prefill: &Target) {
        if let Some(endpoint) = self.fleet.engines.endpoint_mut(prefill.endpoint) {
            endpoint.prefills = endpoint.prefills.saturating_sub(1);
            if endpoint.is_idle() {
                endpoint.queue.mark_empty();
            }
        }
    }

    pub(crate) fn release_response(&mut self, target: &Target) {
        if let Some(endpoint) = self.fleet.engines.endpoint_mut(target.endpoint) {
            endpoint.silence.release(target.choice);
            endpoint.adapters.release(target.choice);
            endpoint.preemption.release(target.choice);
            endpoint.responses = endpoint.responses.saturating_sub(1);
            endpoint.queue.record_ended();
            endpoint.record_ended(1);
        }
    }

    /// Keeps counting the decode slot of a request that was cancelled while its KV cache may have been in transit. This
    /// applies only to connectors with which the engine keeps such a slot taken.
    pub(crate) fn hold_cancelled_slot(&mut self, prefill: &Target, decode: &Target) {
        if prefill.engine.pairing.connector.protocol().holds_cancelled_slots
            && let Some(endpoint) = self.fleet.engines.endpoint_mut(decode.endpoint)
            && endpoint.cancelled.len() < endpoint.load.max_sessions as usize
        {
            endpoint.cancelled.push((self.fleet.now, prefill.endpoint.engine));
        }
    }
}
