//! Detects that an engine has evicted prefixes which the gateway's index still lists.

use serde::{Deserialize, Serialize};

/// The number of misses that trigger an eviction. A single miss may be caused by the request itself, for example by
/// asking for prompt logprobs.
const MIN_MISSES: u8 = 3;

/// Counts the prefixes that an engine was expected to have cached but did not, to decide how much of the index to
/// evict. The engine evicts in the same order as the index, so if it lacks one prefix, it has evicted all older ones
/// too.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Misses {
    count: u8,
    /// The sequence number of the oldest missed prefix's last use in the index.
    oldest: u64,
}

impl Misses {
    /// Records a cache hit or miss. After enough misses, returns the sequence number up to which the index must be
    /// evicted.
    pub(super) fn record(&mut self, last_use: u64, is_hit: bool) -> Option<u64> {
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
