//! What an engine's counters say of the last seconds: how long its tokens take, and its fetches of KV.

use std::collections::VecDeque;

use super::vllm::Figures;
use crate::core::Mono;

/// Readings that are looked back on at most: five seconds of them.
const READINGS: usize = 10;
/// The time of a token is taken over as few readings as hold so many tokens. In a longer mean the many tokens of before
/// would hide the few of an engine that has just become slow.
const ENOUGH_TOKENS: f64 = 6.0;
/// But over so many at least, a second of them: one prompt that an engine computes holds all its tokens up.
const FEWEST_READINGS: usize = 2;
/// While no token comes the last time holds for so long, in milliseconds: an engine that is slow gets no requests,
/// and would look like any other at once.
pub const TOKEN_TIME_HOLDS_MS: u64 = 30_000;

/// The newest readings of one process.
#[derive(Clone, Debug, Default)]
pub(super) struct Lately {
    /// The newest first.
    readings: VecDeque<Figures>,
    /// The last time of a token that was measured, in milliseconds, and when.
    token_time: Option<(Mono, f64)>,
}

impl Lately {
    pub(super) fn read(&mut self, now: Mono, figures: &Figures) {
        let tokens = |since: &Figures| figures.token_count - since.token_count;
        let new_tokens = self.readings.front().map_or(0.0, tokens);
        if new_tokens < 0.0 {
            // A counter that has gone back is that of another process.
            *self = Self::default();
        }
        self.readings.push_front(*figures);
        self.readings.truncate(READINGS);
        let enough = self.readings.iter().skip(FEWEST_READINGS).find(|since| tokens(since) >= ENOUGH_TOKENS);
        if new_tokens > 0.0
            && let Some(since) = enough.or(self.readings.back())
            && figures.token_seconds >= since.token_seconds
        {
            let seconds = (figures.token_seconds - since.token_seconds) / tokens(since);
            self.token_time = Some((now, (seconds * 1e5).round() / 1e2));
        }
    }

    /// The mean time of its newest output tokens, in milliseconds.
    pub(super) fn token_time_ms(&self, now: Mono) -> Option<f64> {
        self.token_time.filter(|(at, _)| now.ms_since(*at) < TOKEN_TIME_HOLDS_MS).map(|(_, ms)| ms)
    }

    /// The least and the most that any of its fetches can have taken, in milliseconds; none where it had none.
    pub(super) fn fetch_ms(&self) -> Option<(f64, f64)> {
        let (least, most) = self.readings.front()?.fetch_seconds.span_since(&self.readings.back()?.fetch_seconds)?;
        Some((least * 1e3, most * 1e3))
    }
}
