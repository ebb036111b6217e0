//! Plays conversations through Seam's real router in front of four modelled engines, in simulated time.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use seam::core::{Core as _, Mono, Now};
use seam::model::Role;
use seam::unstable::engines::{EngineStatus, Load, Model, RankStatus, State};
use seam::unstable::routing::{
    Address, Class, Demand, Input, Output, Request, Route, Router, Rules, StatusUpdate, Step, StepResult, Usage,
};
use serde::Deserialize;

use crate::engine::{Engine, Job, KV_TOKENS, Pass};

/// As in the race.
const DILATION: f64 = 2.5;
const ENGINES: usize = 4;
const POLL_S: f64 = 0.5;
/// The time from the gateway to the scheduler, which includes tokenizing, and the time back.
const CALL_S: f64 = 0.015;
const REPLY_S: f64 = 0.01;
/// The router's first blocks have this many tokens, and later ones twice as many after each 64.
const BLOCK_TOKENS: u64 = 64;

/// One line of `conversations.py`.
#[derive(Deserialize)]
pub(crate) struct Traffic {
    system_tokens: u64,
    seconds: f64,
    conversations: Vec<Conversation>,
}

#[derive(Deserialize)]
struct Conversation {
    start_s: f64,
    turns: Vec<Turn>,
}

#[derive(Deserialize)]
struct Turn {
    new_tokens: u64,
    output_tokens: u64,
    pause_s: f64,
}

/// One request, with its times in seconds.
#[derive(Clone, Copy, Default)]
pub(crate) struct Served {
    pub(crate) job: Job,
    turn: usize,
    engine: Option<usize>,
    pub(crate) sent: f64,
    pub(crate) first: f64,
    pub(crate) last: f64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Poll,
    SlowDown,
    Arrive(usize),
    WaitEnds(usize),
    Submit(usize),
    PassEnds(usize),
}

#[derive(Default)]
struct Host {
    engine: Engine,
    /// vLLM schedules the next pass while one runs.
    passes: VecDeque<Pass>,
    busy_until: f64,
    token_time_ms: Option<f64>,
}

struct Heat<'a> {
    traffic: &'a Traffic,
    router: Router,
    template: Demand,
    hosts: Vec<Host>,
    requests: Vec<Served>,
    unfinished: usize,
    now: f64,
    /// By their time in microseconds.
    events: BinaryHeap<Reverse<(u64, Event)>>,
}

