//! An endpoint's time per output token, without the stalls that prompts cause.
//!
//! While an engine computes a long prompt, its streams get a token only after each chunk of it, ten times slower than
//! usual or more. The reported token time alone would therefore make every busy aggregated engine look slow.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::base::core::Mono;
use crate::engines::TOKEN_TIME_HOLDS_MS;

/// The period that a reported token time may cover, in milliseconds: it is a mean over one second, and may be half a
/// second old.
const WINDOW_MS: u64 = 1_500;
/// If prompts took more of the window than this, the reported time is only an upper bound.
const MAX_PROMPT_SHARE: f64 = 0.4;
/// The entries of `marks` are at least this many milliseconds apart, which bounds their number.
const MARK_INTERVAL_MS: u64 = 100;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct TokenTime {
    /// The expected time of all prompts sent to the endpoint, in milliseconds.
    prompt_ms: u64,
    /// The time at which the last of those prompts is expected to be done.
    prompts_until: Mono,
    /// The part of `prompt_ms` that had passed at each recent report, oldest first.
    marks: VecDeque<(Mono, u64)>,
    reported_ms: Option<f64>,
    /// The time of the last measurement, and the corrected token time in milliseconds.
    measured: Option<(Mono, f64)>,
}

impl TokenTime {
    pub(super) fn ms(&self) -> Option<f64> {
        self.measured.map(|(_, ms)| ms)
    }

    pub(super) fn measured_at(&self) -> Option<Mono> {
        self.measured.map(|(at, _)| at)
    }

    /// Records that a prompt expected to take `ms` has been sent to the endpoint.
    pub(super) fn add_prompt(&mut self, now: Mono, ms: u64) {
        if self.marks.is_empty() {
            self.marks.push_back((now, self.prompt_ms));
        }
        self.prompt_ms = self.prompt_ms.saturating_add(ms);
        self.prompts_until = self.prompts_until.max(now).plus_ms(ms);
    }

    /// Records that the endpoint has no prompts left, whatever was expected.
    pub(super) fn end_prompts(&mut self, now: Mono) {
        self.prompt_ms = self.prompt_ms.saturating_sub(self.prompts_until.ms_since(now));
        self.prompts_until = self.prompts_until.min(now);
    }

    /// Takes the token time of a new status.
    pub(super) fn report(&mut self, now: Mono, reported_ms: Option<f64>) {
        let share = self.prompt_share(now);
        // An idle engine repeats its last value, which must not be corrected again by the current prompt share.
        let is_new = std::mem::replace(&mut self.reported_ms, reported_ms) != reported_ms;
        self.measured = reported_ms.and_then(|reported| match self.measured {
            _ if is_new && share <= MAX_PROMPT_SHARE => Some((now, reported * (1.0 - share))),
            Some((at, ms)) if !is_new || now.ms_since(at) < TOKEN_TIME_HOLDS_MS => Some((at, ms.min(reported))),
            _ => None,
        });
    }

    /// The share of the window that prompts took.
    fn prompt_share(&mut self, now: Mono) -> f64 {
        let passed_ms = self.prompt_ms.saturating_sub(self.prompts_until.ms_since(now));
        while self.marks.get(1).is_some_and(|(at, _)| now.ms_since(*at) >= WINDOW_MS) {
            self.marks.pop_front();
        }
        if self.marks.back().is_none_or(|(at, _)| now.ms_since(*at) >= MARK_INTERVAL_MS) {
            self.marks.push_back((now, passed_ms));
        }
        let (since, before_ms) = self.marks.front().copied().unwrap_or((now, passed_ms));
        passed_ms.saturating_sub(before_ms) as f64 / now.ms_since(since).max(1) as f64
    }
}
