//! Runs one policy on one script: simulates clients, decode engines and faults around a `World`.
//!
//! ```text
//! ready ──▶ route ──▶ session taken, KV moves ──▶ first token ──▶ last token
//!            ▲ └─ unplaced, or every attempt failed ─┐
//!            └──────────────── queue ◀───────────────┴─▶ the client leaves
//! ```
//!
//! Every policy uses the same queue. Otherwise queueing order, not placement, would decide the results at high load.

use std::collections::BTreeMap;

use seam_config::plan::Fleet;
use seam_sim::queue::Queue;
use seam_sim::{Action, Notice, World};
use seam_types::model::PathId;

use super::detection::Detection;
use super::engine::Engine;
use super::error::CompareError;
use super::faults::{Injection, Route};
use super::requests::Request;
use super::script::Script;

/// A request that could not be placed is retried after this delay. The oldest queued request is also retried whenever a
/// session ends.
const RETRY_MS: f64 = 250.0;
/// The time for a host to learn that a session has ended.
const ENDED_MS: f64 = 1.0;
/// The engine polling interval, the same as agents use for vLLM.
const POLL_MS: f64 = 500.0;
/// The maximum number of attempts per transfer, for every policy.
pub(super) const ATTEMPTS: u32 = 3;

/// A policy that assigns requests to decode hosts. Requests and hosts are identified by their indexes.
pub(super) trait Router {
    /// Places a request. The router must eventually call [`Run::start_session`] or [`Run::requeue`] for it.
    fn route_request(&mut self, run: &mut Run<'_>, request: usize);
    fn handle_notice(&mut self, run: &mut Run<'_>, notice: Notice);
    /// Called when a request's session on `host` has ended.
    fn session_ended(&mut self, run: &mut Run<'_>, host: usize, request: usize);
    /// Polls an engine: periodically, and when a fault begins or ends.
    fn poll_engine(&mut self, run: &mut Run<'_>, host: usize);
    /// Sessions running on a host, or reserved for KV in flight.
    fn used_sessions(&self, run: &Run<'_>, host: usize) -> u32;
}

/// The outcome of a request.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Outcome {
    pub(super) was_requeued: bool,
    pub(super) was_sent: bool,
    pub(super) met_fault: bool,
    pub(super) landed_ms: Option<f64>,
    pub(super) first_token_ms: Option<f64>,
    pub(super) last_token_ms: Option<f64>,
}

enum Due {
    Ready(usize),
    /// Retries this request, unless it was already retried after this event was scheduled.
    Retry(usize),
    /// Retries the oldest queued request.
    RetryOldest,
    /// A session on this host may have generated its last token.
    Tokens(usize),
    /// A fault begins (`true`) or ends.
    Injection(Injection, bool),
    PollEngines,
}

pub(super) struct Run<'a> {
    pub(super) script: &'a Script<'a>,
    pub(super) fleet: Fleet,
    pub(super) world: World,
    pub(super) paths: BTreeMap<Route, PathId>,
    pub(super) engines: Vec<Engine>,
    pub(super) outcomes: Vec<Outcome>,
    /// Requests that were sent to a host without a free session, and waited there.
    pub(super) over_commits: u64,
    /// The agents' fault detection, if the policy has agents.
    pub(super) detection: Option<Detection>,
    /// The number of requests that have not ended.
    open: usize,
    /// The queue of unplaced requests, with each one's retry time.
    waiting: BTreeMap<usize, f64>,
    queue: Queue<Due>,
}

impl<'a> Run<'a> {
    pub(super) fn new(script: &'a Script<'a>, world: World) -> Self {
        let fleet = script.case.fleet();
        let open = script.requests.len();
        let pairs = (0..fleet.prefill).flat_map(|prefill| (0..fleet.decode).map(move |decode| (prefill, decode)));
        let routes =
            pairs.flat_map(|(prefill, decode)| (0..fleet.rails).map(move |rail| Route { prefill, decode, rail }));
        let path =
            |route: Route| Some((route, world.path_over(route.prefill, world.decode(route.decode), route.rail)?));
        let paths = routes.filter_map(path).collect();
        let engines = vec![Engine::new(fleet); fleet.decode];
        let outcomes = vec![Outcome::default(); open];
        let mut run = Self {
            script,
            fleet,
            world,
            paths,
            engines,
            outcomes,
            over_commits: 0,
            detection: None,
            open,
            waiting: BTreeMap::new(),
            queue: Queue::default(),
        };
        for (when, injection) in &script.schedule.injections {
            run.schedule(when.start, Due::Injection(*injection, true));
            run.schedule(when.end, Due::Injection(*injection, false));
        }
        for (number, request) in script.requests.iter().enumerate() {
            run.schedule(request.ready_ms, Due::Ready(number));
        }
        run.schedule(0.0, Due::PollEngines);
        run
    }

    /// Processes events until every request has ended.
    pub(super) fn run_to_end(mut self, router: &mut impl Router) -> Result<Self, CompareError> {
        while let Some(next_ns) = self.queue.next_ns() {
            if let Some(notice) = self.world.notice_by(next_ns) {
                router.handle_notice(&mut self, notice);
                continue;
            }
            let Some((_, due)) = self.queue.pop(next_ns) else { break };
            match due {
                Due::Retry(request) if self.waiting.get(&request).is_none_or(|at_ms| *at_ms > self.now_ms()) => {}
                Due::Ready(request) | Due::Retry(request) => self.route_request(router, request),
                Due::RetryOldest => {
                    if let Some(oldest) = self.waiting.keys().copied().find(|request| !self.has_timed_out(*request)) {
                        self.route_request(router, oldest);
                    }
                }
                Due::Tokens(host) => self.finish_sessions(router, host),
                Due::Injection(injection, begins) => {
                    self.inject(router, injection, begins);
                    (0..self.fleet.decode).for_each(|host| router.poll_engine(&mut self, host));
                }
                Due::PollEngines if self.world.refused() + self.queue.refused() > 0 => {
                    let why = "a run exceeds the simulator's event limit; shorten the plan's [time] or lower the load";
                    return Err(CompareError::Beyond(why.to_owned()));
                }
                Due::PollEngines if self.open == 0 => {}
                Due::PollEngines => {
                    (0..self.fleet.decode).for_each(|host| router.poll_engine(&mut self, host));
                    self.schedule(self.now_ms() + POLL_MS, Due::PollEngines);
                }
            }
        }
        Ok(self)
    }

    fn route_request(&mut self, router: &mut impl Router, request: usize) {
        self.waiting.remove(&request);
        let mut hosts = self.engines.iter().enumerate();
        if self.has_timed_out(request) {
            self.open -= 1;
        } else if hosts
            .any(|(host, engine)| engine.is_open && router.used_sessions(self, host) < self.fleet.max_sessions)
        {
            router.route_request(self, request);
        } else {
            self.wait(request);
        }
    }

    pub(super) fn now_ms(&self) -> f64 {
        self.world.now_ns() as f64 / 1e6
    }

    pub(super) fn request(&self, number: usize) -> Option<&'a Request> {
        self.script.requests.get(number)
    }

    pub(super) fn has_timed_out(&self, request: usize) -> bool {
        self.request(request).is_none_or(|request| self.now_ms() > request.timeout_at_ms)
    }

    /// Queues a request that the policy failed to place although a session was free.
    pub(super) fn requeue(&mut self, request: usize) {
        if let Some(outcome) = self.outcomes.get_mut(request) {
            outcome.was_requeued = true;
        }
        self.wait(request);
    }

    fn wait(&mut self, request: usize) {
        let at_ms = self.now_ms() + RETRY_MS;
        self.waiting.insert(request, at_ms);
        self.schedule(at_ms, Due::Retry(request));
    }

    /// Records that a request's KV transfer has started, and whether its path has a fault.
    pub(super) fn mark_sent(&mut self, request: usize, route: Route) {
        let is_faulty = self.script.schedule.active_on(route, self.now_ms(), 0.0).is_some();
        if let Some(outcome) = self.outcomes.get_mut(request) {
            outcome.was_sent = true;
            outcome.met_fault |= is_faulty;
        }
    }

    /// Records that a request's KV cache has arrived, and starts its session. Returns `false`, and starts no session,
    /// if the client has already timed out.
    pub(super) fn start_session(&mut self, number: usize, host: usize) -> bool {
        let request = if self.has_timed_out(number) { None } else { self.request(number) };
        let Some(request) = request else {
            self.open -= 1;
            return false;
        };
        self.update_engine(host, |engine| engine.sessions.push((number, request.output_tokens as f64)));
        let now_ms = self.now_ms();
        if let (Some(outcome), Some(engine)) = (self.outcomes.get_mut(number), self.engines.get(host)) {
            outcome.landed_ms = Some(now_ms);
            outcome.first_token_ms = Some(now_ms + engine.token_ms());
        }
        true
    }

    fn finish_sessions(&mut self, router: &mut impl Router, host: usize) {
        let now_ms = self.now_ms();
        if self.engines.get(host).and_then(Engine::next_ms).is_none_or(|next_ms| next_ms > now_ms) {
            // The engine has changed since this event was scheduled.
            return;
        }
        for request in self.update_engine(host, Engine::take_finished) {
            if let Some(outcome) = self.outcomes.get_mut(request) {
                outcome.last_token_ms = Some(now_ms);
            }
            self.open -= 1;
            router.session_ended(self, host, request);
            self.schedule(now_ms + ENDED_MS, Due::RetryOldest);
        }
    }

    fn update_engine<T: Default>(&mut self, host: usize, change: impl FnOnce(&mut Engine) -> T) -> T {
        let now_ms = self.now_ms();
        let Some(engine) = self.engines.get_mut(host) else { return T::default() };
        engine.advance(now_ms);
        let result = change(engine);
        if let Some(next_ms) = engine.next_ms() {
            self.schedule(next_ms, Due::Tokens(host));
        }
        result
    }

    /// Schedules an event, adding 2 ns so that rounding never makes it early.
    fn schedule(&mut self, at_ms: f64, due: Due) {
        self.queue.push((at_ms * 1e6) as u64 + 2, due);
    }

    fn inject(&mut self, router: &mut impl Router, injection: Injection, begins: bool) {
        let Fleet { prefill, decode, rails, max_sessions, .. } = self.fleet;
        let world = &mut self.world;
        let now = |factor| if begins { factor } else { 1.0 };
        match injection {
            Injection::Path(_, fault) | Injection::PathsTo(_, fault) => {
                for (_, path) in self.paths.iter().filter(|(route, _)| injection.touches(**route)) {
                    world.act(Action::Fault { path: path.clone(), fault: begins.then_some(fault) });
                }
            }
            Injection::DecodeNics(host, share) => {
                (0..rails).for_each(|rail| world.narrow_card(prefill + host, rail, now(share)))
            }
            Injection::PrefillNics(host, share) => {
                (0..rails).for_each(|rail| world.narrow_card(host, rail, now(share)))
            }
            Injection::Rail(rail, share) => {
                (0..prefill + decode).for_each(|node| world.narrow_card(node, rail, now(share)))
            }
            Injection::SlowEngine(host, factor) => self.update_engine(host, |engine| engine.slowdown = now(factor)),
            Injection::Drains(host) => {
                world.drain(prefill + host);
                self.update_engine(host, |engine| engine.is_open = false);
            }
            Injection::Down(host) => {
                world.act(if begins { Action::Kill(prefill + host) } else { Action::Start(prefill + host) });
                self.update_engine(host, |engine| engine.is_open = !begins);
                self.open -= self.update_engine(host, |engine| std::mem::take(&mut engine.sessions)).len();
            }
            Injection::NoHeadroom => {
                let action = if begins { Action::Mute } else { Action::Unmute };
                (prefill..prefill + decode).for_each(|node| world.act(action(node)));
            }
            Injection::NoProbes => world.act(Action::Probing(!begins)),
            Injection::Island(..) if !begins => world.act(Action::Heal),
            Injection::Island(island_prefill, island_decode) => {
                world.act(Action::Partition((0..island_prefill).chain(prefill..prefill + island_decode).collect()));
            }
            Injection::BackgroundLoad => {
                let mut to_spare = 1;
                for host in 0..decode {
                    let free = max_sessions.saturating_sub(router.used_sessions(self, host));
                    let spared = free.min(to_spare);
                    to_spare -= spared;
                    self.update_engine(host, |engine| engine.others = if begins { free - spared } else { 0 });
                }
            }
        }
    }
}
