//! Tracks the *young* tokens in one endpoint's cache: those that this gateway's requests are using, or have used within
//! the protected age.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, VecDeque};

use foldhash::fast::FixedState;
use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use super::prefix::{Blocks, MAX_INDEXED};

/// The part of a prompt that one sampled block represents.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Span {
    tokens: u64,
    urgency: u8,
    requests: u32,
    released_at: Mono,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct YoungTokens {
    /// The number of young tokens, from all gateways together, that the cache can hold; `None` while nothing is
    /// protected.
    pub(super) limit: Option<u64>,
    pub(crate) tokens: u64,
    /// The number of young tokens at each urgency. An entry is removed when it reaches 0.
    pub(crate) by_urgency: BTreeMap<u8, u64>,
    /// The prompts that are in use, in their order in the prefix index.
    pub(crate) running: VecDeque<Blocks>,
    /// The time that requests on this endpoint have lost because it recomputed evicted tokens, in milliseconds. The sum
    /// decays exponentially.
    #[serde(default)]
    pub(crate) lost_ms: f64,
    /// The number of prompts in a row that have found the endpoint still computing others.
    #[serde(default)]
    pub(super) busy_prompts: u32,
    spans: HashMap<u64, Span, FixedState>,
    /// The time and the sampled block of each release, oldest first. Only the last release of a span counts.
    releases: VecDeque<(Mono, u64)>,
}

impl YoungTokens {
    pub(super) fn is_in_use(&self, block: u64) -> bool {
        self.spans.get(&block).is_some_and(|span| span.requests > 0)
    }

    pub(super) fn acquire(&mut self, block: u64, tokens: u64, urgency: u8) {
        let before = self.remove_if(block, |_| true).unwrap_or_default();
        let urgency = if before.requests > 0 { urgency.max(before.urgency) } else { urgency };
        self.spans.insert(block, Span { tokens, urgency, requests: before.requests + 1, ..before });
        self.tokens += tokens;
        *self.by_urgency.entry(urgency).or_default() += tokens;
    }

    /// Releases one request's use of a span. Returns the span's tokens if no other request uses it.
    pub(super) fn release(&mut self, now: Mono, block: u64) -> Option<u64> {
        let span = self.spans.get_mut(&block)?;
        span.requests = span.requests.checked_sub(1)?;
        span.released_at = now;
        self.releases.extend((span.requests == 0).then_some((now, block)));
        (span.requests == 0).then_some(span.tokens)
    }

    pub(crate) fn forget_if_idle(&mut self, block: u64) {
        self.remove_if(block, |span| span.requests == 0);
    }

    /// Drops the idle spans that are too old, or that a cache of this size has evicted. Returns the number of young
    /// spans that were dropped only because this table was full.
    pub(super) fn expire(&mut self, now: Mono, max_age_ms: u64, capacity: u64) -> u64 {
        let mut dropped = 0;
        while let Some(&(at, block)) = self.releases.front() {
            let is_young = now.ms_since(at) < max_age_ms && self.tokens <= capacity;
            if is_young && self.releases.len() <= MAX_INDEXED {
                break;
            }
            self.releases.pop_front();
            let removed = self.remove_if(block, |span| span.requests == 0 && span.released_at == at);
            dropped += u64::from(is_young && removed.is_some());
        }
        dropped
    }

    fn remove_if(&mut self, block: u64, applies: impl Fn(&Span) -> bool) -> Option<Span> {
        let Entry::Occupied(entry) = self.spans.entry(block) else { return None };
        let span = applies(entry.get()).then(|| entry.remove())?;
        self.tokens -= span.tokens;
        match self.by_urgency.get_mut(&span.urgency) {
            Some(tokens) if *tokens > span.tokens => *tokens -= span.tokens,
            _ => _ = self.by_urgency.remove(&span.urgency),
        }
        Some(span)
    }
}
