//! Estimates an endpoint's prefix cache from the prompts that gateways sent there recently.
//!
//! A prompt is identified by chained hashes of its text in blocks: each hash also covers all blocks before it. No text
//! is kept, and no tokenizer is needed.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::ops::Range;

use bytes::Buf;
use foldhash::fast::FixedState;
use serde::{Deserialize, Serialize, Serializer};
use twox_hash::XxHash64;

/// Identifies the definition of block hashes, which gateways exchange only if they agree on it. Raise it with any change
/// to the hash, to the sizes of blocks, or to the text that stands for a request.
pub const PREFIX_HASH_VERSION: u32 = 1;

/// The size of the first blocks: 64 tokens.
const BLOCK_BYTES: usize = 256;
/// Blocks double in size after this many, so that a long prompt has few.
const BLOCKS_PER_SIZE: usize = 64;
/// The maximum number of blocks in one prompt, which covers 32 MiB of text.
const MAX_BLOCKS: usize = 11 * BLOCKS_PER_SIZE;
/// The maximum number of blocks in one index, however large the cache is.
pub(super) const MAX_INDEXED: usize = 65_536;
/// One block in this many is sampled. Statistics track only the sampled block, which represents its neighbours.
pub(crate) const BLOCKS_PER_SAMPLE: usize = 8;
/// The list of uses is compacted when its length exceeds twice the number of blocks by this much.
const COMPACTION_SLACK: usize = 1_024;

/// The hashes of a prompt's blocks, in order.
pub type Blocks = std::sync::Arc<[u64]>;

/// The size of the block at this position.
fn block_bytes(at: usize) -> usize {
    BLOCK_BYTES << (at / BLOCKS_PER_SIZE)
}

fn block_tokens(at: usize) -> u64 {
    block_bytes(at) as u64 / crate::BYTES_PER_TOKEN
}

/// The tokens in the first `count` blocks of a prompt.
#[inline]
pub(crate) fn tokens_of(count: usize) -> u64 {
    let count = count.min(MAX_BLOCKS);
    (block_tokens(count) - block_tokens(0)) * BLOCKS_PER_SIZE as u64
        + (count % BLOCKS_PER_SIZE) as u64 * block_tokens(count)
}

/// The sampled blocks of a prompt, each with the positions of the blocks that it stands for.
pub(crate) fn samples(blocks: &Blocks) -> impl DoubleEndedIterator<Item = (u64, Range<usize>)> {
    let sampled = blocks.iter().skip(BLOCKS_PER_SAMPLE / 2 - 1).step_by(BLOCKS_PER_SAMPLE).enumerate();
    sampled.map(|(at, block)| (*block, at * BLOCKS_PER_SAMPLE..(at + 1) * BLOCKS_PER_SAMPLE))
}

/// The block hashes of a prompt. `context` holds the values that keep an engine's caches apart, such as the model. Each
/// hash is the XXH64 of its block, seeded with the hash before it.
pub(crate) fn blocks<'a>(context: impl IntoIterator<Item = &'a str>, mut prompt: impl Buf) -> Blocks {
    let hash = XxHash64::oneshot;
    let mut last = context.into_iter().fold(0, |seed, text| hash(seed, text.as_bytes()));
    let mut hashes = Vec::new();
    while hashes.len() < MAX_BLOCKS && block_bytes(hashes.len()) <= prompt.remaining() {
        let bytes = block_bytes(hashes.len());
        if let Some(block) = prompt.chunk().get(..bytes) {
            last = hash(last, block);
            prompt.advance(bytes);
        } else {
            last = hash(last, &prompt.copy_to_bytes(bytes));
        }
        hashes.push(last);
    }
    hashes.into()
}

/// The block hashes of a prompt that has a cache salt.
pub(crate) fn salted(blocks: &[u64], salt: &str) -> Blocks {
    let seed = XxHash64::oneshot(0, salt.as_bytes());
    blocks.iter().map(|block| XxHash64::oneshot(seed, &block.to_le_bytes())).collect()
}

/// The blocks of one endpoint, with LRU eviction.
///
/// A prompt is inserted from its end, so each block is newer than all that follow it. A block that is present therefore
/// has its whole prefix present too.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(from = "Stored")]
pub struct PrefixIndex {
    /// The sequence number of each block's last use.
    last_use: HashMap<u64, u64, FixedState>,
    /// All uses, oldest first. Only a block's last one counts.
    uses: VecDeque<Use>,
    use_count: u64,
    tokens: u64,
    evicted: Evicted,
}

