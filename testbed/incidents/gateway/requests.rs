//! Performs the routers' steps for each request and its copies, until a response begins.

use std::collections::BTreeMap;
use std::iter::successors;

use seam_cores::policy::limits::Limits;
use seam_router::{
    Cause, Class, Decision, Failure, Input, Output, Remedy, RequestProfile, Route, Step, StepResult, Target,
};
use seam_types::core::Mono;

use super::leases::Holdings;
use super::polls::model_name;
use super::{Owner, Seam, Timer, call_to, mono, time_of};
use crate::incident::{CLASS_WAIT, Setting};
use crate::play::{Ending, Response};
use crate::traffic::Request;
use crate::world::{Call, CallId, MS, Reply, Time, World};

/// The router's first blocks have this many tokens, and later ones twice as many after each 64.
const BLOCK_TOKENS: u64 = 64;

pub(super) type FlowId = u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Routing,
    Waiting(Mono),
    /// The router has rejected it, and its copy is still running.
    Rejected,
    Responding,
    Broken(Time),
}

/// One request of a router's: a client's own, a copy of it, or the continuation of its stream.
pub(super) struct Flow {
    pub(super) gateway: usize,
    pub(super) request: usize,
    pub(super) body: Request,
    pub(super) demand: RequestProfile,
    /// The tokens that the client has got from earlier flows.
    pub(super) earlier_tokens: u64,
    pub(super) phase: Phase,
    pub(super) slice: Option<CallId>,
    pub(super) prefill: Option<(CallId, Target)>,
    pub(super) responder: Option<(CallId, Target)>,
    pub(super) holdings: Holdings,
    /// The next look at its handover, if one is planned.
    pub(super) review_at: Option<Time>,
    /// The flow that this one may replace, and the one that may replace this.
    pub(super) origin: Option<FlowId>,
    pub(super) successor: Option<FlowId>,
}

/// The router's summary of a request, with made-up hashes.
fn demand_of(request: usize, body: Request, parents: &BTreeMap<u64, (u64, u64)>) -> RequestProfile {
    let ancestors = Vec::from_iter(successors(parents.get(&body.conversation), |(parent, _)| parents.get(parent)));
    let mut end = 0;
    let blocks = (0..).map_while(|at: u64| {
        end += BLOCK_TOKENS << (at / 64);
        let oldest = ancestors.iter().take_while(|(_, shared)| end <= *shared).last();
        let owner = if end <= body.system { 0 } else { oldest.map_or(body.conversation, |(parent, _)| *parent) + 1 };
        (end <= body.prompt).then_some((owner << 16 | at).wrapping_mul(0x9e37_79b9_7f4a_7c15))
    });
    RequestProfile {
        model: Some(model_name(body.pool, body.is_for_adapter.then_some(body.adapter)).into()),
        tokens: body.prompt,
        block_tokens: body.prompt,
        max_output_tokens: Some(body.output),
        is_streamed: body.is_streamed,
        fingerprint: request as u64,
        blocks: blocks.collect(),
        client: body.client,
        can_be_sliced: true,
        ..RequestProfile::empty(Route::Chat)
    }
}

impl Seam {
    pub(super) fn flow(&mut self, id: FlowId) -> &mut Flow {
        self.flows.get_mut(&id).unwrap()
    }

    pub(super) fn report(&mut self, world: &World<'_>, id: FlowId, input: Input) -> Option<Output> {
        self.step(world.now, self.flows[&id].gateway, input)
    }

    fn add_flow(&mut self, gateway: usize, request: usize, body: Request) -> FlowId {
        self.parents.extend(body.parent.map(|parent| (body.conversation, parent)));
        let mut demand = demand_of(request, body, &self.parents);
        self.gateways[gateway].router.fleet().prepare(&mut demand);
        let flow = Flow {
            gateway,
            request,
            body,
            demand,
            earlier_tokens: 0,
            phase: Phase::Routing,
            slice: None,
            prefill: None,
            responder: None,
            holdings: Holdings::default(),
            review_at: None,
            origin: None,
            successor: None,
        };
        self.last_id += 1;
        self.flows.insert(self.last_id as FlowId, Box::new(flow));
        self.last_id as FlowId
    }

