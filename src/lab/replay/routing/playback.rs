//! Replays a router's recorded inputs, to reconstruct what it knew about the KV paths at each of its choices.
//!
//! If a replayed decision differs from the recorded one, playback stops until the next snapshot. The inputs after that
//! decision would describe transfers on paths that the replayed router did not choose.

use std::collections::BTreeMap;
use std::sync::Arc;

use seam_cores::policy::limits::Limits;
use seam_cores::policy::record::DecisionRecord;
use seam_engines::connector::Connector;
use seam_router::{
    Decision, EndpointId, Fleet, Input, Output, RequestProfile, Router, Step, Target, Trace, engine_path,
};
use seam_types::core::{Core as _, Now};
use seam_types::model::{DecisionId, PathHealth, PathId, Workload};

use super::{LogFile, RoutingEntry, Snapshot};
use crate::replay::class_changes::class_with;

/// A KV path between two ranks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RankPath {
    pub(crate) from: EndpointId,
    pub(crate) to: EndpointId,
    pub(crate) name: PathId,
    pub(crate) connector: Connector,
}

/// A client's original request, as opposed to a hedged copy or a continuation.
#[derive(Debug)]
pub(crate) struct Request {
    /// Identifies the gateway, and the request's number on that gateway.
    pub(crate) id: DecisionId,
    pub(crate) name: String,
    pub(crate) arrival: Now,
    pub(crate) class: Workload,
    pub(crate) limits: Limits,
    pub(crate) demand: RequestProfile,
}

/// The first path that a request was given.
#[derive(Clone, Debug)]
pub(crate) struct FirstPath {
    pub(crate) at: Now,
    pub(crate) path: RankPath,
    pub(crate) prefill: Target,
    /// Whether the prefill host's agent chose the path, instead of the gateway.
    pub(crate) is_placed: bool,
}

pub(crate) enum Event {
    /// A request has been given its first path.
    Split(Arc<Request>, RankPath),
    /// The first byte of a request's response has arrived, or the request has ended without one.
    Routed(Arc<Request>, Option<FirstPath>, Trace),
    /// Like `Routed`, but for a hedged copy or a continuation of the given request. The `u64` is the request number of
    /// that copy or continuation.
    Followed(Arc<Request>, u64, Trace),
    /// Playback has stopped or restarted, so all earlier state about paths and requests in flight is invalid.
    Interrupted,
}

#[derive(Default)]
pub(crate) struct Playback {
    router: Option<Box<Router>>,
    /// The client requests that are still being routed, by number, each with its first path. The router's own limit on
    /// requests bounds this map.
    in_flight: BTreeMap<u64, (Arc<Request>, Option<FirstPath>)>,
    /// Maps the number of each unfinished request, copy or continuation to the original client request. The router's
    /// limit bounds this map too.
    origins: BTreeMap<u64, Arc<Request>>,
    /// The number of client requests that the gateway itself rejected with an error.
    pub(crate) rejected: u64,
    /// The number of requests that could not be replayed because a decision differed from the recording.
    pub(crate) not_reproduced: u64,
}

impl RankPath {
    /// The path's display name, which ends with the KV connector that the engines really use.
    pub(crate) fn label(&self) -> String {
        self.name.with_connector(&self.connector.name())
    }

    /// The path's health as the gateway measured it; `None` if it has no measurements.
    pub(crate) fn health(&self, fleet: &Fleet) -> Option<PathHealth> {
        Some(fleet.path_health(self.from, self.to)).filter(|it| it.sample_count > 0 || it.state.is_degraded())
    }

    /// Returns the KV path that `step` uses, or `None` if the step does not send a decode leg.
    pub(super) fn of(step: &Step) -> Option<Self> {
        let (Step::Decode { prefill, decode, .. } | Step::Concurrent { prefill, decode, .. }) = step else {
            return None;
        };
        let name = engine_path(&prefill.into(), &decode.into());
        Some(Self { from: prefill.endpoint, to: decode.endpoint, name, connector: prefill.engine.pairing.connector })
    }
}

