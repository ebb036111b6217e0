//! Recent rates from an engine's counters: the time per output token, and the duration of KV transfers.
//!
//! The token time is the one figure by which gateways and agents call an engine slow, so it must not rise when the
//! engine is merely busy. A step that also computes a chunk of a prompt takes ten times as long or more, and a
//! preempted request waits for seconds between two tokens. This module corrects for both effects, and for pauses. If an engine's ranks
//! step together, it also corrects for the prompts of the other ranks.

use std::collections::VecDeque;

use seam_types::core::Mono;

use super::EngineMetrics;
use super::long_steps::{LongSteps, Pauses, RecentPauses};

/// The number of samples kept: five seconds at the shortest poll interval.
const MAX_SAMPLES: usize = 10;
/// The token time is measured over the shortest window that has `MIN_TOKENS` tokens, `MIN_STEPS` steps and
/// `MIN_SAMPLES` samples. In a longer window, many earlier fast tokens would hide a slowdown that has just begun. In a
/// shorter one, a single prefill could delay all tokens.
const MIN_TOKENS: f64 = 6.0;
const MIN_STEPS: f64 = 3.0;
const MIN_SAMPLES: usize = 2;
/// A window needs only one sample, instead of `MIN_SAMPLES`, if that sample covers this many milliseconds. This happens
/// on an engine that is polled less often because its metrics are costly.
const LONG_SAMPLE_MS: u64 = 2_000;
/// The number of prompt tokens that usually doubles the time of a step. It is roughly the ratio of a GPU's compute to
/// its memory bandwidth. If the average step has more prompt tokens than this, the time per output token cannot be
/// estimated.
const DOUBLING_TOKENS: f64 = 256.0;
/// A lower bound, over all engines, on the number of prompt tokens that doubles the time of a step.
const MIN_DOUBLING_TOKENS: f64 = 64.0;
/// Each window gives a lower bound on the step time. If that bound exceeds the last estimate by more than this factor,
/// the step time is estimated from scratch. Merely raising the estimate to the lower bound would hide half of a
/// slowdown.
const MAX_DRIFT: f64 = 1.25;
/// The assumed number of prompt tokens that one step computes. The metrics count a prompt when it begins, so this size
/// is used to estimate when the prompt is done. Real engines use larger chunks, so the estimate is never too early.
const CHUNK_TOKENS: f64 = 512.0;
/// The cap on unfinished prompt tokens. It limits how long the token time stays unmeasurable after a long overload.
const MAX_UNFINISHED_TOKENS: f64 = 262_144.0;
/// The share of the output tokens that is assumed to come from steps that computed no prompt. The latency of the
/// fastest tokens, up to this share, is therefore an upper bound on the step time.
const CLEAN_SHARE: f64 = 0.25;
/// The last token time stays valid for this many milliseconds without new tokens. It is kept this long because a slow
/// engine gets few requests, and would look normal again at once if its token time were dropped.
pub const TOKEN_TIME_HOLDS_MS: u64 = 30_000;
/// A step counts as longer than another if it takes this many times as long.
const LONGER: f64 = 2.0;
/// A rank is considered to step independently once its steps have been longer than another rank's in this many
/// consecutive polls. One poll is not enough: the other rank may look faster only because its requests ended before a
/// stall that affected both.
const POLLS_APART: u32 = 2;

#[derive(Clone, Debug)]
struct Sample {
    at: Mono,
    metrics: EngineMetrics,
    /// The running total of decode steps.
    steps: f64,
    /// The prompt tokens that the engine has begun, and may still be computing.
    unfinished_tokens: f64,
    /// The most prompt tokens that another rank may have computed since the previous sample.
    sibling_tokens: f64,
    /// The estimate of the step time before this sample, in seconds; 0 if there was none.
    known_step_s: f64,
}

/// What a rank did between its last two samples.
#[derive(Clone, Copy, Default)]
struct Interval {
    steps: f64,
    /// The mean step time in milliseconds; `None` if the rank decoded nothing.
    step_ms: Option<f64>,
    /// An upper bound on the prompt tokens that the rank computed.
    prompt_tokens: f64,
}

/// A sliding window over the metrics of one process.
#[derive(Clone, Debug, Default)]
pub(super) struct RecentRates {
    /// Newest first.
    samples: VecDeque<Sample>,
    /// When the step time was last measured, and its value in milliseconds.
    step_time: Option<(Mono, f64)>,
    /// The number of tokens that one decode step yielded for each request in the last window; `None` unless it is more
    /// than one.
    tokens_per_step: Option<f64>,
    /// The number of consecutive polls in which this rank's steps were longer than another rank's.
    polls_behind: u32,
    /// See [`Fetches::long_step_ms`](super::Fetches::long_step_ms).
    pub(super) long_step_ms: u64,
    pauses: RecentPauses,
}

