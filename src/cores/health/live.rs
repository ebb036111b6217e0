//! Tracks one path's health under the mesh profile. Five state machines (*tracks*) each judge one kind of evidence, and
//! the worst of their states is the path's state.
//!
//! ```text
//! small probes ─────▶ latency, less what all paths share ─┬─▶ GFS ─▶ latency track ───┐
//! small transfers ──▶ delay beyond the usual time ────────┘                           │
//! large samples ────▶ usual / actual time ─────────────────────────▶ bandwidth track ─┼─▶ worst ─▶ state
//! short bulk probes ▶ usual / actual time ─────────────────────────▶ probe track ─────┤
//! engines' handovers ▶ usual / actual time ────────────────────────▶ handover track ──┤
//! failed transfers, and later successes ───────────────────────────▶ transfer track ──┘
//! ```
//!
//! The usual time of a transfer is measured on healthy paths (`baseline`), and never derived from a declared bandwidth.
//!
//! Samples can arrive late, especially engines' reports. Each track orders its own samples, so that the probes sent
//! every second do not make every delayed transfer report look out of order.

mod bandwidth;
mod baseline;
mod delays;
mod flaps;
mod latency;
mod moved;
mod noise;
mod probe_speed;
mod proven;
mod reference;
mod silence;
mod timing;
mod transfers;
mod window;

use std::collections::VecDeque;

use seam_types::core::Mono;
use seam_types::model::{PathHealth, PathState};
use serde::{Deserialize, Serialize};

use super::score::gfs;
use super::validation::ValidSample;
use super::window::Point;
use super::{Discard, Sample, SampleKind, SampleOutcome, Settings, Thresholds, gfs_of_state};

pub use bandwidth::BandwidthTrack;
pub(crate) use bandwidth::{BULK_FRESH_MS, LONG_WIRE_MS, MIN_BULK_WIRE_MS, PROOF_SAMPLES, bandwidth_state};
use baseline::Baseline;
pub use flaps::Flaps;
pub use latency::LatencyTrack;
pub use noise::Noise;
pub(crate) use probe_speed::is_far_slower;
pub(crate) use proven::PROVEN_FOR_MS;
pub use proven::Proven;
pub(super) use reference::Reference;
pub use silence::SILENCE_MS;
pub(crate) use timing::LATENESS_FACTOR;
pub use transfers::{Stage, TransferTrack};
use window::FreshStats;
pub use window::FreshWindow;

/// One path under the mesh profile.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct MeshTrack {
    /// The small probes.
    window: FreshWindow,
    latency: LatencyTrack,
    bandwidth: BandwidthTrack,
    transfers: TransferTrack,
    /// The time of the newest sample of any kind.
    newest: Option<Mono>,
    /// The track of handovers between engines. It is separate from `bandwidth`, because engines may use a different
    /// network than probes do.
    #[serde(default)]
    handovers: BandwidthTrack,
    #[serde(default)]
    silence: silence::Silence,
    #[serde(default)]
    short_probes: probe_speed::ProbeSpeed,
    #[serde(default)]
    usual_transfers: Baseline,
    #[serde(default)]
    usual_reports: Baseline,
    #[serde(default)]
    usual_bulk_probes: Baseline,
    #[serde(default)]
    delays: delays::Delays,
    /// The usual latency and jitter of this path's small probes.
    #[serde(default)]
    noise: Noise,
    /// The noise that this path and its peers shared at its newest small probe.
    #[serde(default)]
    shared_noise: Option<Noise>,
    /// The start times of the recent bulk probes that tested a suspect transfer.
    #[serde(default)]
    tests: VecDeque<Mono>,
    /// The delay of the newest transfer or bulk probe in milliseconds, if it was slow enough to call for a test probe.
    #[serde(default)]
    suspect_delay_ms: Option<f64>,
}

impl MeshTrack {
    /// Creates a track in `state`, without samples.
    pub(super) fn in_state(state: PathState) -> Self {
        Self { latency: LatencyTrack::in_state(state), ..Self::default() }
    }

    /// Adds a small, size-normalised sample and returns the resulting health. An out-of-order sample is ignored.
    pub fn feed(&mut self, settings: &Settings, taken: Mono, point: Point) -> PathHealth {
        self.newest = self.newest.max(Some(taken));
        self.add_small_sample(settings, taken, point, false);
        self.settle_tracks(&settings.thresholds)
    }

