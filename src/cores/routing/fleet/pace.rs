//! Estimates each endpoint's time per prompt token from recent prompts, for the cost function.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::prompts::Run;
use crate::base::core::Mono;

/// The time per prompt token before any measurement, in microseconds: 10,000 tokens a second.
const DEFAULT_US: u64 = 100;
const MAX_US: f64 = 1e6;
const MAX_SAMPLES: usize = 16;
/// Samples expire after this many milliseconds. A slow endpoint gets no requests, so it could not otherwise recover.
const SAMPLE_EXPIRY_MS: u64 = 30_000;
/// The minimum size of a sample, in tokens. The time of a smaller one is mostly the fixed cost of a request.
const MIN_TOKENS: u64 = 256;
/// Endpoints are compared only by samples of at least this many tokens, in which the fixed cost is small.
const COMPARABLE_TOKENS: u64 = 2_048;
/// The smallest speed ratio between endpoints that counts as real. Less is noise, because attention makes the tokens of
/// long prompts slower.
const MIN_RATIO: f64 = 1.5;
/// The length of slow start: the prompts that a new endpoint computes before its queue counts at the normal weight.
const WARM_UP_PROMPTS: u8 = 4;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Sample {
    at: Mono,
    tokens: u64,
    ms: u64,
}

impl Sample {
    fn us_per_token(&self) -> f64 {
        self.ms as f64 * 1e3 / self.tokens as f64
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Pace {
    /// Newest first.
    samples: VecDeque<Sample>,
    prompts: u8,
    /// The endpoint's time per prompt token, in microseconds.
    pub(super) own_us: u64,
    /// The median of all endpoints with the same model, in microseconds per token.
    pub(super) usual_us: u64,
}

impl Default for Pace {
    fn default() -> Self {
        Self { samples: VecDeque::new(), prompts: 0, own_us: DEFAULT_US, usual_us: DEFAULT_US }
    }
}

impl Pace {
    /// Records a computed prompt; `run` is set if the gateway could time it.
    pub(super) fn record(&mut self, now: Mono, run: Option<Run>) {
        self.prompts = self.prompts.saturating_add(1);
        if let Some(Run { since, tokens }) = run.filter(|run| run.tokens >= MIN_TOKENS && run.since < now) {
            self.samples.truncate(MAX_SAMPLES - 1);
            self.samples.push_front(Sample { at: now, tokens, ms: now.ms_since(since) });
        }
    }

    /// Sets the time per token from the medians of `mean_us` and `current_us` over all endpoints with the same model.
    pub(super) fn refresh(&mut self, now: Mono, usual_us: Option<f64>, current_us: Option<f64>) {
        let usual = usual_us.unwrap_or(DEFAULT_US as f64);
        let ratio = self.current_us(now).zip(current_us).map(|(own, median)| own / median);
        let ratio = ratio.filter(|ratio| !(1.0 / MIN_RATIO..=MIN_RATIO).contains(ratio)).unwrap_or(1.0);
        [self.own_us, self.usual_us] = [usual * ratio, usual].map(|us| us.round().clamp(1.0, MAX_US) as u64);
    }

    /// Whether the endpoint is in slow start. An engine that has just started is slower than it will be, by an unknown
    /// factor.
    pub(super) fn is_warming_up(&self) -> bool {
        self.prompts < WARM_UP_PROMPTS
    }

    fn fresh(&self, now: Mono) -> impl Iterator<Item = &Sample> {
        self.samples.iter().take_while(move |sample| now.ms_since(sample.at) < SAMPLE_EXPIRY_MS)
    }

    pub(super) fn mean_us(&self) -> Option<f64> {
        let (ms, tokens) = self.samples.iter().fold((0, 0), |(ms, tokens), it| (ms + it.ms, tokens + it.tokens));
        (tokens > 0).then(|| ms as f64 * 1e3 / tokens as f64)
    }

    /// The median of the newest three comparable samples: a single one may be a prompt wrongly assumed to be cached.
    pub(super) fn current_us(&self, now: Mono) -> Option<f64> {
        let mut long = self.fresh(now).filter(|it| it.tokens >= COMPARABLE_TOKENS).map(Sample::us_per_token);
        let (first, second) = (long.next()?, long.next()?);
        Some(long.next().unwrap_or(0.0).clamp(first.min(second), first.max(second)))
    }
}
