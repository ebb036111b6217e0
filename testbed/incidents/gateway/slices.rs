//! Sends the slices of long prompts.

use seam_router::{Cause, Input, Slice, SliceReport, StepResult};

use super::requests::FlowId;
use super::{Owner, Seam, Timer, call_to};
use crate::traffic::Request;
use crate::world::{Call, CallId, MS, Reply, World};

impl Seam {
    pub(super) fn send_slice(&mut self, world: &mut World<'_>, id: FlowId, slice: &Slice) {
        let body = Request { prompt: slice.end, ..self.flow(id).body };
        let call = Call { request: Some(self.flow(id).request), ..call_to(&slice.target, body) };
        let call = self.send(world, Owner::Slice(id), call.for_prefill());
        self.flow(id).slice = Some(call);
        self.at(world, world.now + slice.timeout_ms * MS, Timer::SliceTimesOut(id, call));
    }

    /// Ends a slice with the engine's reply, or with `None` at its timeout.
    pub(super) fn end_slice(&mut self, world: &mut World<'_>, id: FlowId, call: CallId, reply: Option<Reply>) {
        let Some(flow) = self.flows.get_mut(&id).filter(|flow| flow.slice == Some(call)) else { return };
        let report = SliceReport { prompt_tokens: flow.body.prompt, cached_tokens: Some(world.calls[call].cached) };
        let result = match reply {
            Some(Reply::Begun) => return,
            Some(Reply::Done) => Ok(report),
            Some(Reply::Cut) => Err(Cause::Disconnected.because("cut")),
            Some(Reply::Refused | Reply::Aborted | Reply::Error { .. }) | None => {
                Err(Cause::Unsupported.because("failed"))
            }
        };
        flow.slice = None;
        world.close(call);
        self.report(world, id, Input::Result(id, StepResult::Sliced(result)));
    }
}
