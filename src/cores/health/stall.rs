//! Detects when this host itself stalls, or is catching up after a stall, which makes its latency measurements
//! meaningless. Only Seam's own samples are used, because engines do not report their delay.

use std::collections::VecDeque;

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use super::Sample;

/// Maximum number of samples considered, over all paths.
pub(crate) const STALL_SAMPLES: usize = 20;
/// Minimum number of samples for the host to count as frozen.
pub(crate) const MIN_STALL_SAMPLES: usize = 3;
/// Age at which a sample is no longer considered, in milliseconds.
pub(crate) const STALL_WINDOW_MS: u64 = 3_000;

/// Catching up is assumed to take as long as the stall did, up to this many milliseconds.
pub(crate) const CATCH_UP_MS: f64 = 1_000.0;

/// The stall detector: records which recent samples were delayed by this host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stall {
    newest: VecDeque<(Mono, bool)>,
    frozen: bool,
    /// The end of the catch-up period.
    #[serde(default)]
    behind: Mono,
    /// The start of the current unbroken period of stalling or catching up.
    #[serde(default)]
    behind_since: Mono,
}

impl Stall {
    /// Returns the reported age of a path's newest sample, in milliseconds: 0 while this host is frozen.
    pub(super) fn age_ms(&self, now: Mono, newest: Option<Mono>) -> u64 {
        if self.frozen() {
            return 0;
        }
        newest.map_or(0, |newest| now.ms_since(newest))
    }

    /// Whether the host is frozen: set when most recent samples are late, and cleared when most are on time.
    #[must_use]
    pub fn frozen(&self) -> bool {
        self.frozen
    }

    /// Returns this host's delay during a sample, in milliseconds, including catch-up time. A delay starts a catch-up
    /// period only if it exceeds `tolerated_ms` and is at least half of the sample's duration. That excludes the many
    /// short delays that add up during a long sample, such as a lost probe.
    pub(super) fn late_ms(&mut self, now: Mono, sample: &Sample, tolerated_ms: f64) -> f64 {
        let began = sample.began(now);
        let taken = sample.ended(now);
        let behind_ms = self.behind.min(taken).0.saturating_sub(began.max(self.behind_since).0) as f64 / 1e6;
        let was_stalled = sample.late_ms > tolerated_ms && sample.late_ms * 2.0 >= sample.elapsed_ms;
        if sample.late_ms.is_finite() && was_stalled {
            self.behind_since = if began > self.behind { began } else { self.behind_since.min(began) };
            self.behind = self.behind.max(Mono(taken.0.saturating_add((sample.late_ms.min(CATCH_UP_MS) * 1e6) as u64)));
        }
        // A NaN passes through, to be rejected by validation.
        if sample.late_ms < behind_ms { behind_ms } else { sample.late_ms }
    }

    /// Records one sample. Returns the new frozen state if it changed.
    pub(super) fn record(&mut self, now: Mono, late: bool) -> Option<bool> {
        while self.newest.len() >= STALL_SAMPLES {
            self.newest.pop_front();
        }
        self.newest.push_back((now, late));
        self.newest.retain(|(at, _)| now.ms_since(*at) < STALL_WINDOW_MS);
        let all = self.newest.len();
        let late = self.newest.iter().filter(|(_, late)| *late).count();
        let frozen = if self.frozen { late * 2 >= all } else { all >= MIN_STALL_SAMPLES && late * 2 > all };
        (frozen != std::mem::replace(&mut self.frozen, frozen)).then_some(frozen)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Mono {
        Mono(0).plus_ms(ms)
    }

    #[test]
    fn host_is_frozen_while_most_recent_samples_are_late() {
        let mut stall = Stall::default();
        let mut changes = Vec::new();
        for (ms, late) in (0..60u64).map(|turn| (turn * 10, (20..45).contains(&turn))) {
            changes.extend(stall.record(at(ms), late).map(|frozen| (ms, frozen)));
        }
        assert_eq!(changes, [(300, true), (550, false)], "both changes take 11 of 20 samples");
    }

    #[test]
    fn few_or_old_late_samples_freeze_nothing() {
        let mut stall = Stall::default();
        assert_eq!(stall.record(at(0), true), None);
        assert_eq!(stall.record(at(1), true), None);
        assert_eq!(stall.record(at(3001), true), None, "the first two are too old");
        assert_eq!(stall.record(at(3002), true), None);
        assert_eq!(stall.record(at(3003), true), Some(true));
        assert_eq!(stall.record(at(9000), false), Some(false));
    }
}
