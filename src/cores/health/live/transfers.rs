//! Derives a path state from failed transfers: a circuit breaker whose half-open test is a canary. Small probes can
//! succeed on a path where transfers hang, so only a success of the size that failed restores it.
//!
//! ```text
//!        failed                 again, or a missed deadline         hold over: canary
//! CLEAR ────────▶ DOUBTED ────────────────────────────────▶ HELD ────────────────────▶ TRIAL
//!   ▲ │              │ worked                                ▲  ▲                        │ │
//!   │ └──────────────│───────────── missed its deadline ─────┘  └─── failed: hold × 2 ───┘ │
//!   │                ▼                                                                     │
//!   └─────────── RESTORED ◀────────────────────────────── worked ──────────────────────────┘
//!  clean_to_healthy
//! ```
//!
//! DOUBTED restricts the path, HELD and TRIAL quarantine it.
//!
//! Events count in order of their end times, however late they are reported. A success clears only earlier failures,
//! and a failure is ignored if a transfer of that size has succeeded since. A canary that arrives counts even if its
//! timing is unreliable, because a busy host stalls during nearly every large probe.

use seam_types::core::Mono;
use seam_types::model::PathState;
use serde::{Deserialize, Serialize};

use super::flaps::Flaps;
use crate::health::Settings;

/// The state of the circuit breaker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// Nothing failed.
    #[default]
    Clear,
    /// One transfer failed with an error, not a timeout.
    Doubted,
    /// Open: the path is unused until its hold time expires.
    Held,
    /// Half-open: one canary decides.
    Trial,
    /// A transfer or canary has succeeded again.
    Restored,
}

/// An attempt that failed.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Failure {
    /// The attempt's start time. `ended` is the time at which the failure was detected.
    pub(super) began: Mono,
    pub(super) ended: Mono,
    /// The attempted size, at least 1.
    pub(super) bytes: u64,
    /// The failure was a timeout, not an error.
    pub(super) lost: bool,
}

/// The circuit breaker for one path's transfers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferTrack {
    stage: Stage,
    failed_bytes: u64,
    /// The start of the latest hold.
    held_since: Mono,
    hold_ms: u64,
    /// The end of the hold, when a canary is due.
    hold_until: Mono,
    clean_windows: u32,
    flaps: Flaps,
    /// The start of the latest trial.
    trial_since: Mono,
    /// The end time of the newest failure.
    failed_at: Mono,
    worked: LastSuccess,
}

/// The largest successful transfer, and the last time that one of its size succeeded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct LastSuccess {
    at: Mono,
    /// The transfer's size in bytes, capped at the size of a canary. A success of that size already clears any failure.
    bytes: u64,
}

impl TransferTrack {
    /// Returns the path state for the current stage.
    #[must_use]
    pub fn state(&self) -> PathState {
        match self.stage {
            Stage::Clear => PathState::Healthy,
            Stage::Restored => PathState::Restored,
            Stage::Doubted => PathState::DegradedRestricted,
            Stage::Held | Stage::Trial => PathState::Quarantined,
        }
    }

    /// Returns the size in bytes of the largest failed attempt, until one of that size succeeds; otherwise 0.
    #[must_use]
    pub fn failed_bytes(&self) -> u64 {
        self.failed_bytes
    }

    /// The time at which a canary is due, if any.
    pub(super) fn due(&self) -> Option<Mono> {
        match self.stage {
            Stage::Doubted | Stage::Held | Stage::Trial => Some(self.hold_until),
            Stage::Clear | Stage::Restored => None,
        }
    }

