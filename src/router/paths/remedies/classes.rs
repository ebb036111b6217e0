//! Tracks the limits of the classes that clients have recently used. A gray part that is within all these limits raises
//! no alert.

use seam_cores::policy::limits::Limits;
use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use crate::paths::scales::{MAX_BESIDE, MEMORY};

/// Each distinct set of limits, with the time of its latest request.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ClassesInUse(Vec<(Limits, Mono)>);

impl ClassesInUse {
    /// Records a request with these limits. If the list is full, new limits are recorded as the tightest possible ones,
    /// so that no alert is missed.
    pub(crate) fn record(&mut self, now: Mono, limits: Limits) {
        let is_known = |limits: Limits| self.0.iter().position(|(known, _)| *known == limits);
        let limits = if self.0.len() >= MAX_BESIDE && is_known(limits).is_none() { Limits::TIGHTEST } else { limits };
        match is_known(limits).and_then(|at| self.0.get_mut(at)) {
            Some((_, used_at)) => *used_at = now,
            None => self.0.push((limits, now)),
        }
    }

    /// Forgets the classes that have been unused for long while others were in use. An idle fleet keeps its last
    /// classes, so that a harmless fault does not begin to alert when the traffic stops.
    pub(crate) fn expire(&mut self) {
        let Some(last_at) = self.0.iter().map(|(_, used_at)| *used_at).max() else { return };
        self.0.retain(|(_, used_at)| last_at.since(*used_at) < MEMORY);
    }

    pub(crate) fn contains(&self, limits: Limits) -> bool {
        self.0.iter().any(|(known, _)| *known == limits)
    }

    /// Whether `tolerates` is true for every class in use. Returns false if no class is in use, because the clients'
    /// needs are then unknown.
    pub(crate) fn all(&self, tolerates: impl Fn(Limits) -> bool) -> bool {
        !self.0.is_empty() && self.0.iter().all(|(limits, _)| tolerates(*limits))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_class_is_forgotten_only_while_another_is_in_use() {
        let mut classes = ClassesInUse::default();
        classes.record(Mono(0), Limits::TIGHTEST);
        classes.expire();
        assert!(classes.contains(Limits::TIGHTEST));
        classes.record(Mono(0).plus(MEMORY), Limits::LOOSEST);
        classes.expire();
        assert!(classes.all(|limits| limits == Limits::LOOSEST));
    }

    #[test]
    fn a_class_that_finds_no_space_counts_as_the_tightest() {
        let mut classes = ClassesInUse::default();
        for ms in 0..2 * MAX_BESIDE {
            classes.record(Mono(0), Limits { transfer_sla_ms: ms as f64, ..Limits::LOOSEST });
        }
        assert_eq!(classes.0.len(), MAX_BESIDE + 1);
        assert!(classes.contains(Limits::TIGHTEST));
    }
}
