//! The best bandwidth that any path of a rail has achieved recently. The declared bandwidth is the NIC's limit. A
//! backend may never come close to that limit, even on a healthy path.

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

/// A measured baseline is kept for between one and two periods of this many milliseconds (one hour). It expires so that
/// expectations adapt to a rail that has become permanently slower.
pub(crate) const PROVEN_FOR_MS: u64 = 3_600_000;

/// The best share of its configured bandwidth that any path of a rail has achieved lately.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Proven {
    best: f64,
    before: f64,
    since: Mono,
}

impl Proven {
    /// Records that a path of the rail achieved this fraction.
    pub(in crate::health) fn record(&mut self, now: Mono, share: f64) {
        self.rotate(now);
        self.best = self.best.max(share);
    }

    /// Returns the best fraction at `now`, if there is one.
    pub(in crate::health) fn share(mut self, now: Mono) -> Option<f64> {
        self.rotate(now);
        let share = self.best.max(self.before);
        (share > 0.0).then_some(share)
    }

    fn rotate(&mut self, now: Mono) {
        match now.ms_since(self.since) / PROVEN_FOR_MS {
            0 => {}
            1 => *self = Self { best: 0.0, before: self.best, since: now },
            _ => *self = Self { since: now, ..Self::default() },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_best_share_counts_for_one_to_two_hours() {
        let at = |minutes: u64| Mono(0).plus_ms(minutes * 60_000);
        let mut proven = Proven::default();
        assert_eq!(proven.share(at(0)), None);
        proven.record(at(0), 0.3);
        proven.record(at(1), 0.2);
        assert_eq!(proven.share(at(59)), Some(0.3));
        proven.record(at(61), 0.25);
        assert_eq!(proven.share(at(119)), Some(0.3));
        assert_eq!(proven.share(at(122)), Some(0.25), "the rail is slower now");
        assert_eq!(proven.share(at(400)), None);
        proven.record(at(400), 7.0);
        assert_eq!(proven.share(at(400)), Some(7.0), "the declared bandwidth may be too low");
    }
}
