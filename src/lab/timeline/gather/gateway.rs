//! Collects the KV paths that gateways chose, and their states, from routing logs.

use std::collections::{BTreeMap, BTreeSet};

use seam_cores::policy::record::DecisionRecord;
use seam_router::{Fleet, Input, Router, Trace};
use seam_types::core::Now;
use seam_types::model::{NodeName, Outcome};

use crate::replay::routing::playback::{Event, FirstPath, Playback, RankPath, Request};
use crate::replay::routing::{FileReport, PostMortem, RoutingEntry, RoutingLogs};
use crate::timeline::Timeline;
use crate::timeline::facts::{Decision, Ended, Facts, Transfer};

/// Adds routing logs to a timeline. Call this after all journals have been added. Returns a report on each file, and
/// the number of requests that are left out because this build's router diverged from the recorded decisions.
pub fn feed_timeline(timeline: &mut Timeline, logs: &RoutingLogs) -> (Vec<FileReport>, u64) {
    let facts = &mut timeline.facts;
    facts.incidents = PostMortem::of(logs, &(facts.requested.from..=facts.requested.to)).incidents;
    let agents = facts.lanes.iter().map(|lane| lane.observer.clone()).collect();
    let mut lanes = Lanes { facts, agents, paths: BTreeMap::new(), incarnation: 0, at: 0 };
    let mut playback = Playback::default();
    let files = logs.read(|file, entry| {
        let is_tick = matches!(entry, RoutingEntry::Step { input: Input::Tick, .. });
        let has_arrived = matches!(entry, RoutingEntry::Step { input: Input::FirstByte(_), .. });
        match &entry {
            RoutingEntry::Snapshot { .. } => lanes.facts.start_segment(file.header),
            RoutingEntry::Step { now, .. } => lanes.advance_to(*now),
            RoutingEntry::Response { .. } | RoutingEntry::Request { .. } | RoutingEntry::Event { .. } => {}
        }
        match (playback.follow(file, entry), playback.router()) {
            (Some(Event::Interrupted), _) => lanes.forget(),
            (Some(Event::Routed(request, Some(first), trace)), Some(router)) => {
                lanes.add_transfer(&request, &first, has_arrived && trace.attempts.len() == 1);
                lanes.add(router, &request, first, &trace)
            }
            (Some(Event::Routed(request, None, trace)), Some(router)) => {
                lanes.add_records(&request.records(router, &request.class, request.id.input, &trace))
            }
            (Some(Event::Followed(request, number, trace)), Some(router)) => {
                lanes.add_records(&request.records(router, &request.class, number, &trace))
            }
            (_, Some(router)) if is_tick => lanes.update(router.fleet()),
            _ => {}
        }
    });
    (files, playback.not_reproduced)
}

/// The lanes of one incarnation of a gateway. A path gets a lane when the first request uses it.
struct Lanes<'a> {
    facts: &'a mut Facts,
    /// The agents whose journals are already in the timeline, and so already show their decisions.
    agents: BTreeSet<NodeName>,
    /// The KV path of each lane, keyed by lane index.
    paths: BTreeMap<usize, RankPath>,
    incarnation: usize,
    /// The time of the latest step read from the routing log. The incarnation's own clock cannot be used for this,
    /// because journals are added first, and so that clock is already at the end of the journal.
    at: u64,
}

impl Lanes<'_> {
    fn advance_to(&mut self, now: Now) {
        let Some(incarnation) = self.facts.current else { return };
        self.incarnation = incarnation;
        self.at = self.time_of(now);
        self.facts.cover(self.at);
        if let Some(incarnation) = self.facts.incarnations.get_mut(incarnation) {
            incarnation.last = incarnation.last.max(self.at);
        }
    }

    fn time_of(&self, now: Now) -> u64 {
        self.facts.incarnations.get(self.incarnation).map_or(now.wall_ms, |it| it.axis.at_ms(now.mono))
    }

    fn forget(&mut self) {
        for lane in std::mem::take(&mut self.paths).into_keys() {
            self.facts.change(lane, self.incarnation, self.at, None);
        }
    }

    fn update(&mut self, fleet: &Fleet) {
        for (lane, path) in &self.paths {
            // Nothing is known about the path to an engine that is down.
            let is_up =
                [path.from, path.to].iter().all(|end| fleet.engines.by_id(end.engine).is_some_and(|it| it.is_up()));
            let state = if is_up { path.health(fleet).map(|health| health.state) } else { None };
            self.facts.change(*lane, self.incarnation, self.at, state);
        }
    }

    fn add_records(&mut self, records: &[DecisionRecord]) {
        records.iter().for_each(|record| self.facts.decided(self.incarnation, self.at, record));
    }

    /// Adds a request's first KV transfer. This is called when the response begins, or when the request ends without a
    /// response.
    fn add_transfer(&mut self, request: &Request, first: &FirstPath, has_arrived: bool) {
        let Some(lane) = self.facts.lane(&request.id.node, &first.path.name, self.incarnation) else { return };
        let from = self.time_of(first.at);
        let end = if has_arrived { Ended::Delivered } else { Ended::Unknown };
        let is_kept = self.facts.is_requested(from) && self.facts.reserve_event();
        if let Some(lane) = self.facts.lanes.get_mut(lane) {
            lane.name = first.path.label();
            if is_kept {
                lane.transfers.push(Transfer { from, to: self.at.max(from), end });
            }
        }
    }

    fn add(&mut self, router: &Router, request: &Request, first: FirstPath, trace: &Trace) {
        let records = request.records(router, &request.class, request.id.input, trace);
        self.add_records(records.get(1..).unwrap_or_default());
        let Some(lane) = self.facts.lane(&request.id.node, &first.path.name, self.incarnation) else { return };
        let state = first.path.health(router.fleet()).map(|health| health.state);
        let outcome = match records.first() {
            Some(record) => record.outcome,
            None if state.is_some_and(|state| state.is_degraded()) => Outcome::AdmittedDespiteDegradation,
            None => Outcome::Admitted,
        };
        self.facts.change(lane, self.incarnation, self.at, state);
        self.paths.insert(lane, first.path);
        // Skip the decision if an agent made it and that agent's journal already shows it. The gateway's lane for the
        // path is still needed, because the agent's lanes show only the states that the agent's probes measured.
        let is_in_journal = first.prefill.engine.agent.as_ref().is_some_and(|agent| self.agents.contains(agent));
        if first.is_placed && is_in_journal && records.is_empty() {
            return;
        }
        let at = self.time_of(first.at);
        if self.facts.is_requested(at)
            && self.facts.reserve_event()
            && let Some(lane) = self.facts.lanes.get_mut(lane)
        {
            let strict = request.limits.is_strict();
            let class = request.class.name.clone();
            lane.decisions.push(Decision { at, strict, outcome, class, request: request.name.parse().ok() });
        }
    }
}
