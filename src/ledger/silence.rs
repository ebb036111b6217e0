//! Whether the engine still speaks.
//!
//! Some engines report by the clock, others when something has changed. Only of the first kind silence says
//! something, and they are known by repeating themselves, or by their beat. Their last word does not hold for ever: a
//! host whose engine died idle would look like the best one there is.

use serde::{Deserialize, Serialize};

use super::{EngineWord, Ledger};
use crate::core::{Mono, Now};

/// So many words in a row that said nothing new make an engine one that reports by the clock. Now and then one that
/// reports changes says the same again, too.
const REPEATS: u32 = 3;
/// So do so many pauses in a row that are alike to within a quarter: a busy engine never says the same twice.
const BEATS: u32 = 8;
/// Shorter pauses, in milliseconds, are those of a burst of changes.
const MIN_BEAT_MS: u64 = 50;
/// So many times its longest pause must pass before it has fallen silent, and at least so many milliseconds.
const PAUSES: u64 = 5;
const SILENT_MS: u64 = 10_000;

/// How the engine reports.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Habit {
    /// Its last word.
    last: Option<Mono>,
    /// How many words in a row repeated the one before; once they were enough, they stay so.
    repeats: u32,
    /// Its last pause, in milliseconds, and how many of late were like the one before: a stutter does not undo them.
    beat_ms: u64,
    beats: u32,
    /// Its longest pause of late, in milliseconds.
    pause_ms: u64,
    /// It has fallen silent, and others know.
    silent: bool,
}

impl Habit {
    /// Milliseconds since its last word.
    pub(super) fn quiet_ms(&self, now: Mono) -> u64 {
        self.last.map_or(0, |last| now.ms_since(last))
    }

    /// When it counts as silent, if it does not speak before. Changes may come in a beat as well: that counts only while
    /// sessions run, whose end would make such an engine speak again.
    fn silent_at(&self, runs: bool) -> Option<Mono> {
        let last = self.last.filter(|_| self.repeats >= REPEATS || (runs && self.beats >= BEATS))?;
        Some(last.plus_ms(self.pause_ms.saturating_mul(PAUSES).max(SILENT_MS)))
    }
}

impl EngineWord {
    /// Whether it says the same as the word before it, some time later.
    pub(super) fn repeats(&self, before: &Self) -> bool {
        let untimed = |word: &Self| Self { as_of_ms: None, ..word.clone() };
        untimed(self) == untimed(before)
    }
}

impl Ledger {
    /// Whether the engine used to report by the clock and has fallen silent.
    #[must_use]
    pub fn engine_is_silent(&self) -> bool {
        self.habit.silent
    }

    /// For how long the engine has said nothing, in milliseconds, if it used to report by the clock and has
    /// fallen silent.
    #[must_use]
    pub fn engine_silent_ms(&self, now: Now) -> Option<u64> {
        let last = self.habit.last.filter(|_| self.habit.silent)?;
        Some(now.mono.ms_since(last))
    }

    /// The engine speaks, and maybe only repeats itself.
    pub(super) fn spoke(&mut self, now: Now, repeats: bool) {
        let habit = &mut self.habit;
        let silent = std::mem::take(&mut habit.silent);
        if let Some(last) = habit.last.replace(now.mono)
            && !silent
        {
            // One long pause is forgotten after some words.
            let faded = habit.pause_ms - habit.pause_ms / 8;
            let pause_ms = now.mono.ms_since(last);
            habit.pause_ms = faded.max(pause_ms);
            let is_alike = std::mem::replace(&mut habit.beat_ms, pause_ms).abs_diff(pause_ms) < pause_ms / 4;
            habit.beats = if is_alike && pause_ms >= MIN_BEAT_MS {
                (habit.beats + 1).min(2 * BEATS)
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
        self.habit.silent_at(self.engine.active_sessions > 0).filter(|_| !self.habit.silent)
    }

    /// Others hear of a silence as soon as it is one.
    pub(super) fn listen(&mut self, now: Now) {
        if self.silence_at().is_some_and(|at| at <= now.mono) {
            self.habit.silent = true;
            self.quoted = true;
        }
    }
}