impl Request {
    /// Builds the decision records for the routing choices in `trace`, which were made for a request of class `class`.
    /// `number` is this request's number or, if `trace` belongs to a copy of this request, the copy's number.
    pub(crate) fn records(&self, router: &Router, class: &Workload, number: u64, trace: &Trace) -> Vec<DecisionRecord> {
        let id = |index| DecisionId::of_gateway(self.id.node.clone(), self.id.generation, number, index);
        let choices = trace.choices.iter().enumerate();
        choices.map(|(index, choice)| choice.record(id(index), class, router.thresholds())).collect()
    }
}

impl Playback {
    /// The router after the last entry; `None` while its state is unknown.
    pub(crate) fn router(&self) -> Option<&Router> {
        self.router.as_deref()
    }

    pub(crate) fn follow(&mut self, file: LogFile<'_>, entry: RoutingEntry<Snapshot>) -> Option<Event> {
        match entry {
            RoutingEntry::Snapshot { lost: 0, .. } if file.follows_previous && self.router.is_some() => None,
            RoutingEntry::Snapshot { router, config, .. } => {
                self.router = Some(router.into_router(config));
                self.in_flight.clear();
                self.origins.clear();
                Some(Event::Interrupted)
            }
            RoutingEntry::Step { now, input, decision } => {
                if let Some(request) = arrival(file, now, &input) {
                    let request = Arc::new(request);
                    self.origins.insert(request.id.input, Arc::clone(&request));
                    self.in_flight.insert(request.id.input, (request, None));
                }
                let mut ended = None;
                match input {
                    Input::Copy { request, origin, .. }
                    | Input::Hedge { request, origin, .. }
                    | Input::Continue { request, origin, .. } => {
                        self.origins.extend(self.origins.get(&origin).map(|it| (request, Arc::clone(it))));
                    }
                    Input::End(request) | Input::Cancel(request) => ended = Some(request),
                    _ => {}
                }
                let event = self.step(now, input, decision);
                if let Some(request) = ended {
                    self.origins.remove(&request);
                }
                event
            }
            RoutingEntry::Response { .. } | RoutingEntry::Request { .. } | RoutingEntry::Event { .. } => None,
        }
    }

    fn step(&mut self, now: Now, input: Input, recorded: Option<Decision>) -> Option<Event> {
        let output = self.router.as_mut().and_then(|router| step(router, now, input));
        if self.router.is_none() || output.as_ref().and_then(Decision::of) != recorded {
            self.not_reproduced += self.in_flight.values().filter(|(_, path)| path.is_none()).count() as u64;
            self.in_flight.clear();
            self.origins.clear();
            return self.router.take().map(|_| Event::Interrupted);
        }
        match output? {
            Output::Step { request, step: Step::Reject(_), .. } => {
                self.rejected += u64::from(self.in_flight.contains_key(&request));
                None
            }
            Output::Step { request, step, .. } => {
                let (request, first) = self.in_flight.get_mut(&request).filter(|(_, first)| first.is_none())?;
                let path = RankPath::of(&step)?;
                if let Step::Decode { prefill, is_placed, .. } | Step::Concurrent { prefill, is_placed, .. } = step {
                    *first = Some(FirstPath { at: now, path: path.clone(), prefill, is_placed });
                }
                Some(Event::Split(Arc::clone(request), path))
            }
            Output::Routed(number, trace) => match self.in_flight.remove(&number) {
                Some((request, first)) => Some(Event::Routed(request, first, trace)),
                None => self.origins.get(&number).map(|origin| Event::Followed(Arc::clone(origin), number, trace)),
            },
            Output::Reviewed(..) => None,
        }
    }
}

/// Gives a router one input. It has at most one output.
pub(super) fn step(router: &mut Router, now: Now, input: Input) -> Option<Output> {
    let mut outputs = Vec::new();
    router.step(now, input, &mut outputs);
    outputs.pop()
}

fn arrival(LogFile { header, .. }: LogFile<'_>, now: Now, input: &Input) -> Option<Request> {
    let Input::Begin { request, name, demand, class, workload, limits, .. } = input else { return None };
    // If the input has only the class's priority, use that priority's default limits.
    let limits = limits.unwrap_or_else(|| class.default_limits());
    let kind = if limits.is_strict() { "strict" } else { "tolerant" };
    let class = class_with(workload.clone().or_else(|| kind.parse().ok())?, limits);
    let id = DecisionId { node: header.node.clone(), generation: header.generation, input: *request };
    Some(Request { id, name: name.clone(), arrival: now, class, limits, demand: demand.clone() })
}
