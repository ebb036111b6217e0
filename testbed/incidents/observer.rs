//! Looks into the engines twice a second, for what the requests' outcomes do not show.

use crate::engine::Engine;
use crate::incident::{FaultKind, Incident, Server, Setting};
use crate::play::{Outcome, SAMPLE_INTERVAL};
use crate::queue_observer::QueueObserver;
use crate::scheduler::Scheduler;
use crate::traffic::{Request, batch_size};
use crate::world::{SECOND, Time, World};

/// An engine counts as healthy again this long after its last fault, which leaves time for any backoff.
pub(crate) const RECOVERY: Time = 70 * SECOND;

/// The longest time for which a condition has held without a break.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Streak {
    current: Time,
    pub(crate) longest: Time,
    pub(crate) ended_at: Time,
}

impl Streak {
    pub(crate) fn sample(&mut self, now: Time, holds: bool) {
        self.current = if holds { self.current + SAMPLE_INTERVAL } else { 0 };
        if self.current > self.longest {
            self.longest = self.current;
            self.ended_at = now;
        }
    }
}

pub(crate) struct Observer {
    /// For each pool: the router holds requests beside a healthy rank that is half idle.
    pub(crate) held: Vec<Streak>,
    /// For each pool: a healthy rank has nothing to do, while two batches wait in another.
    pub(crate) lopsided: Vec<Streak>,
    /// For each pool: its classes and clients.
    pub(crate) queues: Vec<QueueObserver>,
    /// For each request: it is only on ranks that have stopped, although healthy ones exist.
    pub(crate) stranded: Vec<Streak>,
    /// For each pool: the longest such time, of the requests that were on hosts without power.
    pub(crate) without_power: Vec<Time>,
    /// For each request: it has waited in the router while all healthy ranks were at the operator's limit on sessions.
    pub(crate) has_met_limit: Vec<bool>,
    /// The requests that have arrived, and had not ended at the last sample.
    pub(crate) in_flight: Vec<usize>,
}

/// Whether a stream can continue on another engine once it has begun.
pub(crate) fn can_move(incident: &Incident, pool: usize) -> bool {
    incident.pools[pool].server != Server::Plain && !incident.has(Setting::NoRetries)
}

impl Observer {
    pub(crate) fn new(incident: &Incident, requests: usize) -> Self {
        let streaks = |count| vec![Streak::default(); count];
        Self {
            held: streaks(incident.pools.len()),
            lopsided: streaks(incident.pools.len()),
            queues: vec![QueueObserver::default(); incident.pools.len()],
            stranded: streaks(requests),
            without_power: vec![0; incident.pools.len()],
            has_met_limit: vec![false; requests],
            in_flight: Vec::new(),
        }
    }

    pub(crate) fn sample(&mut self, world: &World<'_>, requests: &[Request], outcomes: &[Outcome]) {
        let World { incident, now, .. } = *world;
        self.in_flight.retain(|at| outcomes[*at].is_in_flight());
        for (number, pool) in incident.pools.iter().enumerate() {
            let healthy = |is_prefill| {
                let is_healthy =
                    move |it: &&Engine| it.faults.is_empty() && it.healed_at.is_none_or(|at| at + RECOVERY < now);
                let engines = world.engines.iter().filter(move |it| it.pool == number && it.is_prefill == is_prefill);
                engines.filter(is_healthy).flat_map(|engine| &engine.ranks)
            };
            let has_route = |fits: fn(&Scheduler) -> bool| {
                healthy(false).any(fits) && (pool.prefills == 0 || healthy(true).any(fits))
            };
            let can_serve = has_route(|_| true);
            let is_at_limit = incident.has(Setting::MaxSessions) && healthy(false).all(|rank| rank.len() >= pool.slots);
            let (mut holds_strict, mut holds_batch) = (false, false);
            for &at in
                self.in_flight.iter().filter(|at| requests[**at].pool == number && requests[**at].defect.is_none())
            {
                let outcome = &outcomes[at];
                let open = || outcome.calls.iter().map(|id| &world.calls[*id]).filter(|call| call.is_open);
                let is_in_engine = open().next().is_some();
                let is_kept_back =
                    requests[at].is_batch && (incident.has(Setting::Reserve) || incident.has(Setting::BatchShare));
                let is_held = !is_in_engine && !is_kept_back;
                holds_strict |= is_held && !requests[at].is_batch;
                holds_batch |= is_held && requests[at].is_batch;
                self.has_met_limit[at] |= !is_in_engine && is_at_limit;
                let has_stopped = is_in_engine
                    && open().all(|call| call.rank.is_some_and(|rank| world.engines[call.engine].is_frozen(rank)));
                let may_leave = || outcome.first_byte_at.is_none() || can_move(incident, number);
                self.stranded[at].sample(now, has_stopped && can_serve && may_leave());
                if has_stopped && open().all(|call| world.engines[call.engine].has(FaultKind::PowerLoss)) {
                    self.without_power[number] = self.without_power[number].max(self.stranded[at].current);
                }
            }
            self.queues[number].sample(world, number, self.in_flight.iter().map(|at| (&requests[*at], &outcomes[*at])));
            // On an aggregated rank, the time between two batch prompts belongs to the strict streams.
            let takes_batch = if pool.prefills > 0 { Scheduler::is_half_idle } else { Scheduler::is_free_for_batch };
            let is_holding =
                holds_strict && has_route(Scheduler::is_half_idle) || holds_batch && has_route(takes_batch);
            self.held[number].sample(now, is_holding);
            let has_backlog = healthy(false).any(|rank| rank.waiting.len() as f64 >= 2.0 * batch_size(pool));
            self.lopsided[number].sample(now, has_backlog && healthy(false).any(|rank| rank.len() == 0));
        }
    }
}
