//! The gateway's [`Core`]: every change to the fleet and every request passes through [`Router::step`].

mod input_fields;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use seam_cores::health::Thresholds;
use seam_cores::policy::limits::Limits;
use seam_cores::policy::objections::Objection;
use seam_engines::{EngineStatus, Incarnation};
use seam_types::core::{Core, Mono, Now};
use seam_types::model::{NodeName, WorkloadName};
use serde::{Deserialize, Serialize};

use super::copy_on_write::CopyOnWrite;
use super::engines::{Contact, EndpointId, EngineId, EngineNotes, Proof, Restrictions, StatusUpdate, Target};
use super::fleet::{Fleet, PeerUpdate};
use super::health::{CheckResult, CheckTarget};
use super::lifecycle::{LegEnd, Progress, Remedy, RequestState, Step, StepResult, Trace, Verdict};
use super::paths::{Ending, Owner, TestEvent};
use super::request::{Class, RequestProfile, logged_class};
use super::response::{Cause, Usage};
use super::rules::{Rules, TestMode};

/// How often expired state is dropped, in milliseconds.
const UPKEEP_MS: u64 = 250;

/// What the gateway reports to its router. No input holds text of a prompt, and credentials are not serialized.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Input {
    /// A timer tick. Send it a few times a second, because the router samples the autoscaling demand on ticks.
    Tick,
    /// The configuration, at the start and after a reload. Requests in flight keep their old rules, but new cost
    /// weights apply to them too.
    Configure(Rules, Box<Thresholds>),
    /// A watcher reported an engine's status.
    Status(Box<StatusUpdate>),
    /// The gateway no longer watches the engine with this name.
    EngineRemoved(NodeName),
    /// The status of a removed engine that is still finishing its requests.
    StatusOfRemoved(NodeName, Box<EngineStatus>),
    /// An agent is down, or no longer reports.
    AgentGone(NodeName),
    /// An agent has left the mesh cleanly.
    AgentLeft(NodeName),
    /// A request has had to wait for the agent of this host.
    SlowAgent(NodeName),
    /// The pairs of hosts that operators have ruled out.
    Restrictions(Restrictions),
    /// The notes about engines that the gateway stored before its restart.
    StoredNotes(EngineNotes),
    /// The reasons why an agent has passed over decode hosts for a request. This input is sent before the result that
    /// carries the agent's response. A refusal without reasons rules out all hosts.
    Objections(u64, Vec<(NodeName, Objection)>),
    /// The gateway has checked an engine whose agent is gone, or has stopped reporting.
    Proof(EngineId, Proof),
    /// The identity of the process found at the address of an engine whose agent has stopped reporting.
    ProcessFound(EngineId, Incarnation),
    /// The mesh members with the role decode.
    DecodeHosts(BTreeSet<NodeName>),
    /// The engine addresses of the discovered pods that are not ready, or are terminating.
    UnreadyPods(BTreeSet<SocketAddr>),
    /// The pod that served at this address was deleted, restarted or replaced. This input is sent after
    /// [`Input::EngineRemoved`].
    PodGone(SocketAddr),
    /// The models of `gateway.models`.
    ConfiguredModels(BTreeSet<String>),
    /// The models of the mesh members whose engines are not up.
    MemberModels(BTreeSet<String>),
    /// The result of an output check.
    Checked {
        /// The result.
        result: Box<CheckResult>,
        /// Whether this gateway has made the check, as opposed to another.
        is_own: bool,
    },
    /// An operator wants output checked now.
    CheckNow {
        /// The engine to check with its pairs; `None` for all.
        engine: Option<NodeName>,
        /// Whether to check with the short prompt only.
        is_quick: bool,
    },
    /// The mean time between tokens, in milliseconds, of a stream that has ended. It is sent for endpoints that do not
    /// report their own token time.
    TokenTime(EndpointId, f64),
    /// The hosts that are blamed for their degraded outgoing network paths.
    Blamed(Vec<NodeName>),
    /// The engines that this gateway cannot connect to, although their agents report them as up. Each comes with its
    /// connection error.
    Unreachable(BTreeMap<NodeName, String>),
    /// An engine has rejected the gateway's API key, in a client's request or in an output check.
    KeyRejected(EngineId),
    /// Another gateway's newest prompts and current load. An empty update means that the other gateway is gone.
    Peer(NodeName, PeerUpdate),
    /// The prefix index that another gateway keeps for one endpoint. The fields are the engine's name, the rank, and
    /// the hash and token count of each block.
    PeerPrefixes(NodeName, u16, Vec<(u64, u64)>),
    /// The progress of a test transfer, which no client waits for. The number identifies the test among those in
    /// flight.
    Test(u64, TestEvent),
    /// A request's leg is still in flight, although the deadline that `Fleet::handover_due` returned has been reached.
    Overdue(u64),
    /// An engine's response says that a request's KV transfer took this many milliseconds.
    TransferTime(u64, u64),
    /// A request no longer waits for its decode leg, but the leg stays open. This input is sent before the request's
    /// result or end.
    LegAbandoned {
        /// The request.
        request: u64,
        /// A number that is unique among such legs.
        leg: u64,
    },
    /// The gateway's process has just been unable to run for this long.
    Paused(Duration),
    /// An abandoned leg has ended.
    LegEnded(u64, LegEnd),
    /// A request has arrived.
    Begin {
        /// The request's id in later inputs and outputs.
        request: u64,
        /// A name that is unique among the requests of all gateways. Attempt names are derived from it.
        name: String,
        /// The request's properties that routing depends on.
        demand: RequestProfile,
        /// The request's priority and its terms in the queue.
        #[serde(flatten, with = "logged_class")]
        class: Class,
        /// The name of the request's class, for replays.
        #[serde(default)]
        workload: Option<WorkloadName>,
        /// The class's limits on its KV path.
        #[serde(default)]
        limits: Option<Limits>,
        /// The time by which the response must begin.
        deadline: Option<Mono>,
    },
    /// The result of a request's current step.
    Result(u64, StepResult),
    /// The prefill leg of a request's [`Step::Concurrent`] has succeeded.
    PrefillDone(u64),
    /// An engine has found a request invalid, and so has not computed its prompt.
    Invalid(u64),
    /// A request's response has begun, so it is not retried any more.
    FirstByte(u64),
    /// The engine of a request's current leg has reported the usage of its prompt.
    Usage(u64, Usage),
    /// The cache hits that the engine has reported for a request whose prompt was sliced, with the slices among them.
    SlicesFound(u64, u64),
    /// The number of tokens in a request's response. This input is sent before the request's end, for requests that
    /// have waited in the queue.
    Generated(u64, u64),
    /// The hash of the id of a request's response. Later requests may name that id in order to continue the response.
    Stored(u64, u64),
    /// A request's response looks like garbage. This proves no fault, because the client may have asked for such text.
    Garbled(u64),
    /// A request's response has failed after it began.
    Broken(u64, Cause),
    /// Asks whether a request's stream should move to another endpoint. Send it after [`Input::Broken`], and while
    /// `Router::needs_review` holds.
    Review(u64, Progress),
    /// Starts a request that continues another request's stream, after the move was granted.
    Continue {
        /// The number of the new request.
        request: u64,
        /// As for `Begin`.
        name: String,
        /// Its demand, with the output so far as part of the prompt.
        demand: RequestProfile,
        /// The number of the request that it continues.
        origin: u64,
    },
    /// Starts a copy of a stalled request, after `Router::remedy` has asked for one.
    Copy {
        /// The number of the new request.
        request: u64,
        /// As for `Begin`.
        name: String,
        /// The number of the request that it copies.
        origin: u64,
    },
    /// Like `Copy`, but sent after [`Remedy::Hedge`]. It has no output if the copy is no longer wanted.
    Hedge {
        /// The number of the new request.
        request: u64,
        /// As for `Begin`.
        name: String,
        /// The number of the request that it copies.
        origin: u64,
    },
    /// A request's stream stays where it is, although its move was granted.
    AbandonMove(u64),
    /// An operator wants the streams moved off the drained engine or host with this name.
    Evacuate(NodeName),
    /// An engine has emptied its prefix cache.
    CacheFlushed(EngineId),
    /// A request is over. Every request that began must end, also after a rejection.
    End(u64),
    /// A request ends because its client has disconnected.
    Cancel(u64),
    /// Sets the limit on requests. While the router has more than this, each new request causes the least urgent
    /// waiting request to be shed.
    RequestLimit(usize),
    /// The gateway has stopped listening, so the requests that it holds start as soon as there is capacity.
    Stop,
}

