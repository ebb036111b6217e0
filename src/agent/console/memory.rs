//! An agent's events of the last hour, and its traffic counters of the last minute.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::agent::clock::wall_ms;
use crate::base::model::{NodeName, PathId, PathState};
use crate::cores::console::{HISTORY_MS, Happening, Kind, Traffic};

/// Maximum number of events per list; the oldest are evicted.
const MAX_KEPT: usize = 256;
/// The length of the traffic window, in seconds.
const SECONDS: usize = 60;

#[derive(Default)]
pub(crate) struct Memory(Mutex<Kept>);

#[derive(Default)]
struct Kept {
    /// This host's path events, kept separately so that a flapping path cannot evict a restart.
    paths: VecDeque<Happening>,
    /// This host's other events.
    own: VecDeque<Happening>,
    /// Events that every member observes itself, which reports therefore omit.
    shared: VecDeque<Happening>,
    /// Bounded by the number of paths in the health core.
    since_ms: BTreeMap<PathId, u64>,
    engine_since_ms: Option<u64>,
    /// The totals at each of the last seconds.
    totals: VecDeque<Traffic>,
}

impl Memory {
    /// Records an event of this host, `node`.
    pub(crate) fn note(&self, node: &NodeName, kind: Kind, text: String) {
        let mut kept = self.lock();
        let ts = wall_ms();
        if kind == Kind::Engine {
            kept.engine_since_ms = Some(ts);
        }
        push(&mut kept.own, Happening { ts, node: node.clone(), kind, text, path: None });
    }

    /// Records an event that every member observes itself.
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

    /// The start of a path's degradation, or else of its current state.
    pub(crate) fn since_ms(&self, path: &PathId) -> Option<u64> {
        self.lock().since_ms.get(path).copied()
    }

    pub(crate) fn engine_since_ms(&self) -> Option<u64> {
        self.lock().engine_since_ms
    }

    /// This host's events of the last hour.
    pub(crate) fn own(&self, now_ms: u64) -> Vec<Happening> {
        let kept = self.lock();
        let all = kept.own.iter().rev().chain(kept.paths.iter().rev());
        all.filter(|one| now_ms.saturating_sub(one.ts) <= HISTORY_MS).cloned().collect()
    }

    pub(crate) fn shared(&self) -> Vec<Happening> {
        self.lock().shared.iter().cloned().collect()
    }

    /// Records the totals. Called once a second.
    pub(super) fn second(&self, totals: Traffic) {
        let mut kept = self.lock();
        if kept.totals.len() >= SECONDS {
            kept.totals.pop_front();
        }
        kept.totals.push_back(totals);
    }

    /// The part of `totals` counted in the last minute.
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
    fn a_flapping_path_keeps_its_start_time_and_evicts_no_other_events() {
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
    fn traffic_older_than_a_minute_is_not_counted() {
        let (memory, totals) = (Memory::default(), |requests| Traffic { requests, ..Traffic::default() });
        (0..=100).for_each(|second| memory.second(totals(second * 7)));
        assert_eq!(memory.last_minute(totals(707)).requests, 60 * 7);
    }
}
