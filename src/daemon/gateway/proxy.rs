//! Performs the router's steps for one request, until an engine's response is on its way to the client.

mod concurrent;
mod copies;
mod lingering;
mod moves;
mod sequential;
mod slices;
mod stage_clock;
mod stages;

use std::sync::Arc;
use std::time::Duration;

use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use hyper::body::Frame;
use seam_config::GatewayConfig;
use seam_cores::policy::forecast::Forecast;
use seam_engines::connector::Connector;
use seam_engines::signals::{PromptCounts, SlicedTokens, response_id};
use seam_router::{
    Cause, ClientSalt, Failure, Input, Leg, NoPlacement, Output, Phase, Placement, PlacementQuery, RejectReason,
    Rejection, Request, RequestProfile, Route, StageKind, Step, StepResult, Target, Usage, is_id_of, response_key,
};
use seam_types::model::RequestId;
use tokio::time::Instant;

use super::accounting::{Accounting, Ending};
use super::agent_call::AgentCall;
use super::call::{self, Call, CallError, Outcome, OwnedCall, Started};
use super::caller::Caller;
use super::error::GatewayError;
use super::kv::HeldKv;
use super::leases::{ActiveLease, HeldPlacement, Placed};
use super::shares::Claim;
use super::stall::Stall;
use super::state::Gateway;
use super::token_counts::TokenCounts;
use crate::rpc::RouteRpc;
use slices::Slices;
use stage_clock::StageClock;

/// The maximum length of a response id that is recorded.
const MAX_RESPONSE_ID_BYTES: usize = 512;

/// A request in flight. Dropping it at any point releases all that it holds.
pub(super) struct Proxy {
    pub(super) gateway: Arc<Gateway>,
    /// The request's id in the router.
    pub(super) id: u64,
    pub(super) caller: Arc<Caller>,
    /// Reserves the memory of the request body.
    body_memory: Claim,
    accounting: Accounting,
    phase: Option<Phase>,
    /// The current stage, and its start.
    stage: Option<(StageKind, Instant)>,
    /// Times the request's stages. `None` once they have been reported.
    clock: Option<StageClock>,
    /// The KV connector of the current attempt, if that is split.
    connector: Option<Connector>,
    /// The ids that the client knows for this request, other than those that can be derived from its name. They are
    /// written to the journal.
    other_ids: Vec<String>,
    placement: Option<HeldPlacement>,
    kv: Option<HeldKv>,
    lease: Option<Arc<ActiveLease>>,
    /// The endpoint that generates the response.
    responder: Option<Target>,
    /// The id of the current attempt.
    attempt: String,
    /// The last error response from an engine. If all attempts fail, it is more useful to the client than the gateway's
    /// own error.
    last_error: Option<Box<Response<Bytes>>>,
    pub(super) route: Route,
    /// The request continues a stream, so its prompt is not the client's.
    is_continuation: bool,
    /// No engine has reported the prompt's token usage in this attempt.
    pub(super) awaits_usage: bool,
    /// Whether the response comes from a decode leg that has not reported its KV transfer time yet.
    pub(super) awaits_transfer_time: bool,
    /// Whether the prompt is long enough to be in the prefix index. If so, the index is updated from the usage that the
    /// engine reports.
    is_indexed: bool,
    /// Whether the usage that the current leg reports gives the prompt's real cache hits.
    has_cache_usage: bool,
    /// The true token counts of the prompt. They are kept only if the response will misreport its cache hits.
    pub(super) prefill_counts: Option<PromptCounts>,
    /// Set if the engine that responds has computed slices of the prompt.
    pub(super) sliced_tokens: Option<SlicedTokens>,
    slices: Option<Box<Slices>>,
    /// The current attempt computes the prompt on the endpoint that has its slices.
    follows_slices: bool,
    /// A pooled connection to an engine was found closed, so later attempts open a new one.
    needs_new_connection: bool,
    pub(super) tokens: TokenCounts,
    /// The router's count of exclusions when this request last checked whether its endpoints are excluded. The check is
    /// repeated only if the count has changed.
    exclusions: u64,
    /// Whether the request has been queued. If so, fair queueing has charged its client for the estimated output.
    has_waited: bool,
    is_broken: bool,
    is_over: bool,
}

/// The attempt that a step belongs to.
#[derive(Clone, Copy)]
struct Attempt<'a> {
    request: &'a Arc<Request>,
    name: &'a str,
    /// The signal that asks for a hedged copy. `None` if the request is itself a copy or a continuation.
    stall: Option<&'a Stall>,
}

