//! Counts each request on its endpoints from the moment that they are chosen, long before a poll would show it.

use super::affinity::PrefixUse;
use super::breaker::Key;
use super::pick::Pick;
use super::prompts::Prompt;
use super::silence::PROMPT_FACTOR;
use super::target::Purpose;
use super::{Endpoint, Exclusions, Fleet, NoEndpoint, Target};
use crate::base::core::Mono;
use crate::cores::routing::{Demand, Policy};

/// A pick, detached from the fleet so that the fleet can be changed.
pub(in crate::cores::routing) struct Choice {
    pub(in crate::cores::routing) target: Target,
    purpose: Purpose,
    prefix_use: Option<PrefixUse>,
    remembers_prompt: bool,
}

impl Pick<'_> {
    pub(in crate::cores::routing) fn choice(&self, demand: &Demand) -> Choice {
        let is_cached_there =
            self.engine.obeys_rank(demand) && self.engine.keeps_prompts() && demand.tokens <= self.engine.max_model_len;
        let remembers_prompt = self.policy == Policy::Seam && is_cached_there && !demand.blocks.is_empty();
        Choice { target: self.target(demand), purpose: self.purpose, prefix_use: self.prefix_use, remembers_prompt }
    }
}

impl Fleet {
    /// Chooses a prefill endpoint, and returns it with the reason. Undo with
    /// [`release_prefill`](Self::release_prefill).
    pub(in crate::cores::routing) fn reserve_prefill(
        &mut self,
        now: Mono,
        demand: &Demand,
        policy: Policy,
        excluded: &Exclusions,
    ) -> Result<(Target, String), NoEndpoint> {
        let pick = self.choose_prefill(now, demand, policy, excluded)?;
        let (choice, reason) = (pick.choice(demand), pick.explain(demand));
        self.reserve(now, &choice, demand, false).ok_or(NoEndpoint::None)?.prefills += 1;
        Ok((choice.target, reason))
    }

    /// Chooses an endpoint for an aggregated request, and returns it with the reason. Undo with
    /// [`release_prompt`](Self::release_prompt) and [`release_response`](Self::release_response).
    pub(in crate::cores::routing) fn reserve_aggregated(
        &mut self,
        now: Mono,
        demand: &Demand,
        is_long: bool,
        policy: Policy,
        excluded: &Exclusions,
    ) -> Result<(Target, String), NoEndpoint> {
        let pick = self.choose_aggregated(now, demand, is_long, policy, excluded)?;
        let (choice, reason) = (pick.choice(demand), pick.explain(demand));
        self.reserve(now, &choice, demand, is_long).ok_or(NoEndpoint::None)?.add_response();
        Ok((choice.target, reason))
    }

    /// Counts a decode leg on its endpoint. Undo with [`release_response`](Self::release_response).
    pub(in crate::cores::routing) fn reserve_decode(
        &mut self,
        now: Mono,
        demand: &Demand,
        prefill: &Target,
        decode: &Choice,
    ) {
        self.breakers.start_request(now, Key::pair(prefill, &decode.target));
        if let Some(endpoint) = self.reserve(now, decode, demand, false) {
            endpoint.add_response();
        }
    }

    fn reserve(&mut self, now: Mono, choice: &Choice, demand: &Demand, is_long: bool) -> Option<&mut Endpoint> {
        let Choice { target, purpose, prefix_use, remembers_prompt } = choice;
        self.breakers.start_request(now, Key::Engine(target.endpoint.engine));
        self.breakers.start_request(now, Key::Rank(target.endpoint));
        self.affinity.move_session(now, demand, *purpose, target.endpoint);
        if let Some(prefix_use) = prefix_use {
            self.affinity.record(now, *prefix_use);
        }
        if *remembers_prompt {
            self.recent_prompts.push(target, &demand.blocks);
        }
        self.choices = target.choice;
        let endpoint = self.endpoint_mut(target.endpoint)?;
        endpoint.last_chosen = target.choice;
        let (index_uses, mut new_blocks) = (endpoint.prefixes.use_count(), 0);
        if *remembers_prompt {
            if demand.is_text {
                endpoint.token_ratio = Some(demand.tokens as f64 / demand.block_tokens.max(1) as f64);
            }
            let known = endpoint.prefixes.matching(&demand.blocks) as u64;
            endpoint.remember_prompt(&demand.blocks);
            new_blocks = (endpoint.prefixes.use_count() - index_uses).saturating_sub(known);
        }
        let tokens_ahead = endpoint.queued_tokens() + demand.tokens;
        endpoint.silence.expect(now, target.choice, PROMPT_FACTOR * tokens_ahead * endpoint.pace.usual_us / 1_000);
        if !matches!(purpose, Purpose::Decode { .. }) {
            let (id, tokens) = (target.choice, target.uncached_tokens);
            let is_observed = *purpose == Purpose::Prefill || demand.is_streamed;
            let prompt = Prompt { id, tokens, is_long, is_observed, index_uses, new_blocks };
            endpoint.prompts.push(now, prompt, endpoint.peer_tokens());
            endpoint.token_time.add_prompt(now, tokens * endpoint.pace.own_us / 1_000);
        }
        Some(endpoint)
    }

