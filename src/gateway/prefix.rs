//! What an engine has cached of a prompt, as far as the gateway can know: what gateways sent there lately.
//!
//! A prompt is known by hashes of its text in blocks, each hash of all that comes before it too, so that no
//! text is kept and no tokenizer is needed.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher, Hasher};

use foldhash::fast::FixedState;

/// Bytes of the first blocks: 64 tokens.
const BLOCK_BYTES: usize = 256;
/// After so many blocks they are twice as long: the end of a long prompt is not looked at as closely as a short one.
const OF_A_LENGTH: usize = 64;
/// Blocks of one prompt that are looked at: 32 MiB of text.
const MAX_BLOCKS: usize = 11 * OF_A_LENGTH;
/// Blocks remembered of one engine at most, however large its cache is.
const MAX_REMEMBERED: usize = 65_536;
/// Uses that have been overtaken by later ones of the same block, beside as many as there are blocks.
const OVERTAKEN: usize = 1_024;

/// Hashes of a prompt's blocks, the first block first.
pub type Blocks = std::sync::Arc<[u64]>;

/// Bytes of a prompt's block at this place.
fn block_bytes(at: usize) -> usize {
    BLOCK_BYTES << (at / OF_A_LENGTH)
}

fn block_tokens(at: usize) -> u64 {
    block_bytes(at) as u64 / super::BYTES_PER_TOKEN
}

/// The blocks of a prompt; `before` is what an engine puts in front of it.
pub(super) fn blocks(before: &[&str], prompt: &[u8]) -> Blocks {
    let hash = |seed: u64, bytes: &[u8]| {
        let mut hasher = FixedState::with_seed(seed).build_hasher();
        hasher.write(bytes);
        hasher.finish()
    };
    let mut last = before.iter().fold(0, |seed, text| hash(seed, text.as_bytes()));
    let mut rest = prompt;
    let chain = (0..MAX_BLOCKS).map_while(|at| {
        let (block, after) = rest.split_at_checked(block_bytes(at))?;
        rest = after;
        last = hash(last, block);
        Some(last)
    });
    chain.collect()
}

/// The blocks that one engine has, the oldest out first.
#[derive(Clone, Debug, Default)]
pub(super) struct Cache {
    /// When each was used last.
    used: HashMap<u64, u64, FixedState>,
    /// Every use, the oldest first; it counts if it is its block's last.
    uses: VecDeque<Use>,
    count: u64,
    tokens: u64,
}

#[derive(Clone, Copy, Debug)]
struct Use {
    at: u64,
    block: u64,
    tokens: u64,
}

impl Cache {
    /// Tokens of a prompt that are there: those of its longest prefix.
    pub(super) fn cached_tokens(&self, blocks: &Blocks) -> u64 {
        // A block is used whenever a later one is, and just after it, so whatever is there has all before it.
        (0..blocks.partition_point(|block| self.used.contains_key(block))).map(block_tokens).sum()
    }

    /// The engine computes this prompt; it holds `room` tokens at most.
    pub(super) fn take(&mut self, blocks: &Blocks, room: u64) {
        let mut taken = 0;
        let fits = |&(at, _): &(usize, &u64)| {
            taken += block_tokens(at);
            taken <= room
        };
        let fitting = blocks.iter().take(MAX_BLOCKS).enumerate().take_while(fits).count();
        // From behind, so that the end of a prompt is older than its beginning.
        let fitting = blocks.iter().enumerate().take(fitting).rev();
        self.note(fitting.map(|(at, &block)| (block, block_tokens(at))), room);
    }

    /// Each block with its tokens, the oldest first.
    pub(super) fn all(&self) -> impl Iterator<Item = (u64, u64)> {
        self.uses.iter().filter(|one| self.used.get(&one.block) == Some(&one.at)).map(|one| (one.block, one.tokens))
    }

