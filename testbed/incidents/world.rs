//! Simulated time, the engines with their faults, and the calls that a router makes to them.

mod fetches;

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use self::fetches::Fetch;
pub(crate) use self::fetches::healthy_fetch_time;
use crate::dice::Dice;
use crate::engine::Engine;
use crate::incident::{Fault, FaultKind, Incident, Server};
use crate::scheduler::{Job, Scheduler};
use crate::traffic::{Defect, Request};

/// Microseconds since the start.
pub(crate) type Time = u64;
pub(crate) const MS: Time = 1_000;
pub(crate) const SECOND: Time = 1_000_000;
pub(crate) type CallId = usize;

/// The time from a router to a scheduler, which includes tokenizing.
const CALL_TIME: Time = 10 * MS;
/// The timeout of a new connection, and the time in which TCP keepalives find an open one dead.
const CONNECT_TIMEOUT: Time = 2 * SECOND;
const KEEPALIVE_TIMEOUT: Time = 30 * SECOND;
/// An engine that a request has crashed restarts after this many seconds.
const RESTART_S: u64 = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reply {
    Refused,
    Error {
        status: u16,
        text: &'static str,
    },
    /// The first bytes of the response: the first token of a stream, or all of another response.
    Begun,
    Done,
    Cut,
    Aborted,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Event {
    Arrive(usize),
    Leave(usize),
    Reply(CallId, Reply),
    /// A router's timer, by its own number.
    Timer(usize),
    /// A message to or from an agent, by its number in the mesh.
    Message(usize),
    Sample,
    Engine(EngineEvent),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum EngineEvent {
    Submit(CallId),
    FetchesEnd,
    StallEnds,
    PassEnds(usize, usize),
    FaultBegins(usize),
    FaultEnds(usize),
}

/// One HTTP request to an engine.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Call {
    pub(crate) engine: usize,
    /// Without one, the engine takes its least loaded rank.
    pub(crate) rank: Option<usize>,
    pub(crate) body: Request,
    /// The client's request; `None` for a router's own.
    pub(crate) request: Option<usize>,
    /// The prefill leg of a decode leg, and the decode leg that waits for a prefill leg.
    pub(crate) source: Option<CallId>,
    pub(crate) sink: Option<CallId>,
    pub(crate) sent_at: Time,
    pub(crate) is_open: bool,
    pub(crate) generated: u64,
    pub(crate) cached: u64,
    pub(crate) fetch_began_at: Option<Time>,
    pub(crate) fetch_ended_at: Option<Time>,
    pub(crate) has_failed_fetch: bool,
    /// The send queue that a prefill leg's bootstrap room selects, if the router has chosen one.
    pub(crate) send_queue: Option<u8>,
    /// How long its KV cache has waited in a send queue behind a router's own transfers.
    pub(crate) wait_behind_tests: Time,
    pub(crate) first_token_at: Time,
    pub(crate) last_token_at: Time,
    /// The output is wrong on a rank whose share of wrong output is above this number.
    pub(crate) luck: u32,
    pub(crate) is_wrong: bool,
}

impl Call {
    pub(crate) fn for_prefill(self) -> Self {
        Self { body: Request { output: 1, is_streamed: false, ..self.body }, ..self }
    }
}

pub(crate) struct World<'a> {
    pub(crate) incident: &'a Incident,
    pub(crate) now: Time,
    pub(crate) dice: Dice,
    pub(crate) engines: Vec<Engine>,
    pub(crate) calls: Vec<Call>,
    /// Those of the incident, and then the crashes that requests have caused.
    pub(crate) faults: Vec<Fault>,
    /// The last time that a client's request has got a token.
    pub(crate) progress_at: Time,
    fetches: Vec<Fetch>,
    events: BinaryHeap<Reverse<(Time, u64, Event)>>,
    sequence: u64,
}

impl<'a> World<'a> {
    pub(crate) fn new(incident: &'a Incident) -> Self {
        let pools = incident.pools.iter().enumerate();
        let mut world = Self {
            incident,
            now: 0,
            dice: Dice::new(incident.seed, 1),
            engines: pools.flat_map(|(at, pool)| (0..pool.size()).map(move |it| Engine::new(at, pool, it))).collect(),
            calls: Vec::new(),
            faults: Vec::new(),
            progress_at: 0,
            fetches: Vec::new(),
            events: BinaryHeap::new(),
            sequence: 0,
        };
        incident.faults.iter().filter(|fault| !fault.kind.is_of_agent()).for_each(|fault| world.plan(*fault));
        world
    }

    pub(crate) fn at(&mut self, time: Time, event: Event) {
        self.sequence += 1;
        self.events.push(Reverse((time.max(self.now), self.sequence, event)));
    }

    pub(crate) fn next_event(&mut self) -> Option<Event> {
        let Reverse((time, _, event)) = self.events.pop()?;
        self.now = time;
        Some(event)
    }

