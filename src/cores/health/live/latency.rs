//! Derives a path state from latency, jitter and losses. It escalates fast and recovers in stages, more slowly for a
//! path that flaps.
//!
//! ```text
//!         gfs > 0.18             gfs > 0.40,                 gfs > 0.65,                still severe, or
//!                                persisting                  persisting                 probes refused
//! HEALTHY ─────────▶ DEGRADED_USABLE ──────▶ DEGRADED_RESTRICTED ──────▶ QUARANTINE_CANDIDATE ──────▶ QUARANTINED
//!    ▲                  │  ▲                     │        ▲                 │        │                    │ hold over,
//!    │                  │  └─ eased, persisting ─┘        └─ eased ─────────┘        │                    │ then clean
//!    │ clean_to_healthy │ clean_to_restore       │ clean_to_restore                  │ clean_to_restore   │ windows
//!    └──── RESTORED ◀───┴────────────────────────┴───────────────────────────────────┴────────────────────┘
//! ```
//!
//! *Still severe* means twice `persistence_to_escalate` windows in a row that are severe even without their outliers.
//! `persistence_to_escalate` refused probes in a row quarantine a path from any state.
//!
//! A GFS above 0.40 or 0.65 first moves a path to the state before the one shown, and the rest of the way once bad
//! windows persist. *Eased* windows are milder than the current state; `persistence_to_escalate` of them in a row lower
//! it by one stage. The required clean windows are multiplied by the flap count.

use seam_types::core::Mono;
use seam_types::model::PathState;
use serde::{Deserialize, Serialize};

use super::flaps::Flaps;
use super::window::FreshStats;
use crate::health::Thresholds;
use crate::health::score::gfs;
use crate::health::state::Band;

/// The latency state machine of one path, with its counters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LatencyTrack {
    state: PathState,
    bad_windows: u32,
    /// Consecutive windows that are severe even without their outliers.
    severe_windows: u32,
    clean_windows: u32,
    eased_windows: u32,
    /// Consecutive samples that the transport refused.
    failures: u32,
    hold_ms: u64,
    hold_until: Mono,
    flaps: Flaps,
}

impl Default for LatencyTrack {
    fn default() -> Self {
        Self::in_state(PathState::Healthy)
    }
}

/// The conditions that select the next state.
struct Conditions {
    persists: bool,
    lasts: bool,
    eased: bool,
    restores: bool,
    heals: bool,
    held: bool,
}

impl LatencyTrack {
    /// Creates a track in `state`, with all counters at zero.
    pub(super) fn in_state(state: PathState) -> Self {
        Self {
            state,
            bad_windows: 0,
            severe_windows: 0,
            clean_windows: 0,
            eased_windows: 0,
            failures: 0,
            hold_ms: 0,
            hold_until: Mono(0),
            flaps: Flaps::default(),
        }
    }

    /// The state after the last window.
    #[must_use]
    pub fn state(&self) -> PathState {
        self.state
    }

    /// Counts one window and updates the state. `failed` is set if the transport refused the newest sample.
    pub(super) fn observe(&mut self, thresholds: &Thresholds, now: Mono, window: &FreshStats, failed: bool) {
        if self.state != PathState::Quarantined {
            self.flaps.decay(thresholds, now);
        }
        let band = Band::of(gfs(thresholds, &window.stats));
        self.count(band, window, failed);
        let refuses = self.failures >= thresholds.persistence_to_escalate;
        let next = if refuses { PathState::Quarantined } else { self.next(&self.conditions(thresholds, now), band) };
        self.enter(thresholds, now, next, bad(band));
    }

    /// Whether the last window was clean.
    pub(super) fn is_clean(&self) -> bool {
        self.clean_windows > 0
    }

    fn count(&mut self, band: Band, window: &FreshStats, failed: bool) {
        let counted = |count: u32, goes_on: bool| if goes_on { count.saturating_add(1) } else { 0 };
        self.bad_windows = counted(self.bad_windows, bad(band));
        self.severe_windows = counted(self.severe_windows, window.severe_without_worst);
        self.clean_windows = counted(self.clean_windows, !bad(band));
        self.eased_windows = counted(self.eased_windows, milder(self.state, band));
        self.failures = counted(self.failures, failed);
    }

