//! Detects a path that stops answering probes, even on a host that stalls too much to measure latency.

use std::collections::VecDeque;

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use super::window::FreshWindow;
use crate::health::{Sample, SampleOutcome, Thresholds};

/// A path is silent once its small probes have gone unanswered for this many milliseconds, excluding this host's own
/// stalls. A stalling host misses shorter deadlines through its own fault.
pub const SILENCE_MS: f64 = 1_000.0;

/// The state of silence detection for one path.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Silence {
    /// The end time of the newest probe.
    newest: Mono,
    /// Time waited since the last response, in milliseconds.
    waited_ms: f64,
    /// The path's last reliable latencies, in milliseconds, saved when the path goes silent. A frozen host cannot time
    /// responses, so it substitutes these values until the path is healthy again. Several are kept so that the
    /// substitutes have the path's real jitter.
    timed_ms: VecDeque<f64>,
    /// Number of good responses to skip after a lost or slow probe. A frozen host discards the bad probes, so counting
    /// all good ones would make a lossy or slow path look healthy.
    doubted: u32,
}

impl Silence {
    /// Records a probe's end time. Returns true if it is the newest.
    pub(super) fn advance_to(&mut self, ended: Mono) -> bool {
        self.newest = self.newest.max(ended);
        self.newest == ended
    }

    /// Records a lost or refused probe. Returns true if the path is silent, in which case the loss counts even on a
    /// frozen host. Always returns false if the path's latency has never been measured. A frozen host needs earlier
    /// latencies to stand in for later responses, and without them it could not restore the path.
    pub(super) fn record_loss(&mut self, thresholds: &Thresholds, probe: &Sample, window: &FreshWindow) -> bool {
        // Count a refusal as at least half of `SILENCE_MS`, so that two refusals make the path silent. One is not
        // enough, because it may come from a connection that timed out while this host stalled.
        let is_refused = probe.outcome == SampleOutcome::Failed && probe.late_ms < SILENCE_MS;
        self.waited_ms += (probe.elapsed_ms - probe.late_ms).max(if is_refused { SILENCE_MS / 2.0 } else { 0.0 });
        let is_silent = self.waited_ms >= SILENCE_MS;
        if is_silent && self.timed_ms.is_empty() {
            self.timed_ms = window.usual_ms(thresholds).into();
        }
        self.doubted = if is_silent { 0 } else { thresholds.candidate_window };
        is_silent && !self.timed_ms.is_empty()
    }

    /// Records an answered probe, with its latency in milliseconds if that is reliable. If the response counts towards
    /// recovery, returns the latency to use: `timed_ms` if given, otherwise the next stored latency.
    pub(super) fn record_response(
        &mut self,
        thresholds: &Thresholds,
        probe: &Sample,
        timed_ms: Option<f64>,
    ) -> Option<f64> {
        self.waited_ms = 0.0;
        let oldest_ms = self.timed_ms.pop_front()?;
        let latency_ms = timed_ms.unwrap_or(oldest_ms);
        self.timed_ms.push_back(latency_ms);
        let is_slow = probe.elapsed_ms - probe.late_ms > thresholds.latency_quarantine_ms;
        self.doubted = if is_slow { thresholds.candidate_window } else { self.doubted.saturating_sub(1) };
        (self.doubted == 0).then_some(latency_ms)
    }

    /// Resets the state once the path is healthy.
    pub(super) fn reset(&mut self) {
        *self = Self { newest: self.newest, ..Self::default() };
    }
}
