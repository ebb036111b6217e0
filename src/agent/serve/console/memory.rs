//! An agent's last hour, and its last minute of work.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::agent::clock::wall_ms;
use crate::console::{HISTORY_MS, Happening, Kind, Traffic};
use crate::model::{NodeName, PathId, PathState};

/// Things of one sort that are remembered at most: the oldest make room.
const MAX_KEPT: usize = 256;
/// Seconds of work that are looked back on.
const SECONDS: usize = 60;

#[derive(Default)]
pub(crate) struct Memory(Mutex<Kept>);

#[derive(Default)]
struct Kept {
    /// Of this host's paths; apart, so that one that flaps pushes out no restart.
    paths: VecDeque<Happening>,
    /// All else that has happened to this host.
    own: VecDeque<Happening>,
    /// What all members see alike, so that none is asked for it.
    shared: VecDeque<Happening>,
    /// As many as the health core has paths.
    since_ms: BTreeMap<PathId, u64>,
    engine_since_ms: Option<u64>,
    /// The totals at each of the last seconds.
    totals: VecDeque<Traffic>,
}

impl Memory {
    /// Something has happened to this host, which is `node`.
    pub(crate) fn note(&self, node: &NodeName, kind: Kind, text: String) {
        let mut kept = self.lock();
        let ts = wall_ms();
        if kind == Kind::Engine {
            kept.engine_since_ms = Some(ts);
        }
        push(&mut kept.own, Happening { ts, node: node.clone(), kind, text, path: None });
    }

    /// Something has happened that every member sees for itself.
    pub(crate) fn saw(&self, node: &NodeName, kind: Kind, text: String) {
        push(&mut self.lock().shared, Happening { ts: wall_ms(), node: node.clone(), kind, text, path: None });
    }

    pub(crate) fn transition(&self, ts: u64, path: &PathId, from: PathState, to: PathState) {
        let mut kept = self.lock();
        if !(from.is_degraded() && to.is_degraded() && kept.since_ms.contains_key(path)) {
            kept.since_ms.insert(path.clone(), ts);
        }
        let (node, text) = (path.source.clone(), format!("{path} is {to}"));
        push(&mut kept.paths, Happening { ts, node, kind: Kind::Path, text, path: Some((path.to_string(), from, to)) });
    }

    pub(crate) fn path_gone(&self, path: &PathId) {
        self.lock().since_ms.remove(path);
    }

    /// Since when a path is degraded, or else in its state.
    pub(crate) fn since_ms(&self, path: &PathId) -> Option<u64> {
        self.lock().since_ms.get(path).copied()
    }

    pub(crate) fn engine_since_ms(&self) -> Option<u64> {
        self.lock().engine_since_ms
    }

    /// What has happened to this host within the hour.
    pub(crate) fn own(&self, now_ms: u64) -> Vec<Happening> {
        let kept = self.lock();
        let all = kept.own.iter().rev().chain(kept.paths.iter().rev());
        all.filter(|one| now_ms.saturating_sub(one.ts) <= HISTORY_MS).cloned().collect()
    }

    pub(crate) fn shared(&self) -> Vec<Happening> {
        self.lock().shared.iter().cloned().collect()
    }

    /// A second has passed, and these are the totals.
    pub(super) fn second(&self, totals: Traffic) {
        let mut kept = self.lock();
        if kept.totals.len() >= SECONDS {
            kept.totals.pop_front();
        }
        kept.totals.push_back(totals);
    }

    /// What of these totals was counted within the last minute.
    pub(crate) fn last_minute(&self, totals: Traffic) -> Traffic {
        totals.with(self.lock().totals.front().copied().unwrap_or_default(), u64::saturating_sub)
    }

    fn lock(&self) -> MutexGuard<'_, Kept> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn push(kept: &mut VecDeque<Happening>, one: Happening) {
    if kept.len() >= MAX_KEPT {
        kept.pop_front();
    }
    kept.push_back(one);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_bad_since_it_first_was_and_its_flaps_push_out_nothing_else() {
        let (memory, path) = (Memory::default(), "p0>d0/r0/mock".parse::<PathId>().unwrap());
        memory.note(&path.source, Kind::Start, "p0 started".to_owned());
        let now = wall_ms();
        memory.transition(now, &path, PathState::Healthy, PathState::DegradedUsable);
        for step in 1..1_000 {
            memory.transition(now + step, &path, PathState::DegradedUsable, PathState::DegradedRestricted);
        }
        assert_eq!(memory.since_ms(&path), Some(now));
        assert_eq!((memory.own(now).len(), memory.own(now)[0].kind), (MAX_KEPT + 1, Kind::Start));
        assert_eq!(memory.own(now + HISTORY_MS + 1_000), []);
        memory.transition(now + 5_000, &path, PathState::DegradedRestricted, PathState::Restored);
        assert_eq!(memory.since_ms(&path), Some(now + 5_000));
    }

    #[test]
    fn what_was_counted_more_than_a_minute_ago_counts_no_more() {
        let (memory, totals) = (Memory::default(), |requests| Traffic { requests, ..Traffic::default() });
        (0..=100).for_each(|second| memory.second(totals(second * 7)));
        assert_eq!(memory.last_minute(totals(707)).requests, 60 * 7);
    }
}