    fn conditions(&self, thresholds: &Thresholds, now: Mono) -> Conditions {
        let persistence = thresholds.persistence_to_escalate;
        Conditions {
            persists: self.bad_windows >= persistence,
            lasts: self.severe_windows >= persistence.saturating_mul(2),
            eased: self.eased_windows >= persistence,
            restores: self.clean_windows >= self.flaps.scale_windows(thresholds.clean_to_restore),
            heals: self.clean_windows >= self.flaps.scale_windows(thresholds.clean_to_healthy),
            held: now < self.hold_until,
        }
    }

    fn next(&self, conditions: &Conditions, band: Band) -> PathState {
        use Band::{Clean, Edge, High, Mild, Severe};
        use PathState::{DegradedRestricted, DegradedUsable, Healthy, QuarantineCandidate, Quarantined, Restored};
        let on = |fact: bool, then: PathState, otherwise: PathState| if fact { then } else { otherwise };
        match (self.state, band) {
            (Quarantined, Severe | High | Mild | Edge) => Quarantined,
            (Quarantined, Clean) => on(conditions.restores && !conditions.held, Restored, Quarantined),

            (QuarantineCandidate, Severe) => on(conditions.lasts, Quarantined, QuarantineCandidate),
            (QuarantineCandidate, High | Mild) => on(conditions.eased, DegradedRestricted, QuarantineCandidate),
            (QuarantineCandidate, Edge) => QuarantineCandidate,
            (QuarantineCandidate, Clean) => on(conditions.restores, Restored, QuarantineCandidate),

            (Healthy | Restored | DegradedUsable | DegradedRestricted, Severe) => {
                on(conditions.persists, QuarantineCandidate, DegradedRestricted)
            }
            (DegradedRestricted, High) => DegradedRestricted,
            (Healthy | Restored | DegradedUsable, High) => on(conditions.persists, DegradedRestricted, DegradedUsable),
            (DegradedRestricted, Mild) => on(conditions.eased, DegradedUsable, DegradedRestricted),
            (Healthy | Restored | DegradedUsable, Mild) => DegradedUsable,

            (DegradedUsable | DegradedRestricted, Edge | Clean) => on(conditions.restores, Restored, self.state),
            (Restored, Edge | Clean) => on(conditions.heals, Healthy, Restored),
            (Healthy, Edge | Clean) => Healthy,
        }
    }

    fn enter(&mut self, thresholds: &Thresholds, now: Mono, next: PathState, bad: bool) {
        let before = std::mem::replace(&mut self.state, next);
        if before != next {
            self.eased_windows = 0;
        }
        match (before == PathState::Quarantined, next == PathState::Quarantined) {
            (false, true) => {
                self.hold_ms = self.flaps.hold_ms(thresholds, thresholds.quarantine_hold_ms);
                self.hold_until = now.plus_ms(self.hold_ms);
                self.flaps.add();
            }
            // The path never recovered, so this is not a flap: repeat the same hold.
            (true, true) if bad && now >= self.hold_until => self.hold_until = now.plus_ms(self.hold_ms),
            (true, false) => self.flaps.record_recovery(now),
            (true, true) | (false, false) => {}
        }
    }
}

fn bad(band: Band) -> bool {
    match band {
        Band::Severe | Band::High | Band::Mild => true,
        Band::Edge | Band::Clean => false,
    }
}

/// Whether a window is milder than the current state.
fn milder(state: PathState, band: Band) -> bool {
    match state {
        PathState::QuarantineCandidate => band != Band::Severe,
        PathState::DegradedRestricted => !matches!(band, Band::Severe | Band::High),
        PathState::Healthy | PathState::Restored | PathState::DegradedUsable | PathState::Quarantined => false,
    }
}

#[cfg(test)]
mod tests;
