//! Measures how much longer than expected the healthy transfers of a model take.
//!
//! A transfer is late only if its delay would be rare among those delays. A quiet fleet therefore reveals stalls of a
//! few engine steps, and a noisy fleet reveals only long stalls.
//!
//! The *margin* is the delay that a transfer may have without being late. The *widest margin* is its upper bound: the
//! transfer's expected time plus a constant. Noise likewise has a part that grows with a transfer's time and a fixed
//! part. So each delay is expressed as a share of its widest margin, and the delays are then *ranked* (sorted) by that
//! share.

use std::collections::VecDeque;

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use super::MEMORY;

/// The number of delays that are kept for a model. They are ranked once an eighth of this number has been collected.
const KEPT: usize = 512;
/// The factor by which the margin is extrapolated, because the kept delays are too few to show a rare quantile. The
/// distance from the median delay to the margin is this many times the distance from the median to the 99th percentile.
/// With an exponential tail, one healthy transfer in 700 exceeds the margin.
const TAIL_FACTOR: f64 = 1.5;
/// The smallest margin, in milliseconds. A host's scheduler can delay any process for about this long.
const LEAST_MARGIN_MS: u64 = 20;
/// The most noise that is attributed to an engine's HTTP server and to the network in front of it, in milliseconds.
pub const SERVER_NOISE_MS: u64 = 100;

/// The measured and the expected time of one handover.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Delay<E> {
    /// The sending and the receiving engine, each with its rank.
    pub ends: [(E, u16); 2],
    pub took_ms: u64,
    pub expected_ms: u64,
    /// The part of the expected time that the decode engine's own steps take.
    pub steps_ms: u64,
}

impl<E> Delay<E> {
    /// The delay as a share of the widest margin. It is negative for a transfer that was faster than expected.
    fn share(&self) -> f64 {
        (self.took_ms as f64 - self.expected_ms as f64) / Margin::default().ms(self.expected_ms) as f64
    }
}

/// How much the times of a model's healthy handovers vary.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Noise {
    /// The longest delay that is still noise, as a share of the widest margin.
    share: f64,
    /// Three in four of the ranked handovers were expected to take at most this many milliseconds.
    typical_ms: u64,
}

/// How much longer than usual a transfer may take before it is late.
#[derive(Clone, Copy, Debug, Default)]
pub struct Margin {
    /// `None` while the noise is not measured.
    pub noise: Option<Noise>,
    /// The time of the decode engine's own steps within the handover, in milliseconds.
    pub steps_ms: u64,
}

impl Margin {
    /// The margin of a fleet whose typical handovers take up to a second.
    pub fn measured(share: f64, steps_ms: u64) -> Self {
        Self { noise: Some(Noise { share, typical_ms: 1_000 }), steps_ms }
    }

    /// The margin for a transfer that usually takes `usual_ms`, apart from the engine's steps.
    pub fn ms(self, usual_ms: u64) -> u64 {
        let expected_ms = usual_ms.saturating_add(self.steps_ms);
        // Without an upper bound, a fault that delays many paths at once would be learned as noise.
        let widest_ms = expected_ms.saturating_add(SERVER_NOISE_MS);
        let Some(Noise { share, typical_ms }) = self.noise else { return widest_ms };
        // The measured delays say little about an unusually long transfer. So the time by which this transfer exceeds a
        // typical one gets the widest margin.
        let extra_ms = expected_ms.saturating_sub(typical_ms);
        let ranked_ms = extra_ms.saturating_add((share * (widest_ms - extra_ms) as f64) as u64);
        // An engine notices a KV cache only between two steps, so a shorter delay cannot be observed.
        ranked_ms.max(self.steps_ms).max(LEAST_MARGIN_MS).min(widest_ms)
    }

    /// The margin that applies while the noise is not measured. No measured margin is wider.
    pub fn widest(self) -> Self {
        Self { noise: None, ..self }
    }
}

