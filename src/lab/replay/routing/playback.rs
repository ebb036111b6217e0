//! Runs a recorded router again, to learn what it knew of the KV paths at each of its choices.
//!
//! After a decision that differs from the recorded one, the inputs would describe transfers on other paths. So the
//! playback stops there, until the next snapshot.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{LogFile, RoutingEntry, Snapshot};
use crate::base::core::{Core as _, Now};
use crate::base::model::{DecisionId, Mode, OnNoAdmissible, PathHealth, PathId, Workload, WorkloadName};
use crate::cores::policy::limits::Limits;
use crate::cores::policy::record::DecisionRecord;
use crate::cores::routing::{
    Decision, EndpointId, Fleet, Input, Output, RequestProfile, Router, Step, Target, Trace, engine_path,
};
use crate::engines::connector::Connector;

/// A KV path between two ranks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RankPath {
    pub(crate) from: EndpointId,
    pub(crate) to: EndpointId,
    pub(crate) name: PathId,
    pub(crate) connector: Connector,
}

/// A client's request. Copies and continuations are left out.
#[derive(Debug)]
pub(crate) struct Request {
    /// Its gateway and its number there.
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
    /// The agent of the prefill host chose it.
    pub(crate) is_placed: bool,
}

pub(crate) enum Event {
    /// A request has been given its first path.
    Split(Arc<Request>, RankPath),
    /// A request has had its first byte, or has ended without one.
    Routed(Arc<Request>, Option<FirstPath>, Trace),
    /// The same for a copy or a continuation of this request, with its own number.
    Followed(Arc<Request>, u64, Trace),
    /// What was known of the paths and the requests in flight is no longer valid.
    Interrupted,
}

#[derive(Default)]
pub(crate) struct Playback {
    router: Option<Box<Router>>,
    /// Bounded like the router's own requests.
    in_flight: BTreeMap<u64, (Arc<Request>, Option<FirstPath>)>,
    /// The client's request for each request, copy and continuation that has not ended. It is bounded likewise.
    origins: BTreeMap<u64, Arc<Request>>,
    /// The clients' requests that the gateway has answered with an error of its own.
    pub(crate) rejected: u64,
    /// The requests that were lost to a decision that differs.
    pub(crate) not_reproduced: u64,
}

impl RankPath {
    /// The path's name for people, which ends with the real connector.
    pub(crate) fn label(&self) -> String {
        self.name.with_connector(&self.connector.name())
    }

    /// The gateway's figures; `None` if the path is not measured.
    pub(crate) fn health(&self, fleet: &Fleet) -> Option<PathHealth> {
        Some(fleet.path_health(self.from, self.to)).filter(|it| it.sample_count > 0 || it.state.is_degraded())
    }

    /// The path of a step that sends a decode leg.
    pub(super) fn of(step: &Step) -> Option<Self> {
        let (Step::Decode { prefill, decode, .. } | Step::Concurrent { prefill, decode, .. }) = step else {
            return None;
        };
        let name = engine_path(&prefill.into(), &decode.into());
        Some(Self { from: prefill.endpoint, to: decode.endpoint, name, connector: prefill.engine.pairing.connector })
    }
}

impl Request {
    /// The decision records of a trace, whose class was `class`. `number` is that of this request, or of its copy.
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
            RoutingEntry::Response { .. } => None,
        }
    }

    fn step(&mut self, now: Now, input: Input, recorded: Option<Decision>) -> Option<Event> {
        let mut outputs = Vec::new();
        if let Some(router) = &mut self.router {
            router.step(now, input, &mut outputs);
        }
        let output = outputs.pop();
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

fn arrival(LogFile { header, .. }: LogFile<'_>, now: Now, input: &Input) -> Option<Request> {
    let Input::Begin { request, name, demand, class, workload, limits, .. } = input else { return None };
    // Logs up to Seam 0.6 have only a class's priority.
    let limits = limits.unwrap_or_else(|| class.default_limits());
    let kind = if limits.is_strict() { "strict" } else { "tolerant" };
    let class = class_with(workload.clone().or_else(|| kind.parse().ok())?, limits);
    let id = DecisionId { node: header.node.clone(), generation: header.generation, input: *request };
    Some(Request { id, name: name.clone(), arrival: now, class, limits, demand: demand.clone() })
}

/// A class as far as a routing log describes it.
fn class_with(name: WorkloadName, limits: Limits) -> Workload {
    Workload {
        name,
        criticality: limits.criticality,
        latency_sla_ms: limits.transfer_sla_ms,
        jitter_tolerance: limits.jitter_tolerance,
        sync_frequency: 0.0,
        checkpoint_size_mb: 0.0,
        is_release_path: false,
        is_prefill_decode_strict: false,
        mode: Mode::default(),
        on_no_admissible: OnNoAdmissible::default(),
    }
}