/// Adds a sample to each rank of an engine, and updates `steps_together`. The flag is set if only another rank's prompt
/// can explain a rank's long steps. It is cleared if one rank's steps are long while another's stay short.
pub(super) fn add_to_ranks<'a>(
    now: Mono,
    ranks: impl Iterator<Item = (&'a mut RecentRates, &'a EngineMetrics)>,
    steps_together: &mut bool,
) {
    let mut ranks = Vec::from_iter(ranks.map(|(rates, metrics)| (rates.push(now, metrics), rates)));
    let shortest_ms = ranks.iter().filter_map(|(interval, _)| interval.step_ms).fold(f64::MAX, f64::min);
    let (most, second_most) = ranks.iter().fold((0.0, 0.0), |(most, second): (f64, f64), (it, _)| {
        (most.max(it.prompt_tokens), second.max(most.min(it.prompt_tokens)))
    });
    let mut is_apart = false;
    for (Interval { steps, step_ms, prompt_tokens }, rates) in &mut ranks {
        let sibling_tokens = if *prompt_tokens < most { most } else { second_most };
        rates.samples.front_mut().into_iter().for_each(|sample| sample.sibling_tokens = sibling_tokens);
        let Some(step_ms) = *step_ms else { continue };
        rates.count_long_steps(now, prompt_tokens.max(sibling_tokens));
        rates.polls_behind = if step_ms / LONGER >= shortest_ms { rates.polls_behind.saturating_add(1) } else { 0 };
        is_apart |= rates.polls_behind >= POLLS_APART;
        let unexplained_ms = step_ms / (1.0 + *prompt_tokens / *steps / MIN_DOUBLING_TOKENS);
        *steps_together |= sibling_tokens / *steps > DOUBLING_TOKENS
            && rates.step_time.is_some_and(|(_, usual_ms)| unexplained_ms >= LONGER * usual_ms);
    }
    *steps_together &= !is_apart;
    for (_, rates) in ranks.iter_mut().filter(|(interval, _)| interval.step_ms.is_some()) {
        // For a rank's first measurement, assume that the ranks step together unless they are known not to. Detecting a
        // shared stall needs an earlier step time as a baseline.
        rates.measure(now, *steps_together || rates.step_time.is_none() && !is_apart);
    }
}

impl RecentRates {
    pub(super) fn add(&mut self, now: Mono, metrics: &EngineMetrics) {
        if self.push(now, metrics).step_ms.is_some() {
            self.measure(now, false);
        }
    }

    fn push(&mut self, at: Mono, metrics: &EngineMetrics) -> Interval {
        if self.samples.front().is_some_and(|last| metrics.token_count < last.metrics.token_count) {
            // The counter was reset, so the engine restarted.
            *self = Self::default();
        }
        let known_step_s = self.step_time.map_or(0.0, |(_, ms)| ms / 1e3);
        let mut sample =
            Sample { at, metrics: *metrics, steps: 0.0, unfinished_tokens: 0.0, sibling_tokens: 0.0, known_step_s };
        let mut interval = Interval::default();
        if let Some(last) = self.samples.front() {
            let latencies = (metrics.latencies() - last.metrics.latencies()).max(0.0);
            let steps = latencies / f64::from(metrics.running.max(last.metrics.running).max(1));
            // Subtract the work of these steps only from the prompts that were already unfinished at the last sample.
            // The steps may all have run before the new prompts began.
            let earlier = (last.unfinished_tokens - steps * CHUNK_TOKENS).max(0.0);
            let begun = (metrics.computed_tokens - last.metrics.computed_tokens).max(0.0);
            sample.steps = last.steps + steps;
            sample.unfinished_tokens = (earlier + begun).min(MAX_UNFINISHED_TOKENS);
            interval = Interval {
                steps,
                step_ms: (steps > 0.0).then(|| (metrics.token_seconds - last.metrics.token_seconds) * 1e3 / latencies),
                prompt_tokens: begun + if last.metrics.running > 0 { last.unfinished_tokens } else { 0.0 },
            };
        }
        self.samples.push_front(sample);
        self.samples.truncate(MAX_SAMPLES);
        interval
    }

    /// Counts the long steps between the last two samples. They are pauses unless prompts explain them, or unless
    /// nearly all steps were long, in which case the rank has become slow.
    fn count_long_steps(&mut self, now: Mono, prompt_tokens: f64) {
        let Some((new, old)) = self.samples.front().zip(self.samples.get(1)) else { return };
        let Some(clean_s) = clean_step_s(&old.metrics, &new.metrics) else { return };
        // Use the lowest recent estimate, because the transfers in flight may have been given their time by that one.
        let usual_s = self.samples.iter().map(|it| it.known_step_s).fold(f64::MAX, f64::min);
        let mut long = LongSteps::between(&old.metrics, &new.metrics, usual_s);
        // The batch may have been larger between the polls than at either, so that one step looks like many.
        long.total_ms = long.total_ms.min(now.ms_since(old.at) + long.longest_ms);
        self.long_step_ms = self.long_step_ms.saturating_add(long.total_ms);
        if long.total_ms > 0 && prompt_tokens <= DOUBLING_TOKENS && clean_s <= LongSteps::threshold_s(usual_s) {
            self.pauses.add(now, long);
        }
    }