/// How precisely the gateway can time the handovers of one model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resolution {
    /// The median time of the recent handovers on healthy paths, in milliseconds.
    pub usual_ms: u64,
    /// The shortest stall that makes a median handover late, in milliseconds.
    pub least_stall_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Ranking {
    noise: Noise,
    resolution: Resolution,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Delays<E> {
    /// The oldest delay is first.
    recent: VecDeque<Delay<E>>,
    added_at: Mono,
    /// The number of delays that were added since the last ranking.
    unranked: usize,
    ranking: Option<Ranking>,
}

impl<E> Default for Delays<E> {
    fn default() -> Self {
        Self { recent: VecDeque::new(), added_at: Mono::default(), unranked: 0, ranking: None }
    }
}

impl<E: PartialEq> Delays<E> {
    pub fn add(&mut self, now: Mono, delay: Delay<E>) {
        if self.recent.len() >= KEPT {
            self.recent.pop_front();
        }
        self.recent.push_back(delay);
        self.added_at = now;
        self.unranked += 1;
    }

    /// Ranks the delays again, or forgets them if they are stale. The upkeep calls this, so no request waits for it.
    pub fn refresh(&mut self, now: Mono) {
        if now.since(self.added_at) >= MEMORY {
            *self = Self::default();
        } else if self.recent.len() >= KEPT / 8 && self.unranked >= KEPT / 32 {
            self.ranking = self.rank();
            self.unranked = 0;
        }
    }

    fn rank(&self) -> Option<Ranking> {
        let mut delays = Vec::from_iter(self.recent.iter().map(|delay| (delay.share(), delay)));
        delays.sort_by(|(one, _), (other, _)| one.total_cmp(other));
        // A delay that is late under any margin is a fault and not noise, however many paths have it.
        delays.truncate(delays.partition_point(|(share, _)| *share <= 1.0));
        let middle = delays.len() / 2;
        let (median, _) = *delays.get(middle)?;
        let rare = rare_share(&delays, self.recent.len() / 4);
        let share = rare.map_or(1.0, |rare| median + TAIL_FACTOR * (rare - median).max(0.0));
        let (_, typical) = *delays.select_nth_unstable_by_key(middle * 3 / 2, |(_, delay)| delay.expected_ms).1;
        let noise = Noise { share, typical_ms: typical.expected_ms };
        let (_, usual) = *delays.select_nth_unstable_by_key(middle, |(_, delay)| delay.took_ms).1;
        let margin = Margin { noise: Some(noise), steps_ms: usual.steps_ms };
        let transfer_ms = usual.took_ms.saturating_sub(usual.steps_ms);
        // The margin is counted from the expected time, but a typical handover may be faster or slower than expected.
        // Subtract the median delay to get the shortest stall that would make such a handover late.
        let median_delay_ms = median * margin.widest().ms(transfer_ms) as f64;
        let least_stall_ms = (margin.ms(transfer_ms) as f64 - median_delay_ms) as u64;
        Some(Ranking { noise, resolution: Resolution { usual_ms: usual.took_ms, least_stall_ms } })
    }

    pub fn noise(&self) -> Option<Noise> {
        Some(self.ranking?.noise)
    }

    /// Returns `None` while there are too few recent delays to rank.
    pub fn resolution(&self) -> Option<Resolution> {
        Some(self.ranking?.resolution)
    }
}

/// The 99th percentile of `delays`, which are sorted with the longest last. A fault must not hide behind its own
/// stalls, so this leaves out the delays of the one rank or engine that would raise the result most. At least
/// `least_count` delays must remain, because fewer say too little about the fleet.
fn rare_share<E: PartialEq>(delays: &[(f64, &Delay<E>)], least_count: usize) -> Option<f64> {
    let percentile_without = |is_left_out: &dyn Fn(&(E, u16)) -> bool| {
        let mut others = delays.iter().rev().filter(|(_, delay)| !delay.ends.iter().any(is_left_out));
        let count = others.clone().count();
        if count < least_count { None } else { others.nth(count / 100).map(|(share, _)| *share) }
    };
    let ranks = delays.iter().rev().take(1 + delays.len() / 100).flat_map(|(_, delay)| &delay.ends);
    let without_one =
        ranks.flat_map(|rank| [percentile_without(&|it| it == rank), percentile_without(&|it| it.0 == rank.0)]);
    without_one.chain([percentile_without(&|_| false)]).flatten().min_by(f64::total_cmp)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ranks transfers that were expected to take 100 ms, and took these times in turn. Two decode engines take
    /// turns too, and each has three ranks.
    fn ranked(times_ms: &[u64], count: usize) -> Delays<u32> {
        let mut delays = Delays::default();
        for (number, &took_ms) in (0..).zip(times_ms.iter().cycle().take(count)) {
            let ends = [2, number % 2].map(|id| (id, number as u16 % 3));
            delays.add(Mono(0), Delay { ends, took_ms, expected_ms: 100, steps_ms: 0 });
        }
        delays.refresh(Mono(0));
        delays
    }

    fn least_stall_ms(times_ms: &[u64]) -> u64 {
        ranked(times_ms, KEPT).resolution().unwrap().least_stall_ms
    }

    #[test]
    fn a_quiet_fleet_resolves_shorter_stalls_than_a_noisy_one() {
        assert_eq!(least_stall_ms(&[100]), LEAST_MARGIN_MS);
        assert_eq!(least_stall_ms(&[80, 100, 100, 100, 125]), 37);
        assert_eq!(least_stall_ms(&[50, 100, 100, 100, 150]), 75);
    }

    #[test]
    fn the_margin_grows_with_the_expected_time_and_covers_the_engines_steps() {
        assert_eq!(Margin::measured(0.5, 0).ms(1_000), 550);
        assert_eq!(Margin::measured(0.5, 0).ms(3_000), 2_550);
        assert_eq!(Margin::measured(0.1, 80).ms(20), 80);
    }

    #[test]
    fn long_stalls_do_not_widen_the_margin_and_brief_ones_do_so_only_up_to_a_bound() {
        assert_eq!(least_stall_ms(&[100, 100, 100, 100, 5_000]), LEAST_MARGIN_MS);
        assert_eq!(least_stall_ms(&[100, 100, 100, 100, 290]), 100 + SERVER_NOISE_MS);
    }

    #[test]
    fn a_fault_that_delays_most_transfers_does_not_narrow_the_margin() {
        assert_eq!(least_stall_ms(&[100, 100, 150, 5_000, 5_000, 5_000, 5_000]), 75);
    }

    #[test]
    fn a_stall_must_first_make_up_for_a_handover_that_is_faster_than_expected() {
        assert_eq!(least_stall_ms(&[80]), LEAST_MARGIN_MS + 18);
    }

    #[test]
    fn rare_brief_stalls_widen_the_margin_only_if_several_receivers_have_them() {
        let mut times_ms = [100; 23];
        times_ms[0] = 150;
        assert_eq!(least_stall_ms(&times_ms), 75);
        assert_eq!(least_stall_ms(&times_ms[..20]), LEAST_MARGIN_MS);
    }

    #[test]
    fn the_stalls_of_one_rank_or_engine_do_not_widen_the_margin() {
        assert_eq!(least_stall_ms(&[100, 100, 180]), LEAST_MARGIN_MS);
        assert_eq!(least_stall_ms(&[100, 100, 100, 180]), LEAST_MARGIN_MS);
    }

    #[test]
    fn too_few_or_stale_delays_claim_no_resolution() {
        assert_eq!(ranked(&[100], KEPT / 8 - 1).resolution(), None);
        let mut delays = ranked(&[100], KEPT / 8);
        assert_eq!(delays.resolution(), Some(Resolution { usual_ms: 100, least_stall_ms: LEAST_MARGIN_MS }));
        delays.refresh(Mono(0).plus(MEMORY));
        assert_eq!(delays.resolution(), None);
    }
}
