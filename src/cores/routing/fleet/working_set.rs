//! The KV memory that an endpoint needs to keep its conversations in progress cached, through the pauses between turns.
//!
//! The pause is limited to a part of the time that the endpoint would take to compute its whole cache. A working set
//! that outgrows the cache therefore proves more than a small cache: if each turn evicted the next, computing them
//! again would overload the endpoint. That is thrashing (Denning, 1968), and its cure is to admit fewer conversations.

use serde::{Deserialize, Serialize};

/// The share of a cache that conversations may fill, in percent. Shared prefixes and answers need the rest.
const USABLE_PERCENT: u64 = 95;
/// The longest pause, as a percentage of the time to compute the whole cache, and in milliseconds.
const PAUSE_PERCENT: u64 = 33;
const MAX_PAUSE_MS: u64 = 30_000;
/// A working set is protected while at least this share of its tokens is used again within the pause.
const MIN_RETURN_SHARE: f64 = 0.4;
/// The weight of a new sample in the moving averages of that share.
const WEIGHT: f64 = 0.0625;
/// Conversations of fewer tokens are not worth protecting.
const MIN_SAMPLE_TOKENS: f64 = 1_024.0;

/// This gateway's part of one endpoint's working set.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct WorkingSet {
    pub(super) tokens: u64,
    /// The moving averages of the tokens whose pause ends, and of those whose next turn ends it.
    paused_tokens: f64,
    returned_tokens: f64,
    is_protected: bool,
}

impl WorkingSet {
    pub(super) fn record_pause(&mut self, tokens: u64, has_returned: bool) {
        self.paused_tokens += WEIGHT * (tokens as f64 - self.paused_tokens);
        self.returned_tokens += WEIGHT * (tokens as f64 * f64::from(has_returned) - self.returned_tokens);
        self.is_protected = self.returned_tokens >= MIN_RETURN_SHARE * self.paused_tokens.max(MIN_SAMPLE_TOKENS);
    }

    /// The tokens that conversations may fill of a cache of this size; `None` unless they are worth protecting.
    #[inline]
    pub(super) fn limit(&self, cache_tokens: u64) -> Option<u64> {
        self.is_protected.then_some(cache_tokens / 100 * USABLE_PERCENT)
    }
}

/// The time for which a conversation counts after a turn, given the size of the cache and the time per prompt token.
pub(super) fn pause_ms(cache_tokens: u64, pace_us: u64) -> u64 {
    (cache_tokens.saturating_mul(pace_us) / 100_000 * PAUSE_PERCENT).min(MAX_PAUSE_MS)
}