    /// Adds a flow that goes on after this many tokens of `origin`.
    pub(super) fn add_successor(&mut self, origin: FlowId, tokens: u64) -> FlowId {
        let Flow { gateway, request, body, earlier_tokens, .. } = *self.flow(origin);
        let rest = Request { prompt: body.prompt + tokens, output: (body.output - tokens).max(1), ..body };
        let id = self.add_flow(gateway, request, rest);
        self.flow(id).origin = Some(origin);
        self.flow(id).earlier_tokens = earlier_tokens + tokens;
        self.flow(origin).successor = Some(id);
        id
    }

    pub(super) fn begin(&mut self, world: &World<'_>, gateway: usize, request: usize, body: Request) {
        let id = self.add_flow(gateway, request, body);
        self.flow_of.insert(request, id);
        let mut class = Class::FIRST;
        let mut reserve = if world.incident.has(Setting::Reserve) { 0.3 } else { 0.0 };
        if world.incident.has(Setting::BatchShare) {
            reserve = 0.2;
            class.share = Some(0.2);
        }
        if world.incident.has(Setting::ClassWait) && !body.is_batch {
            class.wait_ms = Some(CLASS_WAIT / MS);
        }
        if world.incident.has(Setting::LongAnswers) {
            self.flow(id).demand.max_output_tokens = None;
        }
        if body.is_batch {
            class = Class { urgency: 20, leaves: reserve, ..class };
        } else {
            class.targets.ttft_us = world.incident.pools[body.pool].ttft_target_ms.map(|ms| ms * 1_000);
        }
        let demand = self.flow(id).demand.clone();
        let limits = Limits::builtin(if body.is_batch { "batch" } else { "interactive" }).map(|(_, limits)| limits);
        let begin =
            Input::Begin { request: id, name: String::new(), demand, class, workload: None, limits, deadline: None };
        self.report(world, id, begin);
    }

    pub(super) fn perform(&mut self, world: &mut World<'_>, id: FlowId, step: Step) {
        let Some(flow) = self.flows.get_mut(&id) else { return };
        let Flow { gateway, request, .. } = **flow;
        let phase = if let Step::Wait(until) = step { Phase::Waiting(until) } else { Phase::Routing };
        if std::mem::replace(&mut flow.phase, phase) == phase && phase != Phase::Routing {
            return self.hurry_polls(world, gateway);
        }
        self.trace(world.now, || {
            let decision = Decision::of(&Output::Step { request: id, attempt: String::new(), step: step.clone() });
            format!("flow {id} of request {request} at g{gateway}: {}", decision.unwrap())
        });
        // A decode leg continues its attempt, and so does the prefill leg after a placement.
        if !matches!(step, Step::Decode { .. } | Step::Concurrent { .. } | Step::Prefill { query: None, .. }) {
            self.release_leases(world, id);
        }
        match step {
            Step::Aggregated { target } => {
                self.flow(id).prefill = None;
                self.lease_and_send(world, id, target);
            }
            Step::Place { prefill, query } => self.place(world, id, &prefill, query, true),
            Step::Prefill { prefill, query } => {
                if let Some(query) = query {
                    self.place(world, id, &prefill, query, false);
                }
                self.send_legs(world, id, Some(prefill), None);
            }
            Step::Decode { decode, is_placed, .. } => {
                self.use_placement(world, id, is_placed);
                self.send_legs(world, id, None, Some(decode));
                self.watch_handover(world, id);
            }
            Step::Concurrent { prefill, decode, is_placed } => {
                self.use_placement(world, id, is_placed);
                self.send_legs(world, id, Some(prefill), Some(decode));
            }
            Step::Slice(slice) => self.send_slice(world, id, &slice),
            Step::Wait(until) => {
                self.hurry_polls(world, gateway);
                self.at(world, time_of(until), Timer::WaitEnds(id, until));
            }
            Step::Reject(_) if self.flow(id).successor.is_some() => self.flow(id).phase = Phase::Rejected,
            Step::Reject(rejection) => self.fail(world, id, rejection.message),
        }
    }

