//! What happened to a fleet, according to its gateways' routing logs: outages of engines, missed targets, and the events
//! of the console's history. It needs no replay, so any build gives the same report.

mod misses;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use seam_engines::State;
use seam_journal::Header;
use seam_router::Input;
use seam_types::model::{NodeName, WorkloadName};
use serde::Serialize;

use super::{FileReport, RoutingEntry, RoutingLogs};
pub use misses::ClassTotal;

/// Gateways that see the same thing do so within this many milliseconds of each other.
const SAME_SIGHT_MS: u64 = 5_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum IncidentKind {
    /// An engine was dead, stuck or asleep, or its agent was gone.
    Outage,
    /// A class missed its targets.
    Misses,
    /// Agents found their paths to a host degraded.
    GrayPaths,
    /// A member had left the mesh, or was down.
    Absence,
    /// Something else happened at one moment, such as an order or the start of a gray path.
    Event,
}

/// One line of the report. Times are milliseconds since the Unix epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Incident {
    pub kind: IncidentKind,
    /// The engine, the host or the class; empty for an event.
    pub subject: String,
    pub from_ms: u64,
    pub to_ms: u64,
    /// It had not ended when the logs did.
    pub is_ongoing: bool,
    pub text: String,
    /// The gateways or agents that have seen it.
    #[serde(skip)]
    pub observers: BTreeSet<NodeName>,
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct PostMortem {
    /// The first and the last time that the logs cover within the range; `None` if they cover none of it.
    pub covered_ms: Option<(u64, u64)>,
    /// In the order in which they began.
    pub incidents: Vec<Incident>,
    pub classes: BTreeMap<WorkloadName, ClassTotal>,
    /// How far each file could be read.
    #[serde(skip)]
    pub files: Vec<FileReport>,
}

/// The state of the engines at one gateway, while its log is read.
#[derive(Default)]
struct Outages {
    gateway: Option<NodeName>,
    /// What is wrong with each engine that is out, and since when.
    ongoing: BTreeMap<NodeName, (&'static str, u64)>,
    /// The host of each engine that an agent reports.
    hosts: BTreeMap<NodeName, NodeName>,
    last_ms: u64,
    all: Vec<Incident>,
}

impl Outages {
    fn follow(&mut self, input: Input) {
        match input {
            Input::Status(update) => {
                self.set_state(&update.name, update.status.state);
                if let Some(host) = update.agent {
                    self.hosts.insert(update.name, host);
                }
            }
            Input::EngineRemoved(engine) => self.end(&engine, false),
            Input::AgentGone(host) => {
                for engine in self.take_engines_of(&host) {
                    self.ongoing.entry(engine).or_insert(("without a live agent", self.last_ms));
                }
            }
            Input::AgentLeft(host) => {
                for engine in self.take_engines_of(&host) {
                    self.end(&engine, false);
                }
            }
            _ => {}
        }
    }

    fn take_engines_of(&mut self, host: &NodeName) -> Vec<NodeName> {
        let engines = self.hosts.iter().filter(|(_, own)| *own == host).map(|(engine, _)| engine.clone()).collect();
        self.hosts.retain(|_, own| own != host);
        engines
    }

    fn set_state(&mut self, engine: &NodeName, state: State) {
        if self.ongoing.get(engine).is_some_and(|(known, _)| *known != state.as_str()) {
            self.end(engine, false);
        }
        if state.is_down() {
            self.ongoing.entry(engine.clone()).or_insert((state.as_str(), self.last_ms));
        }
    }

    fn end(&mut self, engine: &NodeName, is_ongoing: bool) {
        if let Some((trouble, from_ms)) = self.ongoing.remove(engine) {
            self.all.push(Incident {
                kind: IncidentKind::Outage,
                subject: engine.to_string(),
                from_ms,
                to_ms: self.last_ms,
                is_ongoing,
                text: format!("the engine {engine} was {trouble}"),
                observers: self.gateway.iter().cloned().collect(),
            });
        }
    }

    fn end_log(&mut self) {
        self.hosts.clear();
        while let Some(engine) = self.ongoing.keys().next().cloned() {
            self.end(&engine, true);
        }
    }
}

impl PostMortem {
    /// Reads the logs, and keeps what overlaps `range`. A request counts at the time of its arrival.
    #[must_use]
    pub fn of(logs: &RoutingLogs, range: &RangeInclusive<u64>) -> Self {
        let mut report = Self::default();
        let mut outages = Outages::default();
        let mut incidents = Vec::new();
        let files = logs.read(|file, entry| match entry {
            RoutingEntry::Snapshot { .. } if !file.follows_previous => {
                outages.end_log();
                let Header { node, segment, opened, .. } = file.header;
                outages.gateway = Some(node.clone());
                if *segment == 0 {
                    incidents.push(Incident::event(node, opened.wall_ms, format!("the gateway {node} started")));
                }
            }
            RoutingEntry::Snapshot { .. } | RoutingEntry::Response { .. } => {}
            RoutingEntry::Step { now, input, .. } => {
                outages.last_ms = now.wall_ms;
                if range.contains(&now.wall_ms) {
                    report.cover((now.wall_ms, now.wall_ms));
                }
                outages.follow(input);
            }
            RoutingEntry::Event { ts, text } => incidents.push(Incident::event(&file.header.node, ts, text)),
            RoutingEntry::Request { record, target_share } if range.contains(&record.ts) => {
                report.classes.entry(record.workload.clone()).or_default().add(&record, target_share);
            }
            RoutingEntry::Request { .. } => {}
        });
        outages.end_log();
        incidents.append(&mut outages.all);
        for (name, class) in &report.classes {
            // An interval may begin before the logs do, or end after them.
            let (first_ms, last_ms) = report.covered_ms.unwrap_or((0, u64::MAX));
            for mut misses in class.incidents(name) {
                misses.from_ms = misses.from_ms.clamp(first_ms, last_ms);
                misses.to_ms = misses.to_ms.clamp(first_ms, last_ms);
                incidents.push(misses);
            }
        }
        incidents.retain(|it| it.from_ms <= *range.end() && it.to_ms >= *range.start());
        Self { incidents: merged(incidents), files, ..report }
    }