/// The serialized form of an index. Indexes make up most of a router's snapshot, so only each block's last use is
/// stored.
#[derive(Serialize, Deserialize)]
pub(crate) struct Stored {
    uses: VecDeque<Use>,
    use_count: u64,
    tokens: u64,
    evicted: Evicted,
}

impl Serialize for PrefixIndex {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let uses = self.last_uses().copied().collect();
        let evicted = self.evicted.clone();
        Stored { uses, use_count: self.use_count, tokens: self.tokens, evicted }.serialize(serializer)
    }
}

impl From<Stored> for PrefixIndex {
    fn from(Stored { uses, use_count, tokens, evicted }: Stored) -> Self {
        Self { last_use: uses.iter().map(|one| (one.block, one.number)).collect(), uses, use_count, tokens, evicted }
    }
}

/// The most recently evicted blocks, oldest first. They are restored if the prompt that displaced them is rejected,
/// because the engine has then evicted nothing. Otherwise one client's invalid requests could empty the index at no
/// cost.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Evicted {
    uses: VecDeque<Use>,
    tokens: u64,
    max_tokens: u64,
}

impl Evicted {
    fn push(&mut self, one: Use) {
        self.uses.push_back(one);
        self.tokens += one.tokens;
        while (self.tokens > self.max_tokens || self.uses.len() > MAX_INDEXED)
            && let Some(oldest) = self.uses.pop_front()
        {
            self.tokens -= oldest.tokens;
        }
        // Release spare memory. The list grows large when one long prompt displaces most of the index.
        if self.uses.capacity() > 4 * (self.uses.len() + BLOCKS_PER_SIZE) {
            self.uses.shrink_to(2 * self.uses.len());
        }
    }

    /// Takes the newest block, if it has at most `tokens`.
    fn pop_within(&mut self, tokens: u64) -> Option<Use> {
        let newest = *self.uses.back().filter(|newest| newest.tokens <= tokens)?;
        self.tokens -= newest.tokens;
        self.uses.pop_back()
    }
}

/// The positions of the `count` uses after sequence number `number`.
fn range_of(uses: &VecDeque<Use>, number: u64, count: u64) -> Range<usize> {
    uses.partition_point(|one| one.number <= number)..uses.partition_point(|one| one.number <= number + count)
}

/// One use of a block. It is serialized without field names, because uses make up most of a router's snapshot.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(from = "[u64; 3]", into = "[u64; 3]")]
struct Use {
    number: u64,
    block: u64,
    tokens: u64,
}

impl From<[u64; 3]> for Use {
    fn from([number, block, tokens]: [u64; 3]) -> Self {
        Self { number, block, tokens }
    }
}

impl From<Use> for [u64; 3] {
    fn from(Use { number, block, tokens }: Use) -> Self {
        [number, block, tokens]
    }
}

impl PrefixIndex {
    /// The number of blocks in the longest cached prefix of a prompt.
    pub(crate) fn matching(&self, blocks: &Blocks) -> usize {
        match blocks.first() {
            Some(first) if self.last_use.contains_key(first) => {
                blocks.partition_point(|it| self.last_use.contains_key(it))
            }
            _ => 0,
        }
    }

    /// The sequence number of a block's last use.
    pub(crate) fn last_use(&self, block: u64) -> Option<u64> {
        self.last_use.get(&block).copied()
    }

    /// The sequence number of the newest use.
    pub(crate) fn use_count(&self) -> u64 {
        self.use_count
    }

    pub(super) fn tokens(&self) -> u64 {
        self.tokens
    }

    /// Whether the prompt's longest cached prefix has at least `tokens` tokens. `tokens` must be positive. This needs
    /// only one lookup in the index.
    pub(crate) fn has_at_least(&self, blocks: &Blocks, mut tokens: u64) -> bool {
        let mut first = 0;
        while first < blocks.len() && tokens > block_tokens(first) * BLOCKS_PER_SIZE as u64 {
            tokens -= block_tokens(first) * BLOCKS_PER_SIZE as u64;
            first += BLOCKS_PER_SIZE;
        }
        let last = first + (tokens.saturating_sub(1) >> block_tokens(first).ilog2()) as usize;
        blocks.get(last).is_some_and(|block| self.last_use.contains_key(block))
    }