    pub(super) fn send_legs(
        &mut self,
        world: &mut World<'_>,
        id: FlowId,
        prefill: Option<Target>,
        responder: Option<Target>,
    ) {
        let Flow { gateway, request, body, .. } = *self.flow(id);
        let send_queue = self.gateways[gateway].router.fleet().send_queue_of_request(id);
        let call = |target: &Target| Call { request: Some(request), send_queue, ..call_to(target, body) };
        if let Some(target) = prefill {
            self.flow(id).prefill = Some((self.send_leg(world, id, &target, call(&target).for_prefill()), target));
        }
        let source = self.flow(id).prefill.as_ref().map(|(call, _)| *call);
        self.flow(id).responder =
            responder.map(|target| (self.send_leg(world, id, &target, Call { source, ..call(&target) }), target));
    }

    fn send_leg(&mut self, world: &mut World<'_>, id: FlowId, target: &Target, call: Call) -> CallId {
        self.owners.push(Owner::Flow(id));
        match self.confirm(world, self.flows[&id].gateway, target) {
            Ok(()) => world.send(call),
            Err((reply, delay)) => world.fail_unsent(call, reply, delay),
        }
    }

    pub(super) fn end_wait(&mut self, world: &World<'_>, id: FlowId, until: Mono) {
        if self.flows.get(&id).is_some_and(|flow| flow.phase == Phase::Waiting(until)) {
            self.report(world, id, Input::Result(id, StepResult::Waited));
        }
    }

    pub(super) fn on_flow_reply(&mut self, world: &mut World<'_>, id: FlowId, call: CallId, reply: Reply) {
        let flow = &self.flows[&id];
        self.trace(world.now, || {
            format!("flow {id} of request {} on e{}: {reply:?}", flow.request, world.calls[call].engine)
        });
        let is_prefill = flow.prefill.as_ref().is_some_and(|(prefill, _)| *prefill == call);
        let cause = match reply {
            Reply::Begun if is_prefill => return,
            Reply::Done if is_prefill => {
                let is_concurrent = flow.responder.is_some();
                self.report_usage(world, id, call);
                if is_concurrent {
                    self.report(world, id, Input::PrefillDone(id));
                } else {
                    self.on_prefilled(world, id);
                }
                return;
            }
            Reply::Begun if self.gateways[flow.gateway].router.wrong_output(id).is_some() => Cause::WrongOutput,
            Reply::Begun => return self.begin_response(world, id, call),
            Reply::Done => return self.complete(world, id, call),
            Reply::Refused => Cause::Connect,
            Reply::Cut => Cause::Disconnected,
            Reply::Aborted => Cause::Aborted,
            Reply::Error { status, text } => {
                let Some(cause) = Cause::of_status(status, &flow.demand) else {
                    self.report(world, id, Input::Invalid(id));
                    self.close_legs(world, id);
                    return self.fail(world, id, format!("{status} {text}"));
                };
                let signature = (status == 500).then_some(0);
                return self.fail_leg(
                    world,
                    id,
                    call,
                    Failure { cause, detail: format!("{status} {text}"), signature },
                );
            }
        };
        match flow.phase {
            Phase::Responding => self.break_stream(world, id, cause),
            _ => self.fail_leg(world, id, call, Failure { cause, detail: format!("{cause:?}"), signature: None }),
        }
    }

    fn fail_leg(&mut self, world: &mut World<'_>, id: FlowId, call: CallId, failure: Failure) {
        let is_prefill = self.flow(id).prefill.as_ref().is_some_and(|(prefill, _)| *prefill == call);
        // The call is still open if the router has given it up.
        if world.calls[call].is_open && world.calls[call].generated == 0 {
            self.abandon_legs(world, id);
        }
        self.close_legs(world, id);
        let result = if is_prefill { StepResult::PrefillFailed(failure) } else { StepResult::Failed(failure) };
        self.report(world, id, Input::Result(id, result));
    }

