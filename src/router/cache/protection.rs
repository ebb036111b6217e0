//! Protects recently used cache entries from eviction by new prompts.
//!
//! Engines evict the tokens that have been idle longest. If those tokens are about to be reused, each prompt evicts the
//! prefix that the next prompt needs. This is thrashing (Denning, 1968). To prevent it, *cold* (mostly uncached)
//! prompts wait until they would displace no *young* tokens, meaning tokens that are in use or were used recently.
//! `recomputation.rs` limits that wait to what thrashing currently costs.

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use super::prefix::{Blocks, samples};
use super::reuse::{LastUse, Protection};
use crate::copy_on_write::CopyOnWrite;
use crate::engines::{Endpoint, EndpointId, Engines};
use crate::placement::{Choice, Pick, RecentPrompts};
use crate::request::{RequestProfile, hash_of};

/// The minimum and maximum share of a cache that is kept free. This space is for output tokens, and for one returning
/// prompt (a prompt that reuses cached tokens).
const HEADROOM: (f64, f64) = (0.05, 0.15);
/// A prompt counts as short if its uncached part is less than this share of a typical returning prompt, or less than
/// `SHORT_TOKENS`.
const SHORT_SHARE: f64 = 0.125;
const SHORT_TOKENS: u64 = 512;

/// A prompt that an endpoint cannot evict while its request runs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct PinnedPrompt {
    endpoint: EndpointId,
    model: u64,
    client: u64,
    blocks: Blocks,
}

impl Endpoint {
    /// The young tokens of all gateways on this endpoint, divided by the number of tokens that its cache can protect.
    /// Returns 0 if nothing is protected.
    #[inline]
    pub(crate) fn young_share(&self) -> f64 {
        self.young.limit.map_or(0.0, |limit| (self.young.tokens + self.young_tokens_of_peers(0)) as f64 / limit as f64)
    }

    /// The time that the endpoint would need to prefill as many tokens as its cache holds.
    pub(super) fn fill_ms(&self) -> f64 {
        self.prefill_ms(self.cache_tokens())
    }

    /// Whether a prompt fits without evicting young tokens of any class with at least this urgency. An idle endpoint
    /// accepts every prompt.
    pub(crate) fn has_room(&self, demand: &RequestProfile, urgency: u8) -> bool {
        let is_busy = self.work().responses > 0 || self.queued_tokens() > 0;
        if !is_busy {
            return true;
        }
        self.young.limit.is_none_or(|limit| {
            let own: u64 = self.young.by_urgency.range(urgency..).map(|(_, tokens)| tokens).sum();
            let room = limit.saturating_sub(own + self.young_tokens_of_peers(urgency));
            room == limit || room > 0 && demand.tokens - self.hits(demand).tokens <= room
        })
    }
}

impl Protection {
    /// Whether a prompt is long, and has more uncached than cached tokens. A prefix that it shares with running
    /// requests, such as a system prompt, is left out of the comparison, because that prefix stays cached while the
    /// prompt waits.
    pub(crate) fn is_cold(&self, demand: &RequestProfile, pick: &Pick<'_>) -> bool {
        let uncached = pick.uncached_tokens(demand);
        let shared = samples(&demand.blocks).take_while(|(block, _)| pick.endpoint.young.is_in_use(*block));
        let reuse = self.models.get(&hash_of(pick.engine.base_model()));
        reuse.is_some_and(|reuse| uncached >= SHORT_TOKENS.max((reuse.prompt_tokens * SHORT_SHARE) as u64))
            && 2 * uncached + shared.last().map_or(0, |(_, span)| demand.tokens_of_blocks(span.end)) > demand.tokens
    }

    pub(crate) fn refresh(
        &mut self,
        now: Mono,
        engines: &mut Engines,
        recent_prompts: &mut CopyOnWrite<RecentPrompts>,
    ) {
        let elapsed_ms = now.since(std::mem::replace(&mut self.refreshed_at, now)).as_secs_f64() * 1e3;
        for engine in engines.iter_mut() {
            let reuse = self.models.entry(hash_of(engine.base_model())).or_default();
            for (rank, endpoint) in (0..).zip(&mut engine.endpoints) {
                endpoint.fade_lost_time(elapsed_ms);
                let capacity = endpoint.cache_tokens();
                let age_ms = reuse.protected_age_ms(endpoint.fill_ms());
                let usable = 1.0 - (reuse.prompt_tokens / capacity as f64).clamp(HEADROOM.0, HEADROOM.1);
                endpoint.young.limit =
                    (age_ms > 0 && endpoint.knows_cache_size()).then(|| (capacity as f64 * usable).ceil() as u64);
                let of_peers = endpoint.young_tokens_of_peers(0);
                self.dropped += endpoint.young.expire(now, age_ms, capacity.saturating_sub(of_peers));
                // Put running prompts back into the index if the index has evicted them, because the engine cannot
                // evict a prompt that is running.
                let fits = endpoint.young.limit.is_some() && endpoint.young.tokens + of_peers <= capacity;
                for _ in 0..if fits { endpoint.young.running.len() } else { 0 } {
                    let oldest = endpoint.young.running.front().filter(|it| endpoint.prefixes.matching(it) < it.len());
                    let Some(blocks) = oldest.cloned() else { break };
                    endpoint.young.running.rotate_left(1);
                    endpoint.remember_prompt(&blocks);
                    recent_prompts.push(&engine.contact.name, rank, &blocks);
                }
            }
        }
        self.models.retain(|model, _| engines.iter().any(|it| hash_of(it.base_model()) == *model));
    }

