//! Seam's gateways in simulated time. Each has the real `Router`. The code here does what `src/daemon/gateway` and
//! `src/daemon/engine` do around it, with the same intervals, and decides nothing.

mod abandoned;
mod checks;
mod leases;
mod members;
mod polls;
mod requests;
mod slices;
mod streams;
mod transfers;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::Write as _;

use seam_findings::Overview;
use seam_router::{
    EngineId, Input, Output, PeerUpdate, Proof, QueueMode, ResumeMode, Router, Rules, StatusUpdate, Step, StepResult,
    Target, WaitReason,
};
use seam_types::core::{Core as _, Mono, Now};
use seam_types::model::NodeName;

use self::abandoned::AbandonedLeg;
use self::checks::RunningCheck;
use self::polls::Watcher;
use self::requests::{Flow, FlowId};
use self::transfers::RunningTest;
use crate::incident::{Agents, Incident, Period, Setting};
use crate::mesh::Mesh;
use crate::play::{Front, Response};
use crate::traffic::Request;
use crate::world::{Call, CallId, Event, MS, Reply, SECOND, Time, World};

const TICK: Time = 250 * MS;
/// As in the real gateway, peers are updated this often while prompts take turns.
const TURNS_UPDATE_INTERVAL: Time = 20 * MS;

/// The prefill and the decode engine of a finding. One about an engine lacks the other, and one about many lacks both.
pub(crate) type PathEnds = (Option<usize>, Option<usize>);

#[derive(Clone, Copy)]
enum Timer {
    Tick,
    UpdatePeers(usize),
    Join(usize),
    Watch(usize),
    PollTimesOut(usize),
    WaitEnds(FlowId, Mono),
    SliceTimesOut(FlowId, CallId),
    Recover(FlowId),
    MoveTimesOut(FlowId),
    ReviewHandover(FlowId),
    PlanTests(usize),
    TestTimesOut(usize),
    CallIsSlow(u64),
    CallTimesOut(u64),
    CheckOrphan(usize, EngineId),
    OrphanCheckTimesOut(usize, EngineId),
}

/// What a call belongs to.
#[derive(Clone, Copy)]
enum Owner {
    Flow(FlowId),
    Slice(FlowId),
    Abandoned(CallId),
    Check(usize),
    Test(usize),
    Trial,
}

struct Gateway {
    name: NodeName,
    period: Period,
    router: Router,
    is_running: bool,
    cursor: Option<usize>,
    last_sample: u64,
    last_update: PeerUpdate,
    /// The next time at which it looks for due test transfers.
    tests_at: Time,
    /// The prefill hosts that it has told of gray pairs.
    warned_hosts: BTreeSet<NodeName>,
}

pub(crate) struct Seam {
    rules: Rules,
    gateways: Vec<Gateway>,
    /// The gateways' watcher of each engine, and then the agents'.
    watchers: Vec<Watcher>,
    mesh: Option<Mesh>,
    /// The last report of each agent that the gateways follow, and when it arrived.
    reports: BTreeMap<usize, (Time, Box<StatusUpdate>)>,
    /// All calls to agents, each with its flow and its host.
    agent_calls: BTreeMap<u64, (FlowId, NodeName)>,
    /// The engines that each gateway checks in place of their agents.
    orphans: BTreeMap<(usize, EngineId), Option<Watcher>>,
    flows: BTreeMap<FlowId, Box<Flow>>,
    /// The flow that answers each client's request.
    flow_of: BTreeMap<usize, FlowId>,
    /// The [`Request::parent`] of each conversation that has one.
    parents: BTreeMap<u64, (u64, u64)>,
    abandoned: BTreeMap<CallId, AbandonedLeg>,
    checks: BTreeMap<usize, RunningCheck>,
    tests: BTreeMap<usize, RunningTest>,
    last_id: usize,
    /// The steps that the routers have given, and that have yet to be performed.
    steps: VecDeque<(FlowId, Step)>,
    owners: Vec<Owner>,
    timers: Vec<Timer>,
    responses: Vec<(usize, Response)>,
    /// The engines that a gateway has called wrong.
    pub(crate) called_wrong: BTreeSet<usize>,
    /// The last time that a gateway had each finding about a KV path.
    pub(crate) called_gray: BTreeMap<PathEnds, Time>,
    pub(crate) is_tracing: bool,
}

