//! Seam's gateways in simulated time. Each has the real `Router`. The code here does what `src/agent/gateway` and
//! `src/agent/engine` do around it, with the same intervals, and decides nothing.

mod checks;
mod polls;
mod requests;
mod streams;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::Write as _;

use seam::core::{Core as _, Mono, Now};
use seam::model::NodeName;
use seam::unstable::routing::{
    Input, Output, PeerUpdate, QueueMode, ResumeMode, Router, Rules, Step, StepResult, Target, WaitReason,
};

use self::checks::RunningCheck;
use self::polls::Watcher;
use self::requests::{Flow, FlowId};
use crate::incident::{Incident, Period, Setting};
use crate::play::{Front, Response};
use crate::traffic::Request;
use crate::world::{Call, CallId, Event, MS, Reply, SECOND, Time, World};

const TICK: Time = 250 * MS;

#[derive(Clone, Copy)]
enum Timer {
    Tick,
    Join(usize),
    Watch(usize),
    PollTimesOut(usize),
    WaitEnds(FlowId, Mono),
    Recover(FlowId),
    MoveTimesOut(FlowId),
}

/// What a call belongs to.
#[derive(Clone, Copy)]
enum Owner {
    Flow(FlowId),
    Check(usize),
    Trial,
}

struct Gateway {
    name: NodeName,
    period: Period,
    router: Router,
    is_running: bool,
    cursor: Option<usize>,
    last_update: PeerUpdate,
}

pub(crate) struct Seam {
    rules: Rules,
    gateways: Vec<Gateway>,
    watchers: Vec<Watcher>,
    flows: BTreeMap<FlowId, Box<Flow>>,
    /// The flow that answers each client's request.
    flow_of: BTreeMap<usize, FlowId>,
    /// The [`Request::parent`] of each conversation that has one.
    parents: BTreeMap<u64, (u64, u64)>,
    checks: BTreeMap<usize, RunningCheck>,
    last_id: usize,
    /// The steps that the routers have given, and that have yet to be performed.
    steps: VecDeque<(FlowId, Step)>,
    owners: Vec<Owner>,
    timers: Vec<Timer>,
    responses: Vec<(usize, Response)>,
    /// The engines that a gateway has called wrong.
    pub(crate) called_wrong: BTreeSet<usize>,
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

fn time_of(mono: Mono) -> Time {
    mono.0.div_ceil(1_000).saturating_sub(SECOND)
}

fn clock(time: Time) -> Now {
    Now { mono: mono(time), wall_ms: time / MS }
}

/// An engine's URL is its number.
fn call_to(target: &Target, body: Request) -> Call {
    let rank = target.rank.map(|rank| rank.index as usize);
    Call { engine: target.engine.url.parse().unwrap(), rank, body, ..Call::default() }
}

impl Seam {
    pub(crate) fn new(world: &mut World<'_>, rules: Rules) -> Self {
        let periods = [Period { from_s: 0, to_s: None }].into_iter().chain(world.incident.gateways.iter().copied());
        let gateway = |(number, period)| Gateway {
            name: format!("g{number}").parse().unwrap(),
            period,
            router: Router::new(world.dice.within(0..u64::MAX)),
            is_running: false,
            cursor: None,
            last_update: PeerUpdate::default(),
        };
        let mut seam = Self {
            rules,
            gateways: periods.enumerate().map(gateway).collect(),
            watchers: (0..world.engines.len()).map(|engine| Watcher::new(world, engine)).collect(),
            flows: BTreeMap::new(),
            flow_of: BTreeMap::new(),
            parents: BTreeMap::new(),
            checks: BTreeMap::new(),
            last_id: 0,
            steps: VecDeque::new(),
            owners: Vec::new(),
            timers: Vec::new(),
            responses: Vec::new(),
            called_wrong: BTreeSet::new(),
            is_tracing: false,
        };
        for gateway in 0..seam.gateways.len() {
            seam.at(world, seam.gateways[gateway].period.from_s * SECOND, Timer::Join(gateway));
        }
        for engine in 0..world.engines.len() {
            let at = world.dice.within(MS..500 * MS);
            seam.watch_at(world, at, engine);
        }
        seam.at(world, TICK, Timer::Tick);
        seam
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
        self.owners.push(owner);
        world.send(call)
    }

    fn running(&self) -> Vec<usize> {
        (0..self.gateways.len()).filter(|gateway| self.gateways[*gateway].is_running).collect()
    }

    fn trace(&self, now: Time, text: impl FnOnce() -> String) {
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
        for update in Vec::from_iter(self.watchers.iter().filter_map(|watcher| watcher.last.clone())) {
            self.step(world.now, gateway, Input::Status(update));
        }
    }

    fn tick(&mut self, world: &mut World<'_>) {
        for gateway in self.running() {
            self.step(world.now, gateway, Input::Tick);
            self.plan_checks(world, gateway);
            if self.gateways.len() > 1 {
                self.update_peers(world.now, gateway);
            }
        }
        self.time_out_checks(world);
        if world.now.is_multiple_of(2 * TICK) {
            self.review_flows(world);
        }
        self.at(world, world.now + TICK, Timer::Tick);
    }

    /// A gateway that leaves finishes its requests first.
    fn update_peers(&mut self, now: Time, number: usize) {
        let gateway = &mut self.gateways[number];
        let fleet = gateway.router.fleet();
        gateway.is_running = gateway.period.to_s.is_none_or(|to_s| now < to_s * SECOND)
            || self.flows.values().any(|flow| flow.gateway == number);
        let update = if gateway.is_running { fleet.peer_update(&mut gateway.cursor).0 } else { PeerUpdate::default() };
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
        let flow = self.flow_of.remove(&request).unwrap();
        self.release(world, flow, Input::Cancel(flow));
        self.perform_steps(world);
    }

    fn on_reply(&mut self, world: &mut World<'_>, call: CallId, reply: Reply) {
        match self.owners[call] {
            Owner::Flow(flow) => self.on_flow_reply(world, flow, call, reply),
            Owner::Check(check) => self.on_check_reply(world, check, call, reply),
            // The next poll looks at the call.
            Owner::Trial => {}
        }
        self.perform_steps(world);
    }

    fn on_timer(&mut self, world: &mut World<'_>, timer: usize) {
        match self.timers[timer] {
            Timer::Tick => self.tick(world),
            Timer::Join(gateway) => self.join(world, gateway),
            Timer::Watch(engine) => self.watch(world, engine),
            Timer::PollTimesOut(engine) => self.end_poll(world, engine),
            Timer::WaitEnds(flow, until) => self.end_wait(world, flow, until),
            Timer::Recover(flow) => self.recover(world, flow),
            Timer::MoveTimesOut(flow) => self.time_out_move(world, flow),
        }
        self.perform_steps(world);
    }

    fn responses(&mut self) -> Vec<(usize, Response)> {
        std::mem::take(&mut self.responses)
    }
}
