//! Recent rates from an engine's counters: the time per output token, and the duration of KV transfers.

use std::collections::VecDeque;

use super::EngineMetrics;
use crate::base::core::Mono;

/// The number of samples kept: five seconds at the usual poll interval.
const MAX_SAMPLES: usize = 10;
/// The token time uses the shortest window with this many tokens. In a longer window, many earlier fast tokens would
/// hide a slowdown that has just begun.
const MIN_TOKENS: f64 = 6.0;
/// The shortest window, in samples. In a shorter one, a single prefill could delay all tokens.
const MIN_SAMPLES: usize = 2;
/// The last token time expires after this many milliseconds without new tokens. A slow engine gets no requests, and
/// would otherwise look normal at once.
pub const TOKEN_TIME_HOLDS_MS: u64 = 30_000;

/// A sliding window over the metrics of one process.
#[derive(Clone, Debug, Default)]
pub(super) struct RecentRates {
    /// Newest first.
    samples: VecDeque<EngineMetrics>,
    /// The time of the last measurement, and the token time in milliseconds.
    token_time: Option<(Mono, f64)>,
}

impl RecentRates {
    pub(super) fn add(&mut self, now: Mono, sample: &EngineMetrics) {
        let tokens_since = |earlier: &EngineMetrics| sample.token_count - earlier.token_count;
        let new_tokens = self.samples.front().map_or(0.0, tokens_since);
        if new_tokens < 0.0 {
            // The counter was reset, so the engine restarted.
            *self = Self::default();
        }
        self.samples.push_front(*sample);
        self.samples.truncate(MAX_SAMPLES);
        let window_start = self.samples.iter().skip(MIN_SAMPLES).find(|earlier| tokens_since(earlier) >= MIN_TOKENS);
        if new_tokens > 0.0
            && let Some(start) = window_start.or(self.samples.back())
            && sample.token_seconds >= start.token_seconds
        {
            let seconds = (sample.token_seconds - start.token_seconds) / tokens_since(start);
            self.token_time = Some((now, (seconds * 1e5).round() / 1e2));
        }
    }

    /// Whether there are new output tokens since the previous sample. Not every engine counts all of them, so progress
    /// with unchanged request counts also qualifies.
    pub(super) fn is_generating(&self) -> bool {
        self.samples.front().zip(self.samples.get(1)).is_some_and(|(new, old)| {
            new.token_count > old.token_count
                || new.work != old.work && (new.running, new.waiting) == (old.running, old.waiting)
        })
    }

    /// The mean time of the newest output tokens, in milliseconds.
    pub(super) fn token_time_ms(&self, now: Mono) -> Option<f64> {
        self.token_time.filter(|(at, _)| now.ms_since(*at) < TOKEN_TIME_HOLDS_MS).map(|(_, ms)| ms)
    }

    /// Bounds on the KV transfers in the window, in milliseconds; `None` if there were none.
    pub(super) fn fetch_ms(&self) -> Option<(f64, f64)> {
        let (min, max) = self.samples.front()?.fetch_seconds.span_since(&self.samples.back()?.fetch_seconds)?;
        Some((min * 1e3, max * 1e3))
    }
}
