//! The gateways' calls to agents: placement queries for split requests, and leases for aggregated ones.

use seam_router::{Input, LeaseTerms, NoPlacement, Placement, PlacementQuery, StepResult, Target};
use seam_types::model::{LeaseAsk, LeaseCall, LeaseCallReply, LeaseId, LeaseRefusal, LeaseReply, NodeName, RequestId};

use super::requests::FlowId;
use super::{Seam, Timer};
use crate::mesh::{Decided, Mesh, Rpc};
use crate::world::{MS, SECOND, Time, World};

/// The ages of a call at which a request that waits for it reports the agent as slow, and goes on without it.
const SLOW_AFTER: Time = 200 * MS;
const MAX_WAIT: Time = 500 * MS;
const TTL: Time = 10 * SECOND;
/// No incident needs this many calls, unless refused requests ask again without a pause.
const MAX_CALLS: usize = 100_000;

/// What one flow holds at agents, or awaits from them.
#[derive(Default)]
pub(super) struct Holdings {
    /// The key of the call in flight, and its start.
    awaited: Option<(u64, Time)>,
    /// The agent's response, until the prompt is computed.
    placed: Option<Result<Placement, NoPlacement>>,
    /// The router gets the response as soon as it arrives, as this result.
    waiter: Option<Waiter>,
    /// A lease that a prefill host holds, with that host and the last renewal.
    unused: Option<(LeaseId, NodeName, Time)>,
    /// The lease of a request that was sent.
    active: Option<LeaseId>,
}

enum Waiter {
    Placing,
    Prefilled,
    Aggregated { target: Target, has_limit: bool },
}

impl Seam {
    fn mesh(&mut self) -> &mut Mesh {
        self.mesh.as_mut().unwrap()
    }

    fn begin_call(&mut self, world: &World<'_>, id: FlowId, host: &NodeName) -> u64 {
        let key = self.mesh().next_key();
        self.flow(id).holdings.awaited = Some((key, world.now));
        self.agent_calls.insert(key, (id, host.clone()));
        assert!(self.agent_calls.len() < MAX_CALLS, "the gateways have flooded the agents with calls");
        key
    }

    /// Has a flow wait for its call in flight.
    fn await_call(&mut self, world: &mut World<'_>, id: FlowId, waiter: Waiter) {
        let (key, began) = self.flow(id).holdings.awaited.unwrap();
        self.flow(id).holdings.waiter = Some(waiter);
        self.at(world, began + SLOW_AFTER, Timer::CallIsSlow(key));
        self.at(world, began + MAX_WAIT, Timer::CallTimesOut(key));
    }

    /// The flow that awaits a call, if one still does, and the host that was called.
    fn caller(&self, key: u64) -> (Option<FlowId>, NodeName) {
        let (id, host) = self.agent_calls[&key].clone();
        let awaited = self.flows.get(&id).and_then(|flow| flow.holdings.awaited);
        (if awaited.is_some_and(|(awaited, _)| awaited == key) { Some(id) } else { None }, host)
    }

    pub(super) fn report_slow_call(&mut self, world: &World<'_>, key: u64) {
        if let (Some(id), host) = self.caller(key) {
            self.report(world, id, Input::SlowAgent(host));
        }
    }

    /// Asks the agent of `prefill` for a decode host. With `is_first`, the prompt waits for the response.
    pub(super) fn place(
        &mut self,
        world: &mut World<'_>,
        id: FlowId,
        prefill: &Target,
        query: PlacementQuery,
        is_first: bool,
    ) {
        let host = prefill.engine.agent.as_ref().unwrap();
        let key = self.begin_call(world, id, host);
        if is_first {
            self.await_call(world, id, Waiter::Placing);
        }
        let is_batch = self.flow(id).body.is_batch;
        self.mesh().call(world, host, Rpc::Route { key, is_batch, query });
    }

    pub(super) fn on_decided(&mut self, world: &mut World<'_>, key: u64, mut decided: Option<Decided>) {
        let (id, host) = self.caller(key);
        let Some(id) = id else {
            if let Some(lease) = decided.and_then(|decided| decided.record.lease.clone()) {
                self.mesh().call(world, &host, Rpc::Release(lease.id));
            }
            return;
        };
        self.flow(id).holdings.awaited = None;
        if let Some(objections) = decided.as_mut().and_then(|decided| decided.objections.take()) {
            self.trace(world.now, || format!("flow {id}: the agent of {host} objects to {objections:?}"));
            self.report(world, id, Input::Objections(id, objections));
        }
        let placed = decided.ok_or(NoPlacement::Silent).and_then(|Decided { record, .. }| {
            let why = record.outcome.as_str().to_owned();
            let Some(node) = record.chosen.as_ref().and_then(|chosen| chosen.node.clone()) else {
                let codes = Vec::from_iter(record.candidates.iter().map(|candidate| candidate.code.as_str()));
                return Err(NoPlacement::Refused(format!("{host}: {why}: {}", codes.join(", "))));
            };
            Ok(Placement { node, lease: record.lease.as_ref().map(|lease| lease.id.clone()), decision: None, why })
        });
        self.trace(world.now, || format!("flow {id}: the agent of {host} gives {placed:?}"));
        let holdings = &mut self.flow(id).holdings;
        if let Ok(Placement { lease: Some(lease), .. }) = &placed {
            holdings.unused = Some((lease.clone(), host, world.now));
        }
        let result = match holdings.waiter.take() {
            Some(Waiter::Placing) => StepResult::Placed(placed),
            Some(_) => StepResult::Prefilled(Some(placed)),
            None => return holdings.placed = Some(placed),
        };
        self.report(world, id, Input::Result(id, result));
    }

