//! Keeps a decode leg open after its flow has given it up, as `src/daemon/gateway/kv_leg.rs` does. The leg's id in the
//! router is that of its call.

use seam_router::{Input, LegEnd};

use super::requests::{FlowId, Phase};
use super::{Owner, Seam};
use crate::incident::Server;
use crate::world::{CallId, Reply, SECOND, Time, World};

const MAX_OPEN: Time = 120 * SECOND;

#[derive(Clone, Copy)]
pub(super) struct AbandonedLeg {
    gateway: usize,
    prefill: CallId,
    since: Time,
}

impl Seam {
    /// Takes over the legs of a flow whose KV cache may be in flight.
    pub(super) fn abandon_legs(&mut self, world: &World<'_>, id: FlowId) {
        let flow = self.flow(id);
        let (Some((prefill, _)), Some((decode, _)), Phase::Routing) = (&flow.prefill, &flow.responder, flow.phase)
        else {
            return;
        };
        let (prefill, decode, gateway) = (*prefill, *decode, flow.gateway);
        if !world.calls[decode].is_open {
            return;
        }
        flow.prefill = None;
        flow.responder = None;
        for call in [prefill, decode] {
            self.owners[call] = Owner::Abandoned(decode);
        }
        self.abandoned.insert(decode, AbandonedLeg { gateway, prefill, since: world.now });
        self.report(world, id, Input::LegAbandoned { request: id, leg: decode as u64 });
    }

    pub(super) fn on_abandoned_reply(&mut self, world: &mut World<'_>, leg: CallId, call: CallId, reply: Reply) {
        let ends_with_prefill =
            world.engines[world.calls[leg].engine].server == Server::Sglang && !world.calls[leg].body.is_streamed;
        match reply {
            Reply::Begun if call == leg => self.end_abandoned(world, leg, LegEnd::Arrived),
            Reply::Begun | Reply::Done if !ends_with_prefill => {}
            _ => self.end_abandoned(world, leg, LegEnd::Over),
        }
    }

    /// With `is_last`, the play is over.
    pub(super) fn review_abandoned(&mut self, world: &mut World<'_>, is_last: bool) {
        for (id, leg) in self.abandoned.clone() {
            if let Some(end) = self.gateways[leg.gateway].router.fleet().early_end_of_leg(id as u64) {
                self.end_abandoned(world, id, end);
            } else if is_last || world.now >= leg.since + MAX_OPEN {
                self.end_abandoned(world, id, LegEnd::Cut);
            }
        }
    }

    fn end_abandoned(&mut self, world: &mut World<'_>, id: CallId, end: LegEnd) {
        let leg = self.abandoned.remove(&id).unwrap();
        world.close(leg.prefill);
        world.close(id);
        self.step(world.now, leg.gateway, Input::LegEnded(id as u64, end));
    }
}
