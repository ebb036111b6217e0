//! Compares where recorded requests went with where they would have gone under other rules.

use std::collections::BTreeMap;
use std::fmt;

use seam_journal::routing::RoutingEntry;
use seam_router::{Decision, EndpointName, Input};
use serde::Serialize;

use super::logs::{FileReport, RoutingLogs};
use super::rule_changes::RuleChanges;
use super::shadow::Shadow;

/// The maximum number of changed requests that are listed for one set of rules.
const MAX_CHANGES: usize = 10_000;

/// The result of [`alternatives`].
#[derive(Clone, Debug, Serialize)]
pub struct Alternatives {
    /// The number of requests that both began and ended within the logs, excluding those that an engine rejected as
    /// invalid.
    pub requests: u64,
    /// The recorded outcomes, and then those of each set of rules.
    pub outcomes: Vec<Outcomes>,
    /// The build that wrote a log, if it is not this one.
    pub other_build: Option<String>,
    /// The result of reading each log file.
    pub files: Vec<FileReport>,
}

/// The outcomes of the requests under one set of rules.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Outcomes {
    /// The name of the rules.
    pub rules: String,
    /// The requests whose route differs from the recorded one.
    pub differ: u64,
    /// The requests that were served by a prefill and a decode endpoint.
    pub split: u64,
    /// The requests that waited for capacity.
    pub queued: u64,
    /// The requests that the gateway rejected.
    pub rejected: u64,
    /// The requests that these rules had neither assigned to a decode endpoint nor rejected by the time that the
    /// recorded request ended.
    pub undecided: u64,
    /// The number of responses that each endpoint generated.
    pub responses: BTreeMap<String, u64>,
    /// The requests whose route differs, in the order in which they ended. Only the first 10,000 are listed.
    pub changes: Vec<ChangedRequest>,
}

/// A request that would have gone elsewhere.
#[derive(Clone, Debug, Serialize)]
pub struct ChangedRequest {
    /// The name by which engines and agents know the request. It ends with the client's request id, if the client sent
    /// one.
    pub name: String,
    /// The request's arrival time, in milliseconds since the Unix epoch.
    pub ts: u64,
    /// Where it went.
    pub recorded: Route,
    /// Where it would have gone.
    pub replayed: Route,
}

/// Where the last attempt of a request was sent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Route {
    /// The endpoint of the prefill leg, if the request was split.
    pub prefill: Option<EndpointName>,
    /// The endpoint that generated the response.
    pub decode: Option<EndpointName>,
    /// The error code, if the gateway rejected the request.
    pub rejected: Option<String>,
}

/// One router's decisions for a request.
#[derive(Clone, Default)]
struct Progress {
    route: Route,
    has_queued: bool,
}

/// A request in flight. `progress` has an entry for the recorded router, followed by one for each shadow router.
struct Request {
    name: String,
    ts: u64,
    progress: Vec<Progress>,
}

impl Progress {
    fn add(&mut self, decision: Decision) {
        let (prefill, decode, rejected) = match decision {
            Decision::Prefill(prefill) => (Some(prefill), None, None),
            Decision::Decode(decode) => (self.route.prefill.take(), Some(decode), None),
            Decision::Concurrent(prefill, decode) => (Some(prefill), Some(decode), None),
            Decision::Aggregated(endpoint) => (None, Some(endpoint), None),
            Decision::Reject(code) => (None, None, Some(code)),
            Decision::Wait(_) => return self.has_queued = true,
            Decision::Place(_)
            | Decision::Slice(..)
            | Decision::Stay
            | Decision::MoveLater
            | Decision::Move(_)
            | Decision::NotResumed => {
                return;
            }
        };
        self.route = Route { prefill, decode, rejected };
    }
}

impl Outcomes {
    fn add(&mut self, request: &Request, recorded: &Route, Progress { route, has_queued }: &Progress) {
        self.split += u64::from(route.prefill.is_some() && route.decode.is_some());
        self.queued += u64::from(*has_queued);
        self.rejected += u64::from(route.rejected.is_some());
        self.undecided += u64::from(route.rejected.is_none() && route.decode.is_none());
        if let Some(endpoint) = &route.decode {
            *self.responses.entry(endpoint.to_string()).or_default() += 1;
        }
        self.differ += u64::from(route != recorded);
        if route != recorded && self.changes.len() < MAX_CHANGES {
            let name = request.name.clone();
            let ts = request.ts;
            self.changes.push(ChangedRequest { name, ts, recorded: recorded.clone(), replayed: route.clone() });
        }
    }
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.prefill, &self.decode, &self.rejected) {
            (.., Some(code)) => write!(f, "rejected with {code}"),
            (Some(prefill), Some(decode), _) => write!(f, "{prefill} > {decode}"),
            (Some(prefill), None, _) => write!(f, "only prefill on {prefill}"),
            (None, Some(endpoint), _) => endpoint.fmt(f),
            (None, None, None) => f.write_str("still queued"),
        }
    }
}

/// Decides the recorded requests again under each named set of changes in `rules`.
#[must_use]
pub fn alternatives(logs: &RoutingLogs, rules: &[(String, RuleChanges)]) -> Alternatives {
    let names = ["as recorded"].into_iter().chain(rules.iter().map(|(name, _)| name.as_str()));
    let mut outcomes: Vec<_> = names.map(|name| Outcomes { rules: name.to_owned(), ..Outcomes::default() }).collect();
    let mut shadows = Vec::new();
    let mut in_flight = BTreeMap::<u64, Request>::new();
    let mut requests = 0;
    let mut other_build = None;
    let files = logs.read(|file, entry| match entry {
        // Ignore the snapshot if no step is missing, so that the shadow routers keep their own state.
        RoutingEntry::Snapshot { lost: 0, .. } if file.follows_previous => {}
        RoutingEntry::Snapshot { router, config, .. } => {
            if !file.header.is_of_this_build() {
                other_build = Some(file.header.build.clone());
            }
            let router = router.into_router(config);
            shadows = rules.iter().map(|(_, changes)| Shadow::new(router.clone(), changes)).collect();
            in_flight.clear();
        }
        RoutingEntry::Step { now, input, decision } => {
            if let Input::Begin { request, name, .. } = &input {
                let progress = vec![Progress::default(); outcomes.len()];
                in_flight.insert(*request, Request { name: name.clone(), ts: now.wall_ms, progress });
            }
            if let Input::Invalid(request) = &input {
                in_flight.remove(request);
            }
            let recorded = Vec::from_iter(input.request().zip(decision.clone()));
            let replayed = shadows.iter_mut().map(|shadow| shadow.follow(now, input.clone(), decision.as_ref()));
            for (router, decisions) in [recorded].into_iter().chain(replayed).enumerate() {
                for (request, decision) in decisions {
                    if let Some(progress) = in_flight.get_mut(&request).and_then(|it| it.progress.get_mut(router)) {
                        progress.add(decision);
                    }
                }
            }
            if let Input::End(request) | Input::Cancel(request) = input
                && let Some(request) = in_flight.remove(&request)
                && let Some(recorded) = request.progress.first()
            {
                requests += 1;
                for (outcomes, progress) in outcomes.iter_mut().zip(&request.progress) {
                    outcomes.add(&request, &recorded.route, progress);
                }
            }
        }
        RoutingEntry::Response { .. } | RoutingEntry::Request { .. } | RoutingEntry::Event { .. } => {}
    });
    Alternatives { requests, outcomes, other_build, files }
}
