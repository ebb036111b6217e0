//! Estimates each endpoint's time per prompt token from recent prompts, for the cost function.
//!
//! A prompt's time also has a fixed part: the call, tokenizing, and the wait for the engine's next step. Short prompts
//! measure that part, and it is taken off the time of long ones.

use std::collections::VecDeque;

use seam_engines::Prefills;
use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use super::median::lower_median;
use super::prompts::Run;

/// The time per prompt token before any measurement, in microseconds: 10,000 tokens a second.
const DEFAULT_US: u64 = 100;
const MAX_US: f64 = 1e6;
const MAX_SAMPLES: usize = 16;
/// Samples expire after this many milliseconds. Without expiry, an endpoint that was once slow would count as slow for
/// ever, because it gets no requests that could give new samples.
const SAMPLE_EXPIRY_MS: u64 = 30_000;
/// The minimum size of a sample, in tokens. The time of a smaller one is mostly the fixed cost of a request.
const MIN_TOKENS: u64 = 256;
/// The number of short prompts from which the fixed part is estimated.
const SHORT_SAMPLES: usize = 5;
/// Endpoints are compared only by samples of at least this many tokens, in which the fixed cost is small.
const COMPARABLE_TOKENS: u64 = 2_048;
/// The number of comparable samples from which an endpoint's current time is estimated.
const CURRENT_SAMPLES: usize = 6;
/// An endpoint counts as faster or slower than the median only if it differs by more than this factor. Smaller
/// differences may be due to the prompts alone, because attention makes each token of a long prompt slower.
const MIN_RATIO: f64 = 1.5;
/// At this position in a prompt, attention takes as long as the rest of a token's work. The figure is that of
/// Llama 3.1 8B, and it is somewhat higher for larger models.
const DOUBLING_CONTEXT: u64 = 32_000;

