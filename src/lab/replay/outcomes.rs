//! Simulates the results of the baselines' choices. Each result is reported only at the time when its request would
//! have finished.

use std::collections::BTreeMap;
use std::sync::Arc;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// The maximum number of choices in flight, over all policies. Beyond this, the one that would finish first is reported
/// at once.
const MAX_IN_FLIGHT: usize = 65_536;

/// A choice in flight.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct InFlight {
    pub(super) ends_ms: f64,
    /// The index of the baseline that made the choice.
    pub(super) baseline: usize,
    /// The chosen candidate's name.
    pub(super) name: Arc<str>,
    pub(super) elapsed_ms: f64,
    pub(super) ideal_ms: f64,
    pub(super) ok: bool,
}

/// The choices in flight.
#[derive(Default)]
pub(super) struct Outcomes {
    /// Keyed by finish time and sequence number. The bits of a time sort in numeric order, because it is not negative.
    in_flight: BTreeMap<(u64, u64), InFlight>,
    added: u64,
}

impl Outcomes {
    pub(super) fn add(&mut self, choice: InFlight) {
        self.added += 1;
        self.in_flight.insert((choice.ends_ms.to_bits(), self.added), choice);
    }

    /// Pops the next choice that has finished by `now_ms`. If more than `MAX_IN_FLIGHT` choices are in flight, pops the
    /// next one even if it has not finished yet.
    pub(super) fn next_ended(&mut self, now_ms: f64) -> Option<InFlight> {
        let (_, first) = self.in_flight.first_key_value()?;
        if first.ends_ms > now_ms && self.in_flight.len() <= MAX_IN_FLIGHT {
            return None;
        }
        let (_, first) = self.in_flight.pop_first()?;
        Some(InFlight { ends_ms: first.ends_ms.min(now_ms), ..first })
    }
}

/// Decides at random which of one policy's choices fail, using the chosen row's drop rate as the probability. Every
/// policy has its own generator, so its results do not depend on which other policies are compared.
pub(super) struct Losses(ChaCha8Rng);

impl Losses {
    /// The ChaCha stream for losses. Policies use stream 0.
    const STREAM: u64 = 1;

    pub(super) fn new(seed: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        rng.set_stream(Self::STREAM);
        Self(rng)
    }

    /// Whether the next choice fails, given a drop rate in [0, 1]. A rate of 0 consumes no random number.
    pub(super) fn lost(&mut self, drop_rate: f64) -> bool {
        drop_rate > 0.0 && self.0.random::<f64>() < drop_rate
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_match_the_drop_rate_and_a_zero_rate_draws_nothing() {
        let run = |seed: u64, between: f64| {
            let mut losses = Losses::new(seed);
            let mut lost = || (!losses.lost(between)).then(|| losses.lost(0.04));
            (0..10_000).map_while(|_| lost()).collect::<Vec<bool>>()
        };
        let failed = run(1, 0.0).into_iter().filter(|lost| *lost).count();
        // The mean is 400, the standard deviation below 20.
        assert!((320..480).contains(&failed), "{failed}");
        assert_eq!(run(1, 0.0), run(1, 0.0));
        assert_ne!(run(1, 0.0), run(2, 0.0));
        let mut plain = Losses::new(1);
        assert_eq!(run(1, 0.0), (0..10_000).map(|_| plain.lost(0.04)).collect::<Vec<_>>());
        assert_eq!(run(1, 1.0), [] as [bool; 0], "a drop rate of 1 fails the first choice");
    }

    fn choice(number: u64, ends_ms: f64) -> InFlight {
        InFlight { ends_ms, baseline: number as usize, name: "a".into(), elapsed_ms: 1.0, ideal_ms: 1.0, ok: true }
    }

    #[test]
    fn choices_finish_in_time_order_and_never_early() {
        let mut outcomes = Outcomes::default();
        for (number, ends_ms) in [(0, 1e9), (1, 5.0), (2, 0.25), (3, 5.0)] {
            outcomes.add(choice(number, ends_ms));
        }
        let mut ended =
            |now_ms| std::iter::from_fn(|| outcomes.next_ended(now_ms)).map(|one| one.baseline).collect::<Vec<_>>();
        let expected = [vec![], vec![2], vec![1, 3], vec![0]];
        assert_eq!([ended(0.0), ended(4.999), ended(5.0), ended(2e9)], expected);
    }

    #[test]
    fn beyond_the_limit_the_earliest_choice_finishes_at_once() {
        let mut outcomes = Outcomes::default();
        for number in 0..=MAX_IN_FLIGHT as u64 + 1 {
            outcomes.add(choice(number, 1e6 - number as f64));
        }
        let ended: Vec<_> = std::iter::from_fn(|| outcomes.next_ended(7.0)).collect();
        let first = MAX_IN_FLIGHT as u64 + 1;
        let second = MAX_IN_FLIGHT as u64;
        assert_eq!(
            ended,
            [InFlight { ends_ms: 7.0, ..choice(first, 0.0) }, InFlight { ends_ms: 7.0, ..choice(second, 0.0) }]
        );
    }
}
