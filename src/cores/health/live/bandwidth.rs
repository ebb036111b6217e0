//! Derives a path state from achieved bandwidth. A path that fell back from RDMA to TCP answers small probes as fast as
//! ever; only large samples reveal it.
//!
//! ```text
//!              ratio < 0.6                  < 0.4                       < 0.15
//! HEALTHY ─────────────────▶ DEGRADED_USABLE ──▶ DEGRADED_RESTRICTED ──▶ QUARANTINE_CANDIDATE
//!    ◀── one stage per hold time, if the ratio is 10 % above the threshold ──┘
//! ```

use std::collections::VecDeque;

use seam_types::core::Mono;
use seam_types::model::PathState;
use serde::{Deserialize, Serialize};

use super::flaps::Flaps;
use super::worse;
use crate::health::Thresholds;

/// Minimum usual time for a sample to measure bandwidth, in milliseconds. Below it, the host's own scheduling delay
/// dominates.
pub(crate) const MIN_BULK_WIRE_MS: f64 = 4.0;
/// Number of large samples kept: a median of five tolerates two outliers.
pub(crate) const BULK_SAMPLES: usize = 5;
/// Minimum number of large samples for a state change.
pub(crate) const MIN_BULK_SAMPLES: usize = 2;
/// The number of large samples that is enough to determine the median: a majority of the samples kept.
pub(crate) const PROOF_SAMPLES: usize = 3;
/// A single transfer can show a bandwidth collapse only if its usual time is at least this many milliseconds. Collapses
/// must be detectable from one transfer because, with few transfers and many paths, no path collects three fresh
/// samples.
pub(crate) const LONG_WIRE_MS: f64 = 50.0;
/// Age at which a large sample expires, in milliseconds. They are rarer than small ones, so they are kept longer.
pub(crate) const BULK_FRESH_MS: u64 = 60_000;
/// Hysteresis: to recover, the ratio must be this multiple of the threshold, because medians scatter by a few percent.
pub(crate) const BANDWIDTH_HYSTERESIS: f64 = 1.1;

/// Minimum duration of a slow transfer to count as a collapse, in milliseconds.
pub(crate) const COLLAPSE_MS: f64 = 500.0;

/// Maps achieved over expected bandwidth to a state, without hysteresis.
#[must_use]
pub(crate) fn bandwidth_state(thresholds: &Thresholds, ratio: f64) -> PathState {
    stage(thresholds, ratio, 1.0)
}