    /// Adds a validated sample to the track for its kind and size. A sample with unreliable timing only shows that its
    /// bytes arrived.
    pub(super) fn add_sample(
        &mut self,
        settings: &Settings,
        now: Mono,
        sample: &Sample,
        measured: &ValidSample,
        reference: Reference,
        rail: &mut Proven,
    ) -> Result<PathHealth, Discard> {
        let taken = sample.ended(now);
        if now.ms_since(taken) >= BULK_FRESH_MS {
            return Err(Discard::Reordered);
        }
        let clears_failure =
            sample.outcome == SampleOutcome::Ok && self.record_success(settings, taken, measured.size_bytes);
        if let Some(reason) = measured.unreliable {
            return Err(reason);
        }
        // It is safe to update `newest` before knowing whether the sample counts. A sample is discarded below only if
        // it is older than a stored one, and then `newest` does not change.
        self.newest = self.newest.max(Some(taken));
        let counts = match (sample.kind, sample.outcome) {
            (SampleKind::Probe, outcome) => {
                self.shared_noise = reference.shared_noise;
                let counts = self.add_small_sample(settings, taken, measured.point, outcome == SampleOutcome::Failed);
                if counts && outcome == SampleOutcome::Ok {
                    self.noise.learn(measured.point.latency_ms, self.latency.state() == PathState::Healthy);
                }
                counts
            }
            (SampleKind::Transfer | SampleKind::Reported | SampleKind::Bulk, SampleOutcome::Ok) => {
                self.add_moved(settings, taken, sample, measured, reference, rail)
            }
            (
                SampleKind::Transfer | SampleKind::Reported | SampleKind::Bulk,
                outcome @ (SampleOutcome::Lost | SampleOutcome::Failed),
            ) => {
                let lost = outcome == SampleOutcome::Lost;
                let began = Mono(taken.0.saturating_sub((sample.elapsed_ms * 1e6) as u64));
                let bytes = measured.size_bytes.max(1);
                let counts =
                    self.transfers.record_failure(settings, transfers::Failure { began, ended: taken, bytes, lost });
                if counts && lost && timing::is_large(sample, reference.usual_ms()) {
                    self.bandwidth.add(taken, 0.0);
                }
                counts
            }
        };
        if !(counts || clears_failure) {
            return Err(Discard::Reordered);
        }
        let health = self.settle_tracks(&settings.thresholds);
        if health.state.is_degraded() {
            for baseline in [&mut self.usual_transfers, &mut self.usual_reports, &mut self.usual_bulk_probes] {
                baseline.drop_recent_outliers(now);
            }
        }
        Ok(health)
    }

    /// Updates silence detection with a small probe. `result` is what `add_sample` returned for that probe. A frozen
    /// host normally discards probes, but here it accepts a probe if it shows that the path has stopped answering or
    /// has started to answer again.
    pub(super) fn detect_silence(
        &mut self,
        settings: &Settings,
        now: Mono,
        probe: &Sample,
        is_frozen: bool,
        mut result: Result<PathHealth, Discard>,
    ) -> Result<PathHealth, Discard> {
        let thresholds = &settings.thresholds;
        let taken = probe.ended(now);
        if !(matches!(result, Ok(_) | Err(Discard::Late | Discard::Frozen)) && self.silence.advance_to(taken)) {
            return result;
        }
        let point = |latency_ms, drop_rate| Point { latency_ms, drop_rate, bytes: probe.bytes };
        let counts = match probe.outcome {
            SampleOutcome::Ok => {
                let timed_ms = result.ok().and(self.window.points().next_back()).map(|point| point.latency_ms);
                self.silence.record_response(thresholds, probe, timed_ms).map(|latency_ms| point(latency_ms, 0.0))
            }
            SampleOutcome::Lost | SampleOutcome::Failed => {
                self.silence.record_loss(thresholds, probe, &self.window).then(|| point(probe.elapsed_ms, 1.0))
            }
        };
        if is_frozen
            && result.is_err()
            && let Some(point) = counts
            && self.add_small_sample(settings, taken, point, probe.outcome == SampleOutcome::Failed)
        {
            self.newest = self.newest.max(Some(taken));
            // Skip `settle_tracks`: it would expire the bandwidth samples, and a frozen host adds no new ones.
            result = Ok(self.health(thresholds));
        }
        // Reset silence detection only once the latency and transfer tracks are healthy. They need small samples to
        // recover, and on a frozen host only silence detection supplies those samples.
        let is_healthy = worse(self.latency.state(), self.transfers.state()) == PathState::Healthy;
        if probe.outcome == SampleOutcome::Ok && is_healthy {
            self.silence.reset();
        }
        result
    }

