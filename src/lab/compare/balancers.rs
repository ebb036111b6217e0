//! The baselines and the oracle in a comparison.
//!
//! Each prefill host has its own baseline instance, which learns from that host's transfers. Where the model is in
//! doubt, it favours them: they know every host's load exactly and at once, like a quote without the round trip; they
//! know which hosts are draining or down; and one failed call marks a host as unreachable for exactly as long as it is.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rand::SeedableRng;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;

use super::engine::Engine;
use super::faults::{Trouble, Way};
use super::requests::Request;
use super::run::{ATTEMPTS, Router, Run};
use crate::base::model::{Capacity, PathState};
use crate::cores::policy::decide::Load;
use crate::io::config::plan::Contender;
use crate::lab::baselines::{Ask, Finished, Policy, Rival, Sight};
use crate::lab::sim::{Notice, Process};

/// A host's response to a Prequal probe is the median of this many recent requests, of at most this age in ms.
const LATELY: (usize, f64) = (3, 30_000.0);

pub(super) struct Balancers {
    policy: Contender,
    /// One for each prefill host; none for the oracle.
    rivals: Vec<Box<dyn Rival + Send>>,
    names: BTreeMap<Way, String>,
    rng: ChaCha8Rng,
    /// The attempts queued for a session at each host.
    waiting: Vec<VecDeque<Attempt>>,
    /// The attempts in flight, by write id.
    moving: BTreeMap<u64, Attempt>,
    /// Pairs of hosts that have failed to connect.
    unreached: BTreeSet<(usize, usize)>,
    /// By decode host and rail: when its last requests ended, and their slowdowns.
    lately: BTreeMap<(usize, usize), VecDeque<(f64, f64)>>,
}

struct Attempt {
    request: usize,
    way: Way,
    chosen_ms: f64,
    /// The paths on which earlier attempts failed.
    failed: Vec<Way>,
}

impl Balancers {
    pub(super) fn new(run: &Run<'_>, policy: Contender) -> Self {
        let rival =
            if policy == Contender::LeastLoaded { Some(Policy::CapacityOnly) } else { policy.as_str().parse().ok() };
        let seed = run.script.seed << 32;
        // Round robin goes by name, so offset the names per host to keep hosts from moving in lockstep.
        let name = |way: &Way| (*way, format!("{}/{}", way.rail, (way.decode + way.prefill) % run.fleet.decode));
        Self {
            policy,
            rivals: (1..=run.fleet.prefill as u64).filter_map(|host| rival?.rival(seed + host)).collect(),
            names: run.paths.keys().map(name).collect(),
            rng: ChaCha8Rng::seed_from_u64(seed),
            waiting: run.engines.iter().map(|_| VecDeque::new()).collect(),
            moving: BTreeMap::new(),
            unreached: BTreeSet::new(),
            lately: BTreeMap::new(),
        }
    }

    fn attempt(&mut self, run: &mut Run<'_>, request: usize, failed: Vec<Way>) {
        let Some(way) = run.request(request).and_then(|request| self.choose(run, request, &failed)) else {
            return run.again(request);
        };
        if !reaches(run, way) {
            self.unreached.insert((way.prefill, way.decode));
            return run.again(request);
        }
        run.over_commits += u64::from(self.is_full(run, way.decode));
        if let Some(waiting) = self.waiting.get_mut(way.decode) {
            waiting.push_back(Attempt { request, way, chosen_ms: run.now_ms(), failed });
        }
        self.let_in(run, way.decode);
    }

    fn choose(&mut self, run: &Run<'_>, request: &Request, failed: &[Way]) -> Option<Way> {
        // Prequal has no lease, but its probes would show that a host is full.
        let leases = matches!(self.policy, Contender::P2cSlowdownLease | Contender::Prequal | Contender::Oracle);
        let may_try = |way: &Way| {
            run.engines.get(way.decode).is_some_and(|engine| engine.is_open)
                && !failed.contains(way)
                && (reaches(run, *way) || !self.unreached.contains(&(way.prefill, way.decode)))
                && !(leases && self.is_full(run, way.decode))
        };
        let first = |prefill| Way { prefill, decode: 0, rail: 0 };
        let own = self.names.range(first(request.prefill)..first(request.prefill + 1));
        let mut ways: Vec<_> = own.filter(|(way, _)| may_try(way)).collect();
        // Break ties at random.
        ways.shuffle(&mut self.rng);
        if self.policy == Contender::Oracle {
            return best(run, request, ways.into_iter().map(|(way, _)| *way));
        }
        let sights: Vec<_> = ways.iter().map(|(way, name)| self.sight(run, **way, name)).collect();
        let ask = Ask { at_ms: run.now_ms(), prefix_blocks: None };
        let chosen = self.rivals.get_mut(request.prefill)?.choose(&ask, &sights)?;
        ways.get(chosen).map(|(way, _)| **way)
    }

