//! Whether this host itself stalls, or works off what waited while it did: then the times that it measures say
//! nothing about its paths. Only samples that Seam took itself are asked: an engine does not say how late it was.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::Sample;
use crate::core::Mono;

/// Samples that the judgement rests on at most, of all paths together.
pub const STALL_SAMPLES: usize = 20;
/// Samples below which there is none.
pub const MIN_STALL_SAMPLES: usize = 3;
/// The age from which a sample says nothing about now, in milliseconds.
pub const STALL_WINDOW_MS: u64 = 3_000;

/// What waited while a host stood still takes as long again, and at most so long, in milliseconds.
pub const CATCH_UP_MS: f64 = 1_000.0;

/// Which of the newest samples were late.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stall {
    newest: VecDeque<(Mono, bool)>,
    frozen: bool,
    /// Until when it works off what waited.
    #[serde(default)]
    behind: Mono,
    /// Since when it has stood still or done so, without a break.
    #[serde(default)]
    behind_since: Mono,
}

impl Stall {
    /// How old a path's newest sample counts as, in milliseconds: nothing ages while this host is to blame.
    pub(super) fn age_ms(&self, now: Mono, newest: Option<Mono>) -> u64 {
        newest.filter(|_| !self.frozen()).map_or(0, |newest| now.ms_since(newest))
    }

    /// Whether most of the newest samples were late, and most have not been on time since.
    #[must_use]
    pub fn frozen(&self) -> bool {
        self.frozen
    }

    /// How late this host was while it took a sample, in milliseconds: the time in which it worked off what had
    /// waited before counts. `borne_ms`: nothing worth a word waits after less, nor after the many short moments
    /// that a long sample has in it, such as a probe that was lost.
    pub(super) fn late_ms(&mut self, now: Mono, sample: &Sample, borne_ms: f64) -> f64 {
        let (began, taken) = (sample.began(now), sample.ended(now));
        let behind_ms = self.behind.min(taken).0.saturating_sub(began.max(self.behind_since).0) as f64 / 1e6;
        let stood_still = sample.late_ms > borne_ms && sample.late_ms * 2.0 >= sample.elapsed_ms;
        if sample.late_ms.is_finite() && stood_still {
            self.behind_since = if began > self.behind { began } else { self.behind_since.min(began) };
            self.behind = self.behind.max(Mono(taken.0.saturating_add((sample.late_ms.min(CATCH_UP_MS) * 1e6) as u64)));
        }
        // One that is no number is refused as it is.
        if sample.late_ms < behind_ms { behind_ms } else { sample.late_ms }
    }

    /// Notes one sample; says what changed, if anything did.
    pub(super) fn note(&mut self, now: Mono, late: bool) -> Option<bool> {
        while self.newest.len() >= STALL_SAMPLES {
            self.newest.pop_front();
        }
        self.newest.push_back((now, late));
        self.newest.retain(|(at, _)| now.ms_since(*at) < STALL_WINDOW_MS);
        let (all, late) = (self.newest.len(), self.newest.iter().filter(|(_, late)| *late).count());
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
    fn it_freezes_when_most_are_late_and_thaws_when_most_are_on_time_again() {
        let mut stall = Stall::default();
        let mut changes = Vec::new();
        for (ms, late) in (0..60u64).map(|turn| (turn * 10, (20..45).contains(&turn))) {
            changes.extend(stall.note(at(ms), late).map(|frozen| (ms, frozen)));
        }
        assert_eq!(changes, [(300, true), (550, false)], "at the eleventh of twenty, either way");
    }

    #[test]
    fn few_or_old_late_samples_freeze_nothing() {
        let mut stall = Stall::default();
        assert_eq!(stall.note(at(0), true), None);
        assert_eq!(stall.note(at(1), true), None);
        assert_eq!(stall.note(at(3001), true), None, "the first two are too old");
        assert_eq!(stall.note(at(3002), true), None);
        assert_eq!(stall.note(at(3003), true), Some(true));
        assert_eq!(stall.note(at(9000), false), Some(false));
    }
}
