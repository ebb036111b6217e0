//! A lower bound on the time of a prefill, from recent ones. Deadlines are checked against it.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::{Endpoint, Engine, Fleet, Target};
use crate::core::Mono;
use crate::engines::Priority;
use crate::model::Role;
use crate::routing::Demand;

const MAX_SAMPLES: usize = 16;
/// Fewer samples say nothing, because an engine's first prompts are slow.
const MIN_SAMPLES: usize = 3;
/// Samples expire after this many milliseconds. An endpoint that gets no requests could not show a better rate.
const SAMPLE_EXPIRY_MS: u64 = 30_000;
/// The time of fewer tokens is mostly the fixed cost of a request.
const MIN_TOKENS: u64 = 256;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Sample {
    at: Mono,
    tokens: u64,
    ms_per_token: f64,
}

/// An endpoint's newest prefills, newest first.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct PrefillRate(VecDeque<Sample>);

impl PrefillRate {
    /// The milliseconds for this many tokens at the best recent rate; 0 with too few samples.
    fn min_ms(&self, now: Mono, tokens: u64) -> u64 {
        let fresh = || self.0.iter().filter(|sample| now.ms_since(sample.at) < SAMPLE_EXPIRY_MS);
        if fresh().count() < MIN_SAMPLES {
            return 0;
        }
        // Every sample includes a fixed cost, so short prompts say little about far longer ones.
        let max_tokens = fresh().map(|sample| sample.tokens.saturating_mul(2)).max().unwrap_or(0);
        (tokens.min(max_tokens) as f64 * fresh().map(|sample| sample.ms_per_token).fold(f64::MAX, f64::min)) as u64
    }
}

impl Fleet {
    /// A prefill leg that was sent at `since` has succeeded.
    pub(in crate::routing) fn record_prefill(&mut self, now: Mono, prefill: &Target, since: Mono) {
        self.record_success(prefill, None);
        let tokens = prefill.queued_tokens.saturating_add(prefill.uncached_tokens);
        if let Some(endpoint) = self.endpoint_mut(prefill.endpoint).filter(|_| tokens >= MIN_TOKENS) {
            let samples = &mut endpoint.prefill_rate.0;
            samples.push_front(Sample { at: now, tokens, ms_per_token: now.ms_since(since) as f64 / tokens as f64 });
            samples.truncate(MAX_SAMPLES);
        }
    }

    /// The milliseconds until the fastest prefill endpoint could have computed a prompt; 0 if unknown.
    pub(in crate::routing) fn fastest_prefill_ms(&self, now: Mono, demand: &Demand) -> u64 {
        let min_ms = |engine: &Engine, rank: &Endpoint| {
            let own = demand.tokens - demand.cached_tokens(rank.prefixes.cached_tokens(&demand.blocks));
            // One of the queued prompts may be almost done, and with a priority this one may overtake them all.
            let queued = rank.queued_tokens() - rank.queued_tokens() / u64::from(rank.work().prefills.max(1));
            rank.prefill_rate.min_ms(now, own + if engine.status.priority == Priority::None { queued } else { 0 })
        };
        let engines =
            self.engines.iter().filter(|it| it.has_role(Role::Prefill) && it.is_available() && it.serves(demand));
        engines.flat_map(|engine| engine.endpoints.iter().map(move |rank| min_ms(engine, rank))).min().unwrap_or(0)
    }
}
