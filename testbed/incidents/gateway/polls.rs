//! Polls the engines, and derives their status with the real tracker. The first gateway polls for all, as in a mesh.
//! Each agent polls its own engine in the same way.

use seam_engines::{
    AdapterSlots, Condition, Connector, EngineStatus, Health, Limits, Model, Poll, State, StatusTracker,
};
use seam_router::{Address, Input, StatusUpdate};
use seam_types::model::{NodeName, Role};

use super::{Owner, Seam, TICK, Timer, clock, engine_name, mono};
use crate::incident::{FaultKind, Server, Setting};
use crate::mesh::Mesh;
use crate::scheduler::BYTES_PER_TOKEN;
use crate::traffic::Request;
use crate::world::{Call, CallId, MS, Time, World};

const INTERVAL: Time = 500 * MS;
const MIN_INTERVAL: Time = 50 * MS;
pub(super) const TIMEOUT: Time = 1_400 * MS;
const DEFAULT_SESSIONS_PER_RANK: usize = 1_024;

pub(super) struct Watcher {
    name: NodeName,
    engine: usize,
    state: State,
    tracker: StatusTracker,
    has_served: bool,
    process: u64,
    poll_began: Time,
    /// `None` during a poll.
    next_at: Option<Time>,
    trial: Option<CallId>,
    /// `None` while the gateways do not list the engine.
    pub(super) last: Option<Box<StatusUpdate>>,
}

pub(super) fn model_name(pool: usize, adapter: Option<u64>) -> String {
    adapter.map_or_else(|| format!("model-{pool}"), |number| format!("adapter-{pool}-{number}"))
}

impl Watcher {
    pub(super) fn new(world: &World<'_>, number: usize) -> Self {
        let engine = &world.engines[number];
        let (kind, connector) = match engine.server {
            Server::Vllm => ("vllm", Connector::default()),
            Server::Sglang => ("sglang", Connector::Sglang),
            Server::Plain => ("openai", Connector::default()),
        };
        let mut status = EngineStatus {
            kind: kind.to_owned(),
            url: number.to_string(),
            roles: vec![if engine.is_prefill { Role::Prefill } else { Role::Decode }],
            is_pooled: world.incident.pools[engine.pool].prefills == 0,
            has_default_limit: !world.incident.has(Setting::MaxSessions),
            has_default_timeout: !world.incident.has(Setting::StuckAfter),
            ..EngineStatus::default()
        };
        if world.incident.preempts(engine.pool) {
            status.preemption_threshold = Some(10);
        }
        status.pairing.connector = connector;
        if world.incident.pools[engine.pool].send_queues.is_some() {
            status.pairing.facts.insert("transfer_backend".to_owned(), "mooncake".to_owned());
        }
        status.adapter_slots =
            (engine.server != Server::Plain).then(|| AdapterSlots { count: 1, ..AdapterSlots::default() });
        Self {
            name: engine_name(number),
            engine: number,
            state: State::Unknown,
            tracker: StatusTracker::new(status),
            has_served: false,
            process: 0,
            poll_began: 0,
            next_at: None,
            trial: None,
            last: None,
        }
    }

    pub(super) fn poll(&mut self, world: &World<'_>) -> EngineStatus {
        let engine = &world.engines[self.engine];
        let pool = &world.incident.pools[engine.pool];
        let health = engine.health();
        let ranks = if matches!(health, Health::Late(_)) { Vec::new() } else { engine.metrics() };
        let is_unavailable = engine.process.is_some() && matches!(health, Health::Broken(_));
        let is_paused = !ranks.is_empty() && (is_unavailable || engine.has(FaultKind::Pause));
        self.process = engine.process.filter(|_| !ranks.is_empty()).unwrap_or(self.process);
        let models = (health == Health::Well && self.state != State::Up).then(|| {
            let base = Model { id: model_name(engine.pool, None), ..Model::default() };
            let adapters = (0..pool.adapters).filter(|_| pool.adapter > 0).map(|number| Model {
                id: model_name(engine.pool, Some(number)),
                parent: Some(base.id.clone()),
                ..Model::default()
            });
            [base.clone()].into_iter().chain(adapters).collect()
        });
        let knows_limit = world.incident.has(Setting::MaxSessions) || engine.server == Server::Sglang;
        let sessions = pool.ranks * if knows_limit { pool.slots } else { DEFAULT_SESSIONS_PER_RANK };
        let max_sessions = if engine.is_prefill { 0 } else { sessions as u32 };
        let limits = Limits { stuck_after_ms: 30_000, bytes_per_token: BYTES_PER_TOKEN, max_sessions };
        let mut status = self.tracker.update(clock(world.now), limits, Poll { health, ranks, models }).clone();
        status.aggregated_only = status.is_pooled;
        status.incarnation.start = self.process;
        let condition = Condition { is_reachable: is_unavailable, is_unavailable, is_paused, is_balancer: false };
        condition.add_to(&mut status, &mut self.has_served);
        self.state = status.state;
        status
    }
}

impl Seam {
    /// The host of a watcher that is an agent.
    fn host_of(world: &World<'_>, watcher: usize) -> Option<usize> {
        watcher.checked_sub(world.engines.len())
    }

    pub(super) fn watch_at(&mut self, world: &mut World<'_>, time: Time, watcher: usize) {
        let time = time.max(world.now);
        let time = Self::host_of(world, watcher).map_or(time, |host| Mesh::runs_at(world, host, time));
        self.watchers[watcher].next_at = Some(time);
        self.at(world, time, Timer::Watch(watcher));
    }