    /// Adds the speed of a handover between engines, and returns the resulting health.
    pub(super) fn hand_over(&mut self, thresholds: &Thresholds, now: Mono, speed: f64) -> PathHealth {
        self.handovers.add(now, speed);
        self.handovers.settle(thresholds, now);
        self.health(thresholds)
    }

    /// The health after the last sample; [`PathHealth::UNKNOWN`] before the first.
    #[must_use]
    pub fn health(&self, thresholds: &Thresholds) -> PathHealth {
        let FreshStats { stats, measured_p99_ms, .. } = self.stats(thresholds);
        PathHealth {
            state: self.state(),
            gfs: gfs(thresholds, &stats).max(gfs_of_state(self.handovers.state())),
            // Report the full latency, because requests experience it even if other paths share it.
            p99_latency_ms: measured_p99_ms,
            jitter_ms: stats.jitter_ms,
            mean_drop_rate: stats.mean_drop_rate,
            sample_count: stats.sample_count,
            bandwidth_ratio: self.speed_tracks().filter_map(BandwidthTrack::ratio).reduce(f64::min),
            failed_bytes: self.transfers.failed_bytes(),
        }
    }

    /// The worst of the five tracks' states.
    #[must_use]
    pub fn state(&self) -> PathState {
        let by_speed = self.speed_tracks().map(BandwidthTrack::state);
        by_speed.chain([self.transfers.state()]).fold(self.latency.state(), worse)
    }

    fn speed_tracks(&self) -> impl Iterator<Item = &BandwidthTrack> {
        [&self.bandwidth, &self.short_probes.track, &self.handovers].into_iter()
    }

    /// The track of latency, jitter and losses.
    #[must_use]
    pub fn latency(&self) -> &LatencyTrack {
        &self.latency
    }

    /// The time of the newest sample.
    pub(super) fn newest(&self) -> Option<Mono> {
        self.newest
    }

    /// The time at which a canary is due, if any.
    pub(super) fn canary_due(&self) -> Option<Mono> {
        self.transfers.due()
    }

    /// Starts a due canary. Returns its size in bytes and the path's base latency in milliseconds.
    pub(super) fn start_canary(&mut self, settings: &Settings, now: Mono) -> Option<(u64, f64)> {
        let bytes = self.transfers.start_canary(settings, now)?;
        Some((bytes, self.stats(&settings.thresholds).base_latency_ms))
    }

    /// The noise that this path shares with its peers, if that is more than a quiet network has.
    pub(super) fn shared_noise(&self) -> Option<Noise> {
        self.shared_noise
    }

    /// The small probes without their times, oldest first.
    pub(super) fn points(&self) -> impl Iterator<Item = Point> {
        self.window.points()
    }

    /// Returns the statistics of the small probes and transfers that were fresh at the newest sample of any kind.
    fn stats(&self, thresholds: &Thresholds) -> FreshStats {
        let newest = self.newest.unwrap_or_default();
        let probes = self.window.stats(thresholds, newest, self.shared_noise);
        probes.with_transfers(thresholds, &self.delays.stats(thresholds, newest))
    }

    /// Adds a small probe. Returns false if it is out of order.
    fn add_small_sample(&mut self, settings: &Settings, taken: Mono, point: Point, failed: bool) -> bool {
        if self.window.newest().is_some_and(|newest| taken < newest) {
            return false;
        }
        self.window.push(taken, point);
        self.observe_window(settings, taken, failed);
        true
    }

    fn observe_window(&mut self, settings: &Settings, taken: Mono, failed: bool) {
        let window = self.stats(&settings.thresholds);
        self.latency.observe(&settings.thresholds, taken, &window, failed);
        self.transfers.observe_window(settings, taken, self.latency.is_clean());
    }

    fn record_success(&mut self, settings: &Settings, taken: Mono, bytes: u64) -> bool {
        let clears_failure = self.transfers.record_success(settings, taken, bytes);
        if clears_failure {
            self.bandwidth.drop_lost_samples();
        }
        clears_failure
    }

    fn settle_tracks(&mut self, thresholds: &Thresholds) -> PathHealth {
        self.bandwidth.settle(thresholds, self.newest.unwrap_or_default());
        self.short_probes.track.settle(thresholds, self.newest.unwrap_or_default());
        self.handovers.settle(thresholds, self.newest.unwrap_or_default());
        self.health(thresholds)
    }
}

/// The worse of two states.
fn worse(one: PathState, other: PathState) -> PathState {
    if other.severity() > one.severity() { other } else { one }
}