    pub(super) fn close_legs(&mut self, world: &mut World<'_>, id: FlowId) {
        self.release_leases(world, id);
        let flow = &self.flows[&id];
        flow.prefill.iter().chain(&flow.responder).for_each(|(call, _)| world.close(*call));
    }

    /// Asks the routers about each leg that has no response yet, and about each stream.
    pub(super) fn review_flows(&mut self, world: &mut World<'_>) {
        for id in Vec::from_iter(
            self.flows.iter().filter(|(_, it)| !matches!(it.phase, Phase::Waiting(_))).map(|(id, _)| *id),
        ) {
            self.perform_steps(world);
            match self.flows.get(&id).map(|flow| flow.phase) {
                Some(Phase::Routing) => {
                    self.renew_placement(world, id);
                    self.watch_handover(world, id);
                    self.review_legs(world, id);
                }
                Some(Phase::Responding) => self.review_stream(world, id),
                _ => {}
            }
        }
    }

    pub(super) fn review_legs(&mut self, world: &mut World<'_>, id: FlowId) {
        let flow = &self.flows[&id];
        let router = &self.gateways[flow.gateway].router;
        let mut legs = flow.prefill.iter().chain(&flow.responder).filter(|(call, _)| world.calls[*call].is_open);
        let found = legs.find_map(|(call, target)| {
            Some((*call, router.remedy(Some(id), target, (mono(world.calls[*call].sent_at), false))?))
        });
        let (call, cause, detail) = match found {
            Some((call, Remedy::Abandon(why))) => (call, Cause::Lost, why),
            Some((call, Remedy::Reroute(why))) => (call, Cause::KvHangs, why),
            Some((call, Remedy::Discard(why))) => (call, Cause::WrongOutput, why),
            Some((_, Remedy::Copy(_))) if flow.successor.is_none() && flow.origin.is_none() => {
                let copy = self.add_successor(id, 0);
                self.report(world, id, Input::Copy { request: copy, name: String::new(), origin: id });
                return;
            }
            Some((_, Remedy::Hedge(why))) if flow.successor.is_none() && flow.origin.is_none() => {
                self.trace(world.now, || format!("flow {id} is hedged: {why}"));
                let copy = self.add_successor(id, 0);
                self.report(world, id, Input::Hedge { request: copy, name: String::new(), origin: id });
                return;
            }
            Some((_, Remedy::Copy(_) | Remedy::Hedge(_))) | None => return,
        };
        self.fail_leg(world, id, call, Failure { cause, detail, signature: None });
    }

    /// Ends a flow that will not serve its client. The client's request fails too, unless another flow goes on.
    pub(super) fn fail(&mut self, world: &mut World<'_>, id: FlowId, why: String) {
        self.trace(world.now, || format!("flow {id} of request {} failed: {why}", self.flows[&id].request));
        let Some(origin) = self.flow(id).origin else { return self.finish(world, id, Ending::Failed(why)) };
        self.release(world, id, Input::Cancel(id));
        self.flow(origin).successor = None;
        match self.flow(origin).phase {
            Phase::Routing | Phase::Waiting(_) => {}
            Phase::Responding => _ = self.report(world, origin, Input::AbandonMove(origin)),
            Phase::Rejected | Phase::Broken(_) => self.fail(world, origin, why),
        }
    }

    pub(super) fn finish(&mut self, world: &mut World<'_>, id: FlowId, ending: Ending) {
        let request = self.flow(id).request;
        self.flow_of.remove(&request);
        self.responses.push((request, Response::Ended(ending)));
        self.release(world, id, Input::End(id));
    }

    pub(super) fn cancel_successor(&mut self, world: &mut World<'_>, id: FlowId) {
        if let Some(successor) = self.flow(id).successor.take() {
            self.release(world, successor, Input::Cancel(successor));
        }
    }

    pub(super) fn release(&mut self, world: &mut World<'_>, id: FlowId, last_input: Input) {
        self.cancel_successor(world, id);
        self.abandon_legs(world, id);
        self.close_legs(world, id);
        if let Some(call) = self.flow(id).slice {
            world.close(call);
        }
        self.report(world, id, last_input);
        self.flows.remove(&id);
    }
}
