//! Computes a KV transfer's time limit from three baselines: the pair's own past, the model's other pairs (its
//! *peers*), and the time to compute the prompt.
//!
//! Engines never reach line rate: they copy, schedule and poll, and four transfers at once each take several times as
//! long. So the usual time comes from earlier transfers of a similar size and load (k nearest neighbours).

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::delays::Margin;
use crate::paths::observation::Reference;
use crate::paths::part::Pair;
use crate::paths::scales::{HANGS_AFTER_MS, LARGE_TOKENS, MIN_SAMPLES};

/// The number of samples that are kept per pair. Three times as many are kept per model.
pub(super) const OWN_SAMPLES: usize = 16;
/// An estimate of an engine's work, such as computing a prompt, may be too low by this factor.
pub(super) const WORK_FACTOR: u64 = 2;
/// A pair may be farther away than its peers, and take up to this multiple of their time.
const PEER_FACTOR: u64 = 3;
/// The lower bound on a time limit that is derived from the time to compute the prompt, in milliseconds.
const MIN_COMPUTE_LIMIT_MS: u64 = 500;

/// The size of a transfer.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Size {
    pub(super) tokens: u64,
    /// The tokens of the concurrent transfers that share this transfer's sender or receiver.
    pub(super) beside_tokens: u64,
}

impl Size {
    /// Returns the token count without and with the concurrent transfers. Both include a constant that represents the
    /// fixed overhead of a transfer.
    fn weights(self) -> (f64, f64) {
        let own = self.tokens.saturating_add(LARGE_TOKENS / 4);
        (own as f64, own.saturating_add(self.beside_tokens) as f64)
    }
}

/// A timely transfer that serves as a baseline sample. Its size counts only the tokens that were certainly transferred.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct UsualSample {
    pub(super) pair: Pair,
    pub(super) size: Size,
    pub(super) ms: u64,
}

impl UsualSample {
    /// The sample's size bucket on a base-2 logarithmic scale, starting at 0.
    fn size_class(&self) -> usize {
        (self.size.tokens / (LARGE_TOKENS / 2)).checked_ilog2().map_or(0, |log| log as usize + 1)
    }
}

/// The samples of a baseline, oldest first.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Samples(VecDeque<UsualSample>);