/// The shipped defaults, with an incident's settings.
pub(crate) fn rules(incident: &Incident) -> Rules {
    let mut rules = Rules { splits_by_cost: true, local: !incident.has(Setting::AlwaysSplit), ..Rules::default() };
    if incident.has(Setting::NoRetries) {
        rules.retries = 0;
        rules.resume = ResumeMode::Off;
    }
    if incident.has(Setting::EngineQueue) {
        rules.queue = QueueMode::Engine;
        rules.new_conversation_wait_ms = 0;
    }
    rules
}

/// A router takes the time zero for "never".
fn mono(time: Time) -> Mono {
    Mono((time + SECOND) * 1_000)
}

pub(crate) fn time_of(mono: Mono) -> Time {
    mono.0.div_ceil(1_000).saturating_sub(SECOND)
}

pub(crate) fn clock(time: Time) -> Now {
    Now { mono: mono(time), wall_ms: time / MS }
}

/// The name of an engine, and of its host.
pub(crate) fn engine_name(number: usize) -> NodeName {
    format!("e{number}").parse().unwrap()
}

pub(crate) fn engine_number(name: &NodeName) -> usize {
    name.as_str()[1..].parse().unwrap()
}

/// An engine's URL is its number.
fn call_to(target: &Target, body: Request) -> Call {
    let rank = target.rank.map(|rank| rank.index as usize);
    Call { engine: target.engine.url.parse().unwrap(), rank, body, ..Call::default() }
}

impl Seam {
    pub(crate) fn new(world: &mut World<'_>, rules: Rules) -> Self {
        Self::start(world, rules, true)
    }

    pub(crate) fn with_agents(world: &mut World<'_>, rules: Rules, agents: Agents) -> Self {
        let mut seam = Self::start(world, rules, agents == Agents::Listed);
        seam.watchers.extend((0..world.engines.len()).map(|engine| Watcher::new(world, engine)));
        seam.mesh = Some(Mesh::new(world));
        seam
    }

    fn start(world: &mut World<'_>, rules: Rules, lists_engines: bool) -> Self {
        let periods = [Period { from_s: 0, to_s: None }].into_iter().chain(world.incident.gateways.iter().copied());
        let gateway = |(number, period)| Gateway {
            name: format!("g{number}").parse().unwrap(),
            period,
            router: Router::new(world.dice.within(0..u64::MAX)),
            is_running: false,
            cursor: None,
            last_sample: 0,
            last_update: PeerUpdate::default(),
            tests_at: 0,
            warned_hosts: BTreeSet::new(),
        };
        let mut seam = Self {
            rules,
            gateways: periods.enumerate().map(gateway).collect(),
            watchers: (0..world.engines.len()).map(|engine| Watcher::new(world, engine)).collect(),
            mesh: None,
            reports: BTreeMap::new(),
            agent_calls: BTreeMap::new(),
            orphans: BTreeMap::new(),
            flows: BTreeMap::new(),
            flow_of: BTreeMap::new(),
            parents: BTreeMap::new(),
            abandoned: BTreeMap::new(),
            checks: BTreeMap::new(),
            tests: BTreeMap::new(),
            last_id: 0,
            steps: VecDeque::new(),
            owners: Vec::new(),
            timers: Vec::new(),
            responses: Vec::new(),
            called_wrong: BTreeSet::new(),
            called_gray: BTreeMap::new(),
            is_tracing: false,
        };
        for gateway in 0..seam.gateways.len() {
            seam.at(world, seam.gateways[gateway].period.from_s * SECOND, Timer::Join(gateway));
        }
        for engine in 0..world.engines.len() {
            let at = world.dice.within(MS..500 * MS);
            if lists_engines {
                seam.watch_at(world, at, engine);
            }
        }
        seam.at(world, TICK, Timer::Tick);
        seam
    }

    /// The first gateway's console, given the last minute's requests and failures.
    pub(crate) fn overview(&self, world: &World<'_>, counts: (u64, u64)) -> Overview {
        let is_down = |host: &usize| self.mesh.as_ref().is_some_and(|mesh| !mesh.is_member(*host));
        let down = Vec::from_iter((0..world.engines.len()).filter(is_down).map(engine_name));
        let Gateway { name, router, .. } = &self.gateways[0];
        seam_findings::engines::gateway_overview(name, router.fleet(), clock(world.now), counts, &down)
    }

