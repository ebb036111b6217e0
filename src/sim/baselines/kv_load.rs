//! Prefix-aware baseline: balances KV cache hits against decode load.
//!
//! This follows the documentation of NVIDIA Dynamo's KV router (2025), with weights of 1 and a temperature of 0. The
//! pool with the lowest cost in blocks wins, and the first pool wins a tie:
//!
//! `cost = uncached blocks of the prompt + decode blocks`
//!
//! Only an unbroken prefix of the prompt counts as cached, because a block is useless without all those before it. For
//! a request without prefix blocks, only decode blocks count. Latency and health are ignored.
//!
//! The baseline differs from Dynamo in two ways. It infers the cache contents from its own placements, assuming that
//! they all succeeded, whereas Dynamo gets them from the engines. It also estimates a pool's decode blocks as its
//! active sessions times a constant, whereas Dynamo counts them per request.

use seam_types::lru::Lru;

use super::interface::{Ask, MAX_POOLS, Rival, Sight};

/// The number of blocks that each decoding session is assumed to hold. This is the mean prompt length of Mooncake's
/// conversation trace (12,035 tokens) in blocks of 512 tokens. With a much lower value, cache hits would decide every
/// choice. With a much higher value, they would not matter at all.
const DECODE_BLOCKS_PER_SESSION: u64 = 24;

/// The maximum number of blocks cached per pool: 2 Mi tokens in blocks of 512. At 320 KiB per token (a dense 70B
/// model), that is the memory of one host with eight large accelerators.
const MAX_BLOCKS: usize = 4_096;

/// The maximum number of blocks tracked across all pools, which takes about 100 MiB. Above this limit, the least
/// recently chosen pool is evicted.
const MAX_BLOCKS_IN_ALL: usize = 1 << 20;

pub(super) struct KvLoad {
    caches: Lru<String, Lru<u64, ()>>,
    max_blocks: usize,
    max_blocks_in_all: usize,
}

impl KvLoad {
    pub(super) fn new() -> Self {
        Self::bounded(MAX_POOLS, MAX_BLOCKS, MAX_BLOCKS_IN_ALL)
    }

    fn bounded(max_pools: usize, max_blocks: usize, max_blocks_in_all: usize) -> Self {
        Self { caches: Lru::new(max_pools), max_blocks, max_blocks_in_all }
    }

    /// The number of `blocks` after the prefix that the pool has cached.
    fn uncached(&self, name: &str, blocks: &[u64]) -> u64 {
        let is_cached = |block: &u64| self.caches.get(name).is_some_and(|cache| cache.get(block).is_some());
        blocks.iter().skip_while(|block| is_cached(block)).count() as u64
    }

    /// Records that the pool has cached `blocks`. They are touched in reverse, so that LRU eviction takes a prompt's
    /// tail first, and an oversized prompt leaves its head in the cache.
    fn record_placement(&mut self, name: &str, blocks: &[u64]) {
        let cache = self.caches.touch(name, || Lru::new(self.max_blocks));
        for block in blocks.iter().take(self.max_blocks).rev() {
            cache.touch(block, || ());
        }
        while self.blocks() > self.max_blocks_in_all {
            self.caches.evict_oldest();
        }
    }

    fn blocks(&self) -> usize {
        self.caches.values().map(Lru::len).sum()
    }
}