/// With `has_fault`, one engine becomes four times slower after a third of the time. No stream moves.
pub(crate) fn play(traffic: &Traffic, rules: Rules, has_fault: bool) -> Vec<Served> {
    let engine = || Engine { system_tokens: traffic.system_tokens, slowness: DILATION, ..Engine::default() };
    let mut heat = Heat {
        traffic,
        router: Router::new(0),
        template: Request::parse(Route::Completions, r#"{"model":"m","prompt":"a","stream":true}"#.into())
            .unwrap()
            .demand,
        hosts: (0..ENGINES).map(|_| Host { engine: engine(), ..Host::default() }).collect(),
        requests: Vec::new(),
        unfinished: 0,
        now: 0.0,
        events: BinaryHeap::new(),
    };
    heat.step(Input::Configure(rules, Box::default()));
    heat.at(0.0, Event::Poll);
    if has_fault {
        heat.at(traffic.seconds * DILATION / 3.0, Event::SlowDown);
    }
    for (number, conversation) in traffic.conversations.iter().enumerate() {
        heat.plan(number, 0, 0, conversation.start_s * DILATION);
    }
    while heat.unfinished > 0 {
        let Reverse((us, event)) = heat.events.pop().unwrap();
        heat.now = us as f64 / 1e6;
        heat.handle(event);
        while let Some(request) = heat.router.next_waiter() {
            heat.step(Input::Result(request, StepResult::Waited));
        }
    }
    heat.requests
}

impl Heat<'_> {
    fn at(&mut self, seconds: f64, event: Event) {
        self.events.push(Reverse(((seconds * 1e6).ceil() as u64, event)));
    }

    /// Plans a conversation's turn, if it has one, for its pause after `after`.
    fn plan(&mut self, conversation: usize, turn: usize, history_tokens: u64, after: f64) {
        let Some(next) = self.traffic.conversations[conversation].turns.get(turn) else { return };
        let (request, sent) = (self.requests.len(), after + next.pause_s * DILATION);
        let (prompt, output) = (history_tokens + next.new_tokens, next.output_tokens);
        let job = Job { request, conversation, prompt, output, ..Job::default() };
        self.requests.push(Served { job, turn, sent, ..Served::default() });
        self.unfinished += 1;
        self.at(sent, Event::Arrive(request));
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Poll => {
                (0..ENGINES).for_each(|host| self.step(Input::Status(Box::new(status(host, &self.hosts[host])))));
                self.at(self.now + POLL_S, Event::Poll);
            }
            Event::SlowDown => self.hosts[1].engine.slowness *= 4.0,
            Event::Arrive(request) => {
                let (name, demand) = (String::new(), self.demand(self.requests[request].job));
                self.step(Input::Begin { request: request as u64, name, demand, class: Class::FIRST, deadline: None });
            }
            Event::WaitEnds(request) if self.requests[request].engine.is_none() => {
                self.step(Input::Result(request as u64, StepResult::Waited));
            }
            Event::WaitEnds(_) => {}
            Event::Submit(request) => {
                let Served { job, engine, .. } = self.requests[request];
                self.hosts[engine.unwrap()].engine.waiting.push_back(job);
                self.schedule(engine.unwrap());
            }
            Event::PassEnds(host) => {
                let pass = self.hosts[host].passes.pop_front().unwrap();
                if pass.begun.is_empty() && pass.decoded > 0 {
                    self.hosts[host].token_time_ms = Some(pass.seconds * 1e3);
                }
                for job in pass.begun {
                    self.requests[job.request].first = self.now + REPLY_S;
                    self.step(Input::FirstByte(job.request as u64));
                }
                pass.ended.into_iter().for_each(|job| self.finish(job));
                self.schedule(host);
            }
        }
    }

    fn finish(&mut self, job: Job) {
        let (system_tokens, served) = (self.traffic.system_tokens, &mut self.requests[job.request]);
        (served.job, served.last) = (job, self.now + REPLY_S);
        let Served { turn, last, .. } = *served;
        let usage =
            Usage { prompt_tokens: system_tokens + job.prompt, cached_tokens: Some(system_tokens + job.cached) };
        self.step(Input::Usage(job.request as u64, usage));
        self.step(Input::End(job.request as u64));
        self.unfinished -= 1;
        self.plan(job.conversation, turn + 1, job.prompt + job.output, last);
    }

    fn schedule(&mut self, number: usize) {
        while self.hosts[number].passes.len() < 2 {
            let host = &mut self.hosts[number];
            let Some(pass) = host.engine.schedule() else { return };
            let end = host.busy_until.max(self.now) + pass.seconds;
            host.busy_until = end;
            host.passes.push_back(pass);
            self.at(end, Event::PassEnds(number));
        }
    }

    fn step(&mut self, input: Input) {
        let mut outputs = Vec::new();
        self.router.step(Now { mono: Mono(0).plus_ms((self.now * 1e3) as u64), wall_ms: 0 }, input, &mut outputs);
        let Some(Output::Step { request, step, .. }) = outputs.pop() else { return };
        let request = request as usize;
        match step {
            Step::Aggregated { target } => {
                self.requests[request].engine = target.engine.url.parse().ok();
                self.at(self.now + CALL_S, Event::Submit(request));
            }
            Step::Wait(until) => self.at(until.ms_since(Mono(0)) as f64 / 1e3 + 1e-3, Event::WaitEnds(request)),
            step => panic!("unexpected step {step:?}"),
        }
    }

    /// The router's summary of a prompt, with made-up hashes: those of the system prompt are the same for all.
    fn demand(&self, job: Job) -> Demand {
        let (system_tokens, mut end) = (self.traffic.system_tokens, 0);
        let tokens = system_tokens + job.prompt;
        let blocks = (0..).map_while(|at: u64| {
            end += BLOCK_TOKENS << (at / 64);
            (end <= tokens).then_some(if end <= system_tokens { at } else { (job.conversation as u64 + 1) << 32 | at })
        });
        let (blocks, max_output_tokens) = (blocks.collect(), Some(job.output));
        Demand { tokens, block_tokens: tokens, blocks, max_output_tokens, ..self.template.clone() }
    }
}

fn status(number: usize, Host { engine, token_time_ms, .. }: &Host) -> StatusUpdate {
    let load = Load {
        is_read: true,
        running: engine.running.len() as u32,
        waiting: engine.waiting.len() as u32,
        kv_tokens: KV_TOKENS,
        kv_tokens_free: KV_TOKENS - engine.used_tokens(),
        token_time_ms: *token_time_ms,
        ..Load::default()
    };
    let rank = RankStatus { state: State::Up, load: load.clone(), is_generating: true, ..RankStatus::default() };
    let status = EngineStatus {
        kind: "vllm".to_owned(),
        url: number.to_string(),
        roles: vec![Role::Decode],
        state: State::Up,
        aggregated_only: true,
        is_pooled: true,
        models: vec![Model { id: "m".to_owned(), ..Model::default() }],
        load,
        ranks: vec![rank],
        ..EngineStatus::default()
    };
    let (name, address) = (format!("engine-{number}").parse().unwrap(), Address::default());
    StatusUpdate { name, agent: None, address, status, poll_began: None, credentials: Default::default() }
}