    /// Whether all counts have returned to zero.
    pub(crate) fn is_idle(&self) -> bool {
        self.flows.is_empty() && self.gateways.iter().all(|gateway| gateway.router.fleet().is_idle())
    }

    /// Whether a gateway's metrics say that it has held requests in order to protect caches.
    pub(crate) fn has_deferred(&self) -> bool {
        self.gateways.iter().any(|gateway| gateway.router.fleet().waits(WaitReason::Cache) > 0)
    }

    fn at(&mut self, world: &mut World<'_>, time: Time, timer: Timer) {
        world.at(time, Event::Timer(self.timers.len()));
        self.timers.push(timer);
    }

    fn send(&mut self, world: &mut World<'_>, owner: Owner, call: Call) -> CallId {
        // Another router may have made calls meanwhile.
        self.owners.resize(world.calls.len(), Owner::Trial);
        self.owners.push(owner);
        world.send(call)
    }

    fn running(&self) -> Vec<usize> {
        (0..self.gateways.len()).filter(|gateway| self.gateways[*gateway].is_running).collect()
    }

    pub(crate) fn trace(&self, now: Time, text: impl FnOnce() -> String) {
        // A reader such as `head` may have seen enough.
        if self.is_tracing && writeln!(std::io::stdout(), "{:8.3} {}", now as f64 / 1e6, text()).is_err() {
            std::process::exit(0);
        }
    }

    /// Steps a router, and offers any capacity that this has freed to the requests that wait.
    fn step(&mut self, now: Time, gateway: usize, input: Input) -> Option<Output> {
        let router = &mut self.gateways[gateway].router;
        let mut outputs = Vec::new();
        router.step(clock(now), input, &mut outputs);
        while let Some(request) = router.next_waiter() {
            router.step(clock(now), Input::Result(request, StepResult::Waited), &mut outputs);
            assert!(outputs.len() < 1_000_000, "the router wakes request {request} for ever");
        }
        let mut other = None;
        for output in outputs {
            match output {
                Output::Step { request, step, .. } => self.steps.push_back((request, step)),
                output => other = Some(output),
            }
        }
        if let Some(Output::Routed(flow, trace)) = &other
            && let Some(last) = trace.attempts.last()
        {
            self.trace(now, || format!("flow {flow}: routed: {} / {}", last.prefill_why, last.decode_why));
        }
        other
    }

    fn perform_steps(&mut self, world: &mut World<'_>) {
        while let Some((flow, step)) = self.steps.pop_front() {
            self.perform(world, flow, step);
        }
    }

    fn join(&mut self, world: &World<'_>, gateway: usize) {
        self.gateways[gateway].is_running = true;
        self.gateways.iter_mut().for_each(|peer| peer.last_update = PeerUpdate::default());
        self.step(world.now, gateway, Input::Configure(self.rules, Box::default()));
        let polled = self.watchers.iter().filter_map(|watcher| watcher.last.clone());
        for update in Vec::from_iter(polled.chain(self.reports.values().map(|(_, update)| update.clone()))) {
            self.step(world.now, gateway, Input::Status(update));
        }
    }

    fn tick(&mut self, world: &mut World<'_>) {
        self.follow_members(world);
        for gateway in self.running() {
            self.step(world.now, gateway, Input::Tick);
            self.plan_tests(world, gateway);
            self.report_gray_pairs(world, gateway);
            self.plan_checks(world, gateway);
            if self.gateways.len() > 1 {
                self.update_peers(world.now, gateway);
                self.plan_updates_of_turns(world, gateway);
            }
        }
        self.time_out_checks(world);
        self.review_abandoned(world, false);
        if world.now.is_multiple_of(2 * TICK) {
            self.review_flows(world);
        }
        self.at(world, world.now + TICK, Timer::Tick);
    }

    fn plan_updates_of_turns(&mut self, world: &mut World<'_>, gateway: usize) {
        if self.gateways[gateway].router.fleet().is_taking_turns() {
            for number in 1..=TICK / TURNS_UPDATE_INTERVAL {
                self.at(world, world.now + number * TURNS_UPDATE_INTERVAL, Timer::UpdatePeers(gateway));
            }
        }
    }