    pub(super) fn pauses(&self, now: Mono) -> Option<Pauses> {
        self.pauses.summary(now)
    }

    fn measure(&mut self, now: Mono, counts_siblings: bool) -> Option<()> {
        let end = self.samples.front()?;
        let count_since = |start: &Sample| end.metrics.latencies() - start.metrics.latencies();
        let is_enough = |start: &Sample| count_since(start) >= MIN_TOKENS && end.steps - start.steps >= MIN_STEPS;
        let shortest = if now.ms_since(self.samples.get(1)?.at) >= LONG_SAMPLE_MS { 1 } else { MIN_SAMPLES };
        let enough = self.samples.iter().skip(shortest).position(is_enough);
        let length = enough.map_or(self.samples.len() - 1, |further| shortest + further);
        let start = self.samples.get(length)?;
        let mean = Some((end.metrics.token_seconds - start.metrics.token_seconds) / count_since(start));
        let mean = mean.filter(|mean| (0.0..f64::INFINITY).contains(mean))?;
        // Ignore the rank's own prompts if it runs at most one request, because they then stall no other request.
        let is_alone = self.samples.iter().all(|sample| sample.metrics.running <= 1);
        let own_tokens = start.unfinished_tokens + end.metrics.computed_tokens - start.metrics.computed_tokens;
        let mut prompt_tokens = if is_alone { 0.0 } else { own_tokens.max(0.0) };
        if counts_siblings {
            prompt_tokens = self.samples.iter().take(length).map(|it| it.sibling_tokens).fold(prompt_tokens, f64::max);
        }
        let per_step = prompt_tokens / (end.steps - start.steps);
        let bound = clean_step_s(&start.metrics, &end.metrics);
        let ms = |seconds: f64| round(seconds.min(bound.unwrap_or(f64::MAX)) * 1e3);
        let without_prompts = |doubling: f64| ms(mean / (1.0 + per_step / doubling));
        let tokens_per_step = round((end.metrics.token_count - start.metrics.token_count) / count_since(start));
        // How much prompts or pauses slowed the steps is uncertain, so this window gives only a range for the step time,
        // from `least` to the mean. Keep the last estimate as long as it lies in that range.
        let mut least = without_prompts(MIN_DOUBLING_TOKENS);
        if prompt_tokens <= DOUBLING_TOKENS
            && let Some(clean_s) = bound
        {
            let paused_s = LongSteps::between(&start.metrics, &end.metrics, clean_s).token_seconds;
            least = least.min(ms(mean - paused_s / count_since(start)));
        }
        self.step_time = match (self.step_time, per_step <= DOUBLING_TOKENS) {
            (Some((_, last)), true) if least <= last * MAX_DRIFT => Some((now, last.max(least).min(ms(mean)))),
            (_, true) => Some((now, without_prompts(DOUBLING_TOKENS))),
            (last, false) => last.map(|(at, last)| (at, last.min(ms(mean)))),
        };
        self.tokens_per_step = Some(tokens_per_step).filter(|tokens| *tokens > 1.0);
        Some(())
    }

    /// The recent number of tokens that one decode step yields for each request; `None` without speculative decoding.
    pub(super) fn tokens_per_step(&self) -> Option<f64> {
        self.tokens_per_step.or(self.samples.front()?.metrics.tokens_per_step)
    }

    /// Whether the rank has generated tokens since the previous sample. Not every engine counts all output tokens, so
    /// any progress also counts as generating, provided that the request counts have not changed.
    pub(super) fn is_generating(&self) -> bool {
        self.samples.front().zip(self.samples.get(1)).is_some_and(|(new, old)| {
            let new = &new.metrics;
            let old = &old.metrics;
            new.token_count > old.token_count
                || new.work != old.work && (new.running, new.waiting) == (old.running, old.waiting)
        })
    }

    /// The recent time per output token, in milliseconds.
    pub(super) fn token_time_ms(&self, now: Mono) -> Option<f64> {
        let (_, step_ms) = self.step_time.filter(|(at, _)| now.ms_since(*at) < TOKEN_TIME_HOLDS_MS)?;
        Some(round(step_ms / self.tokens_per_step.unwrap_or(1.0)))
    }

    /// Lower and upper bounds on the durations of the KV transfers in the window, in milliseconds; `None` if there were
    /// none.
    pub(super) fn fetch_ms(&self) -> Option<(f64, f64)> {
        let new = &self.samples.front()?.metrics;
        let old = &self.samples.back()?.metrics;
        let (min, max) = new.fetch_seconds.span_since(&old.fetch_seconds)?;
        Some((min * 1e3, max * 1e3))
    }
}

/// An upper bound on the time of an undisturbed step between two samples, in seconds.
fn clean_step_s(old: &EngineMetrics, new: &EngineMetrics) -> Option<f64> {
    new.token_buckets.bound_of(&old.token_buckets, (new.latencies() - old.latencies()) * CLEAN_SHARE)
}

/// Rounds to two decimals.
fn round(value: f64) -> f64 {
    (value * 1e2).round() / 1e2
}
