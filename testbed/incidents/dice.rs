//! Seeded chance.

use std::ops::Range;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

pub(crate) struct Dice(ChaCha8Rng);

impl Dice {
    /// Each purpose has a stream of its own, so that a change to one part of an incident leaves the others alone.
    pub(crate) fn new(seed: u64, stream: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        rng.set_stream(stream);
        Self(rng)
    }

    pub(crate) fn within(&mut self, range: Range<u64>) -> u64 {
        self.0.random_range(range)
    }

    pub(crate) fn index(&mut self, count: usize) -> usize {
        self.within(0..count as u64) as usize
    }

    pub(crate) fn chance(&mut self, percent: u32) -> bool {
        self.within(0..100) < percent.into()
    }

    pub(crate) fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.index(choices.len())]
    }

    /// One of `choices` with this chance, and otherwise `usual`.
    pub(crate) fn vary<T: Copy>(&mut self, usual: T, percent: u32, choices: &[T]) -> T {
        if self.chance(percent) { self.pick(choices) } else { usual }
    }

    /// Between a quarter of `mean` and seven quarters, and at least 1.
    pub(crate) fn around(&mut self, mean: u64) -> u64 {
        (mean * self.within(25..176) / 100).max(1)
    }
}
