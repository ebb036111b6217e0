//! Relays the responses that have begun, and moves their streams. A continuation takes over with its first token.

use seam_router::{Cause, Input, Output, Progress, Usage, Verdict};

use super::requests::{FlowId, Phase};
use super::{Seam, Timer};
use crate::incident::{FaultKind, Server};
use crate::observer::can_move;
use crate::play::{Ending, Response};
use crate::world::{Call, CallId, MS, SECOND, Time, World};

/// How often a broken stream asks for its turn.
const RECOVERY_INTERVAL: Time = 100 * MS;

impl Seam {
    pub(super) fn begin_response(&mut self, world: &mut World<'_>, id: FlowId, call: CallId) {
        self.cancel_successor(world, id);
        if let Some(origin) = self.flow(id).origin.take() {
            self.flow(origin).successor = None;
            self.release(world, origin, Input::End(origin));
        }
        self.report(world, id, Input::FirstByte(id));
        self.flow(id).phase = Phase::Responding;
        let request = self.flow(id).request;
        self.flow_of.insert(request, id);
        self.responses.push((request, Response::From(call)));
        if world.calls[call].is_wrong && world.engines[world.calls[call].engine].has(FaultKind::Garbage) {
            self.report(world, id, Input::Garbled(id));
        }
    }

    pub(super) fn report_usage(&mut self, world: &World<'_>, id: FlowId, call: CallId) {
        let Call { body, cached, .. } = world.calls[call];
        self.report(world, id, Input::Usage(id, Usage { prompt_tokens: body.prompt, cached_tokens: Some(cached) }));
    }

    pub(super) fn complete(&mut self, world: &mut World<'_>, id: FlowId, call: CallId) {
        let Call { engine, body, source, first_token_at, last_token_at, .. } = world.calls[call];
        if source.is_none() {
            self.report_usage(world, id, call);
        }
        if world.engines[engine].server == Server::Plain && body.is_streamed && body.output >= 8 {
            let endpoint = self.flow(id).responder.as_ref().unwrap().1.endpoint;
            let ms = (last_token_at - first_token_at) as f64 / 1e3 / (body.output - 1) as f64;
            self.report(world, id, Input::TokenTime(endpoint, ms));
        }
        self.report(world, id, Input::Generated(id, body.output));
        self.finish(world, id, Ending::Served);
    }

    pub(super) fn review_stream(&mut self, world: &mut World<'_>, id: FlowId) {
        let flow = &self.flows[&id];
        let router = &self.gateways[flow.gateway].router;
        let (call, _) = flow.responder.as_ref().unwrap();
        let silent_ms = (world.now - world.calls[*call].last_token_at) / MS;
        if router.wrong_output(id).is_some() {
            self.break_stream(world, id, Cause::WrongOutput);
        } else if router.death(id, silent_ms).is_some() {
            self.break_stream(world, id, Cause::Lost);
        } else if can_move(world.incident, flow.body.pool)
            && flow.successor.is_none()
            && router.needs_review(id, silent_ms)
            && let Verdict::Move(granted) = self.ask_to_move(world, id, silent_ms)
        {
            let continuation = self.continue_stream(world, id);
            self.at(world, world.now + 3 * SECOND + 4 * granted.delay_ms * MS, Timer::MoveTimesOut(continuation));
        }
    }

    /// A move is given up only for a stream that has flowed since it began.
    pub(super) fn time_out_move(&mut self, world: &mut World<'_>, continuation: FlowId) {
        let Some((flow, origin)) = self.flows.get(&continuation).and_then(|it| Some((it, it.origin?))) else { return };
        if self.flows[&origin].earlier_tokens + self.generated(world, origin) > flow.earlier_tokens {
            self.fail(world, continuation, "the continuation did not catch up in time".to_owned());
        } else {
            self.at(world, world.now + 3 * SECOND, Timer::MoveTimesOut(continuation));
        }
    }

    pub(super) fn break_stream(&mut self, world: &mut World<'_>, id: FlowId, cause: Cause) {
        self.cancel_successor(world, id);
        self.close_legs(world, id);
        self.report(world, id, Input::Broken(id, cause));
        self.flow(id).phase = Phase::Broken(world.now);
        if can_move(world.incident, self.flow(id).body.pool) {
            self.recover(world, id);
        } else {
            self.fail(world, id, format!("the stream cannot move: {cause:?}"));
        }
    }

    pub(super) fn recover(&mut self, world: &mut World<'_>, id: FlowId) {
        let Some(Phase::Broken(since)) = self.flows.get(&id).map(|flow| flow.phase) else { return };
        match self.ask_to_move(world, id, (world.now - since) / MS) {
            Verdict::Move(_) => _ = self.continue_stream(world, id),
            Verdict::Refuse(why) => self.fail(world, id, format!("the stream was not resumed: {why}")),
            Verdict::Wait | Verdict::Stay => self.at(world, world.now + RECOVERY_INTERVAL, Timer::Recover(id)),
        }
    }

    fn generated(&self, world: &World<'_>, id: FlowId) -> u64 {
        self.flows[&id].responder.as_ref().map_or(0, |(call, _)| world.calls[*call].generated)
    }

    fn ask_to_move(&mut self, world: &World<'_>, id: FlowId, silent_ms: u64) -> Verdict {
        let (flow, tokens) = (&self.flows[&id], self.generated(world, id));
        let progress = Progress {
            tokens: flow.body.prompt + tokens,
            output_tokens: flow.earlier_tokens + tokens,
            remaining_tokens: Some(flow.body.output - tokens),
            silent_ms,
        };
        match self.report(world, id, Input::Review(id, progress)) {
            Some(Output::Reviewed(_, verdict)) => verdict,
            other => panic!("the router has answered a review with {other:?}"),
        }
    }

    fn continue_stream(&mut self, world: &World<'_>, origin: FlowId) -> FlowId {
        let id = self.add_successor(origin, self.generated(world, origin));
        let demand = self.flow(id).demand.clone();
        self.report(world, id, Input::Continue { request: id, name: String::new(), demand, origin });
        id
    }
}
