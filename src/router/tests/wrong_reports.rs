//! Seeded properties with engines that serve everything, while their reports are stale, missing or wrong.

use std::collections::VecDeque;

use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use seam_types::sweep::sweep;

use super::*;

const REQUESTS: usize = 120;
const TICK_MS: u64 = 250;

#[derive(Clone, Copy, Debug)]
enum Reports {
    True,
    /// The last report is repeated.
    Stale,
    Missing,
    /// Every figure is multiplied by this.
    Scaled(f64),
    /// The engine is reported in this state, with the last figures.
    Down(State),
}

/// An engine that runs a few legs at a time, in order of arrival.
struct Engine {
    name: &'static str,
    pub status: EngineStatus,
    slots: usize,
    /// Each leg's request, and the ticks that it still needs.
    legs: VecDeque<(u64, u32)>,
    reports: Reports,
}

impl Engine {
    fn report(&mut self) -> Option<EngineStatus> {
        let factor = match self.reports {
            Reports::True => 1.0,
            Reports::Scaled(factor) => factor,
            Reports::Stale => return Some(self.status.clone()),
            Reports::Missing => return None,
            Reports::Down(state) => {
                return Some(EngineStatus { state, accepts_connections: true, ..self.status.clone() });
            }
        };
        let scaled = |value: usize| (value as f64 * factor) as u32;
        let running = self.legs.len().min(self.slots);
        let rank = &mut self.status.ranks[0];
        rank.load.running = scaled(running);
        rank.load.waiting = scaled(self.legs.len() - running);
        rank.load.kv_tokens = (20_000.0 / factor) as u64;
        rank.queued = Some(rank.load.waiting);
        rank.load.kv_tokens_free = rank.load.kv_tokens.saturating_sub(scaled(running * 1_000).into());
        rank.load.token_time_ms = Some(20.0 * factor);
        rank.is_generating = running > 0;
        self.status.load = rank.load.clone();
        Some(self.status.clone())
    }
}

struct World {
    gateway: Gateway,
    rng: ChaCha8Rng,
    engines: Vec<Engine>,
    /// The endpoint of each request's leg, and when it was sent.
    sent: BTreeMap<u64, (Target, Mono)>,
    served: usize,
}

impl World {
    fn new(seed: u64, is_split: bool) -> Self {
        let pooled = EngineStatus { is_pooled: true, ..worker() };
        let statuses =
            if is_split { two_pairs().to_vec() } else { ["w0", "w1", "w2"].map(|it| (it, pooled.clone())).to_vec() };
        let engine = |(slots, (name, mut status)): (usize, (_, EngineStatus))| {
            status.has_default_limit = true;
            status.has_default_timeout = true;
            status.load.is_read = true;
            status.load.max_sessions = 1_024;
            Engine { name, status: ranked(status, 0..1), slots, legs: VecDeque::new(), reports: Reports::True }
        };
        let engines = (1..).zip(statuses).take(if is_split { 4 } else { 1 + seed as usize % 3 }).map(engine).collect();
        Self {
            gateway: Gateway::empty(),
            rng: ChaCha8Rng::seed_from_u64(seed),
            engines,
            sent: BTreeMap::new(),
            served: 0,
        }
    }

    fn below(&mut self, limit: usize) -> usize {
        self.rng.next_u32() as usize % limit
    }

    /// Performs a request's step.
    fn perform(&mut self, request: u64) {
        let target = match self.gateway.step(request).clone() {
            Step::Prefill { prefill: target, .. }
            | Step::Decode { decode: target, .. }
            | Step::Slice(Slice { target, .. })
            | Step::Aggregated { target } => target,
            Step::Wait(_) => return,
            step => panic!("no engine has failed, but the router chose {step:?}"),
        };
        let ticks = 1 + self.below(12) as u32;
        self.engines
            .iter_mut()
            .find(|it| it.name == target.engine.name.as_str())
            .unwrap()
            .legs
            .push_back((request, ticks));
        self.sent.insert(request, (target, self.gateway.now));
    }

    fn hand_off(&mut self) {
        self.gateway.hand_off().into_iter().for_each(|request| self.perform(request));
    }

    /// Wakes the requests whose turns are due.
    fn fire_timers(&mut self) {
        let now = self.gateway.now;
        for request in Vec::from_iter(self.gateway.steps.keys().copied()) {
            if matches!(self.gateway.step(request), Step::Wait(until) if *until <= now) {
                self.gateway.next(request, StepResult::Waited);
                self.perform(request);
                self.hand_off();
            }
        }
    }

