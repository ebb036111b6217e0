//! Counts each request on its endpoints from the moment that they are chosen, long before a poll would show it.

use super::breaker::Key;
use super::choice::Pick;
use super::{Endpoint, Exclusions, Fleet, NoEndpoint, Target};
use crate::core::Mono;
use crate::routing::{Demand, Policy};

/// A pick, detached from the fleet so that the fleet can be changed.
struct Choice {
    target: Target,
    why: String,
    remembers_prompt: bool,
}

impl Choice {
    fn of(pick: &Pick<'_>, demand: &Demand, policy: Policy) -> Self {
        let remembers_prompt = policy == Policy::Seam && pick.is_pinned(demand) && !demand.blocks.is_empty();
        Self { target: pick.target(demand), why: pick.explain(demand), remembers_prompt }
    }
}

impl Fleet {
    /// Chooses a prefill endpoint, and returns it with the reason. Undo with [`release_prefill`](Self::release_prefill).
    pub(in crate::routing) fn reserve_prefill(
        &mut self,
        now: Mono,
        demand: &Demand,
        policy: Policy,
        excluded: &Exclusions,
    ) -> Result<(Target, String), NoEndpoint> {
        let choice = Choice::of(&self.choose_prefill(now, demand, policy, excluded)?, demand, policy);
        self.queue_prompt(now, &choice, demand)?.prefills += 1;
        Ok((choice.target, choice.why))
    }

    /// Chooses an endpoint for a whole request, and returns it with the reason. Undo with
    /// [`release_local_prefill`](Self::release_local_prefill) and [`release_response`](Self::release_response).
    pub(in crate::routing) fn reserve_aggregated(
        &mut self,
        now: Mono,
        demand: &Demand,
        is_long: bool,
        policy: Policy,
        excluded: &Exclusions,
    ) -> Result<(Target, String), NoEndpoint> {
        let choice = Choice::of(&self.choose_aggregated(now, demand, is_long, policy, excluded)?, demand, policy);
        let endpoint = self.queue_prompt(now, &choice, demand)?;
        endpoint.long_prefills += u32::from(is_long);
        endpoint.add_response();
        Ok((choice.target, choice.why))
    }

    /// Undo with [`release_response`](Self::release_response).
    pub(in crate::routing) fn reserve_decode(&mut self, now: Mono, prefill: &Target, decode: &Target) {
        self.breakers.start_request(now, Key::pair(prefill, decode));
        if let Some(endpoint) = self.mark_chosen(now, decode) {
            endpoint.add_response();
        }
    }

    fn queue_prompt(&mut self, now: Mono, choice: &Choice, demand: &Demand) -> Result<&mut Endpoint, NoEndpoint> {
        if choice.remembers_prompt {
            self.recent_prompts.push(&choice.target, &demand.blocks);
        }
        let endpoint = self.mark_chosen(now, &choice.target).ok_or(NoEndpoint::None)?;
        endpoint.prefill_tokens += choice.target.uncached_tokens;
        if choice.remembers_prompt {
            endpoint.remember_prompt(&demand.blocks);
        }
        Ok(endpoint)
    }

    fn mark_chosen(&mut self, now: Mono, target: &Target) -> Option<&mut Endpoint> {
        self.breakers.start_request(now, Key::Engine(target.endpoint.engine));
        self.breakers.start_request(now, Key::Rank(target.endpoint));
        self.choices += 1;
        let choice = self.choices;
        let endpoint = self.endpoint_mut(target.endpoint)?;
        endpoint.last_chosen = choice;
        Some(endpoint)
    }

    /// A prefill leg is over, or will not be sent.
    pub(in crate::routing) fn release_prefill(&mut self, prefill: &Target) {
        self.release_prefill_tokens(prefill);
        self.release_decode_claim(prefill);
    }

    pub(in crate::routing) fn release_prefill_tokens(&mut self, target: &Target) {
        if let Some(endpoint) = self.endpoint_mut(target.endpoint) {
            endpoint.prefill_tokens = endpoint.prefill_tokens.saturating_sub(target.uncached_tokens);
        }
    }

    /// The request of a prefill leg no longer counts as one that will need a decode endpoint.
    pub(in crate::routing) fn release_decode_claim(&mut self, prefill: &Target) {
        if let Some(endpoint) = self.endpoint_mut(prefill.endpoint) {
            endpoint.prefills = endpoint.prefills.saturating_sub(1);
        }
    }

    /// The prompt of an aggregated request has been computed, or will not be.
    pub(in crate::routing) fn release_local_prefill(&mut self, target: &Target, is_long: bool) {
        self.release_prefill_tokens(target);
        if let Some(endpoint) = self.endpoint_mut(target.endpoint) {
            endpoint.long_prefills = endpoint.long_prefills.saturating_sub(is_long.into());
        }
    }

    pub(in crate::routing) fn release_response(&mut self, target: &Target) {
        if let Some(endpoint) = self.endpoint_mut(target.endpoint) {
            endpoint.responses = endpoint.responses.saturating_sub(1);
            endpoint.ended_responses = endpoint.ended_responses.saturating_add(1);
        }
    }

    /// A request was cancelled while its KV cache may have been in transit. With some connectors its slot stays taken.
    pub(in crate::routing) fn hold_cancelled_slot(&mut self, now: Mono, prefill: &Target, decode: &Target) {
        if prefill.engine.pairing.connector.protocol().holds_cancelled_slots
            && let Some(endpoint) = self.endpoint_mut(decode.endpoint)
            && endpoint.cancelled.len() < endpoint.load.max_sessions as usize
        {
            endpoint.cancelled.push((now, prefill.endpoint.engine));
        }
    }
}

impl Endpoint {
    fn add_response(&mut self) {
        self.responses += 1;
        self.unreported_responses = self.unreported_responses.saturating_add(1);
    }
}
