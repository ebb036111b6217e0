//! The baselines and the oracle in a comparison.
//!
//! Each prefill host has its own baseline instance, which learns from that host's transfers. The simulation errs in
//! the baselines' favour. They know every host's load exactly and at once, and which hosts are draining or down. After
//! one failed call, they avoid an unreachable host until the moment it is reachable again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rand::SeedableRng;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;
use seam_config::plan::Contender;
use seam_cores::policy::decide::Load;
use seam_sim::baselines::{Ask, Finished, Policy, Rival, Sight};
use seam_sim::{Notice, Process};
use seam_types::model::{Capacity, PathState};

use super::engine::Engine;
use super::faults::{Injection, Route};
use super::requests::Request;
use super::run::{ATTEMPTS, Router, Run};

/// A host answers a Prequal probe with the median slowdown of its recent requests. This pair holds the maximum number
/// of those requests, and their maximum age in milliseconds.
const RECENT: (usize, f64) = (3, 30_000.0);

pub(super) struct Balancers {
    policy: Contender,
    /// One baseline instance per prefill host. Empty if the policy is the oracle.
    baselines: Vec<Box<dyn Rival + Send>>,
    names: BTreeMap<Route, String>,
    rng: ChaCha8Rng,
    /// The attempts queued for a session at each host.
    waiting: Vec<VecDeque<Attempt>>,
    /// The attempts in flight, by write id.
    in_flight: BTreeMap<u64, Attempt>,
    /// Pairs of hosts that have failed to connect.
    unreachable: BTreeSet<(usize, usize)>,
    /// The end time and slowdown of the most recent requests, keyed by decode host and rail.
    recent: BTreeMap<(usize, usize), VecDeque<(f64, f64)>>,
}

struct Attempt {
    request: usize,
    route: Route,
    chosen_ms: f64,
    /// The paths on which earlier attempts failed.
    failed: Vec<Route>,
}

impl Balancers {
    pub(super) fn new(run: &Run<'_>, policy: Contender) -> Self {
        let baseline =
            if policy == Contender::LeastLoaded { Some(Policy::CapacityOnly) } else { policy.as_str().parse().ok() };
        let seed = run.script.seed << 32;
        // Round robin visits pools in name order. Give each prefill host a different offset in the names, so that the
        // hosts do not all pick the same decode host in lockstep.
        let name =
            |route: &Route| (*route, format!("{}/{}", route.rail, (route.decode + route.prefill) % run.fleet.decode));
        Self {
            policy,
            baselines: (1..=run.fleet.prefill as u64).filter_map(|host| baseline?.rival(seed + host)).collect(),
            names: run.paths.keys().map(name).collect(),
            rng: ChaCha8Rng::seed_from_u64(seed),
            waiting: run.engines.iter().map(|_| VecDeque::new()).collect(),
            in_flight: BTreeMap::new(),
            unreachable: BTreeSet::new(),
            recent: BTreeMap::new(),
        }
    }

    fn attempt(&mut self, run: &mut Run<'_>, request: usize, failed: Vec<Route>) {
        let Some(route) = run.request(request).and_then(|request| self.choose(run, request, &failed)) else {
            return run.requeue(request);
        };
        if !reaches(run, route) {
            self.unreachable.insert((route.prefill, route.decode));
            return run.requeue(request);
        }
        run.over_commits += u64::from(self.is_full(run, route.decode));
        if let Some(waiting) = self.waiting.get_mut(route.decode) {
            waiting.push_back(Attempt { request, route, chosen_ms: run.now_ms(), failed });
        }
        self.admit_queued(run, route.decode);
    }

    fn choose(&mut self, run: &Run<'_>, request: &Request, failed: &[Route]) -> Option<Route> {
        // These policies never choose a full host. Prequal is among them although it has no leases, because its probes
        // would show that a host is full.
        let leases = matches!(self.policy, Contender::P2cSlowdownLease | Contender::Prequal | Contender::Oracle);
        let is_eligible = |route: &Route| {
            run.engines.get(route.decode).is_some_and(|engine| engine.is_open)
                && !failed.contains(route)
                && (reaches(run, *route) || !self.unreachable.contains(&(route.prefill, route.decode)))
                && !(leases && self.is_full(run, route.decode))
        };
        let first = |prefill| Route { prefill, decode: 0, rail: 0 };
        let own = self.names.range(first(request.prefill)..first(request.prefill + 1));
        let mut routes: Vec<_> = own.filter(|(route, _)| is_eligible(route)).collect();
        // Break ties at random.
        routes.shuffle(&mut self.rng);
        if self.policy == Contender::Oracle {
            return oracle_choice(run, request, routes.into_iter().map(|(route, _)| *route));
        }
        let sights: Vec<_> = routes.iter().map(|(route, name)| self.sight(run, **route, name)).collect();
        let ask = Ask { at_ms: run.now_ms(), prefix_blocks: None };
        let chosen = self.baselines.get_mut(request.prefill)?.choose(&ask, &sights)?;
        routes.get(chosen).map(|(route, _)| **route)
    }

    fn sight<'a>(&self, run: &Run<'_>, route: Route, name: &'a str) -> Sight<'a> {
        let waiting = self.waiting.get(route.decode).map_or(0, VecDeque::len) as u32;
        let active_sessions = self.used_sessions(run, route.decode) + waiting;
        let recent = self.recent.get(&(route.decode, route.rail)).into_iter().flatten();
        let mut slowdowns: Vec<f64> =
            recent.filter(|(at_ms, _)| run.now_ms() - at_ms < RECENT.1).map(|(_, its)| *its).collect();
        slowdowns.sort_by(f64::total_cmp);
        // Round the slowdown, so that healthy hosts tie on it and requests in flight break the tie.
        let latency_ms = slowdowns.get(slowdowns.len() / 2).map_or(1.0, |median| libm::round(*median));
        // Count queued requests as load. Report an unlimited capacity, so that a baseline never sees a host as full.
        let load = Load::of(&Capacity { active_sessions, max_capacity: u32::MAX, soft_fraction: 1.0 });
        Sight { name, state: PathState::Healthy, gfs: 0.0, latency_ms, load }
    }

