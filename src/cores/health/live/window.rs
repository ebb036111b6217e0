//! The mesh profile's sliding window of timestamped samples, of which only the fresh ones count.

use std::collections::VecDeque;

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use super::Noise;
use super::flaps::ceil_ms;
use crate::health::Thresholds;
use crate::health::score::gfs;
use crate::health::state::Band;
use crate::health::window::{Point, WINDOW_SAMPLES, WindowStats};

/// One sample and when it was taken.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Timed {
    taken: Mono,
    point: Point,
}

/// The statistics of the fresh samples.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct FreshStats {
    /// Latency, jitter and drop rate, without the noise that all paths share.
    pub(super) stats: WindowStats,
    /// The p99 latency with that noise, in milliseconds.
    pub(super) measured_p99_ms: f64,
    /// The window is severe even without its outliers.
    pub(super) severe_without_worst: bool,
    /// The lowest latency among successful samples, in milliseconds; 0 if there are none.
    pub(super) base_latency_ms: f64,
}

impl FreshStats {
    /// Combines these statistics of probes with those of transfers. The worse of each figure counts.
    pub(super) fn with_transfers(self, thresholds: &Thresholds, transfers: &Self) -> Self {
        let stats = WindowStats {
            p99_latency_ms: self.stats.p99_latency_ms.max(transfers.stats.p99_latency_ms),
            jitter_ms: self.stats.jitter_ms.max(transfers.stats.jitter_ms),
            mean_drop_rate: self.stats.mean_drop_rate,
            sample_count: (self.stats.sample_count + transfers.stats.sample_count).min(thresholds.candidate_window),
        };
        Self {
            stats,
            measured_p99_ms: self.measured_p99_ms.max(transfers.measured_p99_ms),
            severe_without_worst: self.severe_without_worst || transfers.severe_without_worst,
            base_latency_ms: self.base_latency_ms,
        }
    }
}

/// The last `WINDOW_SAMPLES` samples, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(from = "Vec<Timed>", into = "Vec<Timed>")]
pub struct FreshWindow {
    samples: VecDeque<Timed>,
}

impl FreshWindow {
    /// Adds the newest sample; the oldest leaves when the window is full.
    pub(super) fn push(&mut self, taken: Mono, point: Point) {
        if self.samples.len() >= WINDOW_SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back(Timed { taken, point });
    }

    /// When the newest sample was taken.
    pub(super) fn newest(&self) -> Option<Mono> {
        self.samples.back().map(|sample| sample.taken)
    }

    /// Returns the newest `candidate_window` samples, leaving out any that had expired by `at`. Callers pass the time
    /// of the path's newest sample of any kind, which is also the basis of the path's reported age.
    pub(super) fn fresh(&self, thresholds: &Thresholds, at: Mono) -> impl Iterator<Item = Point> + Clone {
        let fresh_ms = ceil_ms(thresholds.fresh_ms).max(1);
        let window = usize::try_from(thresholds.candidate_window).unwrap_or(WINDOW_SAMPLES);
        let samples = self.samples.range(self.samples.len().saturating_sub(window)..);
        samples.filter(move |sample| at.ms_since(sample.taken) < fresh_ms).map(|sample| sample.point)
    }

    /// Returns the statistics of the [fresh](Self::fresh) samples.
    pub(super) fn stats(&self, thresholds: &Thresholds, at: Mono, shared_noise: Option<Noise>) -> FreshStats {
        let fresh = self.fresh(thresholds, at);
        let succeeded = fresh.clone().filter(|point| point.drop_rate < 1.0);
        let base = succeeded.map(|point| point.latency_ms).reduce(f64::min);
        let points = fresh.map(|point| (point.latency_ms, point.drop_rate));
        let measured = WindowStats::of(points.clone());
        let without_noise = |stats| shared_noise.map_or(stats, |noise| noise.subtracted_from(stats));
        let stats = without_noise(measured);
        FreshStats {
            stats,
            measured_p99_ms: measured.p99_latency_ms,
            severe_without_worst: severe(thresholds, &stats)
                && severe(thresholds, &without_noise(without_worst(thresholds, points.collect()))),
            base_latency_ms: base.unwrap_or(0.0),
        }
    }

    /// Returns the latencies of the newest `candidate_window` successful samples of any age, in milliseconds, without
    /// the slowest `outliers`. Empty only if none succeeded.
    pub(super) fn usual_ms(&self, thresholds: &Thresholds) -> Vec<f64> {
        let succeeded = self.points().rev().filter(|point| point.drop_rate < 1.0);
        let mut usual: Vec<f64> =
            succeeded.take(thresholds.candidate_window as usize).map(|point| point.latency_ms).collect();
        usual.sort_by(f64::total_cmp);
        usual.truncate(usual.len().saturating_sub(outliers(thresholds)).max(1));
        usual
    }