    /// Adds the incidents from other journals, which cover the given times.
    pub(crate) fn add(&mut self, covered_ms: (u64, u64), mut incidents: Vec<Incident>) {
        self.cover(covered_ms);
        incidents.append(&mut self.incidents);
        self.incidents = merged(incidents);
    }

    fn cover(&mut self, (from_ms, to_ms): (u64, u64)) {
        let (first, last) = self.covered_ms.unwrap_or((from_ms, to_ms));
        self.covered_ms = Some((first.min(from_ms), last.max(to_ms)));
    }
}

impl Incident {
    pub(crate) fn event(observer: &NodeName, ts: u64, text: String) -> Self {
        let kind = IncidentKind::Event;
        let observers = [observer.clone()].into();
        Self { kind, subject: String::new(), from_ms: ts, to_ms: ts, is_ongoing: false, text, observers }
    }

    /// Whether `later`, which has the same text, is another sight of this incident. An observer that has seen the
    /// incident end, and then sees it again, has seen two.
    fn is_same_as(&self, later: &Self) -> bool {
        let is_near = later.from_ms <= if self.is_ongoing { self.to_ms } else { self.from_ms } + SAME_SIGHT_MS;
        later.from_ms < self.to_ms || is_near && (self.is_ongoing || self.observers.is_disjoint(&later.observers))
    }
}

/// Sorts the incidents by time, and makes one of those that several observers have seen.
fn merged(mut incidents: Vec<Incident>) -> Vec<Incident> {
    incidents.sort_by_key(|it| it.from_ms);
    let mut all = Vec::<Incident>::new();
    let mut newest = BTreeMap::<String, usize>::new();
    for mut incident in incidents {
        match newest.get(&incident.text).and_then(|index| all.get_mut(*index)) {
            Some(known) if known.is_same_as(&incident) => {
                known.observers.append(&mut incident.observers);
                if incident.kind != IncidentKind::Event && incident.to_ms > known.to_ms {
                    known.to_ms = incident.to_ms;
                    known.is_ongoing = incident.is_ongoing;
                }
            }
            _ => {
                newest.insert(incident.text.clone(), all.len());
                all.push(incident);
            }
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drain((gateway, ts): (&str, u64)) -> Incident {
        Incident::event(&gateway.parse().unwrap(), ts, "drain d1".to_owned())
    }

    #[test]
    fn what_a_gateway_sees_twice_in_a_row_is_reported_twice() {
        let mut incidents = Vec::from([("g0", 40_000), ("g1", 40_200), ("g0", 42_000), ("g1", 42_200)].map(drain));
        for (gateway, lag_ms) in [("g0", 0), ("g1", 400)] {
            let mut outages = Outages { gateway: gateway.parse().ok(), ..Outages::default() };
            for (ms, state) in [(10_000, State::Dead), (11_000, State::Up), (13_000, State::Dead), (30_000, State::Up)]
            {
                outages.last_ms = ms + lag_ms;
                outages.set_state(&"d1".parse().unwrap(), state);
            }
            incidents.append(&mut outages.all);
        }
        // Adding the agents' incidents merges the list a second time.
        let times = Vec::from_iter(merged(merged(incidents)).iter().map(|it| (it.from_ms, it.to_ms)));
        assert_eq!(times, [(10_000, 11_400), (13_000, 30_400), (40_000, 40_000), (42_000, 42_000)]);
    }

    #[test]
    fn what_two_gateways_have_seen_is_reported_once() {
        let mut outages = Outages::default();
        let engine = "d1".parse().unwrap();
        for (ms, state) in [(0, State::Up), (10_000, State::Dead), (11_000, State::Dead), (30_000, State::Up)] {
            outages.last_ms = ms;
            outages.set_state(&engine, state);
        }
        outages.last_ms = 10_400;
        outages.set_state(&engine, State::Dead);
        outages.last_ms = 20_000;
        outages.end_log();
        let drains = [("g0", 12_000), ("g1", 12_300), ("g0", 90_000)].map(drain);
        let all = merged(outages.all.into_iter().chain(drains).collect());
        let lines = Vec::from_iter(all.iter().map(|it| (it.from_ms, it.to_ms, it.is_ongoing, it.text.as_str())));
        let expected = [
            (10_000, 30_000, false, "the engine d1 was dead"),
            (12_000, 12_000, false, "drain d1"),
            (90_000, 90_000, false, "drain d1"),
        ];
        assert_eq!(lines, expected);
    }

    #[test]
    fn a_host_that_dies_with_its_agent_is_an_outage_and_one_that_leaves_is_none() {
        let [d0, d1] = ["d0", "d1"].map(|name| name.parse::<NodeName>().unwrap());
        let hosts = [(d0.clone(), d0.clone()), (d1.clone(), d1.clone())].into();
        let mut outages = Outages { hosts, ..Outages::default() };
        for input in [Input::AgentLeft(d0.clone()), Input::AgentGone(d0), Input::AgentGone(d1)] {
            outages.follow(input);
        }
        outages.end_log();
        assert_eq!(Vec::from_iter(outages.all.iter().map(|it| &it.text)), ["the engine d1 was without a live agent"]);
    }
}