impl Samples {
    /// Adds a sample. At the limit, this evicts the oldest sample of the fullest size bucket. Otherwise the small
    /// transfers of cached conversations would displace all large ones.
    pub(super) fn add(&mut self, sample: UsualSample, limit: usize) {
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

    pub(super) fn retain(&mut self, keeps: impl Fn(Pair) -> bool) {
        self.0.retain(|sample| keeps(sample.pair));
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// The median time of the pair's own transfers, in milliseconds.
    pub(super) fn own_ms(&self, size: Size) -> Option<u64> {
        usual_ms(self.0.iter(), size, (OWN_SAMPLES / 3, 2))
    }

    /// The lower quartile of the other pairs' times, in milliseconds. The median is not safe, because half of the pairs
    /// may share a bad host.
    pub(super) fn peers_ms(&self, pair: Pair, size: Size) -> Option<u64> {
        usual_ms(self.0.iter().filter(|sample| sample.pair != pair), size, (OWN_SAMPLES, 4))
    }

    /// The median of the other pairs' times, in milliseconds.
    pub(super) fn peers_median_ms(&self, pair: Pair, size: Size) -> Option<u64> {
        usual_ms(self.0.iter().filter(|sample| sample.pair != pair), size, (OWN_SAMPLES, 2))
    }

    /// The median time per token of the large transfers, in microseconds.
    pub(super) fn token_us(&self) -> Option<u64> {
        let large = self.0.iter().filter(|sample| sample.size.tokens >= LARGE_TOKENS);
        let mut times = Vec::from_iter(large.map(|sample| sample.ms.saturating_mul(1_000) / sample.size.tokens));
        let middle = times.len().checked_sub(1)? / 2;
        Some(*times.select_nth_unstable(middle).1)
    }
}

/// Estimates the usual time of a transfer of this `size`, in milliseconds. It takes the `nearest` samples that are
/// closest in size, and returns the `1 / parts` quantile of their times. A sample's time is scaled up for a larger
/// transfer, but never scaled down for a smaller one.
fn usual_ms<'a>(
    samples: impl Iterator<Item = &'a UsualSample>,
    size: Size,
    (nearest, parts): (usize, usize),
) -> Option<u64> {
    let (own, all) = size.weights();
    let scaled = |sample: &UsualSample| {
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

/// The time beyond which a transfer is late, without the allowance for the engine's own work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Limit {
    pub(super) ms: u64,
    /// The limit that the widest margin would give, in milliseconds.
    #[serde(default)]
    pub(super) widest_ms: u64,
    pub(super) reference: Reference,
    /// The usual time according to `reference`, in milliseconds.
    pub(super) usual_ms: u64,
}

impl Limit {
    /// The limit of a transfer about which nothing is known.
    pub(super) fn unknown() -> Self {
        Self { ms: HANGS_AFTER_MS, widest_ms: HANGS_AFTER_MS, reference: Reference::None, usual_ms: 0 }
    }

    /// The lowest of the limits that are known. All times are in milliseconds.
    pub(super) fn of(own_ms: Option<u64>, peers_ms: Option<u64>, compute_ms: Option<u64>, margin: Margin) -> Self {
        let limit_ms = |reference, usual_ms: u64, margin: Margin| match reference {
            Reference::Past => usual_ms.saturating_add(margin.ms(usual_ms)),
            Reference::Peers => {
                // A distant pair may be slower than its peers. It is not gray as long as its transfers are clearly
                // faster than computing the prompt.
                let far_ms = usual_ms.saturating_mul(PEER_FACTOR).max(compute_ms.unwrap_or(0) / 2);
                far_ms.saturating_add(margin.ms(0))
            }
            Reference::Compute | Reference::None => {
                usual_ms.saturating_mul(WORK_FACTOR).max(MIN_COMPUTE_LIMIT_MS).saturating_add(margin.widest().ms(0))
            }
        };
        // If the pair's own baseline is faster than its healthy peers are now, the baseline is wrong or based on lucky
        // samples. Raise it to the peers' time.
        let own_ms = own_ms.map(|ms| ms.max(peers_ms.unwrap_or(0)));
        let mut lowest = Self { ms: u64::MAX, widest_ms: u64::MAX, ..Self::unknown() };
        for (reference, usual_ms) in
            [(Reference::Past, own_ms), (Reference::Peers, peers_ms), (Reference::Compute, compute_ms)]
        {
            let Some(usual_ms) = usual_ms else { continue };
            let ms = limit_ms(reference, usual_ms, margin);
            if ms < lowest.ms {
                lowest = Self { ms, reference, usual_ms, ..lowest };
            }
            lowest.widest_ms = lowest.widest_ms.min(limit_ms(reference, usual_ms, margin.widest()));
        }
        if lowest.reference == Reference::None { Self::unknown() } else { lowest }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn size(tokens: u64, beside_tokens: u64) -> Size {
        Size { tokens, beside_tokens }
    }

    fn samples(all: impl IntoIterator<Item = (u64, u64)>) -> Samples {
        let mut samples = Samples::default();
        for (tokens, ms) in all {
            samples.add(UsualSample { pair: Pair::default(), size: size(tokens, 0), ms }, OWN_SAMPLES);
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

    #[test]
    fn the_lowest_limit_applies() {
        for (own, peers, compute, expected, why) in [
            (Some(100), Some(100), Some(1_000), (200, Reference::Past), "it is like its peers"),
            (Some(900), Some(100), Some(400), (350, Reference::Peers), "it has been slow from the start"),
            (Some(900), Some(100), Some(10_000), (1_400, Reference::Past), "it is only farther away"),
            (Some(900), Some(900), Some(50), (600, Reference::Compute), "all pairs are slow"),
            (Some(10), Some(100), Some(1_000), (200, Reference::Past), "its peers contradict its past"),
            (None, None, None, (4_000, Reference::None), "nothing is known"),
        ] {
            let Limit { ms, reference, .. } = Limit::of(own, peers, compute, Margin::measured(0.5, 0));
            assert_eq!((ms, reference), expected, "{why}");
        }
    }
}
