//! An agent's events of the last hour, and its traffic counters of the last minute.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use seam_engines::State;
use seam_findings::{HISTORY_MS, Happening, Kind, Traffic};
use seam_types::model::{NodeName, PathId, PathState};

use crate::clock::wall_ms;

/// Maximum number of events per list; the oldest are evicted.
const MAX_EVENTS: usize = 256;
/// The length of the traffic window, in seconds.
const SECONDS: usize = 60;

#[derive(Default)]
pub struct History {
    events: Mutex<Events>,
    journal: OnceLock<Journal>,
}

/// Writes an event to the routing log.
type Journal = Box<dyn Fn(&Happening) + Send + Sync>;

#[derive(Default)]
struct Events {
    /// This host's path events. They have their own queue, so that a flapping path cannot push out other events, such
    /// as a restart.
    paths: VecDeque<Happening>,
    /// This host's other events.
    own: VecDeque<Happening>,
    /// Events that every member observes for itself. They are therefore left out of this host's reports.
    shared: VecDeque<Happening>,
    /// The time at which each path entered its current state. A change from one degraded state to another keeps the
    /// earlier time. The map has at most one entry for each path in the health core.
    since_ms: BTreeMap<PathId, u64>,
    engine_since_ms: Option<u64>,
    /// The traffic totals, sampled once a second over the last minute.
    totals: VecDeque<Traffic>,
}

impl History {
    /// From now on, passes events to `journal`, except those that a journal has in another form: the start, and the
    /// states of engines and of agents' paths.
    pub(crate) fn copy_to(&self, journal: impl Fn(&Happening) + Send + Sync + 'static) {
        _ = self.journal.set(Box::new(journal));
    }

    /// Records an event of this host, `node`.
    pub fn record(&self, node: &NodeName, kind: Kind, text: String) {
        let event = Happening { ts: wall_ms(), node: node.clone(), kind, text, path: None };
        match kind {
            Kind::Engine => self.lock().engine_since_ms = Some(event.ts),
            Kind::Start => {}
            _ => self.copy(&event),
        }
        push(&mut self.lock().own, event);
    }

    /// Records an event that every member observes itself.
    pub(crate) fn record_shared(&self, node: &NodeName, kind: Kind, text: String) {
        let event = Happening { ts: wall_ms(), node: node.clone(), kind, text, path: None };
        self.copy(&event);
        push(&mut self.lock().shared, event);
    }

    /// Records the new state of an engine that the gateway polls.
    pub(crate) fn record_engine_state(&self, engine: &NodeName, state: State) {
        let text = format!("{engine}: engine {}", state.as_str());
        let event = Happening { ts: wall_ms(), node: engine.clone(), kind: Kind::Engine, text, path: None };
        push(&mut self.lock().shared, event);
    }

    fn copy(&self, event: &Happening) {
        if let Some(journal) = self.journal.get() {
            journal(event);
        }
    }

    pub(crate) fn record_transition(&self, ts: u64, path: &PathId, from: PathState, to: PathState) {
        let mut events = self.lock();
        if !(from.is_degraded() && to.is_degraded() && events.since_ms.contains_key(path)) {
            events.since_ms.insert(path.clone(), ts);
        }
        let node = path.source.clone();
        let text = format!("{path} is {to}");
        push(
            &mut events.paths,
            Happening { ts, node, kind: Kind::Path, text, path: Some((path.to_string(), from, to)) },
        );
    }

    pub(crate) fn forget_path(&self, path: &PathId) {
        self.lock().since_ms.remove(path);
    }

    /// The time at which the path entered its current state. A change from one degraded state to another keeps the
    /// earlier time.
    pub fn since_ms(&self, path: &PathId) -> Option<u64> {
        self.lock().since_ms.get(path).copied()
    }

    pub(crate) fn engine_since_ms(&self) -> Option<u64> {
        self.lock().engine_since_ms
    }

    /// This host's events of the last hour.
    pub fn own(&self, now_ms: u64) -> Vec<Happening> {
        let events = self.lock();
        let all = events.own.iter().rev().chain(events.paths.iter().rev());
        all.filter(|event| now_ms.saturating_sub(event.ts) <= HISTORY_MS).cloned().collect()
    }

    pub fn shared(&self) -> Vec<Happening> {
        self.lock().shared.iter().cloned().collect()
    }

    /// Records the totals. Called once a second.
    pub(super) fn sample_traffic(&self, totals: Traffic) {
        let mut events = self.lock();
        if events.totals.len() >= SECONDS {
            events.totals.pop_front();
        }
        events.totals.push_back(totals);
    }

    /// The part of `totals` counted in the last minute.
    pub(crate) fn last_minute(&self, totals: Traffic) -> Traffic {
        totals.with(self.lock().totals.front().copied().unwrap_or_default(), u64::saturating_sub)
    }

    fn lock(&self) -> MutexGuard<'_, Events> {
        self.events.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn push(events: &mut VecDeque<Happening>, event: Happening) {
    if events.len() >= MAX_EVENTS {
        events.pop_front();
    }
    events.push_back(event);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flapping_path_keeps_its_start_time_and_evicts_no_other_events() {
        let history = History::default();
        let path = "p0>d0/r0/mock".parse::<PathId>().unwrap();
        history.record(&path.source, Kind::Start, "p0 started".to_owned());
        let now = wall_ms();
        history.record_transition(now, &path, PathState::Healthy, PathState::DegradedUsable);
        for step in 1..1_000 {
            history.record_transition(now + step, &path, PathState::DegradedUsable, PathState::DegradedRestricted);
        }
        assert_eq!(history.since_ms(&path), Some(now));
        assert_eq!((history.own(now).len(), history.own(now)[0].kind), (MAX_EVENTS + 1, Kind::Start));
        assert_eq!(history.own(now + HISTORY_MS + 1_000), []);
        history.record_transition(now + 5_000, &path, PathState::DegradedRestricted, PathState::Restored);
        assert_eq!(history.since_ms(&path), Some(now + 5_000));
    }

    #[test]
    fn traffic_older_than_a_minute_is_not_counted() {
        let history = History::default();
        let totals = |requests| Traffic { requests, ..Traffic::default() };
        (0..=100).for_each(|second| history.sample_traffic(totals(second * 7)));
        assert_eq!(history.last_minute(totals(707)).requests, 60 * 7);
    }
}
