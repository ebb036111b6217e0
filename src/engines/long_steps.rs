//! Finds a rank's long steps in its histogram of inter-token latencies.
//!
//! A scheduler notices a KV cache only between two steps, so a long step looks like a slow transfer. The histogram
//! shows such a step whatever its cause: a prompt, a garbage collection, a compilation or the loading of an adapter.

use std::collections::VecDeque;

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use super::EngineMetrics;

/// A step is long if it takes this many times as long as a usual one, and at least `MIN_LONG_S` seconds.
const LONG_FACTOR: f64 = 2.0;
const MIN_LONG_S: f64 = 0.05;
/// A long step delays all running requests. A latency that less than this share of them have is a preempted request's.
const MIN_BATCH_SHARE: f64 = 0.5;
/// Pauses are remembered for this many milliseconds.
const WINDOW_MS: u64 = 30_000;

/// A rank's recurring pauses: the long steps of the last 30 seconds that no prompt explains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pauses {
    /// An upper bound on the second longest pause, in milliseconds. The longest may never recur.
    pub ms: u32,
    /// An upper bound on the pauses' share of the time.
    pub percent: u8,
}

/// The long steps between two samples. Each is assumed to be as long as its histogram bucket allows.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct LongSteps {
    pub(super) longest_ms: u64,
    pub(super) total_ms: u64,
    /// The sum of their inter-token latencies, over all requests.
    pub(super) token_seconds: f64,
}

impl LongSteps {
    /// `usual_s` is the time of a usual step, in seconds.
    pub(super) fn between(old: &EngineMetrics, new: &EngineMetrics, usual_s: f64) -> Self {
        let all_seconds = new.token_seconds - old.token_seconds;
        let least_count = MIN_BATCH_SHARE * f64::from(old.running.min(new.running).max(1));
        let batch = f64::from(old.running.midpoint(new.running).max(1));
        let mut found = Self::default();
        for bucket in new.token_buckets.buckets_since(&old.token_buckets, new.latencies() - old.latencies()) {
            if bucket.above < Self::threshold_s(usual_s) || bucket.count < least_count {
                continue;
            }
            let seconds = bucket.up_to.min(all_seconds / bucket.count);
            let steps = (bucket.count / batch).round().max(1.0);
            found.longest_ms = ((seconds * 1e3) as u64).min(WINDOW_MS);
            found.total_ms = found.total_ms.saturating_add((steps * seconds * 1e3) as u64);
            found.token_seconds += bucket.count * seconds;
        }
        found
    }

    /// The time beyond which a step is long, in seconds.
    pub(super) fn threshold_s(usual_s: f64) -> f64 {
        (LONG_FACTOR * usual_s).max(MIN_LONG_S)
    }
}

/// The pauses that each recent poll has shown, oldest first.
#[derive(Clone, Debug, Default)]
pub(super) struct RecentPauses(VecDeque<(Mono, LongSteps)>);

impl RecentPauses {
    pub(super) fn add(&mut self, now: Mono, pauses: LongSteps) {
        self.0.retain(|(at, _)| now.ms_since(*at) < WINDOW_MS);
        self.0.push_back((now, pauses));
    }

    /// Returns `None` unless at least two recent polls have shown pauses.
    pub(super) fn summary(&self, now: Mono) -> Option<Pauses> {
        let mut longest_ms = Vec::new();
        let mut total_ms = 0_u64;
        for (_, pauses) in self.0.iter().filter(|(at, _)| now.ms_since(*at) < WINDOW_MS) {
            longest_ms.push(pauses.longest_ms);
            total_ms = total_ms.saturating_add(pauses.total_ms);
        }
        longest_ms.sort_unstable();
        let second_longest_ms = *longest_ms.iter().nth_back(1)?;
        Some(Pauses { ms: second_longest_ms as u32, percent: (100 * total_ms.min(WINDOW_MS) / WINDOW_MS) as u8 })
    }
}

#[cfg(test)]
mod tests {
    use crate::rates::{RecentRates, add_to_ranks};
    use crate::{Histogram, observe};

    use super::*;

    const BOUNDS: [f64; 8] = [0.01, 0.025, 0.05, 0.1, 0.2, 0.3, 0.5, 1.0];
    const BATCH: u32 = 8;

    #[derive(Default)]
    struct Rank {
        now: Mono,
        metrics: EngineMetrics,
        latencies: Histogram,
        rates: RecentRates,
    }

    impl Rank {
        fn warm() -> Self {
            let mut rank = Self::default();
            (0..12).for_each(|_| rank.poll(0.012, &[]));
            rank
        }

        fn step(&mut self, seconds: f64, requests: u32) {
            (0..requests).for_each(|_| observe(&mut self.latencies, &BOUNDS, seconds));
        }

        /// Polls after 20 steps of `step_s`, and the given further steps.
        fn poll(&mut self, step_s: f64, others_s: &[f64]) {
            [step_s; 20].iter().chain(others_s).for_each(|seconds| self.step(*seconds, BATCH));
            self.now = self.now.plus_ms(500);
            self.metrics.running = BATCH;
            self.metrics.token_buckets = self.latencies;
            self.metrics.token_count = self.latencies.count;
            self.metrics.token_seconds = self.latencies.sum;
            add_to_ranks(self.now, [(&mut self.rates, &self.metrics)].into_iter(), &mut false);
        }

        fn pauses(&self) -> Option<Pauses> {
            self.rates.pauses(self.now)
        }
    }

    #[test]
    fn pauses_count_once_they_recur_and_leave_the_token_time_alone() {
        let mut rank = Rank::warm();
        rank.poll(0.012, &[0.45]);
        assert_eq!((rank.rates.long_step_ms, rank.pauses()), (500, None));
        rank.poll(0.012, &[0.15, 0.25]);
        assert_eq!((rank.rates.long_step_ms, rank.pauses()), (1_000, Some(Pauses { ms: 300, percent: 3 })));
        assert_eq!(rank.rates.token_time_ms(rank.now), Some(12.0));
        (0..60).for_each(|_| rank.poll(0.012, &[]));
        assert_eq!(rank.pauses(), None);
    }

    #[test]
    fn a_pause_beyond_the_last_bucket_is_bounded_by_the_sum() {
        let mut rank = Rank::warm();
        rank.poll(0.012, &[3.0]);
        assert!((3_000..3_300).contains(&rank.rates.long_step_ms));
    }

    #[test]
    fn a_prompt_makes_a_step_long_but_is_no_pause() {
        let mut rank = Rank::warm();
        for _ in 0..3 {
            rank.metrics.computed_tokens += 4_000.0;
            rank.poll(0.012, &[0.15]);
        }
        assert_eq!((rank.rates.long_step_ms, rank.pauses()), (600, None));
    }

    #[test]
    fn a_burst_between_two_polls_does_not_multiply_a_step() {
        let mut rank = Rank::warm();
        rank.step(0.15, 20 * BATCH);
        rank.poll(0.012, &[]);
        assert!((500..=700).contains(&rank.rates.long_step_ms));
    }

    #[test]
    fn the_wait_of_a_preempted_request_is_no_step() {
        let mut rank = Rank::warm();
        rank.step(0.9, 1);
        rank.poll(0.012, &[]);
        assert_eq!(rank.rates.long_step_ms, 0);
    }

    #[test]
    fn a_rank_whose_steps_are_all_long_is_slow_and_does_not_pause() {
        let mut rank = Rank::warm();
        (0..4).for_each(|_| rank.poll(0.08, &[]));
        assert_eq!((rank.rates.token_time_ms(rank.now), rank.pauses()), (Some(80.0), None));
    }
}