    /// Reports a computed prompt, once any placement query has ended too.
    pub(super) fn on_prefilled(&mut self, world: &mut World<'_>, id: FlowId) {
        let holdings = &mut self.flow(id).holdings;
        if holdings.awaited.is_some() {
            self.await_call(world, id, Waiter::Prefilled);
        } else {
            let result = StepResult::Prefilled(holdings.placed.take());
            self.report(world, id, Input::Result(id, result));
        }
    }

    /// Sends an aggregated request, with a lease if its engine has an agent.
    pub(super) fn lease_and_send(&mut self, world: &mut World<'_>, id: FlowId, target: Target) {
        let flow = &self.flows[&id];
        let gateway = &self.gateways[flow.gateway];
        let Some(LeaseTerms { host, kv_bytes, has_limit }) = gateway.router.fleet().lease_terms(&flow.demand, &target)
        else {
            return self.send_legs(world, id, None, Some(target));
        };
        let from = gateway.name.clone();
        let key = self.begin_call(world, id, &host);
        self.await_call(world, id, Waiter::Aggregated { target, has_limit });
        let call = LeaseCall::Ask(LeaseAsk {
            holder: from.clone(),
            holder_generation: 1,
            ask: key,
            request_id: RequestId::new(&format!("r{key}")).unwrap(),
            kv_bytes,
            ttl_ms: TTL / MS,
            model: None,
        });
        self.mesh().call(world, &host, Rpc::Lease { key, from, call });
    }

    pub(super) fn on_leased(&mut self, world: &mut World<'_>, key: u64, reply: Option<LeaseCallReply>) {
        let reply = if let Some(LeaseCallReply::Lease(reply)) = reply { Some(reply) } else { None };
        let (id, host) = self.caller(key);
        let Some(id) = id else {
            if let Some(LeaseReply::Granted { lease, .. }) = reply {
                self.mesh().call(world, &host, Rpc::Release(lease.id));
            }
            return;
        };
        let holdings = std::mem::take(&mut self.flow(id).holdings);
        let Some(Waiter::Aggregated { target, has_limit }) = holdings.waiter else { return };
        match reply {
            Some(LeaseReply::Granted { lease, .. }) => self.activate(world, id, lease.id),
            Some(LeaseReply::Refused { refusal, .. })
                if refusal == LeaseRefusal::Draining || refusal == LeaseRefusal::Sessions && has_limit =>
            {
                let result = StepResult::LeaseRefused(format!("{host} refused the lease: {refusal}"));
                self.trace(world.now, || format!("flow {id}: {result:?}"));
                self.report(world, id, Input::Result(id, result));
                return;
            }
            Some(LeaseReply::Refused { .. }) | None => {}
        }
        self.send_legs(world, id, None, Some(target));
    }

    pub(super) fn time_out_call(&mut self, world: &mut World<'_>, key: u64) {
        match self.caller(key).0.and_then(|id| self.flows[&id].holdings.waiter.as_ref()) {
            Some(Waiter::Aggregated { .. }) => self.on_leased(world, key, None),
            Some(Waiter::Placing | Waiter::Prefilled) => self.on_decided(world, key, None),
            None => {}
        }
    }

    fn activate(&mut self, world: &mut World<'_>, id: FlowId, lease: LeaseId) {
        self.mesh().call(world, &lease.node, Rpc::Begun(lease.clone()));
        self.flow(id).holdings.active = Some(lease);
    }

    /// Uses the placement's lease if the decode leg goes to its host, and releases it otherwise.
    pub(super) fn use_placement(&mut self, world: &mut World<'_>, id: FlowId, is_placed: bool) {
        match self.flow(id).holdings.unused.take() {
            Some((lease, ..)) if is_placed => self.activate(world, id, lease),
            Some((lease, holder, _)) => self.mesh().call(world, &holder, Rpc::Release(lease)),
            None => {}
        }
    }

    pub(super) fn renew_placement(&mut self, world: &mut World<'_>, id: FlowId) {
        if let Some((lease, holder, renewed_at)) = &mut self.flow(id).holdings.unused
            && world.now >= *renewed_at + TTL / 2
        {
            *renewed_at = world.now;
            let (holder, rpc) = (holder.clone(), Rpc::Renew(lease.clone()));
            self.mesh().call(world, &holder, rpc);
        }
    }

    /// Releases what an attempt that is over has held.
    pub(super) fn release_leases(&mut self, world: &mut World<'_>, id: FlowId) {
        self.use_placement(world, id, false);
        if let Some(lease) = std::mem::take(&mut self.flow(id).holdings).active {
            self.mesh().call(world, &lease.node.clone(), Rpc::Release(lease));
        }
    }
}
