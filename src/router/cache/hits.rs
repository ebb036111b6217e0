//! Estimates what an endpoint has cached in its GPU and in offload memory, and corrects that estimate with the number
//! of cached tokens that the engine reports.

use seam_types::core::Mono;

use super::prefix::{Blocks, PrefixIndex};
use crate::engines::Endpoint;
use crate::placement::Hits;
use crate::request::RequestProfile;

/// After this many unexpected cache hits, the assumed size of the cache is doubled.
const MIN_UNEXPECTED_HITS: u8 = 3;
/// An offload cache of unreported size is assumed to be at most this many times as large as the GPU's cache.
const MAX_GROWTH: u64 = 64;

impl Endpoint {
    /// The tokens that the endpoint can keep cached; 0 if unknown.
    #[inline]
    pub(crate) fn cache_tokens(&self) -> u64 {
        self.load.kv_tokens.max(self.offload.reported_tokens.unwrap_or(0)).max(self.offload.learned_tokens)
    }

    /// Whether the engine has reported the size of all its caches.
    #[inline]
    pub(super) fn knows_cache_size(&self) -> bool {
        self.load.kv_tokens > 0 && self.offload.reported_tokens != Some(0)
    }

    /// Converts a cache size from the engine's tokens to the estimated tokens that the prefix index counts.
    fn index_capacity(&self, tokens: u64) -> u64 {
        if self.load.kv_tokens == 0 { u64::MAX } else { (tokens as f64 / self.token_ratio.unwrap_or(1.0)) as u64 }
    }

    pub(crate) fn is_index_full(&self) -> bool {
        self.prefixes.tokens() >= self.index_capacity(self.cache_tokens()) / 10 * 9
    }

    pub(crate) fn remember_prompt(&mut self, blocks: &Blocks) {
        let gpu = self.index_capacity(self.load.kv_tokens);
        let all = self.index_capacity(self.cache_tokens());
        if all > gpu {
            self.offload.in_gpu.get_or_insert_with(|| self.prefixes.clone()).insert(blocks, gpu);
        } else {
            self.offload.in_gpu = None;
        }
        self.prefixes.insert(blocks, all);
    }

    pub(crate) fn forget_prefixes(&mut self) {
        self.prefixes = self.prefixes.emptied().into();
        self.young.expire(Mono(0), 0, 0);
        self.young.running.clear();
        self.offload.in_gpu = None;
    }

    /// Adds the entries of another gateway's index.
    pub(crate) fn inherit_prefixes(&mut self, blocks: &[(u64, u64)]) {
        let gpu = self.index_capacity(self.load.kv_tokens);
        let all = self.index_capacity(self.cache_tokens());
        self.prefixes.merge_older(blocks, all);
        self.offload.in_gpu.iter_mut().for_each(|in_gpu| in_gpu.merge_older(blocks, gpu));
    }

    /// The part of a prompt that is cached here.
    #[inline]
    pub fn hits(&self, demand: &RequestProfile) -> Hits {
        self.hits_of_blocks(demand, self.prefixes.matching(&demand.blocks))
    }

    /// Like [`hits`](Self::hits), given the number of blocks that match the index.
    #[inline]
    pub(crate) fn hits_of_blocks(&self, demand: &RequestProfile, blocks: usize) -> Hits {
        let tokens = demand.tokens_of_blocks(blocks);
        let in_gpu = |index: &PrefixIndex| demand.tokens_of_blocks(index.matching(&demand.blocks));
        Hits { tokens, offloaded: self.offload.in_gpu.as_deref().map_or(0, |it| tokens.saturating_sub(in_gpu(it))) }
    }

    /// Records whether an expected cache hit occurred. `last_use` is the sequence number of the prefix's last use in
    /// the index.
    pub(crate) fn record_expected_hit(&mut self, last_use: u64, is_hit: bool) {
        if let Some(evicted) = self.misses.record(last_use, is_hit) {
            self.prefixes.evict_through(evicted);
            let kept = (self.prefixes.tokens() as f64 * self.token_ratio.unwrap_or(1.0)) as u64;
            self.offload.learned_tokens = self.offload.learned_tokens.min(kept);
        }
    }

    /// Records a cache hit on a prefix that the index does not list. After several such hits, doubles the assumed size
    /// of the cache, which must be larger than the index models. A hit counts only if the index is full and the engine
    /// does not report the size of its offload cache.
    pub(crate) fn record_unexpected_hit(&mut self) {
        self.offload.unexpected_hits += u8::from(self.is_index_full() && self.offload.reported_tokens == Some(0));
        if self.offload.unexpected_hits >= MIN_UNEXPECTED_HITS {
            let doubled = self.cache_tokens().saturating_mul(2).min(self.load.kv_tokens.saturating_mul(MAX_GROWTH));
            self.offload.learned_tokens = doubled;
            self.offload.unexpected_hits = 0;
        }
    }
}
