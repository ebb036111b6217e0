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

use super::engine::Engine;
use super::error::CompareError;
use super::faults::{Trouble, Way};
use super::requests::Request;
use super::script::Script;
use super::seen::Seen;
use crate::base::model::PathId;
use crate::io::config::plan::Fleet;
use crate::lab::sim::queue::Queue;
use crate::lab::sim::{Action, Notice, World};

/// An unplaced request retries after this long, or sooner if it is the oldest and a session ends.
const AGAIN_MS: f64 = 250.0;
/// The time for a host to learn that a session has ended.
const ENDED_MS: f64 = 1.0;
/// The engine polling interval, the same as agents use for vLLM.
const READING_MS: f64 = 500.0;
/// The most attempts per transfer, for every policy.
pub(super) const ATTEMPTS: u32 = 3;

/// A policy that assigns requests to decode hosts. Both are identified by index.
pub(super) trait Router {
    /// Places a request. This ends in [`Run::landed`] or [`Run::again`].
    fn ask(&mut self, run: &mut Run<'_>, request: usize);
    fn hear(&mut self, run: &mut Run<'_>, notice: Notice);
    /// A session is over.
    fn freed(&mut self, run: &mut Run<'_>, host: usize, request: usize);
    /// Polls an engine: periodically, and when a fault begins or ends.
    fn read(&mut self, run: &mut Run<'_>, host: usize);
    /// Sessions running on a host, or reserved for KV in flight.
    fn taken(&self, run: &Run<'_>, host: usize) -> u32;
}

/// The outcome of a request.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Outcome {
    pub(super) was_turned_away: bool,
    pub(super) was_sent: bool,
    pub(super) met_fault: bool,
    pub(super) landed_ms: Option<f64>,
    pub(super) first_token_ms: Option<f64>,
    pub(super) last_token_ms: Option<f64>,
}

enum Due {
    Ready(usize),
    /// Retries this request, unless it has been retried since.
    Again(usize),
    /// Retries the oldest queued request.
    Turn,
    /// A session of this host may be over.
    Tokens(usize),
    /// A fault begins (`true`) or ends.
    Trouble(Trouble, bool),
    Reading,
}

pub(super) struct Run<'a> {
    pub(super) script: &'a Script<'a>,
    pub(super) fleet: Fleet,
    pub(super) world: World,
    pub(super) paths: BTreeMap<Way, PathId>,
    pub(super) engines: Vec<Engine>,
    pub(super) outcomes: Vec<Outcome>,
    /// Requests that were sent to a host without a free session, and waited there.
    pub(super) over_commits: u64,
    /// The agents' fault detection, if the policy has agents.
    pub(super) seen: Option<Seen>,
    /// Requests that have not ended.
    open: usize,
    /// The queue of unplaced requests, with each one's retry time.
    line: BTreeMap<usize, f64>,
    queue: Queue<Due>,
}

impl<'a> Run<'a> {
    pub(super) fn new(script: &'a Script<'a>, world: World) -> Self {
        let (fleet, open) = (script.case.fleet(), script.requests.len());
        let pairs = (0..fleet.prefill).flat_map(|prefill| (0..fleet.decode).map(move |decode| (prefill, decode)));
        let ways = pairs.flat_map(|(prefill, decode)| (0..fleet.rails).map(move |rail| Way { prefill, decode, rail }));
        let path = |way: Way| Some((way, world.path_over(way.prefill, world.decode(way.decode), way.rail)?));
        let paths = ways.filter_map(path).collect();
        let (engines, outcomes) = (vec![Engine::new(fleet); fleet.decode], vec![Outcome::default(); open]);
        let mut run = Self {
            script,
            fleet,
            world,
            paths,
            engines,
            outcomes,
            over_commits: 0,
            seen: None,
            open,
            line: BTreeMap::new(),
            queue: Queue::new(),
        };
        for (when, trouble) in &script.schedule.troubles {
            run.at(when.start, Due::Trouble(*trouble, true));
            run.at(when.end, Due::Trouble(*trouble, false));
        }
        for (number, request) in script.requests.iter().enumerate() {
            run.at(request.ready_ms, Due::Ready(number));
        }
        run.at(0.0, Due::Reading);
        run
    }

    /// Processes events until every request has ended.
    pub(super) fn with(mut self, router: &mut impl Router) -> Result<Self, CompareError> {
        while let Some(next_ns) = self.queue.next_ns() {
            if let Some(notice) = self.world.notice_by(next_ns) {
                router.hear(&mut self, notice);
                continue;
            }
            let Some((_, due)) = self.queue.pop(next_ns) else { break };
            match due {
                Due::Again(request) if self.line.get(&request).is_none_or(|at_ms| *at_ms > self.now_ms()) => {}
                Due::Ready(request) | Due::Again(request) => self.ask(router, request),
                Due::Turn => {
                    if let Some(oldest) = self.line.keys().copied().find(|request| !self.has_left(*request)) {
                        self.ask(router, oldest);
                    }
                }
                Due::Tokens(host) => self.tokens(router, host),
                Due::Trouble(trouble, begins) => {
                    self.trouble(router, trouble, begins);
                    (0..self.fleet.decode).for_each(|host| router.read(&mut self, host));
                }
                Due::Reading if self.world.refused() + self.queue.refused() > 0 => {
                    let why =
                        "time: found more events in a run than the simulator can hold; shorten it or lower the load";
                    return Err(CompareError::Beyond(why.to_owned()));
                }
                Due::Reading if self.open == 0 => {}
                Due::Reading => {
                    (0..self.fleet.decode).for_each(|host| router.read(&mut self, host));
                    self.at(self.now_ms() + READING_MS, Due::Reading);
                }
            }
        }
        Ok(self)
    }

    fn ask(&mut self, router: &mut impl Router, request: usize) {
        self.line.remove(&request);
        let mut hosts = self.engines.iter().enumerate();
        if self.has_left(request) {
            self.open -= 1;
        } else if hosts.any(|(host, engine)| engine.is_open && router.taken(self, host) < self.fleet.max_sessions) {
            router.ask(self, request);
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

    pub(super) fn has_left(&self, request: usize) -> bool {
        self.request(request).is_none_or(|request| self.now_ms() > request.leaves_ms)
    }

    /// Queues a request that the policy failed to place although a session was free.
    pub(super) fn again(&mut self, request: usize) {
        if let Some(outcome) = self.outcomes.get_mut(request) {
            outcome.was_turned_away = true;
        }
        self.wait(request);
    }

    fn wait(&mut self, request: usize) {
        let at_ms = self.now_ms() + AGAIN_MS;
        self.line.insert(request, at_ms);
        self.at(at_ms, Due::Again(request));
    }

    /// A request's KV begins to move.
    pub(super) fn sent(&mut self, request: usize, way: Way) {
        let is_faulty = self.script.schedule.on(way, self.now_ms(), 0.0).is_some();
        if let Some(outcome) = self.outcomes.get_mut(request) {
            outcome.was_sent = true;
            outcome.met_fault |= is_faulty;
        }
    }

    /// Records that a request's KV has arrived. Returns whether its session starts; it does not if the client left.
    pub(super) fn landed(&mut self, number: usize, host: usize) -> bool {
        let Some(request) = self.request(number).filter(|_| !self.has_left(number)) else {
            self.open -= 1;
            return false;
        };
        self.change(host, |engine| engine.sessions.push((number, request.output_tokens as f64)));
        let now_ms = self.now_ms();
        if let (Some(outcome), Some(engine)) = (self.outcomes.get_mut(number), self.engines.get(host)) {
            (outcome.landed_ms, outcome.first_token_ms) = (Some(now_ms), Some(now_ms + engine.token_ms()));
        }
        true
    }

    fn tokens(&mut self, router: &mut impl Router, host: usize) {
        let now_ms = self.now_ms();
        if self.engines.get(host).and_then(Engine::next_ms).is_none_or(|next_ms| next_ms > now_ms) {
            // The engine has changed since this event was scheduled.
            return;
        }
        for request in self.change(host, Engine::done) {
            if let Some(outcome) = self.outcomes.get_mut(request) {
                outcome.last_token_ms = Some(now_ms);
            }
            self.open -= 1;
            router.freed(self, host, request);
            self.at(now_ms + ENDED_MS, Due::Turn);
        }
    }

    fn change<T: Default>(&mut self, host: usize, change: impl FnOnce(&mut Engine) -> T) -> T {
        let now_ms = self.now_ms();
        let Some(engine) = self.engines.get_mut(host) else { return T::default() };
        engine.advance(now_ms);
        let result = change(engine);
        if let Some(next_ms) = engine.next_ms() {
            self.at(next_ms, Due::Tokens(host));
        }
        result
    }

    /// Schedules an event, adding 2 ns so that rounding never makes it early.
    fn at(&mut self, at_ms: f64, due: Due) {
        self.queue.push((at_ms * 1e6) as u64 + 2, due);
    }

    fn trouble(&mut self, router: &mut impl Router, trouble: Trouble, begins: bool) {
        let Fleet { prefill, decode, rails, max_sessions, .. } = self.fleet;
        let (world, now) = (&mut self.world, |factor| if begins { factor } else { 1.0 });
        match trouble {
            Trouble::Path(_, fault) | Trouble::PathsTo(_, fault) => {
                for (_, path) in self.paths.iter().filter(|(way, _)| trouble.touches(**way)) {
                    world.act(Action::Fault { path: path.clone(), fault: begins.then_some(fault) });
                }
            }
            Trouble::DecodeCards(host, share) => {
                (0..rails).for_each(|rail| world.narrow_card(prefill + host, rail, now(share)))
            }
            Trouble::PrefillCards(host, share) => (0..rails).for_each(|rail| world.narrow_card(host, rail, now(share))),
            Trouble::Rail(rail, share) => {
                (0..prefill + decode).for_each(|node| world.narrow_card(node, rail, now(share)))
            }
            Trouble::SlowEngine(host, factor) => self.change(host, |engine| engine.slowdown = now(factor)),
            Trouble::Drains(host) => {
                world.drain(prefill + host);
                self.change(host, |engine| engine.is_open = false);
            }
            Trouble::Down(host) => {
                world.act(if begins { Action::Kill(prefill + host) } else { Action::Start(prefill + host) });
                self.change(host, |engine| engine.is_open = !begins);
                self.open -= self.change(host, |engine| std::mem::take(&mut engine.sessions)).len();
            }
            Trouble::NoHeadroom => {
                let action = if begins { Action::Mute } else { Action::Unmute };
                (prefill..prefill + decode).for_each(|node| world.act(action(node)));
            }
            Trouble::NoProbes => world.act(Action::Probing(!begins)),
            Trouble::Island(..) if !begins => world.act(Action::Heal),
            Trouble::Island(its_prefill, its_decode) => {
                world.act(Action::Partition((0..its_prefill).chain(prefill..prefill + its_decode).collect()));
            }
            Trouble::Crowd => {
                let mut to_spare = 1;
                for host in 0..decode {
                    let free = max_sessions.saturating_sub(router.taken(self, host));
                    let spared = free.min(to_spare);
                    to_spare -= spared;
                    self.change(host, |engine| engine.others = if begins { free - spared } else { 0 });
                }
            }
        }
    }
}
