//! Corrects the gateway's estimates by the usage that engines report: the size of prompts, and what is cached.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::{Fleet, Target};
use crate::cores::routing::{Demand, Usage};

/// The tokens of a shorter prompt are mostly those of its template.
const MIN_SIZE_TOKENS: u64 = 256;
/// The weight of a new sample in the moving average.
const WEIGHT: f64 = 0.125;
/// The plausible tokens per four bytes. A count outside this range includes input that the gateway does not see.
const RATIOS: RangeInclusive<f64> = 0.1..=4.0;
/// A shorter prefix may be missing only because the engine's blocks are larger.
const MIN_MISS_TOKENS: u64 = 512;

/// One miss may be due to its request, such as one for the logprobs of its prompt.
const MIN_MISSES: u8 = 3;

/// Prefixes that an engine was expected to have cached but did not. The engine evicts in the same order as the index,
/// so it has nothing older either.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Misses {
    count: u8,
    /// The last use of the oldest missed prefix.
    oldest: u64,
}

impl Misses {
    /// Returns the use through which the index is to be evicted, once enough misses agree.
    fn record(&mut self, last_use: u64, is_hit: bool) -> Option<u64> {
        if !is_hit {
            *self = Self {
                count: self.count + 1,
                oldest: if self.count == 0 { last_use } else { self.oldest.min(last_use) },
            };
        } else if last_use <= self.oldest {
            *self = Self::default();
        }
        (self.count >= MIN_MISSES).then(|| std::mem::take(self).oldest)
    }
}

impl Fleet {
    /// Scales the size of a text prompt by what its model's engines have counted. Calling it again has no effect.
    pub(crate) fn calibrate(&self, demand: &mut Demand) {
        if let Some(ratio) = self.token_ratios.get(demand.model.as_deref().unwrap_or("")).filter(|_| demand.is_text) {
            demand.tokens = (demand.block_tokens as f64 * ratio).ceil() as u64;
        }
    }

    /// Learns from reported usage. `computed_on` is the reporting endpoint, unless it fetched the KV cache from
    /// another.
    pub(in crate::cores::routing) fn record_usage(
        &mut self,
        demand: &Demand,
        usage: Usage,
        computed_on: Option<&Target>,
    ) {
        let sample = usage.prompt_tokens as f64 / demand.block_tokens.max(1) as f64;
        if demand.is_text && demand.block_tokens >= MIN_SIZE_TOKENS && RATIOS.contains(&sample) {
            let model = demand.model.as_deref().unwrap_or("");
            match self.token_ratios.get_mut(model) {
                Some(ratio) => *ratio += WEIGHT * (sample - *ratio),
                None => _ = self.token_ratios.insert(model.to_owned(), sample),
            }
        }
        let Some((target, cached)) = computed_on.zip(usage.cached_tokens) else { return };
        // Scale to the engine's count, so that an error in the size estimate does not count as a miss.
        let expected =
            demand.tokens.saturating_sub(target.uncached_tokens) * usage.prompt_tokens / demand.tokens.max(1);
        if expected >= MIN_MISS_TOKENS
            && let Some(last_use) = target.prefix_use
            && let Some(endpoint) = self.endpoint_mut(target.endpoint)
            && let Some(evicted) = endpoint.misses.record(last_use, cached >= expected / 2)
        {
            endpoint.prefixes.evict_through(evicted);
        }
    }

    /// Keeps the ratios bounded by the models that engines have.
    pub(super) fn expire_token_ratios(&mut self) {
        let mut ratios = std::mem::take(&mut self.token_ratios);
        ratios.retain(|model, _| model.is_empty() || self.has_model(model));
        self.token_ratios = ratios;
    }
}