    /// Adds a prompt to a cache that holds at most `capacity` tokens.
    pub(super) fn insert(&mut self, blocks: &Blocks, capacity: u64) {
        let mut tokens = 0;
        let fits = |&(at, _): &(usize, &u64)| {
            tokens += block_tokens(at);
            tokens <= capacity
        };
        let fitting = blocks.iter().take(MAX_BLOCKS).enumerate().take_while(fits).count();
        let from_the_end = blocks.iter().enumerate().take(fitting).rev();
        self.touch(from_the_end.map(|(at, &block)| (block, block_tokens(at))), capacity);
    }

    /// Each block with its tokens, oldest first.
    pub fn entries(&self) -> impl Iterator<Item = (u64, u64)> {
        self.last_uses().map(|one| (one.block, one.tokens))
    }

    /// The blocks that will be evicted next. Enough are returned to include some sampled blocks.
    pub fn oldest(&self) -> impl Iterator<Item = u64> {
        self.last_uses().take(BLOCKS_PER_SIZE).map(|one| one.block)
    }

    fn last_uses(&self) -> impl Iterator<Item = &Use> {
        self.uses.iter().filter(|one| self.last_use.get(&one.block) == Some(&one.number))
    }

    /// Adds the [`entries`](Self::entries) of another gateway, as older than all existing entries.
    pub(super) fn merge_older(&mut self, older: &[(u64, u64)], capacity: u64) {
        let newer = std::mem::take(self);
        let older = older.iter().map(|&(block, tokens)| (block, tokens.min(block_tokens(MAX_BLOCKS))));
        self.touch(older.chain(newer.entries()), capacity);
    }

    fn touch(&mut self, blocks: impl Iterator<Item = (u64, u64)>, capacity: u64) {
        for (block, tokens) in blocks {
            if self.uses.len() == self.uses.capacity() || self.last_use.len() == self.last_use.capacity() {
                self.reserve();
            }
            self.use_count += 1;
            if self.last_use.insert(block, self.use_count).is_none() {
                self.tokens += tokens;
            }
            self.uses.push_back(Use { number: self.use_count, block, tokens });
        }
        while (self.tokens > capacity || self.last_use.len() > MAX_INDEXED) && !self.uses.is_empty() {
            if let Some(block) = self.drop_oldest_use() {
                self.evicted.push(block);
            }
        }
        if self.uses.len() > 2 * self.last_use.len() + COMPACTION_SLACK {
            self.uses.retain(|one| self.last_use.get(&one.block) == Some(&one.number));
        }
    }

    /// Grows the list of uses or the map of blocks by a quarter if it is full. Otherwise each would double in size even
    /// after the index has stopped growing: the list because a clone has no spare capacity, and the map because
    /// evictions leave tombstones.
    #[cold]
    fn reserve(&mut self) {
        if self.uses.len() == self.uses.capacity() {
            self.uses.reserve_exact(self.uses.len() / 4 + BLOCKS_PER_SIZE);
        }
        let blocks = self.last_use.len();
        if blocks == self.last_use.capacity() {
            let empty = HashMap::with_capacity_and_hasher(blocks + blocks / 4 + 1, FixedState::default());
            let old = std::mem::replace(&mut self.last_use, empty);
            self.last_use.extend(old);
        }
    }

    /// Keeps enough evicted blocks to [`undo`](Self::undo) inserts of this many tokens.
    pub(crate) fn allow_undo_of(&mut self, tokens: u64) {
        self.evicted.max_tokens = tokens;
    }

    /// Undoes the insertion of a prompt. Each inserted block was recorded as one use, and the `count` uses that follow
    /// sequence number `number` belong to the end of that prompt. Their blocks are removed unless they have been used
    /// again since, and the blocks that they displaced are restored.
    pub(crate) fn undo(&mut self, number: u64, count: u64) {
        let full = self.tokens;
        for one in self.uses.range(range_of(&self.uses, number, count)) {
            if self.last_use.get(&one.block) == Some(&one.number) {
                self.last_use.remove(&one.block);
                self.tokens = self.tokens.saturating_sub(one.tokens);
            }
        }
        let Evicted { uses, tokens, .. } = &mut self.evicted;
        *tokens -= uses.drain(range_of(uses, number, count)).map(|one| one.tokens).sum::<u64>();
        while let Some(one) = self.evicted.pop_within(full - self.tokens) {
            if let Entry::Vacant(entry) = self.last_use.entry(one.block) {
                entry.insert(one.number);
                self.uses.push_front(one);
                self.tokens += one.tokens;
            }
        }
    }

