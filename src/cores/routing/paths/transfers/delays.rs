//! How far beyond its expected time a healthy transfer goes in this fleet.
//!
//! A delay is ranked among the recent delays of the model's healthy paths. A quiet fleet therefore resolves stalls of a
//! few engine steps, and a noisy one only long stalls. Noise grows with a transfer's time, so delays are ranked as
//! shares of the expected time.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

/// The delays that a model keeps. A quarter of them are enough for ranking.
const KEPT: usize = 256;
/// So few samples show nothing of the rarest delays. The limit is therefore this many times as far from the median as
/// the 90th percentile is, which leaves about one healthy transfer in a hundred beyond it if the noise is log-normal.
const TAIL_FACTOR: f64 = 2.5;
/// Without ranks, a transfer may take its expected time again, or this many milliseconds if that is more.
pub(super) const UNRANKED_MARGIN_MS: u64 = 200;
/// Hosts schedule their processes too coarsely for any shorter delay to mean something, in milliseconds.
const LEAST_MARGIN_MS: u64 = 20;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Delay {
    took_ms: u64,
    expected_ms: u64,
}

/// What the recent delays have shown.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Ranking {
    /// The longest delay that is still usual, as a share of the expected time.
    usual_share: f64,
    median_ms: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Delays {
    /// Oldest first.
    recent: VecDeque<Delay>,
    ranking: Option<Ranking>,
    has_changed: bool,
}

/// How well the gateway sees the handovers of one model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Resolution {
    /// The median time of the recent handovers on healthy paths, in milliseconds.
    pub(crate) usual_ms: u64,
    /// The shortest stall that makes such a handover late, in milliseconds.
    pub(crate) least_stall_ms: u64,
}

/// The delay that a transfer with this expected time may have if it cannot be ranked, in milliseconds.
pub(super) fn unranked_margin_ms(expected_ms: u64) -> u64 {
    expected_ms.max(UNRANKED_MARGIN_MS)
}

impl Delays {
    pub(super) fn add(&mut self, took_ms: u64, expected_ms: u64) {
        if self.recent.len() >= KEPT {
            self.recent.pop_front();
        }
        self.recent.push_back(Delay { took_ms, expected_ms: expected_ms.max(1) });
        self.has_changed = true;
    }

    /// Ranks the delays again. This is part of the upkeep, so that no request pays for it.
    pub(super) fn rank(&mut self) {
        let count = self.recent.len();
        if !std::mem::take(&mut self.has_changed) || count < KEPT / 4 {
            return;
        }
        let mut shares = Vec::from_iter(self.recent.iter().map(|it| it.took_ms as f64 / it.expected_ms as f64 - 1.0));
        let median = *shares.select_nth_unstable_by(count / 2, f64::total_cmp).1;
        let high = *shares.select_nth_unstable_by(count * 9 / 10, f64::total_cmp).1;
        let mut times = Vec::from_iter(self.recent.iter().map(|it| it.took_ms));
        let median_ms = *times.select_nth_unstable(count / 2).1;
        self.ranking = Some(Ranking { usual_share: median + TAIL_FACTOR * (high - median), median_ms });
    }

    /// The delay beyond which a transfer with this expected time is late, in milliseconds.
    ///
    /// An engine shows a transfer only at the end of a step, so the margin is at least `steps_ms`. And a fault that
    /// delays many paths at once must not hide behind its own delays, so the margin is at most that without ranks.
    pub(super) fn margin_ms(&self, expected_ms: u64, steps_ms: u64) -> u64 {
        let most_ms = unranked_margin_ms(expected_ms);
        let Some(ranking) = self.ranking else { return most_ms };
        let ranked_ms = (ranking.usual_share * expected_ms as f64) as u64;
        ranked_ms.max(steps_ms).max(LEAST_MARGIN_MS).min(most_ms)
    }

    /// `None` until there are enough delays to rank.
    pub(super) fn resolution(&self, steps_ms: u64) -> Option<Resolution> {
        let usual_ms = self.ranking?.median_ms;
        Some(Resolution { usual_ms, least_stall_ms: self.margin_ms(usual_ms, steps_ms) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The delays of transfers that were expected to take 100 ms, and took these times in turn.
    fn ranked(times_ms: &[u64], count: usize) -> Delays {
        let mut delays = Delays::default();
        for took_ms in times_ms.iter().cycle().take(count) {
            delays.add(*took_ms, 100);
        }
        delays.rank();
        delays
    }

    #[test]
    fn a_quiet_fleet_resolves_shorter_stalls_than_a_noisy_one() {
        let fleets = [[100; 5], [80, 100, 100, 100, 125], [50, 100, 100, 100, 150]];
        assert_eq!(fleets.map(|times| ranked(&times, KEPT).margin_ms(100, 0)), [LEAST_MARGIN_MS, 62, 125]);
    }

    #[test]
    fn the_margin_grows_with_the_expected_time_and_covers_the_engines_steps() {
        let delays = ranked(&[80, 100, 100, 100, 125], KEPT);
        assert_eq!([delays.margin_ms(1_000, 0), delays.margin_ms(100, 80)], [625, 80]);
    }

    #[test]
    fn rare_stalls_do_not_widen_the_margin_and_frequent_ones_do_so_only_up_to_a_bound() {
        let mut rare = [100; 20];
        rare[0] = 5_000;
        assert_eq!(ranked(&rare, KEPT).margin_ms(100, 0), LEAST_MARGIN_MS);
        assert_eq!(ranked(&[100, 100, 5_000], KEPT).margin_ms(100, 0), unranked_margin_ms(100));
    }

    #[test]
    fn too_few_delays_claim_no_resolution() {
        let few = ranked(&[100], KEPT / 4 - 1);
        assert_eq!((few.resolution(0), few.margin_ms(100, 0)), (None, unranked_margin_ms(100)));
        assert_eq!(ranked(&[100], KEPT / 4).resolution(30), Some(Resolution { usual_ms: 100, least_stall_ms: 30 }));
    }
}