/// The outcome of one step.
#[allow(clippy::large_enum_variant, reason = "the large variant is the usual one, and is never stored")]
enum Next {
    /// The client's response has begun.
    Relay(Started),
    /// An engine found the request invalid.
    ClientError(Box<Response<Bytes>>),
    /// The router decides what follows.
    Report(StepResult),
}

/// The reason why no engine's response has begun.
enum Unserved {
    Rejected(Rejection),
    /// An engine found the request invalid.
    Invalid(Box<Response<Bytes>>),
}

impl Proxy {
    /// Routes a request, and returns when an engine's response begins.
    ///
    /// # Errors
    /// The complete error response for the client.
    pub(super) async fn serve(
        gateway: Arc<Gateway>,
        caller: Arc<Caller>,
        request: Request,
        accounting: Accounting,
        body_memory: Claim,
    ) -> Result<(Box<Self>, Started), Response> {
        let request = Arc::new(request);
        let class = caller.class;
        let deadline = caller.deadline;
        let (mut proxy, name) = Self::new(gateway, caller, &request.demand, accounting, body_memory);
        let limit =
            proxy.gateway.cores.router.read_router(|router| router.fleet().engines.max_prompt_tokens(&request.demand));
        if let Some(rejection) = request.reject_if_longer_than(limit) {
            return Err(proxy.reject(rejection));
        }
        let demand = RequestProfile { body_bytes: request.len() as u64, ..request.demand.clone() };
        let (workload, limits) =
            proxy.caller.definition.as_ref().map(|(it, limits)| (it.name.clone(), *limits)).unzip();
        let input = Input::Begin { request: proxy.id, name, demand, class, workload, limits, deadline };
        match proxy.route_with_copies(input, &request).await {
            Ok(started) => {
                proxy.begin_client_response(&started);
                Ok((proxy, started))
            }
            Err(Unserved::Rejected(rejection)) => Err(proxy.reject(rejection)),
            Err(Unserved::Invalid(response)) => Err(proxy.respond(call::to_client(*response), Ending::Complete)),
        }
    }

    /// Creates the proxy, and returns it with the request's name. The proxy is boxed because it later moves into the
    /// response body.
    fn new(
        gateway: Arc<Gateway>,
        caller: Arc<Caller>,
        demand: &RequestProfile,
        mut accounting: Accounting,
        body_memory: Claim,
    ) -> (Box<Self>, String) {
        let id = gateway.next_number();
        let mut name = accounting.take_generated_id().unwrap_or_else(|| gateway.request_name(id));
        // Append the client's id after the unique part, so that no client can make its id a prefix of another request's
        // id: engines abort requests by prefix.
        name.extend(caller.id.iter().flat_map(|id| ["-", id]));
        let proxy = Self {
            exclusions: gateway.cores.router.exclusions(),
            gateway,
            id,
            caller,
            body_memory,
            clock: Some(StageClock::new(accounting.received)),
            connector: None,
            other_ids: Vec::new(),
            accounting,
            phase: None,
            stage: None,
            placement: None,
            kv: None,
            lease: None,
            responder: None,
            attempt: String::new(),
            last_error: None,
            route: demand.route,
            is_continuation: false,
            awaits_usage: true,
            awaits_transfer_time: false,
            is_indexed: !demand.blocks.is_empty(),
            has_cache_usage: false,
            prefill_counts: None,
            sliced_tokens: None,
            slices: None,
            follows_slices: false,
            needs_new_connection: false,
            tokens: TokenCounts::default(),
            has_waited: false,
            is_broken: false,
            is_over: false,
        };
        (Box::new(proxy), name)
    }