fn stage(thresholds: &Thresholds, ratio: f64, margin: f64) -> PathState {
    let below = |limit: f64| ratio < (limit * margin).min(1.0);
    if below(thresholds.bandwidth_quarantine) {
        PathState::QuarantineCandidate
    } else if below(thresholds.bandwidth_restricted) {
        PathState::DegradedRestricted
    } else if below(thresholds.bandwidth_degraded) {
        PathState::DegradedUsable
    } else {
        PathState::Healthy
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Bulk {
    taken: Mono,
    /// Achieved over expected speed, in [0, 1]; 0 for a transfer that timed out.
    share: f64,
}

/// The newest large samples and the state they lead to.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BandwidthTrack {
    newest: VecDeque<Bulk>,
    /// Marks the scale of the stored samples, which are used only if this value is 1. A stored snapshot may have
    /// another value: the share of the declared bandwidth that counted as full speed, to which its samples are relative.
    proven: Option<f64>,
    state: PathState,
    hold_ms: u64,
    hold_until: Mono,
    flaps: Flaps,
}

impl Default for BandwidthTrack {
    fn default() -> Self {
        Self {
            newest: VecDeque::new(),
            proven: Some(1.0),
            state: PathState::Healthy,
            hold_ms: 0,
            hold_until: Mono(0),
            flaps: Flaps::default(),
        }
    }
}

impl BandwidthTrack {
    /// The current state.
    #[must_use]
    pub fn state(&self) -> PathState {
        self.state
    }

    /// Returns achieved over expected bandwidth in [0, 1], as the median of the newest large samples. `None` without
    /// samples.
    #[must_use]
    pub fn ratio(&self) -> Option<f64> {
        if self.proven != Some(1.0) {
            return None;
        }
        let shares = self.sorted_shares();
        let middle = shares.len() / 2;
        let upper = shares.get(middle).copied()?;
        let odd = shares.len() % 2 == 1;
        Some(if odd { upper } else { (shares.get(middle.checked_sub(1)?)? + upper) / 2.0 })
    }

    fn sorted_shares(&self) -> Vec<f64> {
        let mut shares: Vec<f64> = self.newest.iter().map(|bulk| bulk.share).collect();
        shares.sort_by(f64::total_cmp);
        shares
    }

    /// Inserts a large sample in time order. Returns false if it is too old to be kept.
    pub(super) fn add(&mut self, taken: Mono, share: f64) -> bool {
        if self.proven.replace(1.0) != Some(1.0) {
            self.newest.clear();
        }
        let at = self.newest.partition_point(|bulk| bulk.taken <= taken);
        if at == 0 && self.newest.len() >= BULK_SAMPLES {
            return false;
        }
        self.newest.insert(at, Bulk { taken, share });
        if self.newest.len() > BULK_SAMPLES {
            self.newest.pop_front();
        }
        true
    }

    /// Handles a bandwidth collapse: if the newest transfer was very slow, degrades a healthy path and drops its
    /// earlier samples. The path goes down only one stage, because the cause may be a stalled peer.
    pub(super) fn collapse(&mut self, thresholds: &Thresholds, taken: Mono, share: f64, moving_ms: f64) {
        if self.state == PathState::Healthy
            && moving_ms >= COLLAPSE_MS
            && self.newest.back().is_none_or(|newest| newest.taken <= taken)
            && share < thresholds.bandwidth_restricted
        {
            self.newest.clear();
            self.escalate(thresholds, taken, PathState::DegradedUsable);
        }
    }

    fn escalate(&mut self, thresholds: &Thresholds, now: Mono, to: PathState) {
        if std::mem::replace(&mut self.state, to) == PathState::Healthy {
            self.hold_ms = self.flaps.hold_ms(thresholds, thresholds.bandwidth_hold_ms);
            self.flaps.add();
        }
        self.hold_until = now.plus_ms(self.hold_ms);
    }

    /// Drops the samples of transfers that were lost. It is called once a transfer of the same size has succeeded.
    pub(super) fn drop_lost_samples(&mut self) {
        self.newest.retain(|bulk| bulk.share > 0.0);
    }

    /// Expires old samples and updates the state for `now`.
    pub(super) fn settle(&mut self, thresholds: &Thresholds, now: Mono) {
        self.newest.retain(|bulk| now.ms_since(bulk.taken) < BULK_FRESH_MS);
        if self.state == PathState::Healthy {
            self.flaps.decay(thresholds, now);
        }
        let ratio = self.ratio();
        // Do not degrade the path if its newest sample is good: the earlier ones may have been slow only because the
        // peer stalled.
        let newest = self.newest.back().map_or(0.0, |bulk| bulk.share);
        // Use the upper median, so that a path degrades only if more than half of its samples are slow. The usual
        // median is the mean of the two middle samples, which would let a single hiccup degrade the path.
        let upper_median = self.sorted_shares().get(self.newest.len() / 2).copied().unwrap_or(0.0);
        let indicated = match ratio {
            Some(_) if self.newest.len() >= MIN_BULK_SAMPLES => bandwidth_state(thresholds, upper_median.max(newest)),
            _ => PathState::Healthy,
        };
        if worse(self.state, indicated) != self.state {
            return self.escalate(thresholds, now, indicated);
        }
        // With no large samples, let the path recover. Otherwise it never would, because an avoided path gets no
        // transfers to measure.
        let recovered_to = ratio.map_or(PathState::Healthy, |ratio| stage(thresholds, ratio, BANDWIDTH_HYSTERESIS));
        if now >= self.hold_until && worse(self.state, recovered_to) != recovered_to {
            self.state = one_milder(self.state);
            self.hold_until = now.plus_ms(self.hold_ms);
            if self.state == PathState::Healthy {
                self.flaps.record_recovery(now);
            }
        }
    }
}

fn one_milder(state: PathState) -> PathState {
    match state {
        PathState::Quarantined | PathState::QuarantineCandidate => PathState::DegradedRestricted,
        PathState::DegradedRestricted => PathState::DegradedUsable,
        PathState::DegradedUsable | PathState::Restored | PathState::Healthy => PathState::Healthy,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use PathState::{DegradedRestricted, DegradedUsable, Healthy, QuarantineCandidate};

    fn at(s: u64) -> Mono {
        Mono(0).plus_ms(s * 1000)
    }

    fn feed(track: &mut BandwidthTrack, s: u64, ratio: f64) -> PathState {
        track.add(at(s), ratio);
        track.settle(&Thresholds::default(), at(s));
        track.state()
    }

    #[test]
    fn each_threshold_maps_to_its_state() {
        let thresholds = Thresholds::default();
        for (ratio, state) in [
            (1.0, Healthy),
            (0.6, Healthy),
            (0.59, DegradedUsable),
            (0.4, DegradedUsable),
            (0.39, DegradedRestricted),
            (0.15, DegradedRestricted),
            (0.14, QuarantineCandidate),
            (0.0, QuarantineCandidate),
        ] {
            assert_eq!(bandwidth_state(&thresholds, ratio), state, "{ratio}");
        }
    }

    #[test]
    fn two_slow_samples_degrade_a_path_but_one_does_not() {
        let mut track = BandwidthTrack::default();
        assert_eq!(feed(&mut track, 0, 0.1), Healthy);
        assert_eq!(track.ratio(), Some(0.1));
        assert_eq!(feed(&mut track, 1, 0.1), QuarantineCandidate);
    }

    #[test]
    fn one_hiccup_after_one_good_sample_does_not_degrade_a_path() {
        let mut track = BandwidthTrack::default();
        feed(&mut track, 0, 1.0);
        assert_eq!(feed(&mut track, 1, 0.05), Healthy);
    }

    #[test]
    fn late_sample_is_inserted_in_time_order() {
        let mut track = BandwidthTrack::default();
        for s in [10, 12, 14, 16] {
            assert!(track.add(at(s), 1.0));
        }
        assert!(track.add(at(11), 0.1));
        assert!(!track.add(at(9), 0.1), "five newer samples are kept");
        let kept: Vec<_> = track.newest.iter().map(|bulk| (bulk.taken, bulk.share)).collect();
        assert_eq!(kept, [(at(10), 1.0), (at(11), 0.1), (at(12), 1.0), (at(14), 1.0), (at(16), 1.0)]);
        assert!(track.add(at(13), 0.2));
        assert_eq!(track.newest[0].taken, at(11), "eviction goes by sample time, not by arrival");
    }

    #[test]
    fn recovery_is_one_stage_per_hold_with_hysteresis() {
        let mut track = BandwidthTrack::default();
        feed(&mut track, 0, 0.1);
        assert_eq!(feed(&mut track, 1, 0.1), QuarantineCandidate);
        for s in 2..=6 {
            assert_eq!(feed(&mut track, s, 0.62), QuarantineCandidate, "held");
        }
        assert_eq!(feed(&mut track, 11, 0.62), DegradedRestricted);
        assert_eq!(feed(&mut track, 20, 0.62), DegradedRestricted, "held again");
        assert_eq!(feed(&mut track, 21, 0.62), DegradedUsable);
        assert_eq!(feed(&mut track, 41, 0.62), DegradedUsable, "0.62 is not 10 % above 0.6");
        for s in 42..44 {
            assert_eq!(feed(&mut track, s, 0.7), DegradedUsable, "the median lags behind");
        }
        assert_eq!(feed(&mut track, 44, 0.7), Healthy);
    }

    #[test]
    fn a_path_without_large_samples_recovers_stage_by_stage() {
        let mut track = BandwidthTrack::default();
        feed(&mut track, 0, 0.3);
        assert_eq!(feed(&mut track, 1, 0.3), DegradedRestricted);
        track.settle(&Thresholds::default(), at(60));
        assert_eq!(track.state(), DegradedRestricted, "one sample is still fresh");
        track.settle(&Thresholds::default(), at(61));
        assert_eq!((track.state(), track.ratio()), (DegradedUsable, None));
        track.settle(&Thresholds::default(), at(71));
        assert_eq!(track.state(), Healthy);
    }

    #[test]
    fn a_path_whose_bandwidth_flaps_is_held_twice_as_long() {
        let mut track = BandwidthTrack::default();
        let mut start = 0;
        for hold_s in [10, 20, 40, 80] {
            for s in 0..5 {
                feed(&mut track, start + s, 0.5);
            }
            assert_eq!(track.state(), DegradedUsable);
            // The hold starts at the second slow sample, because the previous round's samples have expired.
            let begun = start + 1;
            let mut back = None;
            for s in start + 5..start + 200 {
                if feed(&mut track, s, 1.0) == Healthy {
                    back = Some(s);
                    break;
                }
            }
            assert_eq!(back.unwrap(), begun + hold_s);
            start += 300;
        }
    }

    proptest! {
        #[test]
        fn no_sequence_skips_a_stage_on_the_way_back(
            samples in prop::collection::vec((0u64..30, 0.0..=1.0f64), 1..200)
        ) {
            let mut track = BandwidthTrack::default();
            let mut now = 0;
            for (pause, ratio) in samples {
                now += pause;
                let before = track.state();
                let after = feed(&mut track, now, ratio);
                prop_assert!(after == before || worse(before, after) == after || one_milder(before) == after);
                prop_assert!(track.newest.len() <= BULK_SAMPLES);
                if let Some(ratio) = track.ratio() {
                    prop_assert!((0.0..=1.0).contains(&ratio));
                }
            }
        }
    }
}