    /// Permanently evicts the blocks whose last use has this sequence number or a lower one.
    pub(super) fn evict_through(&mut self, number: u64) {
        self.evicted = Evicted::default();
        while self.uses.front().is_some_and(|oldest| oldest.number <= number) {
            self.drop_oldest_use();
        }
    }

    /// Removes the oldest use. If it was the last use of its block, also evicts the block and returns the use.
    fn drop_oldest_use(&mut self) -> Option<Use> {
        let oldest = self.uses.pop_front()?;
        let Entry::Occupied(last) = self.last_use.entry(oldest.block) else { return None };
        (*last.get() == oldest.number).then(|| {
            last.remove();
            self.tokens = self.tokens.saturating_sub(oldest.tokens);
            oldest
        })
    }

    /// Returns an empty index that continues this one's sequence numbers. The numbers must not restart, because
    /// requests in flight still refer to earlier uses by number.
    pub(super) fn emptied(&self) -> Self {
        Self { use_count: self.use_count, ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl PrefixIndex {
        fn cached_tokens(&self, blocks: &Blocks) -> u64 {
            tokens_of(self.matching(blocks))
        }
    }

    const BLOCK_TOKENS: u64 = 64;

    fn prompt(parts: &[u8]) -> Blocks {
        let text: Vec<u8> = parts.iter().flat_map(|&part| [part; BLOCK_BYTES]).collect();
        blocks(["m", ""], &text[..])
    }

    #[test]
    fn only_a_common_prefix_counts_as_cached() {
        let mut cache = PrefixIndex::default();
        cache.insert(&prompt(&[1, 2, 3]), 10_000);
        assert_eq!(cache.cached_tokens(&prompt(&[1, 2, 4])), 2 * BLOCK_TOKENS);
        assert_eq!(cache.cached_tokens(&prompt(&[2, 3])), 0, "the same text at another position");
        assert_eq!(cache.cached_tokens(&blocks(["other", ""], &[1; BLOCK_BYTES][..])), 0, "another model");
        assert_eq!(cache.emptied().cached_tokens(&prompt(&[1])), 0);
    }

    #[test]
    fn the_end_of_the_oldest_prompt_is_evicted_first() {
        let mut cache = PrefixIndex::default();
        let capacity = 4 * BLOCK_TOKENS;
        cache.insert(&prompt(&[1, 2, 3]), capacity);
        cache.insert(&prompt(&[1, 9, 8]), capacity);
        assert_eq!(cache.cached_tokens(&prompt(&[1, 9, 8])), 3 * BLOCK_TOKENS);
        assert_eq!(cache.cached_tokens(&prompt(&[1, 2, 3])), 2 * BLOCK_TOKENS);
        cache.insert(&prompt(&[7; 9]), capacity);
        assert_eq!((cache.last_use.len(), cache.tokens), (4, capacity), "never more than fits");
        assert_eq!(cache.cached_tokens(&prompt(&[7; 9])), 4 * BLOCK_TOKENS);
        for _ in 0..1_000 {
            cache.insert(&prompt(&[7; 4]), capacity);
        }
        assert!(cache.uses.len() <= 2 * 4 + COMPACTION_SLACK + 4, "old uses are compacted");
    }

    #[test]
    fn a_long_prompt_has_few_blocks_that_cover_nearly_all_of_it() {
        let text = vec![b'a'; 32 << 20];
        let long = blocks(["m"], &text[..]);
        assert!(long.len() <= MAX_BLOCKS);
        let mut cache = PrefixIndex::default();
        cache.insert(&long, u64::MAX);
        let cached = cache.cached_tokens(&long) * crate::BYTES_PER_TOKEN;
        assert!(cached > (32 << 20) * 63 / 64, "{cached}");
        assert_eq!(
            cache.cached_tokens(&blocks(["m"], &text[..1 << 20])),
            cache.cached_tokens(&blocks(["m"], &text[..(1 << 20) + 7]))
        );
    }

    #[test]
    fn the_tokens_of_a_prefix_are_the_sum_of_its_blocks() {
        assert!((0..=MAX_BLOCKS).all(|count| tokens_of(count) == (0..count).map(block_tokens).sum::<u64>()));
    }

    #[test]
    fn one_lookup_agrees_with_the_full_search() {
        let text = vec![b'a'; 100_000];
        let whole = blocks(["m"], &text[..]);
        for cached_bytes in [0, 256, 16_384, 16_896, 49_152, 60_000, 100_000] {
            let mut cache = PrefixIndex::default();
            cache.insert(&blocks(["m"], &text[..cached_bytes]), u64::MAX);
            let cached = cache.cached_tokens(&whole);
            for tokens in [1, 64, 65, 4_096, 4_097, 12_288, 12_289, cached.max(1), cached + 1, 1 << 40] {
                assert_eq!(cache.has_at_least(&whole, tokens), cached >= tokens, "{cached} cached, {tokens} asked");
            }
        }
    }

    /// The values come from the reference implementation of XXH64.
    #[test]
    fn block_hashes_are_those_of_their_version() {
        let hashes = blocks(["m", "salt"], &[b'a'; 600][..]);
        assert_eq!((PREFIX_HASH_VERSION, &*hashes), (1, &[0x2b4d_b028_eed5_3b46, 0x44b3_8f66_006a_a6cb][..]));
    }

    #[test]
    fn rejected_prompts_evict_nothing_in_whichever_order_they_are_rejected() {
        for order in [[0, 1], [1, 0]] {
            let mut cache = PrefixIndex::default();
            let capacity = 4 * BLOCK_TOKENS;
            cache.insert(&prompt(&[1, 2, 3, 4]), capacity);
            cache.allow_undo_of(2 * capacity);
            let starts = [8, 9].map(|part| {
                let start = cache.use_count();
                cache.insert(&prompt(&[part; 4]), capacity);
                start
            });
            assert_eq!(cache.cached_tokens(&prompt(&[1, 2, 3, 4])), 0);
            order.into_iter().for_each(|at: usize| cache.undo(starts[at], 4));
            assert_eq!(
                (cache.cached_tokens(&prompt(&[1, 2, 3, 4])), cache.tokens()),
                (capacity, capacity),
                "{order:?}"
            );
            cache.insert(&prompt(&[7]), capacity);
            assert_eq!(cache.cached_tokens(&prompt(&[1, 2, 3, 4])), 3 * BLOCK_TOKENS, "restored in their order");
        }
    }

    #[test]
    fn a_restored_index_has_the_same_blocks_in_the_same_order() {
        let mut cache = PrefixIndex::default();
        [[1, 2], [3, 4], [1, 5]].iter().for_each(|parts| cache.insert(&prompt(parts), u64::MAX));
        let restored: PrefixIndex = serde_json::from_value(serde_json::to_value(&cache).unwrap()).unwrap();
        assert!(restored.entries().eq(cache.entries()));
        assert_eq!((restored.uses.len(), restored.tokens(), restored.use_count()), (5, 5 * BLOCK_TOKENS, 6));
    }

    #[test]
    fn a_full_index_keeps_its_size_through_evictions_and_snapshots() {
        const BLOCKS: usize = 5_120;
        let mut cache = PrefixIndex::default();
        let mut largest = (0, 0);
        for number in 0..3_000_u64 {
            let prompt = (0..64).map(|at| XxHash64::oneshot(number, &[at])).collect();
            cache.insert(&prompt, BLOCKS as u64 * BLOCK_TOKENS);
            assert_eq!(cache.matching(&prompt), 64);
            largest = (cache.uses.capacity().max(largest.0), cache.last_use.capacity().max(largest.1));
            if number % 100 == 0 {
                cache = cache.clone();
            }
        }
        assert_eq!(cache.last_use.len(), BLOCKS);
        assert!(largest.0.max(largest.1) < BLOCKS * 3 / 2, "{largest:?}");
    }

    #[test]
    fn the_blocks_that_a_long_prompt_displaced_are_freed_once_it_cannot_be_undone() {
        let mut cache = PrefixIndex::default();
        let capacity = 4_096 * BLOCK_TOKENS;
        (0..4_096).for_each(|block| cache.insert(&[block].into(), capacity));
        cache.allow_undo_of(capacity);
        cache.insert(&blocks(["m"], &vec![b'a'; 1 << 20][..]), capacity);
        assert!(cache.evicted.uses.len() > 4_000);
        cache.allow_undo_of(BLOCK_TOKENS);
        (0..4_096).for_each(|block| cache.insert(&[block].into(), capacity));
        assert!(cache.evicted.uses.capacity() < 300, "{}", cache.evicted.uses.capacity());
    }
}
