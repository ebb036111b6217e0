//! Recent rates from an engine's counters: the time per output token, and the duration of KV transfers.
//!
//! The token time is the one figure by which gateways and agents call an engine slow, so it must not rise when the
//! engine is merely busy. A step that also computes a chunk of a prompt takes ten times as long or more, and a preempted
//! request waits for seconds between two tokens. Both are taken out here.

use std::collections::VecDeque;

use super::EngineMetrics;
use crate::base::core::Mono;

/// The number of samples kept: five seconds at the shortest poll interval.
const MAX_SAMPLES: usize = 10;
/// The token time uses the shortest window with this many tokens, steps and samples. In a longer window, many earlier
/// fast tokens would hide a slowdown that has just begun. In a shorter one, a single prefill could delay all tokens.
const MIN_TOKENS: f64 = 6.0;
const MIN_STEPS: f64 = 3.0;
const MIN_SAMPLES: usize = 2;
/// This many prompt tokens usually double the time of a step: about the ratio of a GPU's compute to its memory
/// bandwidth. With more of them in the mean step, the engine's time per token cannot be told.
const DOUBLING_TOKENS: f64 = 256.0;
/// On no engine do fewer prompt tokens double it.
const MIN_DOUBLING_TOKENS: f64 = 64.0;
/// A prompt is counted when it begins, and is assumed to be computed in chunks of this many tokens. Engines use larger
/// ones, so it is certainly done when it is taken to be.
const CHUNK_TOKENS: f64 = 512.0;
/// Bounds the time for which a long overload hides the token time afterwards.
const MAX_UNFINISHED_TOKENS: f64 = 262_144.0;
/// The share of the tokens that is assumed to come from steps without a prompt.
const CLEAN_SHARE: f64 = 0.25;
/// The last token time expires after this many milliseconds without new tokens. A slow engine gets few requests, and
/// would otherwise look normal at once.
pub const TOKEN_TIME_HOLDS_MS: u64 = 30_000;

#[derive(Clone, Debug)]
struct Sample {
    metrics: EngineMetrics,
    /// The running total of decode steps.
    steps: f64,
    /// The prompt tokens that the engine has begun, and may still be computing.
    unfinished_tokens: f64,
}

/// A sliding window over the metrics of one process.
#[derive(Clone, Debug, Default)]
pub(super) struct RecentRates {
    /// Newest first.
    samples: VecDeque<Sample>,
    /// The time of the last measurement, and the token time in milliseconds.
    token_time: Option<(Mono, f64)>,
}

impl RecentRates {
    pub(super) fn add(&mut self, now: Mono, metrics: &EngineMetrics) {
        let new_tokens = self.samples.front().map_or(0.0, |last| metrics.token_count - last.metrics.token_count);
        if new_tokens < 0.0 {
            // The counter was reset, so the engine restarted.
            *self = Self::default();
        }
        let mut sample = Sample { metrics: *metrics, steps: 0.0, unfinished_tokens: 0.0 };
        if let Some(last) = self.samples.front() {
            let steps = new_tokens / f64::from(metrics.running.max(last.metrics.running).max(1));
            // These steps may all have come before the new prompts, so they count only against the earlier ones.
            let earlier = (last.unfinished_tokens - steps * CHUNK_TOKENS).max(0.0);
            let begun = (metrics.computed_tokens - last.metrics.computed_tokens).max(0.0);
            sample.steps = last.steps + steps;
            sample.unfinished_tokens = (earlier + begun).min(MAX_UNFINISHED_TOKENS);
        }
        self.samples.push_front(sample);
        self.samples.truncate(MAX_SAMPLES);
        if new_tokens > 0.0 {
            self.token_time = self.measure(now).or(self.token_time);
        }
    }

    fn measure(&self, now: Mono) -> Option<(Mono, f64)> {
        let end = self.samples.front()?;
        let tokens_since = |start: &Sample| end.metrics.token_count - start.metrics.token_count;
        let is_enough = |start: &&Sample| tokens_since(start) >= MIN_TOKENS && end.steps - start.steps >= MIN_STEPS;
        let start = self.samples.iter().skip(MIN_SAMPLES).find(is_enough).or(self.samples.back())?;
        let mean = (end.metrics.token_seconds - start.metrics.token_seconds) / tokens_since(start);
        let prompt_tokens = start.unfinished_tokens + end.metrics.computed_tokens - start.metrics.computed_tokens;
        // A request that runs alone stalls no other.
        let is_alone = self.samples.iter().all(|sample| sample.metrics.running <= 1);
        let per_step = if is_alone { 0.0 } else { prompt_tokens.max(0.0) / (end.steps - start.steps) };
        let bound = end.metrics.token_buckets.bound_of(&start.metrics.token_buckets, tokens_since(start) * CLEAN_SHARE);
        let ms = |seconds: f64| (seconds.min(bound.unwrap_or(f64::MAX)) * 1e5).round() / 1e2;
        let without_prompts = |doubling: f64| ms(mean / (1.0 + per_step / doubling));
        // The effect of prompts is uncertain, so the last figure stands for as long as the window does not rule it out.
        match (self.token_time, per_step <= DOUBLING_TOKENS) {
            _ if mean < 0.0 => None,
            (None, true) => Some((now, without_prompts(DOUBLING_TOKENS))),
            (Some((_, last)), true) => Some((now, last.max(without_prompts(MIN_DOUBLING_TOKENS)).min(ms(mean)))),
            (last, false) => last.map(|(at, last)| (at, last.min(ms(mean)))),
        }
    }

    /// Whether there are new output tokens since the previous sample. Not every engine counts all of them, so progress
    /// with unchanged request counts also qualifies.
    pub(super) fn is_generating(&self) -> bool {
        self.samples.front().zip(self.samples.get(1)).is_some_and(|(new, old)| {
            let (new, old) = (&new.metrics, &old.metrics);
            new.token_count > old.token_count
                || new.work != old.work && (new.running, new.waiting) == (old.running, old.waiting)
        })
    }

    /// The time of the newest output tokens, in milliseconds.
    pub(super) fn token_time_ms(&self, now: Mono) -> Option<f64> {
        self.token_time.filter(|(at, _)| now.ms_since(*at) < TOKEN_TIME_HOLDS_MS).map(|(_, ms)| ms)
    }

    /// Bounds on the KV transfers in the window, in milliseconds; `None` if there were none.
    pub(super) fn fetch_ms(&self) -> Option<(f64, f64)> {
        let (new, old) = (&self.samples.front()?.metrics, &self.samples.back()?.metrics);
        let (min, max) = new.fetch_seconds.span_since(&old.fetch_seconds)?;
        Some((min * 1e3, max * 1e3))
    }
}
