//! Watches the handovers in flight, performs the test transfers that the routers find due, and reports gray pairs.

use std::collections::BTreeMap;

use seam_router::{CheckTarget, Input, Target, TestEvent, TransferTest};
use seam_types::model::NodeName;

use super::requests::{FlowId, Phase};
use super::{Owner, Seam, Timer, call_to, engine_number, mono, time_of};
use crate::incident::Server;
use crate::mesh::Rpc;
use crate::traffic::Request;
use crate::world::{Call, CallId, MS, Reply, SECOND, Time, World};

/// The least and the most time between two looks at a handover.
const REVIEW_INTERVAL: (Time, Time) = (100 * MS, 500 * MS);
/// How often a gateway looks for due tests while some pair is in doubt or gray.
const TROUBLE_INTERVAL: Time = 50 * MS;
const TEST_TIMEOUT: Time = 30 * SECOND;
/// All tests have the same prompt, which prefill engines therefore cache.
const TEST_CONVERSATION: u64 = u64::MAX / 2;

pub(super) struct RunningTest {
    gateway: usize,
    legs: CheckTarget<Target>,
    body: Request,
    calls: Vec<CallId>,
    has_begun: bool,
    has_arrived: bool,
}

impl Seam {
    /// Plans a look at a flow's handover for the time at which that is due, unless one is planned.
    pub(super) fn watch_handover(&mut self, world: &mut World<'_>, id: FlowId) {
        let flow = &self.flows[&id];
        if flow.review_at.is_none()
            && let Some(due) = self.gateways[flow.gateway].router.fleet().handover_due(id).map(time_of)
        {
            let (least, most) = REVIEW_INTERVAL;
            let pause = if world.now < due { due - world.now + MS } else { ((world.now - due) / 8).max(least) };
            let at = world.now + pause.min(most);
            self.flow(id).review_at = Some(at);
            self.at(world, at, Timer::ReviewHandover(id));
        }
    }

    pub(super) fn review_handover(&mut self, world: &mut World<'_>, id: FlowId) {
        let Some(flow) = self.flows.get_mut(&id) else { return };
        flow.review_at = None;
        let (gateway, phase) = (flow.gateway, flow.phase);
        let is_overdue =
            self.gateways[gateway].router.fleet().handover_due(id).is_some_and(|due| due <= mono(world.now));
        if is_overdue {
            self.report(world, id, Input::Overdue(id));
            self.plan_tests(world, gateway);
        }
        self.watch_handover(world, id);
        if is_overdue && phase == Phase::Routing {
            self.review_legs(world, id);
        }
    }

    pub(super) fn plan_tests(&mut self, world: &mut World<'_>, gateway: usize) {
        let fleet = self.gateways[gateway].router.fleet();
        let running = self.tests.values().filter(|test| test.gateway == gateway).map(|test| test.legs.ids());
        let due = fleet.due_tests(mono(world.now), &Vec::from_iter(running));
        if fleet.has_troubled_pairs() {
            self.gateways[gateway].tests_at = world.now + TROUBLE_INTERVAL;
            self.at(world, world.now + TROUBLE_INTERVAL, Timer::PlanTests(gateway));
        }
        for TransferTest { legs, tokens, reason, .. } in due {
            self.step(world.now, gateway, Input::Test(0, TestEvent::Sent(legs.ids(), tokens, reason)));
            self.last_id += 1;
            let (id, prefill) = (self.last_id, legs.prefill.clone().unwrap());
            self.trace(world.now, || {
                format!("test {id} at g{gateway}: {tokens} tokens from {prefill} to {}", legs.target)
            });
            let engine = &world.engines[engine_number(&prefill.engine.name)];
            let is_concurrent = engine.server == Server::Sglang;
            let body = Request {
                pool: engine.pool,
                conversation: TEST_CONVERSATION,
                prompt: tokens,
                output: 1,
                is_streamed: true,
                ..Request::default()
            };
            let calls = vec![self.send(world, Owner::Test(id), call_to(&prefill, body).for_prefill())];
            self.tests.insert(id, RunningTest { gateway, legs, body, calls, has_begun: false, has_arrived: false });
            self.at(world, world.now + TEST_TIMEOUT, Timer::TestTimesOut(id));
            if is_concurrent {
                self.send_test_decode(world, id);
            }
        }
    }