/// An output of the router: a step for the gateway to perform, or a request's routing record.
#[derive(Clone, Debug, PartialEq)]
pub enum Output {
    /// The next step of a request, after [`Input::Begin`] and [`Input::Result`].
    Step {
        /// The request.
        request: u64,
        /// The id of the request's current attempt, as sent to engines and agents.
        attempt: String,
        /// What to do.
        step: Step,
    },
    /// The record of a request's routing, after its first byte or its end, whichever comes first.
    Routed(u64, Trace),
    /// The response to [`Input::Review`].
    Reviewed(u64, Verdict),
}

/// All routing state of one gateway.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Router {
    fleet: Fleet,
    rules: Rules,
    /// The requests in progress. Their number is bounded by the gateway's limits on connections and on the parts of a
    /// request.
    requests: BTreeMap<u64, CopyOnWrite<RequestState>>,
    request_limit: Option<usize>,
    next_upkeep: Mono,
}

impl Router {
    /// Creates a router without engines. `seed` seeds the `random` policy.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self { fleet: Fleet::new(seed), ..Self::default() }
    }

    /// A copy in which to see where one request would go. It remembers no prompt, because that would copy the prefix
    /// indexes, which it shares with this router.
    #[must_use]
    pub fn for_dry_run(&self) -> Self {
        let mut copy = self.clone();
        copy.fleet.placement.is_dry_run = true;
        copy
    }

    /// The engines as the router sees them.
    #[must_use]
    pub fn fleet(&self) -> &Fleet {
        &self.fleet
    }

    #[cfg(test)]
    pub(super) fn fleet_mut(&mut self) -> &mut Fleet {
        &mut self.fleet
    }

    #[cfg(test)]
    pub(super) fn is_slice_aggregated(&self, request: u64) -> bool {
        self.requests.get(&request).is_some_and(|state| state.is_slice_aggregated())
    }

    pub fn rules(&self) -> &Rules {
        &self.rules
    }

    pub fn thresholds(&self) -> &Thresholds {
        &self.fleet.health.thresholds
    }

    /// As [`Input::Configure`], without advancing time.
    pub fn configure(&mut self, rules: Rules, thresholds: Thresholds) {
        self.rules = rules;
        self.fleet.weights = rules.weights;
        self.fleet.checks.mode = rules.output_check;
        self.fleet.checks.may_aggregate = rules.local;
        self.fleet.paths.switch_tests(rules.transfer_tests != TestMode::Off);
        self.fleet.health.thresholds = thresholds;
    }

    /// Whether some request would be routed, now or after waiting for capacity.
    pub fn is_ready(&self) -> bool {
        self.fleet.can_serve(self.rules.local)
    }

    /// The waiting request that is to get [`StepResult::Waited`] now. Call this after every step, until it returns
    /// `None`.
    #[must_use]
    pub fn next_waiter(&self) -> Option<u64> {
        self.fleet.queue.next()
    }

    /// Decides what to do about a request whose leg on `target` has no first byte yet. `sent` holds two values: the
    /// time at which the leg was sent, and whether the engine has to download media first.
    pub fn remedy(&self, request: Option<u64>, target: &Target, sent: (Mono, bool)) -> Option<Remedy> {
        let loss = self.fleet.engines.loss(self.fleet.now, target.endpoint, target.rank.is_some(), sent);
        match request.and_then(|request| self.requests.get(&request)) {
            Some(state) => state.remedy(&self.fleet, target, loss),
            // Nobody waits for a leg that is only being cleaned up.
            None => loss.map(Remedy::Abandon),
        }
    }

    /// Why a request's output cannot be trusted, if the output check has excluded the endpoint or pair that generates
    /// it.
    pub fn wrong_output(&self, request: u64) -> Option<String> {
        self.requests.get(&request)?.wrong_output(&self.fleet)
    }

    /// Whether the state of a stream's endpoint is a reason to consider moving the stream. `silent_ms` is the time
    /// since the stream's last byte.
    pub fn needs_review(&self, request: u64, silent_ms: u64) -> bool {
        self.requests.get(&request).is_some_and(|state| state.needs_review(&self.fleet, silent_ms))
    }

    /// The reason, if any, to give up a response that has started but has been silent for `silent_ms`.
    pub fn death(&self, request: u64, silent_ms: u64) -> Option<String> {
        self.requests.get(&request)?.death(&self.fleet, silent_ms)
    }

    /// Whether the endpoint of a request's stream seems to have failed, after `silent_ms` without a byte.
    pub fn has_failed(&self, request: u64, silent_ms: u64) -> bool {
        self.requests.get(&request).is_some_and(|state| state.has_failed(&self.fleet, silent_ms))
    }

    /// Whether other engines are still serving after a request's engine has aborted its stream. Returns `None` while it
    /// is too early to tell.
    pub fn is_abort_isolated(&self, request: u64) -> Option<bool> {
        self.requests.get(&request).map_or(Some(false), |state| state.is_abort_isolated(&self.fleet))
    }

    /// The engines that can convert the token ids of a request's stream to text, in the order in which to ask them.
    pub fn tokenizers(&self, request: u64) -> Vec<Arc<Contact>> {
        self.requests.get(&request).map(|state| state.tokenizers(&self.fleet)).unwrap_or_default()
    }

    fn begin(&mut self, request: u64, state: Option<RequestState>) -> Option<Output> {
        let mut state = state?;
        state.number = request;
        let step = state.begin(&mut self.fleet.dispatcher(None));
        state.time_step(&mut self.fleet.dispatcher(None), &step);
        let output = Output::Step { request, attempt: state.attempt_name().to_owned(), step };
        self.requests.insert(request, state.into());
        if self.request_limit.is_some_and(|limit| self.requests.len() > limit) {
            self.fleet.queue.shed_one();
        }
        Some(output)
    }

    fn end(&mut self, request: u64, is_cancelled: bool) -> Option<Output> {
        let mut state = self.requests.remove(&request)?;
        self.fleet.end_handover(request, Ending::Cancelled);
        self.fleet.paths.end_response(request);
        if is_cancelled {
            state.cancel(&mut self.fleet.dispatcher(None));
        } else {
            state.complete(&mut self.fleet.dispatcher(None));
        }
        state.end(&mut self.fleet.dispatcher(None));
        if let Some(original) = state.original_if_unused().and_then(|id| self.requests.get_mut(&id)) {
            original.refund_copy();
        }
        state.take_trace().map(|trace| Output::Routed(request, trace))
    }
}