    /// Begins the request with `input`, and performs the router's steps until an engine's response begins.
    async fn route(
        &mut self,
        input: Input,
        request: &Arc<Request>,
        stall: Option<&Stall>,
    ) -> Result<Started, Unserved> {
        let mut next_step = self.step(input);
        loop {
            let Some((attempt, step)) = next_step else {
                let message = "internal error: the router has lost the request".to_owned();
                return Err(Unserved::Rejected(Rejection { reason: RejectReason::Internal, message }));
            };
            let attempt = Attempt { request, name: &attempt, stall };
            self.release_earlier_attempt(&step);
            self.begin_step(&step, attempt);
            let next = match step.clone() {
                Step::Reject(rejection) => return Err(Unserved::Rejected(rejection)),
                Step::Place { prefill, query } => {
                    self.set_phase(Some(Phase::Waiting));
                    let placed = Box::pin(await_placement(self.place(attempt, &prefill, query))).await;
                    Next::Report(StepResult::Placed(self.hold(placed)))
                }
                Step::Prefill { prefill, query } => self.prefill(attempt, prefill, query).await,
                Step::Decode { prefill, decode, is_placed } => self.decode(attempt, &prefill, &decode, is_placed).await,
                Step::Concurrent { prefill, decode, is_placed } => {
                    Box::pin(self.concurrent(attempt, &prefill, &decode, is_placed)).await
                }
                Step::Aggregated { target } => self.aggregated(attempt, &target).await,
                Step::Slice(slice) => Box::pin(self.slice(request, &slice)).await,
                Step::Wait(_) => {
                    self.has_waited = true;
                    self.set_phase(Some(Phase::Waiting));
                    next_step = Box::pin(self.gateway.cores.router.next_step(self.id)).await;
                    continue;
                }
            };
            let result = match next {
                Next::Relay(started) => return Ok(started),
                Next::ClientError(response) => {
                    self.gateway.cores.router.step(Input::Invalid(self.id));
                    return Err(Unserved::Invalid(response));
                }
                Next::Report(result) => result,
            };
            if let Some((target, failure)) = step.failure(&result) {
                self.gateway.cores.metrics.gateway_retried(failure.cause.label());
                self.needs_new_connection |= failure.cause == Cause::StaleConnection;
                if !matches!(failure.cause, Cause::Overloaded | Cause::Unsupported | Cause::NoModel | Cause::TooLong) {
                    tracing::warn!(
                        request_id = attempt.name, engine = %target, %failure,
                        "request to an engine failed"
                    );
                }
            }
            next_step = self.step(Input::Result(self.id, result));
        }
    }

    /// The request's next step, and the name of its attempt.
    fn step(&self, input: Input) -> Option<(String, Step)> {
        match self.gateway.cores.router.step(input)? {
            Output::Step { attempt, step, .. } => Some((attempt, step)),
            Output::Routed(..) | Output::Reviewed(..) => None,
        }
    }

    /// Drops the lease and the KV cache, unless `step` continues the attempt that has them.
    fn release_earlier_attempt(&mut self, step: &Step) {
        self.lease = None;
        match step {
            Step::Decode { .. } => {}
            Step::Concurrent { .. } | Step::Prefill { query: None, .. } if self.phase == Some(Phase::Waiting) => {
                self.kv = None
            }
            _ => (self.placement, self.kv) = (None, None),
        }
    }

    fn set_phase(&mut self, phase: Option<Phase>) {
        let before = std::mem::replace(&mut self.phase, phase);
        self.gateway.handle.change_phase(before, phase);
        if let Some(calls) = &self.caller.calls {
            calls.change_phase(before, phase);
        }
        if phase == Some(Phase::Answering)
            && let Some(prefilled) = &self.caller.prefilled
        {
            prefilled.notify_one();
        }
    }