    pub(super) fn restart_agent_watcher(&mut self, world: &mut World<'_>, host: usize) {
        let number = world.engines.len() + host;
        if let Some(watcher) = self.watchers.get_mut(number) {
            *watcher = Watcher::new(world, host);
            self.watch_at(world, world.now + (1 + host as Time) * 37 * MS, number);
        }
    }

    /// Checks an engine's health, and polls it if that has changed, a poll is due, or the router wants one.
    pub(super) fn watch(&mut self, world: &mut World<'_>, number: usize) {
        let (running, host) = (self.running(), Self::host_of(world, number));
        let watcher = &mut self.watchers[number];
        if watcher.next_at.take_if(|at| *at == world.now).is_none() {
            return;
        }
        let has_agent =
            |gateway: &usize| self.gateways[*gateway].router.fleet().agent_of_direct(&watcher.name).is_some();
        match (&self.mesh, host) {
            (Some(mesh), Some(host)) if !mesh.is_running(host) => return,
            (Some(_), None) if running.iter().all(has_agent) => {
                *watcher = Watcher { last: watcher.last.take(), ..Watcher::new(world, watcher.engine) };
                return self.watch_at(world, world.now + TICK, number);
            }
            _ => {}
        }
        let engine = &world.engines[watcher.engine];
        let is_unchanged =
            watcher.state == State::Up && engine.health() == Health::Well && !engine.has(FaultKind::Unlisted);
        let is_due = world.now >= watcher.poll_began + world.incident.pools[engine.pool].poll_ms * MS;
        let is_needed = || host.is_none() && self.gateways[0].router.fleet().needs_poll(&watcher.name);
        if is_unchanged && !is_due && !is_needed() {
            return self.watch_at(world, world.now + INTERVAL, number);
        }
        watcher.poll_began = world.now;
        if matches!(engine.health(), Health::Late(_)) || engine.has(FaultKind::LateMetrics) {
            self.at(world, world.now + TIMEOUT, Timer::PollTimesOut(number));
        } else {
            self.end_poll(world, number);
        }
    }

    pub(super) fn end_poll(&mut self, world: &mut World<'_>, number: usize) {
        let watcher = &mut self.watchers[number];
        let (engine, began, before) = (watcher.engine, watcher.poll_began, watcher.state);
        let status = watcher.poll(world);
        let (state, is_unlisted) = (status.state, world.engines[engine].has(FaultKind::Unlisted));
        if before != state {
            self.trace(world.now, || format!("e{engine} is {}", state.as_str()));
        }
        match (&mut self.mesh, Self::host_of(world, number)) {
            (Some(mesh), Some(host)) => {
                mesh.on_poll(world, host, began, EngineStatus { draining: is_unlisted, ..status })
            }
            _ => self.report_poll(world, number, status, is_unlisted),
        }
        self.try_if_stuck(world, number, state);
        self.watch_at(world, began + INTERVAL, number);
    }

    fn report_poll(&mut self, world: &World<'_>, number: usize, status: EngineStatus, is_unlisted: bool) {
        let watcher = &mut self.watchers[number];
        let name = watcher.name.clone();
        let input = if !is_unlisted {
            let address = Address { host: name.to_string(), ..Address::default() };
            let update = StatusUpdate {
                name,
                agent: None,
                address,
                status,
                poll_began: Some(mono(watcher.poll_began)),
                age_ms: 0,
                credentials: Default::default(),
            };
            Input::Status(watcher.last.insert(Box::new(update)).clone())
        } else if watcher.last.take().is_some() {
            Input::EngineRemoved(name)
        } else {
            Input::StatusOfRemoved(name, Box::new(status))
        };
        if is_unlisted {
            watcher.state = State::Unknown;
        }
        for gateway in self.running().into_iter().skip(1) {
            self.step(world.now, gateway, input.clone());
        }
        self.step(world.now, 0, input);
    }

    /// Brings the polls of engines that are down forward, if a request waits for them.
    pub(super) fn hurry_polls(&mut self, world: &mut World<'_>, gateway: usize) {
        let wanted_at = self.gateways[gateway].router.fleet().polls_wanted_at;
        for number in 0..world.engines.len() {
            let watcher = &self.watchers[number];
            let at = world.now.max(watcher.poll_began + MIN_INTERVAL);
            if mono(watcher.poll_began) < wanted_at && watcher.state == State::Dead && watcher.next_at > Some(at) {
                self.watch_at(world, at, number);
            }
        }
    }

    fn try_if_stuck(&mut self, world: &mut World<'_>, number: usize, state: State) {
        let watcher = &mut self.watchers[number];
        let engine = watcher.engine;
        let pool = &world.incident.pools[world.engines[engine].pool];
        let serves_aggregated = pool.prefills == 0 || pool.server == Server::Vllm;
        if let Some(call) = watcher.trial.take_if(|call| !world.calls[*call].is_open || state == State::Dead) {
            watcher.tracker.end_trial(world.calls[call].generated > 0);
            world.close(call);
        } else if watcher.trial.is_none()
            && serves_aggregated
            && let Some(rank) = watcher.tracker.begin_trial()
        {
            let body = Request { conversation: u64::MAX, prompt: 8, output: 1, ..Request::default() };
            let call = self.send(world, Owner::Trial, Call { engine, rank: Some(rank), body, ..Call::default() });
            self.watchers[number].trial = Some(call);
        }
    }
}