    fn send_test_decode(&mut self, world: &mut World<'_>, id: usize) {
        let test = &self.tests[&id];
        // A new `cache_salt` keeps the decode engine from using its cache.
        let body = Request { conversation: !(id as u64), ..test.body };
        let call = Call { source: Some(test.calls[0]), ..call_to(&test.legs.target, body) };
        let call = self.send(world, Owner::Test(id), call);
        self.tests.get_mut(&id).unwrap().calls.push(call);
        self.begin_timing(world, id);
        let test = &self.tests[&id];
        let fleet = self.gateways[test.gateway].router.fleet();
        world.calls[test.calls[0]].send_queue = fleet.send_queue_of_test(Some(id as u64), test.legs.ids());
    }

    fn begin_timing(&mut self, world: &World<'_>, id: usize) {
        let test = self.tests.get_mut(&id).unwrap();
        if !std::mem::replace(&mut test.has_begun, true) {
            let (gateway, event) = (test.gateway, TestEvent::Began(test.legs.ids(), test.body.prompt));
            self.step(world.now, gateway, Input::Test(id as u64, event));
        }
    }

    pub(super) fn on_test_reply(&mut self, world: &mut World<'_>, id: usize, call: CallId, reply: Reply) {
        let test = self.tests.get_mut(&id).unwrap();
        match (call == test.calls[0], reply) {
            (true, Reply::Begun) => {}
            (true, Reply::Done) if test.calls.len() == 1 => self.send_test_decode(world, id),
            (true, Reply::Done) | (false, Reply::Begun) => {
                let gateway = test.gateway;
                if !std::mem::replace(&mut test.has_arrived, true) {
                    self.step(world.now, gateway, Input::Test(id as u64, TestEvent::Arrived));
                }
            }
            _ => self.end_test(world, id),
        }
    }

    pub(super) fn end_test(&mut self, world: &mut World<'_>, id: usize) {
        if !self.tests.contains_key(&id) {
            return;
        }
        self.begin_timing(world, id);
        let RunningTest { gateway, legs, calls, has_arrived, .. } = self.tests.remove(&id).unwrap();
        calls.into_iter().for_each(|call| world.close(call));
        self.trace(world.now, || format!("test {id} has {}", if has_arrived { "ended" } else { "failed" }));
        let event = if has_arrived { TestEvent::Answered(legs.ids()) } else { TestEvent::Failed };
        self.step(world.now, gateway, Input::Test(id as u64, event));
    }

    /// Notes a gateway's findings for the judge. The first gateway also reports its gray pairs to their agents.
    pub(super) fn report_gray_pairs(&mut self, world: &mut World<'_>, gateway: usize) {
        let fleet = self.gateways[gateway].router.fleet();
        let warned = &self.gateways[gateway].warned_hosts;
        if !fleet.has_troubled_pairs() && warned.is_empty() {
            return;
        }
        let mut gray = BTreeMap::<NodeName, Vec<_>>::from_iter(warned.iter().map(|host| (host.clone(), Vec::new())));
        for view in fleet.gray_pair_views() {
            if let Some((source, to)) = view.hosts {
                gray.entry(source).or_default().push((to, view.health));
            }
        }
        for finding in fleet.path_findings() {
            let named = (finding.prefill.as_ref().map(engine_number), finding.decode.as_ref().map(engine_number));
            if self.called_gray.insert(named, world.now).is_none() {
                self.trace(world.now, || format!("g{gateway} finds: {}", finding.fault));
            }
        }
        if let Some(mesh) = &mut self.mesh
            && gateway == 0
        {
            let warned = gray.iter().filter(|(_, pairs)| !pairs.is_empty()).map(|(host, _)| host.clone());
            self.gateways[gateway].warned_hosts = warned.collect();
            gray.into_iter().for_each(|(host, pairs)| mesh.call(world, &host, Rpc::GrayPairs(pairs)));
        }
    }
}