    /// A gateway that leaves finishes its requests first.
    fn update_peers(&mut self, now: Time, number: usize) {
        let gateway = &mut self.gateways[number];
        let fleet = gateway.router.fleet();
        gateway.is_running = gateway.period.to_s.is_none_or(|to_s| now < to_s * SECOND)
            || self.flows.values().any(|flow| flow.gateway == number);
        let mut update = PeerUpdate::default();
        if gateway.is_running {
            update = fleet.peer_update(&mut gateway.cursor).0;
            fleet.share_samples(&mut gateway.last_sample, &mut update);
        }
        if update != gateway.last_update || now.is_multiple_of(2 * SECOND) {
            gateway.last_update = update.clone();
            let name = gateway.name.clone();
            for peer in self.running().into_iter().filter(|peer| *peer != number) {
                self.step(now, peer, Input::Peer(name.clone(), update.clone()));
            }
        }
    }
}

impl Front for Seam {
    fn arrive(&mut self, world: &mut World<'_>, request: usize, body: Request) {
        let mut ready = self.running();
        ready.retain(|gateway| {
            let Period { from_s, to_s } = self.gateways[*gateway].period;
            *gateway == 0 || (from_s + 1..to_s.unwrap_or(u64::MAX)).contains(&(world.now / SECOND))
        });
        self.begin(world, ready[request % ready.len()], request, body);
        self.perform_steps(world);
    }

    fn leave(&mut self, world: &mut World<'_>, request: usize) {
        // The request may have just ended, because another client has left at the same time.
        let Some(flow) = self.flow_of.remove(&request) else { return };
        self.release(world, flow, Input::Cancel(flow));
        self.perform_steps(world);
    }

    fn on_reply(&mut self, world: &mut World<'_>, call: CallId, reply: Reply) {
        match self.owners[call] {
            Owner::Flow(flow) => self.on_flow_reply(world, flow, call, reply),
            Owner::Slice(flow) => self.end_slice(world, flow, call, Some(reply)),
            Owner::Abandoned(leg) => self.on_abandoned_reply(world, leg, call, reply),
            Owner::Check(check) => self.on_check_reply(world, check, call, reply),
            Owner::Test(test) => self.on_test_reply(world, test, call, reply),
            // The next poll looks at the call.
            Owner::Trial => {}
        }
        self.perform_steps(world);
    }

    fn on_timer(&mut self, world: &mut World<'_>, timer: usize) {
        match self.timers[timer] {
            Timer::Tick => self.tick(world),
            Timer::UpdatePeers(gateway) if self.gateways[gateway].is_running => self.update_peers(world.now, gateway),
            Timer::UpdatePeers(_) => {}
            Timer::Join(gateway) => self.join(world, gateway),
            Timer::Watch(engine) => self.watch(world, engine),
            Timer::PollTimesOut(engine) => self.end_poll(world, engine),
            Timer::WaitEnds(flow, until) => self.end_wait(world, flow, until),
            Timer::SliceTimesOut(flow, call) => self.end_slice(world, flow, call, None),
            Timer::Recover(flow) => self.recover(world, flow),
            Timer::MoveTimesOut(flow) => self.time_out_move(world, flow),
            Timer::ReviewHandover(flow) => self.review_handover(world, flow),
            Timer::PlanTests(gateway) if self.gateways[gateway].tests_at == world.now => {
                self.plan_tests(world, gateway)
            }
            Timer::PlanTests(_) => {}
            Timer::TestTimesOut(test) => self.end_test(world, test),
            Timer::CallIsSlow(key) => self.report_slow_call(world, key),
            Timer::CallTimesOut(key) => self.time_out_call(world, key),
            Timer::CheckOrphan(gateway, engine) => self.check_orphan(world, gateway, engine),
            Timer::OrphanCheckTimesOut(gateway, engine) => {
                self.end_orphan_check(world, gateway, engine, Proof::Missing)
            }
        }
        self.perform_steps(world);
    }

    fn on_message(&mut self, world: &mut World<'_>, message: usize) {
        let mesh = self.mesh.as_mut().unwrap();
        mesh.deliver(world, message);
        for notice in std::mem::take(&mut mesh.notices) {
            self.on_notice(world, notice);
        }
        self.perform_steps(world);
    }

    fn stop(&mut self, world: &mut World<'_>) {
        self.review_abandoned(world, true);
    }

    fn responses(&mut self) -> Vec<(usize, Response)> {
        std::mem::take(&mut self.responses)
    }
}