    fn call<'a>(&'a self, attempt: Attempt<'a>, target: &'a Target) -> Call<'a> {
        let mut call = Call::new(&self.gateway, target, attempt.request, &self.caller, attempt.name);
        call.needs_new_connection = self.needs_new_connection;
        call.number = Some(self.id);
        call.stall = attempt.stall;
        call
    }

    fn owned_call(&self, attempt: Attempt<'_>, target: &Target) -> Arc<OwnedCall> {
        Arc::new(OwnedCall {
            gateway: self.gateway.clone(),
            target: target.clone(),
            request: attempt.request.clone(),
            caller: self.caller.clone(),
            attempt: attempt.name.to_owned(),
            needs_new_connection: self.needs_new_connection,
            number: Some(self.id),
            stall: attempt.stall.cloned(),
            _lease: self.lease.clone(),
        })
    }

    /// Asks the agent of `prefill` for a decode host.
    fn place(&self, attempt: Attempt<'_>, prefill: &Target, query: PlacementQuery) -> Option<AgentCall<Placed>> {
        let (host, (workload, limits)) = prefill.engine.agent.clone().zip(self.caller.definition.clone())?;
        let rpc = RouteRpc {
            workload: self.caller.workload.clone(),
            kv_bytes: query.kv_bytes,
            request_id: RequestId::new(attempt.name).ok()?,
            model: None,
            exclude: query.exclude,
            transfer_budget_ms: None,
            dry_run: false,
            traceparent: self.caller.traceparent(),
            in_any_case: true,
            with_record: false,
            forecast: Some(Forecast {
                workload,
                transfer_sla_ms: limits.transfer_sla_ms,
                hosts: query.estimates,
                preferred: query.cheapest,
            }),
        };
        Some(self.gateway.leases.place(host, rpc))
    }

    /// Keeps a placement's lease for this attempt.
    fn hold(&mut self, placed: Placed) -> Result<Placement, NoPlacement> {
        if let Some(objections) = placed.objections {
            self.gateway.cores.router.step(Input::Objections(self.id, objections));
        }
        Ok(self.placement.insert(placed.result?).placement.clone())
    }

    /// Activates the held lease if the decode leg goes to the host that granted it. Otherwise releases the lease.
    fn activate_lease(&mut self, is_placed: bool) {
        let placement = self.placement.take();
        self.lease = if is_placed { placement.and_then(HeldPlacement::activate).map(Arc::new) } else { None };
    }

    async fn aggregated(&mut self, attempt: Attempt<'_>, target: &Target) -> Next {
        self.set_phase(Some(Phase::Answering));
        // Check for an agent first, so that requests to engines without one do not take the router's lock.
        if target.engine.agent.is_some()
            && let Some(terms) =
                self.gateway.cores.router.read(|fleet, _| fleet.lease_terms(&attempt.request.demand, target))
        {
            match Box::pin(self.gateway.leases.acquire(terms, attempt.name)).await {
                Ok(lease) => self.lease = lease.map(Arc::new),
                Err(message) => return Next::Report(StepResult::LeaseRefused(message)),
            }
        }
        let outcome = self.call(attempt, target).start(Leg::Aggregated).await;
        self.on_response(target, outcome)
    }

    /// Handles the outcome of the leg that generates the response.
    fn on_response(&mut self, target: &Target, outcome: Result<Outcome<Started>, CallError>) -> Next {
        match outcome {
            Ok(Outcome::Served(started)) => {
                if let Some(why) = self.wrong_output() {
                    return Next::Report(StepResult::Failed(Cause::WrongOutput.because(why)));
                }
                self.responder = Some(target.clone());
                Next::Relay(started)
            }
            Ok(Outcome::ClientError(response)) => Next::ClientError(response),
            Err(error) => Next::Report(StepResult::Failed(self.keep_error(error))),
        }
    }

    fn keep_error(&mut self, CallError { failure, response }: CallError) -> Failure {
        // Do not keep a context length error. The request fits another engine, so the client is not at fault even if
        // that engine turns out to be down.
        let response = if failure.cause == Cause::TooLong { None } else { response };
        // Drop an earlier attempt's aborted response, which has a success status. It would be mistaken for the outcome
        // of this attempt, which failed for another reason.
        self.last_error = response.or(self.last_error.take().filter(|earlier| !earlier.status().is_success()));
        failure
    }

    /// Reports the response that the client is about to get.
    fn begin_client_response(&mut self, Started { parts, first, .. }: &Started) {
        if !parts.status.is_success() {
            self.gateway.cores.router.step(Input::Invalid(self.id));
        }
        self.begin_response();
        self.accounting.set_prompt(&self.tokens);
        self.other_ids.extend(self.caller.id.as_deref().and_then(|logged| self.accounting.client_id_unless(logged)));
        if parts.status.is_success()
            && !self.route.is_auxiliary()
            && let Some(start) = first.as_ref().and_then(Frame::data_ref)
        {
            self.record_response_id(start);
        }
        self.accounting.first_byte(parts.status);
    }

    fn record_response_id(&mut self, start: &[u8]) {
        let is_stored = self.route == Route::Responses;
        let key = match &self.caller.response_owner {
            Some(owner) => response_id(start).map(|id| owner.response_key(id)),
            None if is_stored => response_key(start),
            None => None,
        };
        if let Some(key) = key {
            self.gateway.cores.router.step(Input::Stored(self.id, key));
        }
        let id = response_id(start).and_then(|id| str::from_utf8(id).ok());
        if self.caller.response_owner.is_some()
            && let Some(id) = id.filter(|id| !ClientSalt::is_signed_id(id))
        {
            self.gateway.cores.router.step(Input::Stored(self.id, ClientSalt::owned_key(id.as_bytes())));
        }
        if let Some(id) = id.filter(|id| id.len() <= MAX_RESPONSE_ID_BYTES && !is_id_of(id, &self.attempt)) {
            self.accounting.set_response_id(id);
            // Keep the id of a stored response out of the journal, because the id gives access to that response.
            if !is_stored {
                self.other_ids.push(id.to_owned());
            }
        }
    }

    /// Reports that the response has begun, and frees what only an attempt needs.
    fn begin_response(&mut self) {
        let routed = self.gateway.cores.router.step(Input::FirstByte(self.id));
        self.set_stage(self.accounting.is_streamed().then_some(StageKind::Decode));
        self.report_stages();
        self.record_trace(routed);
        self.kv = None;
        self.last_error = None;
        self.body_memory.release();
    }

    /// Reports the prompt's token usage to the router. Later calls have no effect.
    pub(super) fn record_usage(&mut self, usage: Usage) {
        if std::mem::take(&mut self.awaits_usage) {
            if self.has_cache_usage {
                self.tokens.count_cache_hits(usage);
            }
            self.tokens.count_prompt(usage.prompt_tokens);
            if self.is_indexed {
                self.gateway.cores.router.step(Input::Usage(self.id, usage));
            }
        }
    }

    fn reject(&mut self, rejection: Rejection) -> Response {
        match (rejection.reason, self.last_error.take()) {
            // Pass an aborted response on to the client, with the tokens that were generated before the abort. If
            // `last_error` has a success status, it is always such a response.
            (_, Some(response)) if response.status().is_success() && self.is_abort_wanted() => {
                return self.respond(call::to_client(*response), Ending::EngineAborted);
            }
            (RejectReason::EnginesFailed | RejectReason::NoEngine, Some(response))
                if !response.status().is_success() =>
            {
                return self.respond(call::to_client(*response), Ending::Complete);
            }
            (RejectReason::QueueFull, _) => self.gateway.cores.metrics.dropped("gateway_waiting"),
            _ => {}
        }
        let message = rejection.message.clone();
        self.respond(GatewayError::from(rejection).into_response(), Ending::Rejected(&message))
    }

    /// Whether an aborted response should go to the client: either the abort was ordered on all engines, or the gateway
    /// is configured to pass on every abort.
    fn is_abort_wanted(&self) -> bool {
        self.gateway.configured(GatewayConfig::passes_aborts)
            || self.gateway.cores.router.read_router(|router| router.is_abort_isolated(self.id)) == Some(false)
    }

    /// Ends the request with a response that is already complete.
    fn respond(&mut self, response: Response, ending: Ending<'_>) -> Response {
        self.release(Input::End(self.id));
        self.accounting.first_byte(response.status());
        self.accounting.close(ending);
        response
    }

    /// Why the response cannot be trusted, if the output check has excluded its endpoints since the last call. It takes
    /// no lock unless something has been excluded meanwhile.
    pub(super) fn wrong_output(&mut self) -> Option<String> {
        let router = &self.gateway.cores.router;
        let has_changed = std::mem::replace(&mut self.exclusions, router.exclusions()) != self.exclusions;
        has_changed.then(|| router.read_router(|router| router.wrong_output(self.id)))?
    }

    /// Why a response that has stalled will not continue, if that is known.
    pub(super) fn responder_death(&self, silence: Duration) -> Option<String> {
        self.gateway.cores.router.read_router(|router| router.death(self.id, silence.as_millis() as u64))
    }

    /// Records that the response has ended, and releases the request's resources. Later calls have no effect.
    pub(super) fn end(&mut self, ending: Ending<'_>) {
        if ending != Ending::Complete {
            self.mark_broken(ending.cause());
        } else {
            self.tokens.complete();
            if let Some(input) = self.token_time() {
                self.gateway.cores.router.step(input);
            }
        }
        self.release(Input::End(self.id));
        self.accounting.close(ending);
    }

    pub(super) fn is_over(&self) -> bool {
        self.is_over
    }

    fn release(&mut self, last_input: Input) {
        if std::mem::replace(&mut self.is_over, true) {
            return;
        }
        self.placement = None;
        self.kv = None;
        self.lease = None;
        self.set_phase(None);
        self.set_stage(None);
        self.report_stages();
        let output_tokens = self.tokens.output;
        if output_tokens > 0 || !self.other_ids.is_empty() {
            let ids = std::mem::take(&mut self.other_ids);
            self.gateway.cores.router.record_response(self.id, output_tokens, ids);
        }
        if self.responder.is_some() {
            self.accounting.add_tokens(&self.tokens);
        }
        if output_tokens > 0 && self.has_waited {
            self.gateway.cores.router.step(Input::Generated(self.id, output_tokens));
        }
        self.record_trace(self.gateway.cores.router.step(last_input));
    }
}

async fn await_placement(call: Option<AgentCall<Placed>>) -> Placed {
    let placed = match call {
        Some(call) => call.finish().await,
        None => None,
    };
    placed.unwrap_or(Err(NoPlacement::Silent).into())
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.release(Input::Cancel(self.id));
    }
}
