//! Judges a successful transfer or bulk probe, and adds it to the track for its size.

use seam_types::core::Mono;
use seam_types::model::PathState;

use super::baseline::Baseline;
use super::timing::{self, Timing};
use super::{LONG_WIRE_MS, MeshTrack, PROOF_SAMPLES, Proven, Reference};
use crate::health::validation::ValidSample;
use crate::health::window::Point;
use crate::health::{Sample, SampleKind, Settings};

/// A test probe counts against the test budgets for this many milliseconds.
const TEST_PERIOD_MS: u64 = 10_000;
/// The maximum number of test probes on one path within `TEST_PERIOD_MS`. That many samples are enough to move the
/// median of the bandwidth track.
const MAX_TESTS: usize = PROOF_SAMPLES;
/// The lower bound for a transfer's duration, in milliseconds. It prevents a division by zero in ratios of durations.
const MIN_MOVING_MS: f64 = 0.001;

impl MeshTrack {
    /// Adds a sample whose bytes arrived. Returns false if it is out of order.
    pub(super) fn add_moved(
        &mut self,
        settings: &Settings,
        taken: Mono,
        sample: &Sample,
        measured: &ValidSample,
        reference: Reference,
        rail: &mut Proven,
    ) -> bool {
        let thresholds = &settings.thresholds;
        let moving_ms = (sample.elapsed_ms - self.stats(thresholds).base_latency_ms).max(MIN_MOVING_MS);
        // Expect the transfer to take at least the time that all bytes in flight need at the rail's best measured rate,
        // or at its declared rate if none is measured yet. The baseline alone could expect too short a time, because
        // its transfers may have overlapped less with other traffic than this transfer did.
        let best_wire_ms = measured.idle_wire_ms / rail.share(taken).unwrap_or(1.0);
        let shared_wire_ms = best_wire_ms / timing::size_of(sample).own_share();
        let timing =
            Timing::of(sample, moving_ms, reference.expected.map(|expected| expected.at_least(shared_wire_ms)));
        if !self.state().is_degraded() {
            self.baseline_mut(sample.kind).record(taken, timing::size_of(sample), moving_ms, timing.is_outlier());
        }
        let is_own = sample.kind != SampleKind::Reported;
        // Divide by the whole elapsed time, because subtracting the round trip can leave almost zero.
        let achieved_share = measured.idle_wire_ms / sample.elapsed_ms.max(MIN_MOVING_MS);
        if !timing.is_large {
            // A rail's bandwidth matters only if the rail carries KV caches, so check that it does.
            let is_in_use = rail.share(taken).is_some() || reference.has_transfers;
            if sample.kind == SampleKind::Bulk && sample.inflight_bytes == 0 && is_in_use {
                if rail.share(taken).is_some() {
                    rail.record(taken, achieved_share);
                }
                let of_peers_ms = reference.expected.map(|it| it.cautious_tail_ms().max(best_wire_ms));
                let transfers = self.bandwidth.state();
                self.short_probes.add(taken, (sample.bytes, moving_ms.max(best_wire_ms)), of_peers_ms, transfers);
            }
            let point = Point { latency_ms: timing.delay_ms, drop_rate: 0.0, bytes: sample.bytes };
            if !self.delays.add(taken, point, sample.kind) {
                return false;
            }
            self.observe_window(settings, taken, false);
            let is_repeated = self.delays.count(thresholds, taken) > 1;
            if is_own && timing.is_outlier() && (is_repeated || timing.delay_ms >= LONG_WIRE_MS) {
                self.suspect_delay_ms = Some(timing.delay_ms);
            }
            return true;
        }
        rail.record(taken, achieved_share);
        if reference.expected.is_none() {
            return true;
        }
        // One sample can show a collapse only if it is Seam's own transfer. An engine need not report its concurrent
        // traffic, so its samples are less reliable.
        if sample.kind == SampleKind::Transfer && timing.usual_ms >= LONG_WIRE_MS && timing.is_far_outlier() {
            self.bandwidth.collapse(thresholds, taken, timing.speed, timing.unexplained_ms);
        }
        if is_own && timing.is_far_outlier() {
            self.suspect_delay_ms = Some(timing.delay_ms);
        }
        self.bandwidth.add(taken, timing.speed)
    }

    /// Takes the pending request for a test probe, and returns the delay that caused it, in milliseconds. A path whose
    /// only fault is latency is still tested, because a bandwidth collapse first shows up as delayed small transfers.
    pub(in crate::health) fn take_test_request(&mut self, now: Mono) -> Option<f64> {
        let delay_ms = self.suspect_delay_ms.take()?;
        let mut states = self.speed_tracks().map(|track| track.state()).chain([self.transfers.state()]);
        let is_open = states.all(|state| state == PathState::Healthy) && self.recent_tests(now) < MAX_TESTS;
        if is_open { Some(delay_ms) } else { None }
    }

    pub(in crate::health) fn record_test(&mut self, now: Mono) {
        self.tests.truncate(MAX_TESTS - 1);
        self.tests.push_front(now);
    }

    pub(in crate::health) fn recent_tests(&self, now: Mono) -> usize {
        self.tests.iter().filter(|started| now.ms_since(**started) < TEST_PERIOD_MS).count()
    }

    /// The size of this path's bulk probes, if it has had one.
    pub(in crate::health) fn bulk_probe_bytes(&self) -> Option<u64> {
        self.usual_bulk_probes.newest_bytes()
    }

    /// Whether this path has measurements with which a peer's sample of this kind can be compared.
    pub(in crate::health) fn has_measured(&self, kind: SampleKind) -> bool {
        match kind {
            SampleKind::Probe => self.window.newest().is_some(),
            SampleKind::Transfer | SampleKind::Bulk => self.baseline(kind).newest_bytes().is_some(),
            SampleKind::Reported => self.usual_reports.newest_bytes().is_some(),
        }
    }

    /// Returns the baseline for samples of this kind. The kinds have separate baselines because their speeds differ: an
    /// engine is not as fast as Seam, and a probe's bytes travel both ways.
    pub(super) fn baseline(&self, kind: SampleKind) -> &Baseline {
        match kind {
            SampleKind::Transfer => &self.usual_transfers,
            SampleKind::Reported => &self.usual_reports,
            SampleKind::Probe | SampleKind::Bulk => &self.usual_bulk_probes,
        }
    }

    fn baseline_mut(&mut self, kind: SampleKind) -> &mut Baseline {
        match kind {
            SampleKind::Transfer => &mut self.usual_transfers,
            SampleKind::Reported => &mut self.usual_reports,
            SampleKind::Probe | SampleKind::Bulk => &mut self.usual_bulk_probes,
        }
    }
}
