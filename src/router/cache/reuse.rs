//! Learns how soon a model's cached tokens are used again, and from that the age up to which they are worth protecting.

use std::collections::BTreeMap;

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use crate::engines::EndpointId;
use crate::recent::Recent;

/// The upper bounds of the histogram of ages, in milliseconds.
const AGES_MS: [u64; 16] = [
    250, 500, 1_000, 2_000, 3_000, 4_000, 6_000, 8_000, 12_000, 16_000, 24_000, 32_000, 48_000, 64_000, 128_000,
    256_000,
];
/// Tokens are protected up to a given age only if at least this share of idle tokens is reused by that age.
const MIN_REUSED_SHARE: f64 = 0.4;

/// The last use of a sampled block. The record is kept after the block is evicted, so that reuse can still be measured
/// while caches thrash.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct LastUse {
    pub(super) endpoint: EndpointId,
    pub(super) model: u64,
    pub(super) tokens: u64,
    /// The time at which the block became idle; `None` once a new request has arrived with the same block.
    pub(crate) idle_since: Option<Mono>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Protection {
    pub(crate) last_uses: Recent<LastUse>,
    /// The reuse statistics of each base model, keyed by the hash of its name.
    pub(crate) models: BTreeMap<u64, Reuse>,
    /// The number of spans (parts of prompts) that lost their protection because the gateway's table of young tokens
    /// was full.
    pub(crate) dropped: u64,
    #[serde(default)]
    pub(super) refreshed_at: Mono,
}

/// The cache reuse statistics of one model, as exponentially decaying token counts.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Reuse {
    updated_at: Mono,
    /// The tokens that became idle when their last request ended. `reused` is a histogram, by age, of those that a
    /// later request used again.
    released: f64,
    reused: [f64; AGES_MS.len()],
    /// The mean size of the prompts that reused tokens, weighted by the number of reused tokens.
    pub(super) prompt_tokens: f64,
    /// The prompt tokens that were not cached. `recomputed` counts those among them that had been cached and were
    /// evicted.
    pub(super) computed: f64,
    pub(super) recomputed: f64,
}

impl Reuse {
    pub(super) fn record_reuse(&mut self, age_ms: u64, tokens: u64, prompt_tokens: u64) {
        if let Some(reused) = self.reused.get_mut(AGES_MS.partition_point(|bound| *bound < age_ms)) {
            *reused += tokens as f64;
            let weight = tokens as f64 / self.reused.iter().sum::<f64>().max(1.0);
            self.prompt_tokens += weight * (prompt_tokens as f64 - self.prompt_tokens);
        }
    }

    /// Records that tokens have become idle. `fill_ms`, the time that an endpoint needs to prefill its whole cache, is
    /// used as the half-life of the counts.
    pub(super) fn record_release(&mut self, now: Mono, tokens: u64, fill_ms: f64) {
        let elapsed_ns = now.0.saturating_sub(std::mem::replace(&mut self.updated_at, now).0);
        let factor = libm::exp2(-(elapsed_ns as f64) / 1e6 / fill_ms.max(1.0));
        for sum in self.reused.iter_mut().chain([&mut self.released, &mut self.computed, &mut self.recomputed]) {
            *sum *= factor;
        }
        self.released += tokens as f64;
    }

    /// The share of recent prefill work that recomputed evicted tokens; 0 after an idle period longer than the
    /// histogram's largest age.
    pub(crate) fn recomputed_share(&self, now: Mono) -> f64 {
        let is_recent = AGES_MS.last() > Some(&now.ms_since(self.updated_at));
        if is_recent { self.recomputed / self.computed.max(1.0) } else { 0.0 }
    }

    /// The age up to which protecting tokens has the largest net benefit; 0 if there is no benefit. Benefit and cost
    /// are both measured as shares of an endpoint. A reused token saves its prefill time and the decode stall that the
    /// prefill would cause. A protected token costs memory for as long as it is idle.
    pub(super) fn protected_age_ms(&self, fill_ms: f64) -> u64 {
        let mut idle = self.released;
        let mut gain = 0.0;
        let mut from_ms = 0;
        let mut best_gain = 0.0;
        let mut best_ms = 0;
        for (to_ms, reused) in AGES_MS.into_iter().zip(self.reused) {
            gain += reused * fill_ms * 2.0 - (idle - reused / 2.0).max(0.0) * (to_ms - from_ms) as f64;
            idle -= reused;
            from_ms = to_ms;
            if gain > best_gain && idle <= (1.0 - MIN_REUSED_SHARE) * self.released {
                best_gain = gain;
                best_ms = to_ms;
            }
        }

        best_ms
    }
}