    /// The number of a pool's first engine in the whole fleet.
    pub(crate) fn first_engine(&self, pool: usize) -> usize {
        self.incident.pools[..pool].iter().map(|pool| pool.size()).sum()
    }

    pub(crate) fn send(&mut self, call: Call) -> CallId {
        let luck = self.dice.within(0..100) as u32;
        self.calls.push(Call { sent_at: self.now, is_open: true, luck, ..call });
        self.at(self.now + CALL_TIME, Event::Engine(EngineEvent::Submit(self.calls.len() - 1)));
        self.calls.len() - 1
    }

    /// Adds a call that fails after this time, without reaching its engine.
    pub(crate) fn fail_unsent(&mut self, call: Call, reply: Reply, delay: Time) -> CallId {
        self.calls.push(Call { sent_at: self.now, is_open: true, ..call });
        self.at(self.now + delay, Event::Reply(self.calls.len() - 1, reply));
        self.calls.len() - 1
    }

    /// Closes a call's connection, after which it gets no reply.
    pub(crate) fn close(&mut self, id: CallId) {
        let call = &mut self.calls[id];
        if std::mem::take(&mut call.is_open)
            && let Call { engine, rank: Some(rank), .. } = *call
        {
            self.engines[engine].ranks[rank].remove(id);
            self.cancel_fetch(id);
            self.wake(engine, rank);
        }
    }

    pub(crate) fn handle(&mut self, event: EngineEvent) {
        match event {
            EngineEvent::Submit(call) if !self.calls[call].is_open => {}
            EngineEvent::Submit(call) => self.submit(call),
            EngineEvent::FetchesEnd => self.end_fetches(),
            EngineEvent::StallEnds => self.share_links(),
            EngineEvent::PassEnds(engine, rank) => self.end_pass(engine, rank),
            EngineEvent::FaultBegins(fault) => self.begin_fault(self.faults[fault]),
            EngineEvent::FaultEnds(fault) => self.end_fault(self.faults[fault]),
        }
    }

    fn reply(&mut self, call: CallId, reply: Reply) {
        self.at(self.now + MS, Event::Reply(call, reply));
    }

    fn submit(&mut self, id: CallId) {
        let Call { engine: number, rank, body, request, source, .. } = self.calls[id];
        let engine = &mut self.engines[number];
        let rank = rank.or_else(|| (0..engine.ranks.len()).min_by_key(|rank| engine.ranks[*rank].len())).unwrap();
        self.calls[id].rank = Some(rank);
        if let Some(fault) = engine.faults.iter().find(|fault| fault.kind == FaultKind::PowerLoss).copied() {
            // The first calls find connections in the pool.
            if self.now < fault.from_s * SECOND + CONNECT_TIMEOUT {
                return self.hang(id, fault);
            }
            return self.at(self.now + CONNECT_TIMEOUT, Event::Reply(id, Reply::Refused));
        }
        if engine.process.is_none() {
            return self.reply(id, Reply::Refused);
        }
        if !engine.has(FaultKind::Hang) {
            match (engine.rejection(rank, request.is_none(), &mut self.dice), body.defect) {
                (Some(reply), _) => return self.reply(id, reply),
                (_, Some(Defect::Invalid)) => return self.reply(id, Reply::Error { status: 400, text: "invalid" }),
                (_, Some(Defect::Faulty)) => return self.reply(id, Reply::Error { status: 500, text: "exception" }),
                (_, Some(Defect::Poison) | None) => {}
            }
        }
        let job = Job::new(id, body);
        match source {
            None => engine.ranks[rank].waiting.push_back(job),
            Some(source) => {
                engine.ranks[rank].fetching.push(Job { cached: body.prompt, ..job });
                self.calls[source].sink = Some(id);
                self.begin_fetch(source);
            }
        }
        self.wake(number, rank);
    }

    /// Has a rank schedule again, as soon as its current step is over.
    fn wake(&mut self, number: usize, rank: usize) {
        let engine = &mut self.engines[number];
        if engine.has(FaultKind::Drain) && engine.ranks.iter().all(|rank| rank.len() == 0) {
            engine.process = None;
        }
        let (is_frozen, slowness) = (engine.is_frozen(rank), engine.slowness(rank));
        let in_lockstep = engine.ranks.iter().filter(|_| self.incident.pools[engine.pool].lockstep);
        let least_step_us = in_lockstep.map(Scheduler::prompt_step_us).max().unwrap_or(0);
        let preempts = self.incident.preempts(engine.pool);
        let scheduler = &mut engine.ranks[rank];
        if is_frozen {
            scheduler.pass = None;
        } else if let Some(pass) = &mut scheduler.pass {
            if !pass.interrupt(self.now) {
                return;
            }
        } else {
            if preempts {
                scheduler.preempt();
            }
            scheduler.begin_pass(self.now, slowness, least_step_us);
        }
        if let Some(pass) = scheduler.pass {
            self.at(pass.end(), Event::Engine(EngineEvent::PassEnds(number, rank)));
        }
    }