    /// Records a failed attempt. Ignores it and returns false if a transfer of that size has succeeded since.
    pub(super) fn record_failure(&mut self, settings: &Settings, failure: Failure) -> bool {
        let now = failure.ended;
        if now < self.worked.at && self.worked.bytes >= failure.bytes.min(settings.canary_bytes) {
            return false;
        }
        self.failed_at = self.failed_at.max(now);
        self.failed_bytes = self.failed_bytes.max(failure.bytes);
        self.clean_windows = 0;
        match (self.stage, failure.lost) {
            (Stage::Clear | Stage::Restored, false) => {
                self.flaps.decay(&settings.thresholds, now);
                self.stage = Stage::Doubted;
                self.hold_ms = self.flaps.hold_ms(&settings.thresholds, settings.thresholds.quarantine_hold_ms);
                self.hold_until = now.plus_ms(self.hold_ms);
            }
            // One timeout is enough: the next transfer would hang for as long.
            (Stage::Clear | Stage::Restored, true) | (Stage::Doubted, true | false) => self.start_hold(settings, now),
            (Stage::Trial, true | false) if failure.began >= self.held_since && now >= self.trial_since => {
                self.start_hold(settings, now);
            }
            // The attempt began before the hold or ended during it, so it adds no information.
            (Stage::Held | Stage::Trial, true | false) => {}
        }
        true
    }

    /// Records a successful attempt of `bytes`. Returns true if it clears the failure.
    pub(super) fn record_success(&mut self, settings: &Settings, now: Mono, bytes: u64) -> bool {
        let bytes = bytes.min(settings.canary_bytes);
        // A later, smaller success does not replace a larger one.
        if bytes >= self.worked.bytes {
            let at = if bytes > self.worked.bytes { now } else { self.worked.at.max(now) };
            self.worked = LastSuccess { at, bytes };
        }
        let covers = now >= self.failed_at && bytes >= self.failed_bytes.min(settings.canary_bytes);
        match self.stage {
            Stage::Doubted | Stage::Trial if covers && (self.stage == Stage::Doubted || now >= self.trial_since) => {
                if self.stage == Stage::Trial {
                    self.flaps.record_recovery(now);
                }
                self.stage = Stage::Restored;
                self.failed_bytes = 0;
                self.clean_windows = 0;
                true
            }
            // Successes during the hold are ignored; the canary after it decides.
            Stage::Clear | Stage::Doubted | Stage::Held | Stage::Trial | Stage::Restored => false,
        }
    }

    /// Counts a window of small samples towards recovery.
    pub(super) fn observe_window(&mut self, settings: &Settings, now: Mono, clean: bool) {
        match self.stage {
            Stage::Restored => {
                self.clean_windows = if clean { self.clean_windows.saturating_add(1) } else { 0 };
                if self.clean_windows >= self.flaps.scale_windows(settings.thresholds.clean_to_healthy) {
                    self.stage = Stage::Clear;
                }
            }
            Stage::Clear => self.flaps.decay(&settings.thresholds, now),
            Stage::Doubted | Stage::Held | Stage::Trial => {}
        }
    }

    /// Starts a canary once the hold time has ended, and returns the canary's size in bytes. The next canary is due one
    /// hold time later.
    pub(super) fn start_canary(&mut self, settings: &Settings, now: Mono) -> Option<u64> {
        self.stage = match self.stage {
            Stage::Clear | Stage::Restored => return None,
            Stage::Doubted => Stage::Doubted,
            Stage::Held => {
                self.trial_since = now;
                Stage::Trial
            }
            Stage::Trial => Stage::Trial,
        };
        // At least a millisecond, so that a hold of 0 cannot loop forever.
        self.hold_until = now.plus_ms(self.hold_ms.max(1));
        Some(self.failed_bytes.min(settings.canary_bytes).max(1))
    }

    fn start_hold(&mut self, settings: &Settings, now: Mono) {
        if !matches!(self.stage, Stage::Held | Stage::Trial) {
            self.flaps.decay(&settings.thresholds, now);
        }
        self.stage = Stage::Held;
        self.held_since = now;
        self.hold_ms = self.flaps.hold_ms(&settings.thresholds, settings.thresholds.quarantine_hold_ms);
        self.hold_until = now.plus_ms(self.hold_ms);
        self.flaps.add();
    }
}

#[cfg(test)]
mod tests;