impl Core for Router {
    type Input = Input;
    type Output = Output;
    type Snapshot = Self;

    fn step(&mut self, now: Now, input: Input, out: &mut Vec<Output>) {
        let Now { mono: now, wall_ms } = now;
        let fleet = &mut self.fleet;
        fleet.now = now;
        fleet.queue.now = now;
        fleet.checks.wall_ms = wall_ms;
        if now >= self.next_upkeep {
            fleet.expire(now);
            self.next_upkeep = now.plus_ms(UPKEEP_MS);
        }
        if !matches!(
            input,
            Input::Begin { .. } | Input::Result(_, StepResult::Waited) | Input::Review(..) | Input::Generated(..)
        ) {
            fleet.queue.unblock();
        }
        match input {
            Input::Tick => fleet.demand.sample(now, &mut fleet.engines, &fleet.queue),
            Input::Configure(rules, thresholds) => self.configure(rules, *thresholds),
            Input::Status(update) => fleet.update(now, *update),
            Input::EngineRemoved(name) => fleet.remove_direct(&name),
            Input::StatusOfRemoved(name, status) => fleet.engines.update_removed(now, &name, *status),
            Input::AgentGone(host) => fleet.mark_agent_gone(now, &host),
            Input::AgentLeft(host) => fleet.mark_agent_left(now, &host),
            Input::SlowAgent(host) => fleet.engines.pause_agent(fleet.now, &host),
            Input::Restrictions(restrictions) => fleet.engines.set_restrictions(restrictions),
            Input::StoredNotes(notes) => fleet.engines.set_stored_notes(notes),
            Input::Objections(request, objections) => {
                if let Some(state) = self.requests.get_mut(&request) {
                    state.objections = Some(objections);
                }
            }
            Input::Proof(engine, proof) => fleet.record_proof(now, engine, proof),
            Input::ProcessFound(engine, found) => fleet.engines.record_process(now, engine, found),
            Input::DecodeHosts(hosts) => fleet.engines.set_decode_hosts(hosts),
            Input::UnreadyPods(sockets) => fleet.engines.set_unready_pods(sockets),
            Input::PodGone(socket) => fleet.engines.retire_pod(socket),
            Input::ConfiguredModels(models) => fleet.engines.catalog.configured = models,
            Input::MemberModels(models) => fleet.engines.catalog.of_members = models,
            Input::Checked { result, is_own } => fleet.record_check(&result, is_own),
            Input::CheckNow { engine, is_quick } => {
                fleet.update_checks(|checker| checker.order_checks(engine.as_ref(), is_quick))
            }
            Input::Garbled(request) => {
                if let Some((prefill, target)) = self.requests.get(&request).and_then(|state| state.legs()) {
                    fleet.update_checks(|checker| {
                        checker.record_sign(CheckTarget {
                            prefill: prefill.map(|it| it.endpoint),
                            target: target.endpoint,
                        })
                    });
                }
            }
            Input::TokenTime(endpoint, ms) => fleet.record_token_time(endpoint, ms),
            Input::Blamed(hosts) => fleet.engines.set_blamed(&hosts),
            Input::Unreachable(engines) => fleet.health.unreachable = engines,
            Input::KeyRejected(engine) => fleet.record_rejected_key(engine),
            Input::Peer(gateway, update) => fleet.apply_peer_update(&gateway, &update),
            Input::PeerPrefixes(engine, rank, blocks) => fleet.inherit_prefixes(&engine, rank, &blocks),
            Input::Paused(pause) => fleet.update_paths(|paths, cx| paths.record_pause(cx, pause)),
            Input::Test(test, event) => fleet.record_test(test, event),
            Input::Overdue(request) => {
                fleet.update_paths(|paths, cx| paths.review_transfer(cx, Owner::Request(request)))
            }
            Input::TransferTime(request, ms) => {
                let legs = self.requests.get(&request).and_then(|state| state.responder());
                let decode = legs.map(|target| target.endpoint.engine);
                fleet.update_paths(|paths, cx| paths.record_engine_time(cx, (Owner::Request(request), decode), ms));
            }
            Input::LegAbandoned { request, leg } => {
                if let Some(state) = self.requests.get_mut(&request) {
                    state.abandon_leg(&mut fleet.dispatcher(None), leg);
                }
            }
            Input::LegEnded(leg, end) => fleet.dispatcher(None).end_abandoned_leg(leg, end),
            Input::Begin { request, name, demand, class, limits, deadline, workload: _ } => {
                let mut state = RequestState::new(demand, self.rules, name, class, deadline);
                limits.into_iter().for_each(|limits| state.set_limits(limits));
                state.use_class_timeout();
                out.extend(self.begin(request, Some(state)));
            }
            Input::Result(request, result) => {
                if let Some(state) = self.requests.get_mut(&request) {
                    let has_failed = matches!(&result, StepResult::Failed(failure) | StepResult::PrefillFailed(failure) if failure.cause.may_be_failed_fetch());
                    fleet.end_handover(request, if has_failed { Ending::Failed } else { Ending::Cancelled });
                    let step = state.advance(&mut fleet.dispatcher(None), result);
                    state.time_step(&mut fleet.dispatcher(None), &step);
                    out.push(Output::Step { request, attempt: state.attempt_name().to_owned(), step });
                }
            }
            Input::PrefillDone(request) => {
                if let Some(state) = self.requests.get_mut(&request) {
                    state.time_prefill_end(&mut fleet.dispatcher(None));
                    state.finish_concurrent_prefill(&mut fleet.dispatcher(None));
                }
            }
            Input::Invalid(request) => {
                if let Some(state) = self.requests.get_mut(&request) {
                    fleet.end_handover(request, Ending::Cancelled);
                    state.mark_invalid(&mut fleet.dispatcher(None));
                }
            }
            Input::Broken(request, cause) => {
                if let Some(state) = self.requests.get_mut(&request) {
                    state.mark_broken(&mut fleet.dispatcher(None), cause);
                }
            }
            Input::Review(request, progress) => {
                if let Some(state) = self.requests.get_mut(&request) {
                    out.push(Output::Reviewed(request, state.review(&mut fleet.dispatcher(None), request, progress)));
                }
            }
            Input::Continue { request, name, demand, origin } => {
                let state = self.requests.get(&origin).and_then(|origin| origin.continuation(fleet, name, demand));
                out.extend(self.begin(request, state));
            }
            Input::Copy { request, name, origin } => {
                let state =
                    self.requests.get_mut(&origin).and_then(|origin| origin.copy(&mut fleet.dispatcher(None), name));
                out.extend(self.begin(request, state));
            }
            Input::Hedge { request, name, origin } => {
                let state =
                    self.requests.get_mut(&origin).and_then(|origin| origin.hedge(&mut fleet.dispatcher(None), name));
                out.extend(self.begin(request, state));
            }
            Input::AbandonMove(request) => {
                if let Some(state) = self.requests.get_mut(&request) {
                    state.abandon_move(&mut fleet.dispatcher(None));
                }
            }
            Input::Evacuate(name) => fleet.engines.evacuate(now, &name),
            Input::CacheFlushed(engine) => {
                fleet.engines.clear_prefixes(engine);
                fleet.update_checks(|checker| checker.discard_failures(engine));
            }
            Input::FirstByte(request) => {
                if let Some(state) = self.requests.get_mut(&request) {
                    fleet.end_handover(request, Ending::Arrived);
                    state.note_long_steps(fleet);
                    state.start_response(&mut fleet.dispatcher(None));
                    out.extend(state.take_trace().map(|trace| Output::Routed(request, trace)));
                }
            }
            Input::Usage(request, usage) => {
                if let Some(state) = self.requests.get(&request) {
                    state.record_usage(&mut fleet.dispatcher(None), usage);
                }
            }
            Input::SlicesFound(request, tokens) => {
                if let Some(state) = self.requests.get_mut(&request) {
                    state.check_slices_found(&mut fleet.dispatcher(None), Some(tokens));
                }
            }
            Input::Generated(request, tokens) => {
                if let Some(state) = self.requests.get_mut(&request) {
                    state.settle_charge(&mut fleet.dispatcher(None), Some(tokens));
                }
            }
            Input::Stored(request, key) => {
                if let Some(state) = self.requests.get(&request)
                    && let Some(target) = state.responder()
                {
                    fleet.placement.record_response(now, (state.client(), key), target);
                }
            }
            Input::RequestLimit(limit) => self.request_limit = Some(limit),
            Input::Stop => fleet.queue.is_closed = true,
            Input::End(request) => out.extend(self.end(request, false)),
            Input::Cancel(request) => out.extend(self.end(request, true)),
        }
    }

    fn deadline(&self) -> Option<Mono> {
        Some(self.next_upkeep)
    }

    fn snapshot(&self) -> Self {
        self.clone()
    }

    fn restore(snapshot: Self) -> Self {
        snapshot
    }
}
