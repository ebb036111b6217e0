//! Detects that an engine has evicted prefixes which the gateway's index still lists.

use serde::{Deserialize, Serialize};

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