impl Rival for KvLoad {
    fn choose(&mut self, request: &Ask<'_>, pools: &[Sight<'_>]) -> Option<usize> {
        let prompt = request.prefix_blocks.unwrap_or_default();
        let cost = |sight: &Sight<'_>| {
            self.uncached(sight.name, prompt) + DECODE_BLOCKS_PER_SESSION * u64::from(sight.load.active_sessions)
        };
        let (index, chosen) = pools.iter().enumerate().min_by_key(|(_, sight)| cost(sight))?;
        if !prompt.is_empty() {
            self.record_placement(chosen.name, prompt);
        }
        Some(index)
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{request, sight};
    use super::*;

    fn choose(baseline: &mut KvLoad, blocks: &[u64], active: [u32; 2]) -> usize {
        let pools = [sight("a", 1.0, active[0]), sight("b", 1.0, active[1])];
        baseline.choose(&Ask { prefix_blocks: Some(blocks), ..request(0.0) }, &pools).unwrap()
    }

    #[test]
    fn a_prompt_follows_its_cache_until_decode_load_outweighs_it() {
        let prompt: Vec<u64> = (0..60).collect();
        let mut baseline = KvLoad::new();
        assert_eq!(choose(&mut baseline, &prompt, [1, 0]), 1);
        // Pool b has the whole prompt cached, so it costs 24 per session. Pool a costs 60 uncached blocks.
        assert_eq!(choose(&mut baseline, &prompt, [0, 2]), 1);
        assert_eq!(choose(&mut baseline, &prompt, [0, 3]), 0);
        // Now both pools have the prompt cached.
        assert_eq!(choose(&mut baseline, &prompt, [1, 0]), 1);
        assert_eq!(choose(&mut baseline, &prompt, [0, 1]), 0);
    }

    #[test]
    fn only_the_unbroken_head_of_a_prompt_is_cached() {
        let mut baseline = KvLoad::new();
        baseline.record_placement("a", &[1, 2, 4, 5]);
        assert_eq!(baseline.uncached("a", &[1, 2, 3, 4, 5]), 3);
        assert_eq!(baseline.uncached("a", &[1, 2, 4]), 0);
        assert_eq!(baseline.uncached("a", &[7, 1, 2]), 3);
        assert_eq!(baseline.uncached("b", &[1, 2]), 2);
        assert_eq!(baseline.uncached("b", &[]), 0);
    }

    #[test]
    fn without_prefix_blocks_only_sessions_count_and_nothing_is_learned() {
        let mut baseline = KvLoad::new();
        let pools = [sight("a", 1.0, 2), sight("b", 9.0, 1), sight("c", 1.0, 1)];
        assert_eq!(baseline.choose(&request(0.0), &pools), Some(1));
        assert_eq!(baseline.caches.len(), 0);
    }

    #[test]
    fn a_full_cache_evicts_the_tail_of_the_oldest_prompt() {
        let mut baseline = KvLoad::bounded(1, 5, 5);
        baseline.record_placement("a", &[1, 2, 3, 4, 5]);
        baseline.record_placement("a", &[90, 91]);
        assert_eq!(baseline.uncached("a", &[1, 2, 3, 4, 5]), 2);
        assert_eq!(baseline.uncached("a", &[90, 91]), 0);
        // An oversized prompt leaves its head in the cache.
        baseline.record_placement("a", &[11, 12, 13, 14, 15, 16, 17, 18]);
        assert_eq!(baseline.uncached("a", &[11, 12, 13, 14, 15, 16, 17, 18]), 3);
        assert_eq!(baseline.blocks(), 5);
    }

    #[test]
    fn pools_and_total_blocks_are_bounded() {
        let mut baseline = KvLoad::bounded(3, 4, 10);
        for name in ["a", "b", "c", "d"] {
            baseline.record_placement(name, &[1]);
        }
        assert_eq!((baseline.caches.len(), baseline.blocks()), (3, 3));
        for name in ["b", "c", "d"] {
            baseline.record_placement(name, &[1, 2, 3, 4]);
        }
        // 12 blocks would exceed the limit, so b, the least recently chosen, is evicted.
        assert_eq!(baseline.blocks(), 8);
        assert_eq!(["b", "c", "d"].map(|name| baseline.uncached(name, &[1, 2, 3, 4])), [4, 0, 0]);
        let all = KvLoad::new();
        assert_eq!((all.max_blocks, all.max_blocks_in_all), (4_096, 1_048_576));
    }
}
