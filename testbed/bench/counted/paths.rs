//! One request through a gateway whose KV transfers have all become slow, with its share of the polls and ticks.

use std::collections::{BTreeMap, VecDeque};

use seam_router::{Class, Input, Output, RequestProfile, Route, Router, Rules, StatusUpdate, Step, StepResult};
use seam_types::core::{Core, Mono, Now};
use seam_types::model::{NodeName, Role};

use super::{Work, gateway};

const TOKENS: u64 = 2_048;
const PREFILL_MS: u64 = 200;
const HEALTHY_MS: u64 = 60;
const SLOW_MS: u64 = 900;
const TICK_MS: u64 = 250;
/// Each prefill engine gets one request a second, and each engine is polled twice in that time.
const POLLS_PER_REQUEST: usize = 4;
/// The seconds of healthy and of slow transfers that precede the count.
const HEALTHY_S: usize = 20;
const SLOW_S: usize = 8;

enum Event {
    Prefilled,
    Review,
    Fetched { decode: NodeName, took_ms: u64 },
}

struct Fleet {
    router: Router,
    now_ms: u64,
    requests: u64,
    transfer_ms: u64,
    /// The next one to be polled is in front.
    engines: VecDeque<StatusUpdate>,
    /// The events by their time and their request.
    events: BTreeMap<(u64, u64), Event>,
    /// The transfers in flight to each decode engine, and the time that its last one took.
    fetches: BTreeMap<NodeName, (u32, Option<f64>)>,
}

/// Half of the engines are prefill engines.
pub fn wide_fault(engines: usize) -> Work {
    let mut fleet = Fleet {
        router: Router::new(0),
        now_ms: 0,
        requests: 0,
        transfer_ms: HEALTHY_MS,
        engines: (0..engines).map(engine).collect(),
        events: BTreeMap::new(),
        fetches: BTreeMap::new(),
    };
    fleet.step(Input::Configure(Rules { local: false, local_below_tokens: 0, ..Rules::default() }, Box::default()));
    (0..engines).for_each(|_| fleet.poll());
    (0..HEALTHY_S * engines / 2).for_each(|_| fleet.serve());
    fleet.transfer_ms = SLOW_MS;
    (0..SLOW_S * engines / 2).for_each(|_| fleet.serve());
    assert!(fleet.router.fleet().has_troubled_pairs(), "the router has not noticed the fault");
    Box::new(move |_| fleet.serve())
}

fn engine(number: usize) -> StatusUpdate {
    let role = if number.is_multiple_of(2) { Role::Prefill } else { Role::Decode };
    let mut status = gateway::status(role, &gateway::Sizes { blocks: 65_536, ..gateway::USUAL });
    (status.load.is_read, status.transfer_failures) = (true, Some(Default::default()));
    for rank in &mut status.ranks {
        (rank.load.is_read, rank.queued, rank.is_generating) = (true, Some(0), true);
    }
    gateway::update(format!("engine-{number:04}").parse().unwrap(), None, status)
}

impl Fleet {
    /// Advances the time to the next request, and begins that.
    fn serve(&mut self) {
        self.requests += 1;
        let (request, before_ms) = (self.requests, self.now_ms);
        let arrives_ms = request * 2_000 / self.engines.len() as u64;
        while let Some(due) = self.events.first_entry().filter(|first| first.key().0 <= arrives_ms) {
            let ((at_ms, request), event) = due.remove_entry();
            self.now_ms = at_ms;
            self.handle(request, event);
        }
        self.now_ms = arrives_ms;
        (0..POLLS_PER_REQUEST).for_each(|_| self.poll());
        if before_ms / TICK_MS < arrives_ms / TICK_MS {
            self.step(Input::Tick);
        }
        let demand = RequestProfile {
            model: Some("m".into()),
            tokens: TOKENS,
            is_streamed: true,
            fingerprint: request,
            ..RequestProfile::empty(Route::Chat)
        };
        self.step(Input::Begin {
            request,
            name: String::new(),
            demand,
            class: Class::FIRST,
            workload: None,
            limits: None,
            deadline: None,
        });
    }

    fn handle(&mut self, request: u64, event: Event) {
        match event {
            Event::Prefilled => self.step(Input::Result(request, StepResult::Prefilled(None))),
            Event::Review => {
                if self.router.fleet().handover_due(request).is_some_and(|due| due <= self.now().mono) {
                    self.step(Input::Overdue(request));
                }
            }
            Event::Fetched { decode, took_ms } => {
                let fetches = self.fetches.entry(decode).or_default();
                *fetches = (fetches.0 - 1, Some(took_ms as f64));
                self.step(Input::FirstByte(request));
                self.step(Input::End(request));
            }
        }
    }

    fn poll(&mut self) {
        self.engines.rotate_left(1);
        let mut update = self.engines.back().unwrap().clone();
        let (in_flight, last_ms) = self.fetches.get(&update.name).copied().unwrap_or_default();
        for rank in &mut update.status.ranks {
            (rank.load.waiting, rank.load.fetch_ms) = (in_flight, last_ms.zip(last_ms));
        }
        self.step(Input::Status(Box::new(update)));
    }

    fn now(&self) -> Now {
        Now { mono: Mono(1 + self.now_ms * 1_000_000), wall_ms: 1 + self.now_ms }
    }

    fn step(&mut self, input: Input) {
        let mut outputs = Vec::new();
        self.router.step(self.now(), input, &mut outputs);
        for output in outputs {
            let Output::Step { request, step, .. } = output else { continue };
            let mut plan = |after_ms, event| _ = self.events.insert((self.now_ms + after_ms, request), event);
            match step {
                Step::Prefill { .. } => plan(PREFILL_MS, Event::Prefilled),
                Step::Decode { decode, .. } => {
                    let (decode, took_ms) = (decode.engine.name.clone(), self.transfer_ms);
                    self.fetches.entry(decode.clone()).or_default().0 += 1;
                    plan(took_ms * 3 / 4, Event::Review);
                    plan(took_ms, Event::Fetched { decode, took_ms });
                }
                other => panic!("the request was not split: {other:?}"),
            }
        }
    }
}
