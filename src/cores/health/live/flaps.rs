//! Flap damping: each time that a path is taken out of service, its hold time doubles and it needs more clean windows
//! to recover.

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use crate::health::Thresholds;

/// The maximum factor by which flapping increases the number of clean windows that a path needs to recover. Requiring
/// even more windows would make recovery a matter of luck. This limit does not apply to the hold time.
pub(crate) const MAX_SLOWDOWN: u32 = 4;

/// The number of a path's recent flaps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Flaps {
    count: u32,
    /// The time of the last recovery, or of the last flap's expiry.
    since: Mono,
}

impl Flaps {
    /// Returns the number of recent flaps.
    #[must_use]
    pub fn count(self) -> u32 {
        self.count
    }

    /// Expires one flap for every `flap_forget_ms` since the path recovered. Must not be called during a hold.
    pub(super) fn decay(&mut self, thresholds: &Thresholds, now: Mono) {
        let forget_ms = ceil_ms(thresholds.flap_forget_ms).max(1);
        let forgotten = now.ms_since(self.since) / forget_ms;
        self.count = self.count.saturating_sub(u32::try_from(forgotten).unwrap_or(u32::MAX));
        self.since = self.since.plus_ms(forgotten.saturating_mul(forget_ms));
    }

    /// Returns the next hold time, in milliseconds: `base_ms` doubled for every flap, up to the maximum.
    #[must_use]
    pub(super) fn hold_ms(self, thresholds: &Thresholds, base_ms: f64) -> u64 {
        let doubled = base_ms * f64::from(1u32 << self.count.min(31));
        ceil_ms(doubled.min(thresholds.quarantine_hold_max_ms))
    }

    /// Counts a flap.
    pub(super) fn add(&mut self) {
        self.count = self.count.saturating_add(1);
    }

    /// Records the path's recovery.
    pub(super) fn record_recovery(&mut self, now: Mono) {
        self.since = now;
    }

    /// Scales the required number of consecutive clean windows by the flap count.
    #[must_use]
    pub(super) fn scale_windows(self, windows: u32) -> u32 {
        windows.saturating_mul(self.count.clamp(1, MAX_SLOWDOWN))
    }
}

/// Rounds a threshold up to whole milliseconds. Validated thresholds fit a `u64` exactly.
pub(super) fn ceil_ms(ms: f64) -> u64 {
    libm::ceil(ms) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Mono {
        Mono(0).plus_ms(ms)
    }

    #[test]
    fn holds_double_with_every_flap_up_to_the_maximum() {
        let thresholds = Thresholds::default();
        let mut flaps = Flaps::default();
        let mut holds = Vec::new();
        for _ in 0..40 {
            holds.push(flaps.hold_ms(&thresholds, thresholds.quarantine_hold_ms));
            flaps.add();
        }
        assert_eq!(holds[..8], [10_000, 20_000, 40_000, 80_000, 160_000, 320_000, 600_000, 600_000]);
        assert!(holds[8..].iter().all(|&hold| hold == 600_000));
    }

    #[test]
    fn flaps_expire_one_by_one_after_recovery() {
        let thresholds = Thresholds { flap_forget_ms: 1000.0, ..Thresholds::default() };
        let mut flaps = Flaps::default();
        (0..3).for_each(|_| flaps.add());
        flaps.record_recovery(at(5000));
        for (ms, count) in [(5999, 3), (6000, 2), (6500, 2), (7001, 1), (20_000, 0), (30_000, 0)] {
            flaps.decay(&thresholds, at(ms));
            assert_eq!(flaps.count(), count, "at {ms}");
        }
    }

    #[test]
    fn flapping_path_needs_more_clean_windows_up_to_a_limit() {
        let mut flaps = Flaps::default();
        let needed: Vec<u32> = (0..7)
            .map(|_| {
                let needed = flaps.scale_windows(5);
                flaps.add();
                needed
            })
            .collect();
        assert_eq!(needed, [5, 5, 10, 15, 20, 20, 20]);
    }
}
