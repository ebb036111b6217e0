//! Estimates a KV transfer's usual time from earlier transfers.
//!
//! Engines never reach line rate: they copy, schedule and poll, and four transfers at once each take several times as
//! long. So the usual time comes from earlier transfers of a similar size and load (k nearest neighbours).

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::{LARGE_TOKENS, MIN_SAMPLES};

/// The number of samples that are kept per pair. Three times as many are kept per model.
pub const OWN_SAMPLES: usize = 16;

/// The size of a transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Size {
    pub tokens: u64,
    /// The tokens of the concurrent transfers that share this transfer's sender or receiver.
    pub beside_tokens: u64,
}

impl Size {
    /// Returns the token count without and with the concurrent transfers. Both include a constant that represents the
    /// fixed overhead of a transfer.
    fn weights(self) -> (f64, f64) {
        let own = self.tokens.saturating_add(LARGE_TOKENS / 4);
        (own as f64, own.saturating_add(self.beside_tokens) as f64)
    }

    /// The factor by which a transfer takes longer at the load of `busier`.
    pub(super) fn slowdown_at(self, busier: Self) -> f64 {
        (busier.weights().1 / self.weights().1).max(1.0)
    }
}

/// A timely transfer that serves as a baseline sample. Its size counts only the tokens that were certainly transferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsualSample<E> {
    /// The sending and the receiving engine.
    pub pair: (E, E),
    pub size: Size,
    pub ms: u64,
}

impl<E> UsualSample<E> {
    /// The sample of a transfer that took `ms`, of which the engine's own work is estimated at `engine_ms`.
    pub fn of(pair: (E, E), size: Size, ms: u64, engine_ms: u64) -> Self {
        Self { pair, size, ms: ms.saturating_sub(engine_ms).max(ms / 2) }
    }

    /// The sample's size bucket on a base-2 logarithmic scale, starting at 0.
    fn size_class(&self) -> usize {
        (self.size.tokens / (LARGE_TOKENS / 2)).checked_ilog2().map_or(0, |log| log as usize + 1)
    }
}

/// The samples of a baseline, oldest first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Samples<E>(VecDeque<UsualSample<E>>);

impl<E> Default for Samples<E> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<E: PartialEq> Samples<E> {
    /// Adds a sample. At the limit, this evicts the oldest sample of the fullest size bucket. Otherwise the small
    /// transfers of cached conversations would displace all large ones.
    pub fn add(&mut self, sample: UsualSample<E>, limit: usize) {
        if self.0.len() >= limit {
            let mut counts = [0_u8; u64::BITS as usize];
            for class in self.0.iter().map(UsualSample::size_class) {
                if let Some(count) = counts.get_mut(class) {
                    *count += 1;
                }
            }
            let most = counts.iter().max();
            let oldest = self.0.iter().position(|it| counts.get(it.size_class()) == most);
            self.0.remove(oldest.unwrap_or(0));
        }
        self.0.push_back(sample);
    }

    pub fn retain(&mut self, keeps: impl Fn(&(E, E)) -> bool) {
        self.0.retain(|sample| keeps(&sample.pair));
    }

    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// The median time of the pair's own transfers, in milliseconds.
    pub fn own_ms(&self, size: Size) -> Option<u64> {
        usual_ms(self.0.iter(), size, (OWN_SAMPLES / 3, 2))
    }

    /// The lower quartile of the other pairs' times, in milliseconds. The median is not safe, because half of the pairs
    /// may share a bad host.
    pub fn peers_ms(&self, pair: &(E, E), size: Size) -> Option<u64> {
        usual_ms(self.0.iter().filter(|sample| sample.pair != *pair), size, (OWN_SAMPLES, 4))
    }

    /// The median of the other pairs' times, in milliseconds.
    pub fn peers_median_ms(&self, pair: &(E, E), size: Size) -> Option<u64> {
        usual_ms(self.0.iter().filter(|sample| sample.pair != *pair), size, (OWN_SAMPLES, 2))
    }

    /// The median time per token of the large transfers, in microseconds.
    pub fn token_us(&self) -> Option<u64> {
        let large = self.0.iter().filter(|sample| sample.size.tokens >= LARGE_TOKENS);
        let mut times = Vec::from_iter(large.map(|sample| sample.ms.saturating_mul(1_000) / sample.size.tokens));
        let middle = times.len().checked_sub(1)? / 2;
        Some(*times.select_nth_unstable(middle).1)
    }
}

/// Estimates the usual time of a transfer of this `size`, in milliseconds. It takes the `nearest` samples that are
/// closest in size, and returns the `1 / parts` quantile of their times. A sample's time is scaled up for a larger
/// transfer, but never scaled down for a smaller one.
fn usual_ms<'a, E: 'a>(
    samples: impl Iterator<Item = &'a UsualSample<E>>,
    size: Size,
    (nearest, parts): (usize, usize),
) -> Option<u64> {
    let (own, all) = size.weights();
    let scaled = |sample: &UsualSample<E>| {
        let (its_own, its_all) = sample.size.weights();
        let by_own = own / its_own;
        let by_all = all / its_all;
        let distance = by_own.max(1.0 / by_own) * by_all.max(1.0 / by_all);
        ((distance * 1e3) as u64, (sample.ms as f64 * by_own.max(by_all).max(1.0)) as u64)
    };
    let mut found = Vec::from_iter(samples.map(scaled));
    if found.len() > nearest {
        found.select_nth_unstable(nearest);
        found.truncate(nearest);
    }
    if found.len() < MIN_SAMPLES {
        return None;
    }
    let at = found.len() / parts;
    Some(found.select_nth_unstable_by_key(at, |(_, ms)| *ms).1.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn size(tokens: u64, beside_tokens: u64) -> Size {
        Size { tokens, beside_tokens }
    }

    fn samples(all: impl IntoIterator<Item = (u64, u64)>) -> Samples<u32> {
        let mut samples = Samples::default();
        for (tokens, ms) in all {
            samples.add(UsualSample { pair: (0, 1), size: size(tokens, 0), ms }, OWN_SAMPLES);
        }
        samples
    }

    #[test]
    fn the_usual_time_grows_with_size_and_load_and_never_shrinks() {
        let past = samples([(1_744, 90), (1_744, 100), (1_744, 900)]);
        let times = [size(1_744, 0), size(100, 0), size(3_744, 0), size(1_744, 4_000)].map(|size| past.own_ms(size));
        assert_eq!(times, [100, 100, 200, 300].map(Some));
        assert_eq!(samples([(1_744, 90), (1_744, 100)]).own_ms(size(1_744, 0)), None);
    }

    #[test]
    fn many_small_transfers_do_not_displace_the_large_ones() {
        let past = samples([(20_000, 300); 5].into_iter().chain([(200, 50); 100]));
        assert_eq!([past.own_ms(size(20_000, 0)), past.own_ms(size(200, 0))], [Some(300), Some(50)]);
    }
}