    fn poll(&mut self) {
        use Reports::*;
        for at in 0..self.engines.len() {
            let faults = [True, Stale, Missing, Scaled(100.0), Scaled(0.01), Down(State::Dead), Down(State::Stuck)];
            if self.gateway.now > NOW && self.below(30) == 0 {
                self.engines[at].reports = faults[self.below(faults.len())];
            }
            if let Some(status) = self.engines[at].report() {
                self.gateway.poll(self.engines[at].name, status);
                self.hand_off();
            }
        }
    }

    fn arrive(&mut self) {
        let burst = if self.below(6) == 0 { self.below(30) } else { self.below(2) };
        for _ in 0..burst.min(REQUESTS - self.gateway.steps.len()) {
            let letter = char::from(b'a' + self.below(4) as u8);
            let tokens = [1, 1_000, 15_000][self.below(3)];
            let demand = RequestProfile {
                client: self.below(3) as u64,
                is_streamed: self.below(2) == 0,
                ..runs(&[(letter, tokens)])
            };
            let (request, _) = self.gateway.begin_as(&demand, Class::FIRST, None);
            self.perform(request);
            self.hand_off();
        }
    }

    fn work(&mut self) {
        let mut done = Vec::new();
        for engine in &mut self.engines {
            engine.legs.iter_mut().take(engine.slots).for_each(|(_, ticks)| *ticks -= 1);
            done.extend(engine.legs.iter().filter(|(_, ticks)| *ticks == 0).map(|(request, _)| *request));
            engine.legs.retain(|(_, ticks)| *ticks > 0);
        }
        for request in done {
            self.sent.remove(&request);
            if matches!(self.gateway.step(request), Step::Prefill { .. }) {
                self.gateway.next(request, prefilled());
                self.perform(request);
            } else if matches!(self.gateway.step(request), Step::Slice(_)) {
                let report = SliceReport { prompt_tokens: 15_000, cached_tokens: None };
                self.gateway.next(request, StepResult::Sliced(Ok(report)));
                self.perform(request);
            } else {
                self.gateway.send(Input::FirstByte(request));
                self.gateway.end(request);
                self.served += 1;
            }
            self.hand_off();
        }
    }

    /// Runs until all requests are served, and calls `check` after each tick.
    fn run(&mut self, mut check: impl FnMut(&Self)) {
        self.poll();
        for tick in 0.. {
            assert!(tick < 4_000, "only {} requests were served", self.served);
            self.gateway.after(TICK_MS);
            self.hand_off();
            self.fire_timers();
            self.arrive();
            self.work();
            if tick % 2 == 0 {
                self.poll();
            }
            check(self);
            if self.served == REQUESTS {
                return assert!(self.gateway.fleet().is_idle());
            }
        }
    }
}

#[test]
fn no_request_is_refused_or_cut_without_proof() {
    for seed in 0..sweep(4, 60) {
        World::new(seed, seed % 4 == 3).run(|world| {
            for (request, (target, at)) in &world.sent {
                let remedy = world.gateway.router.remedy(Some(*request), target, (*at, false));
                // A request whose slice is given up goes on with its whole prompt.
                let is_slice = matches!(world.gateway.step(*request), Step::Slice(_));
                assert!(is_slice || !matches!(remedy, Some(Remedy::Abandon(_))), "seed {seed}: {remedy:?}");
                assert_eq!(world.gateway.fleet().engines.death(target.endpoint, true, u64::MAX), None, "seed {seed}");
            }
        });
    }
}

#[test]
fn no_usable_endpoint_idles_while_a_request_waits() {
    let mut ticks_with_waiters = 0;
    for seed in 0..sweep(4, 60) {
        World::new(seed, false).run(|world| {
            let queue = &world.gateway.fleet().queue;
            if queue.is_empty() {
                return;
            }
            ticks_with_waiters += 1;
            let engines = world.engines.iter().zip(world.gateway.conditions());
            let usable = Vec::from_iter(engines.filter(|(_, condition)| ["up", "slow"].contains(condition)));
            let idle = usable.iter().find(|(engine, _)| engine.legs.is_empty());
            // A prompt takes its turn on its cheapest endpoint, where it would otherwise wait inside the engine.
            let awaits_busy = !queue.has_waiter_without_turn() && world.engines.iter().any(|it| !it.legs.is_empty());
            if let Some((engine, _)) = idle {
                assert!(awaits_busy, "seed {seed}: {} is idle", engine.name);
            }
        });
    }
    assert!(ticks_with_waiters > sweep(66, 1_000), "the queue was hardly used: {ticks_with_waiters}");
}