    fn sight<'a>(&self, run: &Run<'_>, way: Way, name: &'a str) -> Sight<'a> {
        let waiting = self.waiting.get(way.decode).map_or(0, VecDeque::len) as u32;
        let active_sessions = self.taken(run, way.decode) + waiting;
        let lately = self.lately.get(&(way.decode, way.rail)).into_iter().flatten();
        let mut slowdowns: Vec<f64> =
            lately.filter(|(at_ms, _)| run.now_ms() - at_ms < LATELY.1).map(|(_, its)| *its).collect();
        slowdowns.sort_by(f64::total_cmp);
        // Round, so that requests in flight decide among healthy hosts.
        let latency_ms = slowdowns.get(slowdowns.len() / 2).map_or(1.0, |median| libm::round(*median));
        // Queued requests count as load, and a balancer never sees a host as full.
        let load = Load::of(&Capacity { active_sessions, max_capacity: u32::MAX, soft_fraction: 1.0 });
        Sight { name, state: PathState::Healthy, gfs: 0.0, latency_ms, load }
    }

    fn is_full(&self, run: &Run<'_>, host: usize) -> bool {
        self.taken(run, host) >= run.fleet.max_sessions
    }

    /// Gives a host's free sessions to its queued attempts, and starts their transfers.
    fn let_in(&mut self, run: &mut Run<'_>, host: usize) {
        while !self.is_full(run, host)
            && let Some(attempt) = self.waiting.get_mut(host).and_then(VecDeque::pop_front)
        {
            let is_wanted = !run.has_left(attempt.request) && reaches(run, attempt.way);
            let write = run.request(attempt.request).filter(|_| is_wanted).and_then(|request| {
                // As in an agent: half of the remaining budget, and all of it for the last attempt.
                let deadline_ms = request.budget_ms() >> (attempt.failed.len() as u32 + 1).min(ATTEMPTS - 1);
                run.world.write(run.paths.get(&attempt.way)?, request.bytes, deadline_ms)
            });
            match write {
                Some(write) => {
                    run.sent(attempt.request, attempt.way);
                    self.moving.insert(write, attempt);
                }
                None => run.again(attempt.request),
            }
        }
    }

    /// Reports to both ends the time until the first token, or until the attempt failed.
    fn learn(&mut self, run: &Run<'_>, attempt: &Attempt, ok: bool) -> Option<()> {
        let (at_ms, way) = (run.now_ms(), attempt.way);
        let (token_ms, idle_ms) = (run.engines.get(way.decode)?.token_ms(), run.fleet.token_ms(1));
        let elapsed_ms = at_ms - attempt.chosen_ms + token_ms;
        // The slowdown is at least that of the engine's tokens, which a quote would reveal.
        let ideal_ms = (run.request(attempt.request)?.wire_ms + idle_ms).min(elapsed_ms * idle_ms / token_ms);
        if self.policy == Contender::Prequal {
            let lately = self.lately.entry((way.decode, way.rail)).or_default();
            lately.push_front((at_ms, elapsed_ms / ideal_ms));
            lately.truncate(LATELY.0);
        }
        let name = self.names.get(&way)?;
        self.rivals.get_mut(way.prefill)?.finished(&Finished { at_ms, name, elapsed_ms, ideal_ms, ok });
        Some(())
    }
}

impl Router for Balancers {
    fn ask(&mut self, run: &mut Run<'_>, request: usize) {
        self.attempt(run, request, Vec::new());
    }

    fn hear(&mut self, run: &mut Run<'_>, notice: Notice) {
        let Notice::Written(write, landed) = notice else { return };
        let Some(attempt) = self.moving.remove(&write) else { return };
        self.learn(run, &attempt, landed);
        let Attempt { request, way, mut failed, .. } = attempt;
        failed.push(way);
        if landed {
            run.landed(request, way.decode);
        } else if failed.len() < ATTEMPTS as usize {
            self.attempt(run, request, failed);
        } else {
            run.again(request);
        }
        self.let_in(run, way.decode);
    }

    fn freed(&mut self, run: &mut Run<'_>, host: usize, _: usize) {
        self.let_in(run, host);
    }

    fn read(&mut self, run: &mut Run<'_>, host: usize) {
        if run.world.process(run.world.decode(host)) == Process::Dead {
            let broken = self.moving.iter().filter(|(_, attempt)| attempt.way.decode == host);
            broken.for_each(|(write, _)| run.world.written(*write, false));
        }
        self.let_in(run, host);
    }

    fn taken(&self, run: &Run<'_>, host: usize) -> u32 {
        let coming = self.moving.values().filter(|attempt| attempt.way.decode == host).count();
        run.engines.get(host).map_or(0, Engine::running) + coming as u32
    }
}

fn reaches(run: &Run<'_>, way: Way) -> bool {
    let host = run.world.decode(way.decode);
    run.world.process(host) == Process::Running && run.world.network().connects_both(way.prefill, host)
}

/// The oracle's choice: the earliest first token, preferring healthy hosts and NICs. It is greedy, so not an upper
/// bound.
fn best(run: &Run<'_>, request: &Request, ways: impl Iterator<Item = Way>) -> Option<Way> {
    let judged = ways.filter_map(|way| {
        let gbps = run.world.would_get_gbps(run.paths.get(&way)?, request.bytes);
        let moves_ms = request.wire_ms * run.script.case.link_gbps / gbps;
        let is_faulty =
            run.script.schedule.on(way, run.now_ms(), 0.0).is_some_and(|(_, its)| !matches!(its, Trouble::Path(..)));
        let first_ms = moves_ms + run.engines.get(way.decode)?.token_ms();
        (moves_ms < request.budget_ms() as f64 / 2.0).then_some((is_faulty, first_ms, way))
    });
    judged.min_by(|one, other| one.0.cmp(&other.0).then(one.1.total_cmp(&other.1))).map(|(.., way)| way)
}
