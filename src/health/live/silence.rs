//! A host that is too late to time its paths can still tell one that answers from one that does not.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::window::FreshWindow;
use crate::core::Mono;
use crate::health::{Sample, SampleOutcome, Thresholds};

/// A path is silent once this host has waited so long in vain for its small probes, in milliseconds, the time in which
/// it was late itself not counted. A late host misses shorter deadlines by its own fault.
pub const SILENCE_MS: f64 = 1_000.0;

/// Whether a path answers its small probes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Silence {
    /// When the newest ended.
    newest: Mono,
    /// Since the last answer, in milliseconds.
    waited_ms: f64,
    /// From a silence until the path is healthy again: the latencies of its last answers that were timed, in
    /// milliseconds, as many as a window has at most. Several, so that a path that was unsteady stays so.
    timed_ms: VecDeque<f64>,
    /// Answers still to come before they count again. If the good ones counted while the bad ones do not, a lossy or
    /// slow path would seem sound.
    doubted: u32,
}

impl Silence {
    /// Notes that a probe ended then; says whether it is the newest.
    pub(super) fn is_news(&mut self, ended: Mono) -> bool {
        self.newest = self.newest.max(ended);
        self.newest == ended
    }

    /// A probe was lost or refused; says whether that counts however late this host is. It does not where the path has
    /// never been timed, and so could not come back.
    pub(super) fn unanswered(&mut self, thresholds: &Thresholds, probe: &Sample, window: &FreshWindow) -> bool {
        // One refusal may be that of a connection which ran out while this host stood still.
        let is_refused = probe.outcome == SampleOutcome::Failed && probe.late_ms < SILENCE_MS;
        self.waited_ms += (probe.elapsed_ms - probe.late_ms).max(if is_refused { SILENCE_MS / 2.0 } else { 0.0 });
        let is_silent = self.waited_ms >= SILENCE_MS;
        if is_silent && self.timed_ms.is_empty() {
            self.timed_ms = window.usual_ms(thresholds).into();
        }
        self.doubted = if is_silent { 0 } else { thresholds.candidate_window };
        is_silent && !self.timed_ms.is_empty()
    }

    /// A probe was answered, with this latency in milliseconds if it was timed. Where it counts towards the end of a
    /// silence: that latency, or else the next in rotation of those that were timed.
    pub(super) fn answered(&mut self, thresholds: &Thresholds, probe: &Sample, timed_ms: Option<f64>) -> Option<f64> {
        self.waited_ms = 0.0;
        let oldest_ms = self.timed_ms.pop_front()?;
        let latency_ms = timed_ms.unwrap_or(oldest_ms);
        self.timed_ms.push_back(latency_ms);
        let is_slow = probe.elapsed_ms - probe.late_ms > thresholds.latency_quarantine_ms;
        self.doubted = if is_slow { thresholds.candidate_window } else { self.doubted.saturating_sub(1) };
        (self.doubted == 0).then_some(latency_ms)
    }

    /// The path answers and is healthy.
    pub(super) fn end(&mut self) {
        *self = Self { newest: self.newest, ..Self::default() };
    }
}