    /// Takes in [`all`](Self::all) of another gateway, as older than what is known here.
    pub(super) fn inherit(&mut self, older: &[(u64, u64)], room: u64) {
        let newer = std::mem::take(self);
        let older = older.iter().map(|&(block, tokens)| (block, tokens.min(block_tokens(MAX_BLOCKS))));
        self.note(older.chain(newer.all()), room);
    }

    fn note(&mut self, uses: impl Iterator<Item = (u64, u64)>, room: u64) {
        for (block, tokens) in uses {
            self.count += 1;
            if self.used.insert(block, self.count).is_none() {
                self.tokens += tokens;
            }
            self.uses.push_back(Use { at: self.count, block, tokens });
        }
        while (self.tokens > room || self.used.len() > MAX_REMEMBERED)
            && let Some(oldest) = self.uses.pop_front()
        {
            if let Entry::Occupied(last) = self.used.entry(oldest.block)
                && *last.get() == oldest.at
            {
                last.remove();
                self.tokens = self.tokens.saturating_sub(oldest.tokens);
            }
        }
        if self.uses.len() > 2 * self.used.len() + OVERTAKEN {
            let used = &self.used;
            self.uses.retain(|one| used.get(&one.block) == Some(&one.at));
        }
    }

    /// The engine is another process now.
    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK_TOKENS: u64 = 64;

    fn prompt(parts: &[u8]) -> Blocks {
        let text: Vec<u8> = parts.iter().flat_map(|&part| [part; BLOCK_BYTES]).collect();
        blocks(&["m", ""], &text)
    }

    #[test]
    fn a_prompt_shares_what_it_begins_with() {
        let mut cache = Cache::default();
        cache.take(&prompt(&[1, 2, 3]), 10_000);
        assert_eq!(cache.cached_tokens(&prompt(&[1, 2, 4])), 2 * BLOCK_TOKENS);
        assert_eq!(cache.cached_tokens(&prompt(&[2, 3])), 0, "the same text elsewhere is another");
        assert_eq!(cache.cached_tokens(&blocks(&["other", ""], &[1; BLOCK_BYTES])), 0, "of another model");
        cache.clear();
        assert_eq!(cache.cached_tokens(&prompt(&[1])), 0);
    }

    #[test]
    fn the_oldest_goes_first_and_of_a_prompt_its_end() {
        let mut cache = Cache::default();
        let room = 4 * BLOCK_TOKENS;
        cache.take(&prompt(&[1, 2, 3]), room);
        cache.take(&prompt(&[1, 9, 8]), room);
        assert_eq!(cache.cached_tokens(&prompt(&[1, 9, 8])), 3 * BLOCK_TOKENS);
        assert_eq!(cache.cached_tokens(&prompt(&[1, 2, 3])), 2 * BLOCK_TOKENS);
        cache.take(&prompt(&[7; 9]), room);
        assert_eq!((cache.used.len(), cache.tokens), (4, room), "never more than fits");
        assert_eq!(cache.cached_tokens(&prompt(&[7; 9])), 4 * BLOCK_TOKENS);
        for _ in 0..1_000 {
            cache.take(&prompt(&[7; 4]), room);
        }
        assert!(cache.uses.len() <= 2 * 4 + OVERTAKEN + 4, "what was overtaken is forgotten");
    }

    #[test]
    fn a_long_prompt_has_few_blocks_and_counts_whole() {
        let text = vec![b'a'; 32 << 20];
        let long = blocks(&["m"], &text);
        assert!(long.len() <= MAX_BLOCKS);
        let mut cache = Cache::default();
        cache.take(&long, u64::MAX);
        let cached = cache.cached_tokens(&long) * crate::gateway::BYTES_PER_TOKEN;
        assert!(cached > (32 << 20) * 63 / 64, "{cached}");
        assert_eq!(
            cache.cached_tokens(&blocks(&["m"], &text[..1 << 20])),
            cache.cached_tokens(&blocks(&["m"], &text[..(1 << 20) + 7]))
        );
    }
}