    fn end_pass(&mut self, number: usize, rank: usize) {
        let engine = &mut self.engines[number];
        if engine.ranks[rank].pass.is_none_or(|pass| pass.end() != self.now) {
            return;
        }
        let is_poison = |job: &Job| job.generated == 0 && self.calls[job.call].body.defect == Some(Defect::Poison);
        if engine.ranks[rank].running.iter().any(is_poison) {
            let (pool, from_s) = (engine.pool, self.now / SECOND);
            if engine.server == Server::Vllm {
                // vLLM's server outlives its crashed core just long enough to answer what has not begun.
                for call in Vec::from_iter(engine.ranks.iter().flat_map(Scheduler::jobs).map(|job| job.call)) {
                    if self.calls[call].generated == 0 || !self.calls[call].body.is_streamed {
                        self.reply(call, Reply::Error { status: 500, text: "EngineDeadError" });
                    }
                }
            }
            let engine = number - self.first_engine(pool);
            return self.plan(Fault { pool, engine, from_s, to_s: Some(from_s + RESTART_S), ..Fault::default() });
        }
        let wrong_percent = engine.wrong_percent(rank);
        let mut replies = Vec::new();
        engine.ranks[rank].end_pass(|job| {
            let call = &mut self.calls[job.call];
            let is_done = job.generated == job.output;
            let begins = if call.body.is_streamed { call.generated == 0 } else { is_done };
            replies.extend(begins.then_some((job.call, Reply::Begun)));
            replies.extend(is_done.then_some((job.call, Reply::Done)));
            if call.generated == 0 {
                call.first_token_at = self.now;
            }
            call.generated = job.generated;
            call.cached = job.cached;
            call.last_token_at = self.now;
            call.is_wrong |= call.luck < wrong_percent;
            if call.request.is_some() {
                self.progress_at = self.now;
            }
        });
        for (call, reply) in replies {
            if !self.awaits_transfer(call) {
                self.reply(call, reply);
            }
            if reply == Reply::Done {
                self.begin_fetch(call);
            }
        }
        self.wake(number, rank);
    }

    fn plan(&mut self, fault: Fault) {
        let number = self.faults.len();
        self.faults.push(fault);
        self.at(fault.from_s * SECOND, Event::Engine(EngineEvent::FaultBegins(number)));
        if let Some(to_s) = fault.to_s {
            self.at(to_s * SECOND, Event::Engine(EngineEvent::FaultEnds(number)));
        }
    }

    fn begin_fault(&mut self, fault: Fault) {
        let number = self.first_engine(fault.pool) + fault.engine;
        let engine = &mut self.engines[number];
        engine.faults.push(fault);
        match fault.kind {
            FaultKind::Crash => {
                engine.process = None;
                self.drop_jobs(number, Reply::Cut);
            }
            FaultKind::PowerLoss => {
                engine.process = None;
                self.take_jobs(number).into_iter().for_each(|call| self.hang(call, fault));
            }
            FaultKind::Abort => self.drop_jobs(number, Reply::Aborted),
            FaultKind::FrozenMetrics => engine.frozen_metrics = engine.ranks.iter().map(Scheduler::metrics).collect(),
            _ => {}
        }
        self.share_links();
        (0..self.engines[number].ranks.len()).for_each(|rank| self.wake(number, rank));
    }

    fn end_fault(&mut self, fault: Fault) {
        let number = self.first_engine(fault.pool) + fault.engine;
        let engine = &mut self.engines[number];
        engine.faults.retain(|other| *other != fault);
        engine.healed_at = Some(self.now);
        let exits = [FaultKind::Crash, FaultKind::Drain, FaultKind::PowerLoss];
        if exits.contains(&fault.kind) && !exits.iter().any(|kind| engine.has(*kind)) {
            self.drop_jobs(number, Reply::Cut);
            self.engines[number].start(self.now, &self.incident.pools[fault.pool]);
        }
        self.share_links();
        (0..self.engines[number].ranks.len()).for_each(|rank| self.wake(number, rank));
    }

    /// Leaves a call's connection open until its keepalives fail, or the host is back and resets it.
    fn hang(&mut self, call: CallId, outage: Fault) {
        let back_at = outage.to_s.map_or(Time::MAX, |to_s| (to_s + 1) * SECOND);
        self.at(back_at.min(self.now + KEEPALIVE_TIMEOUT), Event::Reply(call, Reply::Cut));
    }

    fn drop_jobs(&mut self, number: usize, reply: Reply) {
        self.take_jobs(number).into_iter().for_each(|call| self.reply(call, reply));
    }

    fn take_jobs(&mut self, number: usize) -> Vec<CallId> {
        let calls = Vec::from_iter(self.engines[number].ranks.iter().flat_map(Scheduler::jobs).map(|job| job.call));
        for call in &calls {
            self.engines[number].ranks.iter_mut().for_each(|rank| rank.remove(*call));
            self.cancel_fetch(*call);
        }
        calls
    }
}
