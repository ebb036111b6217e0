//! Estimates how long a transfer should take, from the transfers of a similar size that healthy paths have made.
//!
//! No backend reaches a NIC's line rate: it copies, hashes, schedules and polls. The expected time is therefore
//! estimated from the measured transfers that are nearest in size and load, and never from a declared bandwidth. Each
//! path keeps its own [`Baseline`]. [`Expected::of`] pools the baselines of a path and its peers, so a path without
//! peers is compared with its own past.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use seam_types::core::Mono;
use seam_types::stats::quantile;
use serde::{Deserialize, Serialize};

use super::PROVEN_FOR_MS;

/// The most samples that one path keeps.
const MAX_SAMPLES: usize = 64;
/// The number of samples needed to tell how much the durations of one size vary. With fewer samples, a wider spread is
/// assumed.
const ENOUGH_SAMPLES: usize = 16;
/// Once a size class has enough samples, it accepts only one new sample per interval of this many milliseconds. This
/// keeps slowly growing congestion from becoming the norm.
const RENEW_MS: u64 = 10_000;
/// An outlier may be noise, or the first sign of a fault, so it starts on probation. It is accepted as noise if its
/// path is still healthy after this many milliseconds, and has made `PROBATION_TRANSFERS` normal transfers since.
const PROBATION_MS: u64 = 10_000;
/// The number of normal transfers that must follow an outlier before its probation ends.
const PROBATION_TRANSFERS: u8 = 4;
/// A transfer's expected time is estimated from its *neighbours*, the samples closest to it by `Size::distance`. A
/// sample is a neighbour if it is at most this many times as far away as the closest sample. At equal load, this allows
/// a factor of two in size.
const NEIGHBOURHOOD: f64 = 4.0;
/// The maximum distance at which a sample is still comparable to a transfer. It corresponds to a factor of 16 in size.
const MAX_DISTANCE: f64 = 256.0;
/// A path is left out of the estimate if its median time exceeds the fastest path's by this factor, because the path
/// may have been slow from the start.
const SLOW_PATH: f64 = 2.0;
/// The quantile of the neighbours' times up to which a time counts as normal.
const TAIL: f64 = 0.9;

/// The size of a transfer, and the load that was in flight with it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Size {
    bytes: f64,
    /// The transfer's own bytes plus the bytes of concurrent transfers.
    all_bytes: f64,
}

impl Size {
    pub(super) fn new(bytes: u64, concurrent_bytes: u64) -> Self {
        let bytes = bytes.max(1) as f64;
        Self { bytes, all_bytes: bytes + concurrent_bytes as f64 }
    }

    /// The transfer's share of all the bytes in flight, in (0, 1].
    pub(super) fn own_share(self) -> f64 {
        self.bytes / self.all_bytes
    }

    /// Sizes within a factor of four share a class.
    fn class(self) -> u32 {
        (self.bytes as u64).max(1).ilog(4)
    }

    /// The distance between two transfers. It is 1 if their sizes and loads are equal, and grows as they differ.
    fn distance(self, other: Self) -> f64 {
        let ratio = |one: f64, other: f64| (one / other).max(other / one);
        ratio(self.bytes, other.bytes) * ratio(self.all_bytes, other.all_bytes)
    }
}

/// One transfer that a path made while it was healthy.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct BaselineSample {
    taken: Mono,
    bytes: f64,
    all_bytes: f64,
    ms: f64,
    /// For an outlier, the number of normal transfers that its path has made since; `None` for a normal sample.
    #[serde(default)]
    ordinary_since: Option<u8>,
}

impl BaselineSample {
    fn size(&self) -> Size {
        Size { bytes: self.bytes, all_bytes: self.all_bytes }
    }

    fn is_on_probation(&self, now: Mono) -> bool {
        self.ordinary_since.is_some_and(|count| count < PROBATION_TRANSFERS || now.ms_since(self.taken) < PROBATION_MS)
    }

    /// Estimates how long this sample would have taken at another size. When scaling down, `fixed_ms` of its time is
    /// treated as overhead that does not shrink.
    fn scaled_ms(&self, size: Size, fixed_ms: f64) -> f64 {
        let ratio = size.all_bytes / self.all_bytes;
        if ratio >= 1.0 { self.ms * ratio } else { fixed_ms + (self.ms - fixed_ms) * ratio }
    }
}

/// The recent transfers of one kind that a path made while it was healthy, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Baseline(VecDeque<BaselineSample>);

