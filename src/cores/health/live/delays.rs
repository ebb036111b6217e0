//! The delays of a path's small transfers.
//!
//! Transfers and probes have separate windows, so that good samples of one kind do not dilute bad samples of the other
//! kind. A probe can be repeated to confirm a delay, but a transfer cannot. So delays count only once several are in
//! the window.

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use super::window::{FreshStats, FreshWindow};
use crate::health::window::{Point, WindowStats};
use crate::health::{SampleKind, Thresholds};

/// The number of delayed samples that the window must hold before any delay counts.
const DELAYS_TO_CONFIRM: usize = 4;
/// Two of Seam's own transfers both enter the window only if they ended at least this many milliseconds apart, whether
/// or not they were delayed. The reason is that a single stall of the peer delays all transfers in flight, and should
/// count only once.
const SPACING_MS: u64 = 250;

/// A path's newest small transfers, each with its delay beyond the usual time.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Delays {
    window: FreshWindow,
}

impl Delays {
    /// Adds a sample, and returns false if it is out of order. One of Seam's own transfers is skipped if it ended
    /// within `SPACING_MS` of the previous sample. Other kinds are never skipped: bulk probes do not overlap, and an
    /// engine reports in batches, so its end times do not show which transfers were hit by the same stall.
    pub(super) fn add(&mut self, taken: Mono, point: Point, kind: SampleKind) -> bool {
        if let Some(newest) = self.window.newest() {
            if taken < newest {
                return false;
            }
            if kind == SampleKind::Transfer && taken.ms_since(newest) < SPACING_MS {
                return true;
            }
        }
        self.window.push(taken, point);
        true
    }

    /// The number of fresh samples that have a delay.
    pub(super) fn count(&self, thresholds: &Thresholds, at: Mono) -> usize {
        self.window.fresh(thresholds, at).filter(|point| point.latency_ms > 0.0).count()
    }

    /// Returns the statistics of the fresh samples. Until the delays are confirmed, they are left out.
    pub(super) fn stats(&self, thresholds: &Thresholds, at: Mono) -> FreshStats {
        if self.count(thresholds, at) >= DELAYS_TO_CONFIRM.min(thresholds.candidate_window as usize) {
            return self.window.stats(thresholds, at, None);
        }
        let sample_count = self.window.fresh(thresholds, at).count() as u32;
        FreshStats { stats: WindowStats { sample_count, ..WindowStats::default() }, ..FreshStats::default() }
    }
}