    /// The samples without their times, oldest first.
    pub(super) fn points(&self) -> impl DoubleEndedIterator<Item = Point> {
        self.samples.iter().map(|sample| sample.point)
    }
}

/// Returns the number of bad samples that count as outliers, not as a trend.
fn outliers(thresholds: &Thresholds) -> usize {
    usize::try_from(thresholds.persistence_to_escalate).unwrap_or(usize::MAX).saturating_sub(1)
}

fn severe(thresholds: &Thresholds, stats: &WindowStats) -> bool {
    Band::of(gfs(thresholds, stats)) == Band::Severe
}

/// Returns the statistics of (latency, drop rate) samples without their worst `outliers`. This tells a lasting fault
/// from a single outlier. Counting consecutive severe windows cannot do that, because one outlier makes every window
/// that contains it severe.
fn without_worst(thresholds: &Thresholds, mut samples: Vec<(f64, f64)>) -> WindowStats {
    let sample_gfs = |sample: &(f64, f64)| gfs(thresholds, &WindowStats::of(std::iter::once(*sample)));
    samples.sort_by(|left, right| sample_gfs(right).total_cmp(&sample_gfs(left)));
    WindowStats::of(samples.iter().skip(outliers(thresholds)).copied())
}

impl From<FreshWindow> for Vec<Timed> {
    fn from(window: FreshWindow) -> Self {
        window.samples.into()
    }
}

impl From<Vec<Timed>> for FreshWindow {
    fn from(samples: Vec<Timed>) -> Self {
        let surplus = samples.len().saturating_sub(WINDOW_SAMPLES);
        Self { samples: samples.into_iter().skip(surplus).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Mono {
        Mono(0).plus_ms(ms)
    }

    fn window(samples: &[(u64, f64, f64)]) -> FreshWindow {
        let mut window = FreshWindow::default();
        for &(ms, latency_ms, drop_rate) in samples {
            window.push(at(ms), Point { latency_ms, drop_rate, bytes: 0 });
        }
        window
    }

    #[test]
    fn only_fresh_samples_count_and_a_gap_empties_the_window() {
        let thresholds = Thresholds { fresh_ms: 3000.0, ..Thresholds::default() };
        let count_at =
            |samples: &[(u64, f64, f64)], ms| window(samples).stats(&thresholds, at(ms), None).stats.sample_count;
        let count = |samples: &[(u64, f64, f64)]| count_at(samples, samples.last().map_or(0, |sample| sample.0));
        assert_eq!(count(&[]), 0);
        assert_eq!(count(&[(0, 1.0, 0.0), (1000, 1.0, 0.0), (2999, 1.0, 0.0)]), 3);
        assert_eq!(count(&[(0, 1.0, 0.0), (1000, 1.0, 0.0), (3000, 1.0, 0.0)]), 2, "an age of fresh_ms is too old");
        assert_eq!(count(&[(0, 1.0, 0.0), (1000, 1.0, 0.0), (60_000, 1.0, 0.0)]), 1);
        assert_eq!(count_at(&[(0, 1.0, 0.0), (1000, 1.0, 0.0)], 3999), 1, "the first sample has expired by then");
        assert_eq!(count_at(&[(0, 1.0, 0.0), (1000, 1.0, 0.0)], 4000), 0);
        let many: Vec<_> = (0..50).map(|ms| (ms, 1.0, 0.0)).collect();
        assert_eq!(count(&many), 10, "no more than candidate_window");
    }

    #[test]
    fn up_to_two_bad_samples_count_as_outliers() {
        let thresholds = Thresholds::default();
        let judged = |samples: &[(u64, f64, f64)]| {
            let stats = window(samples).stats(&thresholds, at(10), None);
            (severe(&thresholds, &stats.stats), stats.severe_without_worst)
        };
        let with = |bad: &[(u64, f64, f64)]| {
            let good: Vec<_> = (bad.len() as u64..10).map(|ms| (ms, 2.0, 0.0)).collect();
            judged(&[bad, &good].concat())
        };
        assert_eq!(with(&[(0, 200.0, 1.0)]), (true, false), "one");
        assert_eq!(with(&[(0, 200.0, 1.0), (1, 200.0, 1.0)]), (true, false), "two");
        assert_eq!(with(&[(0, 200.0, 1.0), (1, 200.0, 1.0), (2, 200.0, 1.0)]), (true, true), "three are a trend");
        let unsteady: Vec<_> = (0..10).map(|ms| (ms, if ms % 2 == 0 { 39.0 } else { 2.0 }, 0.0)).collect();
        assert_eq!(judged(&unsteady), (true, true), "by jitter alone");
        assert_eq!(with(&[]), (false, false));
        let base =
            window(&[(0, 5.0, 1.0), (1, 7.0, 0.0), (2, 9.0, 0.0)]).stats(&thresholds, at(2), None).base_latency_ms;
        assert_eq!(base, 7.0, "only successful samples count");
    }
}