impl Baseline {
    /// Records a transfer of the healthy path, unless its size class has enough recent samples.
    pub(super) fn record(&mut self, taken: Mono, size: Size, ms: f64, is_outlier: bool) {
        self.0.retain(|sample| taken.ms_since(sample.taken) < PROVEN_FOR_MS);
        if !is_outlier {
            for count in self.0.iter_mut().filter_map(|sample| sample.ordinary_since.as_mut()) {
                *count = count.saturating_add(1);
            }
        }
        let class = size.class();
        if self.in_class(class).count() >= ENOUGH_SAMPLES {
            if self.in_class(class).any(|sample| taken.ms_since(sample.taken) < RENEW_MS) {
                return;
            }
            self.evict_oldest(class);
        } else if self.0.len() >= MAX_SAMPLES {
            let classes = self.0.iter().map(|sample| sample.size().class());
            let fullest = classes.max_by_key(|class| self.in_class(*class).count());
            self.evict_oldest(fullest.unwrap_or(class));
        }
        let ordinary_since = if is_outlier { Some(0) } else { None };
        self.0.push_back(BaselineSample { taken, bytes: size.bytes, all_bytes: size.all_bytes, ms, ordinary_since });
    }

    /// Forgets the outliers that are still on probation, because they have turned out to be signs of a fault and not
    /// noise.
    pub(super) fn drop_recent_outliers(&mut self, now: Mono) {
        self.0.retain(|sample| !sample.is_on_probation(now));
    }

    /// The size of the newest sample, in bytes.
    pub(super) fn newest_bytes(&self) -> Option<u64> {
        self.0.back().map(|sample| sample.bytes as u64)
    }

    fn in_class(&self, class: u32) -> impl Iterator<Item = &BaselineSample> {
        self.0.iter().filter(move |sample| sample.size().class() == class)
    }

    fn evict_oldest(&mut self, class: u32) {
        if let Some(oldest) = self.0.iter().position(|sample| sample.size().class() == class) {
            self.0.remove(oldest);
        }
    }

    fn valid_at(&self, now: Mono) -> impl Iterator<Item = &BaselineSample> {
        self.0.iter().filter(move |sample| now.ms_since(sample.taken) < PROVEN_FOR_MS && !sample.is_on_probation(now))
    }
}

/// The time that healthy paths need for a transfer of a given size.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Expected {
    /// The median time, in milliseconds.
    pub(super) usual_ms: f64,
    /// The longest time that is still ordinary, in milliseconds.
    pub(super) tail_ms: f64,
    /// The number of samples behind these figures.
    pub(super) samples: usize,
}

impl Expected {
    /// Pools the neighbours of `size` from several paths' baselines. Returns `None` if they have none.
    pub(super) fn of(baselines: &[&Baseline], now: Mono, size: Size) -> Option<Self> {
        let all = || baselines.iter().flat_map(|baseline| baseline.valid_at(now));
        let nearest = all().map(|sample| size.distance(sample.size())).reduce(f64::min)?;
        if nearest > MAX_DISTANCE {
            return None;
        }
        // Estimate a transfer's fixed overhead as the time of the fastest transfer of any size, which is an upper bound
        // for that overhead.
        let fixed_ms = all().map(|sample| sample.ms).reduce(f64::min)?;
        let mut paths = Vec::new();
        for baseline in baselines {
            let neighbours =
                baseline.valid_at(now).filter(|sample| size.distance(sample.size()) <= nearest * NEIGHBOURHOOD);
            let mut times_ms: Vec<f64> = neighbours.map(|sample| sample.scaled_ms(size, fixed_ms)).collect();
            if let Some(median_ms) = quantile(&mut times_ms, 0.5) {
                paths.push((median_ms, times_ms));
            }
        }
        let limits_ms = paths.iter().map(|(median_ms, times_ms)| median_ms * SLOW_PATH * widening(times_ms.len()));
        let limit_ms = limits_ms.reduce(f64::min)?;
        paths.retain(|(median_ms, _)| *median_ms <= limit_ms);
        let mut times_ms: Vec<f64> = paths.into_iter().flat_map(|(_, times_ms)| times_ms).collect();
        Some(Self {
            usual_ms: quantile(&mut times_ms, 0.5)?,
            tail_ms: quantile(&mut times_ms, TAIL)?,
            samples: times_ms.len(),
        })
    }

    /// Raises both times to `ms`, if they are shorter.
    pub(super) fn at_least(self, ms: f64) -> Self {
        Self { usual_ms: self.usual_ms.max(ms), tail_ms: self.tail_ms.max(ms), ..self }
    }

    /// The tail, widened if it rests on few samples.
    pub(super) fn cautious_tail_ms(&self) -> f64 {
        self.tail_ms * widening(self.samples)
    }
}

/// The factor by which an estimate from this many samples may be too low. It falls from 4 for a single sample to 1 for
/// `ENOUGH_SAMPLES`.
fn widening(samples: usize) -> f64 {
    libm::sqrt(ENOUGH_SAMPLES as f64 / samples as f64).max(1.0)
}