    /// Releases a prefill leg that has ended, or will not be sent.
    pub(in crate::cores::routing) fn release_prefill(&mut self, prefill: &Target) {
        self.release_prompt(prefill);
        self.release_decode_claim(prefill);
    }

    /// Records that a prompt has been computed, and samples the endpoint's prefill speed.
    pub(in crate::cores::routing) fn finish_prompt(&mut self, target: &Target) {
        self.record_success(target, None);
        let now = self.now;
        if let Some(endpoint) = self.endpoint_mut(target.endpoint) {
            let run = endpoint.prompts.finish(now, target.choice);
            endpoint.pace.record(now, run);
            endpoint.end_stall_if_drained(now);
        }
    }

    /// Releases a prompt that is not awaited any more. Calling it again has no effect.
    pub(in crate::cores::routing) fn release_prompt(&mut self, target: &Target) {
        let now = self.now;
        if let Some(endpoint) = self.endpoint_mut(target.endpoint) {
            endpoint.prompts.cancel(now, target.choice);
            endpoint.silence.release(target.choice);
            endpoint.end_stall_if_drained(now);
        }
    }

    /// Releases a prompt that the engine has not begun, and removes its new blocks from the prefix index.
    pub(in crate::cores::routing) fn discard_prompt(&mut self, target: &Target) {
        let now = self.now;
        if let Some(endpoint) = self.endpoint_mut(target.endpoint)
            && let Some(Prompt { index_uses, new_blocks, .. }) = endpoint.prompts.cancel(now, target.choice)
        {
            endpoint.prefixes.undo(index_uses, new_blocks);
            endpoint.silence.release(target.choice);
            endpoint.end_stall_if_drained(now);
        }
    }

    /// Stops counting a prefill leg's request as one that will need a decode endpoint.
    pub(in crate::cores::routing) fn release_decode_claim(&mut self, prefill: &Target) {
        if let Some(endpoint) = self.endpoint_mut(prefill.endpoint) {
            endpoint.prefills = endpoint.prefills.saturating_sub(1);
        }
    }

    pub(in crate::cores::routing) fn release_response(&mut self, target: &Target) {
        if let Some(endpoint) = self.endpoint_mut(target.endpoint) {
            endpoint.silence.release(target.choice);
            endpoint.responses = endpoint.responses.saturating_sub(1);
            endpoint.ended_responses = endpoint.ended_responses.saturating_add(1);
        }
    }

    /// Records a request cancelled while its KV cache may have been in transit. With some connectors its slot stays
    /// taken.
    pub(in crate::cores::routing) fn hold_cancelled_slot(&mut self, now: Mono, prefill: &Target, decode: &Target) {
        if prefill.engine.pairing.connector.protocol().holds_cancelled_slots
            && let Some(endpoint) = self.endpoint_mut(decode.endpoint)
            && endpoint.cancelled.len() < endpoint.load.max_sessions as usize
        {
            endpoint.cancelled.push((now, prefill.endpoint.engine));
        }
    }
}

impl Endpoint {
    fn end_stall_if_drained(&mut self, now: Mono) {
        if self.prompts.is_empty() && self.peer_tokens() == 0 {
            self.token_time.end_prompts(now);
        }
    }

    fn add_response(&mut self) {
        self.responses += 1;
        self.unreported_responses = self.unreported_responses.saturating_add(1);
    }
}