    /// Updates the reuse statistics for a prompt that has arrived at this gateway or at a peer.
    pub(crate) fn record_arrival(&mut self, now: Mono, blocks: &Blocks) {
        let Self { last_uses, models, .. } = self;
        let prompt_tokens: u64 =
            samples(blocks).filter_map(|(block, _)| last_uses.get(block)).map(|last| last.tokens).sum();
        if prompt_tokens == 0 {
            return;
        }
        for (block, _) in samples(blocks) {
            if let Some(last) = last_uses.get_mut(block)
                && let Some((since, reuse)) = last.idle_since.take().zip(models.get_mut(&last.model))
            {
                reuse.record_reuse(now.ms_since(since), last.tokens, prompt_tokens);
            }
        }
    }

    /// Pins a prompt on the endpoint that computes it, if the endpoint will cache it. Call this before adding the
    /// prompt to the prefix index.
    pub(crate) fn pin(
        &mut self,
        engines: &mut Engines,
        demand: &RequestProfile,
        urgency: u8,
        choice: &Choice,
    ) -> Option<PinnedPrompt> {
        let endpoint = choice.target.endpoint;
        let computed = choice.target.uncached_tokens;
        let engine = engines.by_id(endpoint.engine).filter(|it| !it.status.lacks_prefix_cache)?;
        let model = hash_of(engine.base_model());
        let mut evicted = 0;
        for (block, last) in samples(&demand.blocks).filter_map(|(it, _)| Some((it, self.last_uses.get(it)?))) {
            let Some(previous) = engines.endpoint_mut(last.endpoint) else { continue };
            evicted += if previous.prefixes.last_use(block).is_none() { last.tokens } else { 0 };
            // Stop protecting the old copy. A conversation that has moved to another endpoint will not use it again.
            previous.young.forget_if_idle(block);
        }
        let reuse = self.models.entry(model).or_default();
        reuse.computed += computed as f64;
        reuse.recomputed += computed.min(evicted) as f64;
        let rank = engines.endpoint_mut(endpoint)?;
        rank.record_prompt(computed.min(evicted));
        let young = &mut *rank.young;
        for (block, span) in samples(&demand.blocks) {
            young.acquire(block, demand.tokens_of_span(span), urgency);
        }
        young.running.push_back(demand.blocks.clone());
        Some(PinnedPrompt { endpoint, model, client: demand.client, blocks: demand.blocks.clone() })
    }

    /// Unpins a prompt, so that its tokens begin to age. If the engine did not compute the prompt, the tokens that it
    /// added are forgotten.
    pub(crate) fn unpin(
        &mut self,
        now: Mono,
        engines: &mut Engines,
        recent_prompts: &mut CopyOnWrite<RecentPrompts>,
        prompt: PinnedPrompt,
        is_computed: bool,
    ) {
        let PinnedPrompt { endpoint: id, model, client, blocks } = prompt;
        let Some(endpoint) = engines.endpoint_mut(id) else { return };
        let mut released = 0;
        let running = &mut endpoint.young.running;
        running.iter().position(|it| it.last() == blocks.last()).and_then(|at| running.remove(at));
        for (block, _) in samples(&blocks).rev() {
            let Some(tokens) = endpoint.young.release(now, block) else { continue };
            let before = self.last_uses.get(block);
            if endpoint.cache_tokens() > 0 && (is_computed || before.is_some_and(|last| last.endpoint == id)) {
                released += if before.is_some_and(|last| last.idle_since.is_some()) { 0 } else { tokens };
                let last = LastUse { endpoint: id, model, tokens, idle_since: Some(now) };
                self.last_uses.insert_for(client, now, block, last);
            } else {
                endpoint.young.forget_if_idle(block);
            }
        }
        if released == 0 {
            return;
        }
        self.models.entry(model).or_default().record_release(now, released, endpoint.fill_ms());
        // Mark the prompt as just used in the index. The engine counts a prompt's age from the end of the response,
        // whereas the index has so far counted from the start of the request. Skip this if the prompts waiting in the
        // engine need all its memory, because the engine then evicts this prompt at once.
        let survives =
            endpoint.young.tokens + endpoint.young_tokens_of_peers(0) <= endpoint.cache_tokens() + released / 2;
        if survives && endpoint.young.limit.is_some() && endpoint.is_index_full() {
            endpoint.remember_prompt(&blocks);
            engines.by_id(id.engine).into_iter().for_each(|it| recent_prompts.push(&it.contact.name, id.rank, &blocks));
        }
    }
}