/// The number of tokens at the start of a prompt that take as long as `tokens` after `start`.
pub(super) fn weighted(start: u64, tokens: u64) -> u64 {
    tokens + tokens.saturating_mul(start + tokens / 2) / DOUBLING_CONTEXT
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Sample {
    at: Mono,
    tokens: u64,
    ms: u64,
}

impl Sample {
    /// The sample's time without the fixed part, which is assumed to be at most half of it.
    fn us(&self, fixed_us: u64) -> f64 {
        let us = self.ms as f64 * 1e3;
        (us - fixed_us as f64).max(us / 2.0)
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Pace {
    /// The recent samples, newest first.
    samples: VecDeque<Sample>,
    short_samples: VecDeque<Sample>,
    /// The time at which the gateway has last timed a prompt itself.
    timed_at: Option<Mono>,
    /// The engine's totals in its last report.
    reported: Option<Prefills>,
    /// The fixed part of a prompt's time, in microseconds.
    pub(crate) fixed_us: u64,
    /// An endpoint with the same model has been timed, so the times per token are more than a default.
    pub(crate) is_measured: bool,
    /// The endpoint's time per prompt token, in microseconds.
    pub(crate) own_us: u64,
    /// The median of all endpoints with the same model, in microseconds per token.
    pub(crate) usual_us: u64,
    /// The endpoint's time per token when nothing else holds a prompt up, in microseconds. A wait for a slot or a KV
    /// transfer raises `own_us`, and must not make the gateway hold prompts back from an endpoint that is idle.
    pub(crate) best_us: u64,
}

impl Default for Pace {
    fn default() -> Self {
        let (samples, short_samples, timed_at, reported) = Default::default();
        let own_us = DEFAULT_US;
        let usual_us = DEFAULT_US;
        Self {
            samples,
            short_samples,
            timed_at,
            reported,
            fixed_us: 0,
            is_measured: false,
            own_us,
            usual_us,
            best_us: DEFAULT_US,
        }
    }
}

impl Pace {
    /// Records a computed prompt; `run` is set if the gateway could time it.
    pub fn record(&mut self, now: Mono, run: Option<Run>) {
        if let Some(Run { since, tokens }) = run.filter(|run| run.since < now) {
            self.timed_at = Some(now);
            self.add(Sample { at: now, tokens, ms: now.ms_since(since) });
        }
    }

    /// Records the engine's own prefill counters. They are used only if the gateway has not timed a first token
    /// recently, because the engine counts a step's time once for every prompt in that step.
    pub(super) fn report(&mut self, now: Mono, totals: Option<Prefills>) {
        let Some((old, new)) = std::mem::replace(&mut self.reported, totals).zip(totals) else { return };
        let count = new.prompts.saturating_sub(old.prompts);
        let mean = |new: u64, old: u64| new.checked_sub(old)?.checked_div(count);
        if self.timed_at.is_none_or(|at| now.ms_since(at) >= SAMPLE_EXPIRY_MS)
            && let Some((tokens, ms)) = mean(new.tokens, old.tokens).zip(mean(new.ms, old.ms))
        {
            self.add(Sample { at: now, tokens: tokens.min(u32::MAX.into()), ms });
        }
    }

    fn add(&mut self, sample: Sample) {
        let is_short = sample.tokens < MIN_TOKENS;
        let (samples, max) =
            if is_short { (&mut self.short_samples, SHORT_SAMPLES) } else { (&mut self.samples, MAX_SAMPLES) };
        samples.truncate(max - 1);
        samples.push_front(sample);
        if is_short {
            let rest = |it: &Sample| it.ms as f64 * 1e3 - (it.tokens * self.own_us) as f64;
            self.fixed_us = lower_median(self.short_samples.iter().map(rest).collect()).unwrap_or(0.0) as u64;
        }
    }

    /// Updates the endpoint's time per token. The arguments are the medians of the methods `mean_us`, `current_us` and
    /// `quartile_us` over all endpoints with the same model. The endpoint gets `usual_us`, which is scaled
    /// only if the endpoint's current time differs from the median by more than `MIN_RATIO`.
    pub(super) fn refresh(
        &mut self,
        now: Mono,
        usual_us: Option<f64>,
        current_us: Option<f64>,
        quartile_us: Option<f64>,
    ) {
        self.is_measured = usual_us.is_some();
        let usual = usual_us.unwrap_or(DEFAULT_US as f64);
        let ratio = current_us.map_or(1.0, |median_us| self.ratio_to(now, median_us));
        let best = quartile_us.unwrap_or(usual).min(usual);
        [self.own_us, self.usual_us, self.best_us] =
            [usual * ratio, usual, best * ratio].map(|us| us.round().clamp(1.0, MAX_US) as u64);
    }

    fn fresh(&self, now: Mono) -> impl Iterator<Item = &Sample> {
        self.samples.iter().take_while(move |sample| now.ms_since(sample.at) < SAMPLE_EXPIRY_MS)
    }

    pub(crate) fn mean_us(&self) -> Option<f64> {
        let tokens: u64 = self.samples.iter().map(|it| it.tokens).sum();
        (tokens > 0).then(|| self.samples.iter().map(|it| it.us(self.fixed_us)).sum::<f64>() / tokens as f64)
    }

    /// The lower quartile of the samples' times per token.
    pub(super) fn quartile_us(&self) -> Option<f64> {
        let mut all = Vec::from_iter(self.samples.iter().map(|it| it.us(self.fixed_us) / it.tokens as f64));
        all.sort_by(f64::total_cmp);
        all.get(all.len() / 4).copied()
    }

    /// The time to compute `tokens` after the first `start` tokens of a prompt, if nothing holds it up, in microseconds.
    pub(crate) fn compute_us(&self, start: u64, tokens: u64) -> u64 {
        weighted(start, tokens).saturating_mul(self.best_us)
    }

    /// The inverse of [`compute_us`](Self::compute_us), approximately.
    pub(crate) fn tokens_within(&self, start: u64, us: u64) -> u64 {
        let budget = us / self.best_us;
        budget * DOUBLING_CONTEXT / (DOUBLING_CONTEXT + start + budget / 2)
    }

    /// The times per token of the newest comparable samples, fastest first.
    fn current_times_us(&self, now: Mono) -> Vec<f64> {
        let long = self.fresh(now).filter(|it| it.tokens >= COMPARABLE_TOKENS).take(CURRENT_SAMPLES);
        let mut times = Vec::from_iter(long.map(|it| it.us(0) / it.tokens as f64));
        times.sort_by(f64::total_cmp);
        times
    }

    /// The second fastest of those times, because the fastest prompt may have been cached without the gateway's
    /// knowledge.
    pub(super) fn current_us(&self, now: Mono) -> Option<f64> {
        self.current_times_us(now).get(1).copied()
    }

    /// The endpoint's current time divided by `median_us`; 1 unless they clearly differ. A pause lengthens several
    /// samples in a row, so a single ordinary sample shows that the endpoint is not slow.
    fn ratio_to(&self, now: Mono, median_us: f64) -> f64 {
        let times = self.current_times_us(now);
        let [fastest_us, current_us, ..] = times[..] else { return 1.0 };
        // The shorter prompts since then count too, because an endpoint that seems slow gets no others.
        let later = self.samples.iter().take_while(|it| it.tokens < COMPARABLE_TOKENS);
        let fastest_us = later.map(|it| it.us(0) / it.tokens as f64).fold(fastest_us, f64::min);
        let is_slow = fastest_us > median_us * MIN_RATIO;
        let is_fast = times.get(times.len() / 2).is_some_and(|us| *us < median_us / MIN_RATIO);
        if is_slow || is_fast { current_us / median_us } else { 1.0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ratio_after(samples: &[(u64, u64)]) -> f64 {
        let mut pace = Pace::default();
        for &(tokens, ms) in samples {
            pace.add(Sample { at: Mono(0), tokens, ms });
        }
        pace.ratio_to(Mono(0), 40.0)
    }

    #[test]
    fn a_few_paused_prompts_do_not_set_the_pace_but_a_lasting_slowdown_does() {
        let times_ms = [100, 400, 400, 400, 400, 400, 400].map(|ms| (2_500, ms));
        assert_eq!(ratio_after(&times_ms[..6]), 1.0);
        assert_eq!(ratio_after(&times_ms), 4.0);
    }

    #[test]
    fn a_short_prompt_at_the_usual_pace_ends_a_slowdown() {
        let slow = [(2_500, 400); 6];
        assert_eq!(ratio_after(&[&slow[..], &[(1_200, 60), (300, 30)]].concat()), 1.0);
        assert_eq!(ratio_after(&[&slow[..], &[(1_200, 200)]].concat()), 4.0);
    }

    #[test]
    fn two_unexpected_cache_hits_do_not_make_an_endpoint_look_fast() {
        assert_eq!(ratio_after(&[100, 100, 5, 5, 100, 100].map(|ms| (2_500, ms))), 1.0);
    }

    #[test]
    fn paused_short_prompts_do_not_make_an_endpoint_look_fast() {
        assert_eq!(ratio_after(&[(50, 300), (50, 300), (2_500, 100), (2_500, 100)]), 1.0);
    }
}
