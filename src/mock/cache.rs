//! A rank's prefix cache: block hashes with LRU eviction.

use std::collections::{BTreeMap, HashMap};

#[derive(Default)]
pub(super) struct PrefixCache {
    last_used: HashMap<u64, u64>,
    by_last_use: BTreeMap<u64, u64>,
    clock: u64,
}

impl PrefixCache {
    /// The number of leading blocks that are cached.
    pub(super) fn hits(&self, blocks: &[u64]) -> usize {
        blocks.iter().take_while(|block| self.last_used.contains_key(block)).count()
    }

    /// Caches a prompt's blocks. The prompt's last block is marked as the oldest, so eviction shortens the prompt from
    /// its end and leaves a usable prefix.
    pub(super) fn insert(&mut self, blocks: &[u64], capacity: usize) {
        for &block in blocks.iter().rev() {
            self.clock += 1;
            if let Some(before) = self.last_used.insert(block, self.clock) {
                self.by_last_use.remove(&before);
            }
            self.by_last_use.insert(self.clock, block);
        }
        while self.last_used.len() > capacity
            && let Some((_, oldest)) = self.by_last_use.pop_first()
        {
            self.last_used.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_used_prompt_is_evicted_from_its_end() {
        let mut cache = PrefixCache::default();
        for prompt in [[1, 2], [3, 4], [1, 2]] {
            cache.insert(&prompt, 4);
        }
        cache.insert(&[5], 4);
        assert_eq!([cache.hits(&[1, 2]), cache.hits(&[3, 4]), cache.hits(&[5]), cache.hits(&[9, 1])], [2, 1, 1, 0]);
    }
}