    fn is_full(&self, run: &Run<'_>, host: usize) -> bool {
        self.used_sessions(run, host) >= run.fleet.max_sessions
    }

    /// Gives a host's free sessions to its queued attempts, and starts their transfers.
    fn admit_queued(&mut self, run: &mut Run<'_>, host: usize) {
        while !self.is_full(run, host)
            && let Some(attempt) = self.waiting.get_mut(host).and_then(VecDeque::pop_front)
        {
            let is_wanted = !run.has_timed_out(attempt.request) && reaches(run, attempt.route);
            let write = if is_wanted && let Some(request) = run.request(attempt.request) {
                // As in an agent, an attempt gets half of the remaining time budget, and the last attempt gets all of
                // it.
                let deadline_ms = request.budget_ms() >> (attempt.failed.len() as u32 + 1).min(ATTEMPTS - 1);
                run.paths.get(&attempt.route).and_then(|path| run.world.write(path, request.bytes, deadline_ms))
            } else {
                None
            };
            match write {
                Some(write) => {
                    run.mark_sent(attempt.request, attempt.route);
                    self.in_flight.insert(write, attempt);
                }
                None => run.requeue(attempt.request),
            }
        }
    }

    /// Reports an attempt's duration (until the first token, or until it failed) to the prefill host's baseline. For
    /// Prequal, also records it for the decode host's probe responses.
    fn report_result(&mut self, run: &Run<'_>, attempt: &Attempt, ok: bool) -> Option<()> {
        let at_ms = run.now_ms();
        let route = attempt.route;
        let token_ms = run.engines.get(route.decode)?.token_ms();
        let idle_ms = run.fleet.token_ms(1);
        let elapsed_ms = at_ms - attempt.chosen_ms + token_ms;
        // A baseline computes the slowdown as `elapsed_ms / ideal_ms`. Cap `ideal_ms`, so that this ratio is at least
        // the factor by which the engine is slower per token than an idle one. The baseline then sees a slow engine, as
        // it would in the response to a lease request.
        let ideal_ms = (run.request(attempt.request)?.wire_ms + idle_ms).min(elapsed_ms * idle_ms / token_ms);
        if self.policy == Contender::Prequal {
            let recent = self.recent.entry((route.decode, route.rail)).or_default();
            recent.push_front((at_ms, elapsed_ms / ideal_ms));
            recent.truncate(RECENT.0);
        }
        let name = self.names.get(&route)?;
        self.baselines.get_mut(route.prefill)?.finished(&Finished { at_ms, name, elapsed_ms, ideal_ms, ok });
        Some(())
    }
}

impl Router for Balancers {
    fn route_request(&mut self, run: &mut Run<'_>, request: usize) {
        self.attempt(run, request, Vec::new());
    }

    fn handle_notice(&mut self, run: &mut Run<'_>, notice: Notice) {
        let Notice::Written(write, landed) = notice else { return };
        let Some(attempt) = self.in_flight.remove(&write) else { return };
        self.report_result(run, &attempt, landed);
        let Attempt { request, route, mut failed, .. } = attempt;
        failed.push(route);
        if landed {
            run.start_session(request, route.decode);
        } else if failed.len() < ATTEMPTS as usize {
            self.attempt(run, request, failed);
        } else {
            run.requeue(request);
        }
        self.admit_queued(run, route.decode);
    }

    fn session_ended(&mut self, run: &mut Run<'_>, host: usize, _: usize) {
        self.admit_queued(run, host);
    }

    fn poll_engine(&mut self, run: &mut Run<'_>, host: usize) {
        if run.world.process(run.world.decode(host)) == Process::Dead {
            let broken = self.in_flight.iter().filter(|(_, attempt)| attempt.route.decode == host);
            broken.for_each(|(write, _)| run.world.written(*write, false));
        }
        self.admit_queued(run, host);
    }

    fn used_sessions(&self, run: &Run<'_>, host: usize) -> u32 {
        let transferring = self.in_flight.values().filter(|attempt| attempt.route.decode == host).count();
        run.engines.get(host).map_or(0, Engine::running) + transferring as u32
    }
}

fn reaches(run: &Run<'_>, route: Route) -> bool {
    let host = run.world.decode(route.decode);
    run.world.process(host) == Process::Running && run.world.network().connects_both(route.prefill, host)
}

/// Picks the route that gives the earliest first token, preferring healthy hosts and NICs. The oracle is greedy, so
/// another policy can beat it.
fn oracle_choice(run: &Run<'_>, request: &Request, routes: impl Iterator<Item = Route>) -> Option<Route> {
    let judged = routes.filter_map(|route| {
        let gbps = run.world.would_get_gbps(run.paths.get(&route)?, request.bytes);
        let transfer_ms = request.wire_ms * run.script.case.link_gbps / gbps;
        let is_faulty = run
            .script
            .schedule
            .active_on(route, run.now_ms(), 0.0)
            .is_some_and(|(_, its)| !matches!(its, Injection::Path(..)));
        let first_ms = transfer_ms + run.engines.get(route.decode)?.token_ms();
        (transfer_ms < request.budget_ms() as f64 / 2.0).then_some((is_faulty, first_ms, route))
    });
    judged.min_by(|one, other| one.0.cmp(&other.0).then(one.1.total_cmp(&other.1))).map(|(.., route)| route)
}
