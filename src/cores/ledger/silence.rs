//! Detects an engine that has stopped reporting its status.
//!
//! Some engines report periodically, others only on change. Silence is meaningful only for the first kind, which is
//! recognised by repeated reports or by a regular interval. A periodic engine's last report must expire, or a host
//! whose engine died idle would look like the best one.

use seam_types::core::{Mono, Now};
use serde::{Deserialize, Serialize};

use super::{EngineWord, Ledger};

/// Number of consecutive identical reports that mark an engine as periodic. Fewer would not do: an engine that reports
/// on change also repeats itself occasionally.
const REPEATS: u32 = 3;
/// Number of regular intervals (each within 25% of the previous one) that also mark an engine as periodic. This covers
/// a busy engine, whose reports are never identical.
const REGULAR_INTERVALS: u32 = 8;
/// Shorter intervals, in milliseconds, are treated as a burst of changes.
const MIN_INTERVAL_MS: u64 = 50;
/// An engine counts as silent once it has not reported for this many times its longest interval between reports, and
/// for at least `MIN_SILENT_MS` milliseconds.
const SILENT_AFTER_INTERVALS: u64 = 5;
const MIN_SILENT_MS: u64 = 10_000;

/// The engine's reporting pattern.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ReportCadence {
    /// The time of its last report.
    last: Option<Mono>,
    /// Number of consecutive identical reports; latches at `REPEATS`.
    repeats: u32,
    /// The interval between the last two reports, in milliseconds.
    beat_ms: u64,
    /// A score of how regular the recent intervals were. An irregular interval lowers the score but does not reset it.
    beats: u32,
    /// Its longest recent interval, in milliseconds.
    pause_ms: u64,
    /// The engine counts as silent.
    silent: bool,
}

impl ReportCadence {
    /// Returns the milliseconds since the last report.
    pub(super) fn quiet_ms(&self, now: Mono) -> u64 {
        self.last.map_or(0, |last| now.ms_since(last))
    }

    /// Returns the time at which the engine will count as silent. Regular intervals do not prove that an engine is
    /// periodic, because one that reports on change can have them too. They are therefore relied on only while sessions
    /// are running, because then either kind of engine must report again.
    fn silent_at(&self, has_sessions: bool) -> Option<Mono> {
        let is_regular = self.repeats >= REPEATS || (has_sessions && self.beats >= REGULAR_INTERVALS);
        if !is_regular {
            return None;
        }
        let last = self.last?;
        Some(last.plus_ms(self.pause_ms.saturating_mul(SILENT_AFTER_INTERVALS).max(MIN_SILENT_MS)))
    }
}

impl EngineWord {
    /// Whether this report equals `before` except for its timestamp.
    pub(super) fn repeats(&self, before: &Self) -> bool {
        let untimed = |report: &Self| Self { as_of_ms: None, ..report.clone() };
        untimed(self) == untimed(before)
    }
}

impl Ledger {
    /// Whether a periodically reporting engine has stopped reporting.
    #[must_use]
    pub(crate) fn engine_is_silent(&self) -> bool {
        self.habit.silent
    }

    /// Returns the milliseconds since the engine's last report, if it counts as silent.
    #[must_use]
    pub fn engine_silent_ms(&self, now: Now) -> Option<u64> {
        if !self.habit.silent {
            return None;
        }
        let last = self.habit.last?;
        Some(now.mono.ms_since(last))
    }

    /// Updates the reporting pattern with a new report; `repeats` is set if it equals the previous one.
    pub(super) fn update_cadence(&mut self, now: Now, repeats: bool) {
        let habit = &mut self.habit;
        let silent = std::mem::take(&mut habit.silent);
        if let Some(last) = habit.last.replace(now.mono)
            && !silent
        {
            // Decay, so that one long interval is forgotten after a few reports.
            let faded = habit.pause_ms - habit.pause_ms / 8;
            let pause_ms = now.mono.ms_since(last);
            habit.pause_ms = faded.max(pause_ms);
            let is_regular = std::mem::replace(&mut habit.beat_ms, pause_ms).abs_diff(pause_ms) < pause_ms / 4;
            habit.beats = if is_regular && pause_ms >= MIN_INTERVAL_MS {
                (habit.beats + 1).min(2 * REGULAR_INTERVALS)
            } else {
                habit.beats.saturating_sub(2)
            };
        }
        if habit.repeats < REPEATS {
            habit.repeats = if repeats { habit.repeats + 1 } else { 0 };
        }
        self.quoted |= silent;
    }

    pub(super) fn silence_at(&self) -> Option<Mono> {
        if self.habit.silent { None } else { self.habit.silent_at(self.engine.active_sessions > 0) }
    }

    /// Marks the engine as silent once its deadline has passed, and forces a publication.
    pub(super) fn detect_silence(&mut self, now: Now) {
        if self.silence_at().is_some_and(|at| at <= now.mono) {
            self.habit.silent = true;
            self.quoted = true;
        }
    }
}
