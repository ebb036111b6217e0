//! Separates the steady latency and jitter that all paths share from those of a single path.
//!
//! Each path keeps the mean and the spread of its small probes. Only probes that are consistent with the path's history
//! update these figures, so a path that gets worse keeps its earlier baseline. The noise of the quietest path is taken
//! as the noise that all paths share.

use serde::{Deserialize, Serialize};

use crate::health::Thresholds;
use crate::health::score::gfs;
use crate::health::state::RESTRICTED_ABOVE;
use crate::health::window::{WINDOW_SAMPLES, WindowStats};

/// This many initial probes always update the estimate, because there is no history to compare them with.
const FIRST_PROBES: u32 = 4;
/// A probe is consistent with the history if it is at most this many standard deviations above the mean, plus
/// `QUIET_JITTER_MS`.
const FITTING_DEVIATIONS: f64 = 4.0;
/// The p99 of a window rarely exceeds the mean by this many standard deviations.
const TAIL_DEVIATIONS: f64 = 3.0;
/// The jitter of a short window rarely exceeds the long-term one by this factor.
const JITTER_FACTOR: f64 = 2.0;
/// The latency of a quiet network, in milliseconds. The health thresholds already allow for this much, so only shared
/// latency beyond it is subtracted from a path's figures. Faults on a quiet network are thus detected as readily as
/// without the subtraction.
const QUIET_LATENCY_MS: f64 = 5.0;
/// The jitter of a quiet network, in milliseconds. As with latency, only shared jitter beyond it is subtracted.
const QUIET_JITTER_MS: f64 = 2.0;

/// The mean and the variance of a path's usual probes, as moving averages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Noise {
    probes: u32,
    mean_ms: f64,
    variance: f64,
}

impl Noise {
    /// Updates the estimate with an answered probe, if the probe is consistent with the path's history. `is_healthy` is
    /// the path's condition after that probe.
    pub(super) fn learn(&mut self, latency_ms: f64, is_healthy: bool) {
        let difference_ms = latency_ms - self.mean_ms;
        let fits = difference_ms <= FITTING_DEVIATIONS * self.jitter_ms() + QUIET_JITTER_MS;
        // A degraded path updates its estimate only while it is warming up, which means that it has had few probes and
        // has been noisy from the start. It may then be degraded merely for lack of a good noise estimate. Any other
        // degraded path would eventually absorb its fault into the estimate, because each accepted probe widens the
        // accepted range.
        let is_warming_up = self.probes < WINDOW_SAMPLES as u32 && !self.is_quiet();
        if self.probes >= FIRST_PROBES && !(fits && (is_healthy || is_warming_up)) {
            return;
        }
        self.probes = self.probes.saturating_add(1).min(WINDOW_SAMPLES as u32);
        let weight = 1.0 / f64::from(self.probes);
        self.mean_ms += weight * difference_ms;
        self.variance = (1.0 - weight) * (self.variance + weight * difference_ms * difference_ms);
    }

    /// Returns the noise that all these paths share, if it is more than that of a quiet network. Returns `None` if
    /// fewer than two paths are measured. Also returns `None` if the noise is high enough to restrict a path, because
    /// such noise is a fault even if all paths have had it from the start.
    pub(super) fn shared_by(thresholds: &Thresholds, paths: impl Iterator<Item = Self> + Clone) -> Option<Self> {
        // Ignore paths with few probes, because a path that has just joined looks quieter than it is.
        let most_probes = paths.clone().map(|noise| noise.probes).max()?;
        let measured = paths.filter(move |noise| noise.probes >= (most_probes / 2).max(1));
        if measured.clone().count() < 2 {
            return None;
        }
        let quietest = measured.min_by(|one, other| one.tail_ms().total_cmp(&other.tail_ms()))?;
        let stats = WindowStats {
            p99_latency_ms: quietest.mean_ms,
            jitter_ms: quietest.jitter_ms(),
            mean_drop_rate: 0.0,
            sample_count: quietest.probes,
        };
        if quietest.is_quiet() || gfs(thresholds, &stats) > RESTRICTED_ABOVE { None } else { Some(quietest) }
    }

    /// Returns a window's figures without this noise. Losses are never subtracted.
    pub(super) fn subtracted_from(&self, stats: WindowStats) -> WindowStats {
        WindowStats {
            p99_latency_ms: (stats.p99_latency_ms - self.excused_latency_ms()).max(0.0),
            jitter_ms: (stats.jitter_ms - self.excused_jitter_ms()).max(0.0),
            ..stats
        }
    }

    /// The mean latency, in milliseconds.
    pub fn mean_ms(&self) -> f64 {
        self.mean_ms
    }

    /// The standard deviation of the latency, in milliseconds.
    pub fn jitter_ms(&self) -> f64 {
        libm::sqrt(self.variance)
    }

    fn is_quiet(&self) -> bool {
        self.excused_latency_ms() == 0.0 && self.excused_jitter_ms() == 0.0
    }

    fn tail_ms(&self) -> f64 {
        self.mean_ms + TAIL_DEVIATIONS * self.jitter_ms()
    }

    fn excused_latency_ms(&self) -> f64 {
        (self.tail_ms() - QUIET_LATENCY_MS).max(0.0)
    }

    fn excused_jitter_ms(&self) -> f64 {
        (JITTER_FACTOR * self.jitter_ms() - QUIET_JITTER_MS).max(0.0)
    }
}
