//! Whether the decode endpoints have capacity for a request, and whether that capacity is owed to others.

use super::queue::Kind;
use super::{Endpoint, Engine, Exclusions, Fleet, Ticket, Waiter};
use crate::core::Mono;
use crate::routing::{Class, Demand};

/// For this long, smaller requests may overtake one whose prompt fits no KV cache yet, in milliseconds.
const BACKFILL_MS: u64 = 2_000;
/// How many of the requests ahead are checked for that.
const MAX_BACKFILL_CHECKS: usize = 8;

impl Fleet {
    /// Whether the request has decode endpoints, and all their sessions are in use or claimed by running prefills.
    pub(in crate::routing) fn is_decode_full(&self, now: Mono, demand: &Demand) -> bool {
        let mut engines = self.paired_decodes(demand).peekable();
        if engines.peek().is_none() {
            return false;
        }
        let (claimed, mut free) = (self.claimed_sessions(demand), 0_u32);
        self.usable_ranks(now, engines).filter(|rank| !rank.is_full(demand.tokens)).all(|rank| {
            free = free.saturating_add(rank.free_sessions());
            free <= claimed
        })
    }

    /// Whether all free capacity is reserved for more urgent classes, or owed to requests ahead in the queue.
    pub(in crate::routing) fn must_yield(
        &self,
        now: Mono,
        demand: &Demand,
        class: Class,
        ticket: &Ticket,
        split: bool,
    ) -> bool {
        let contenders = self.queues.contenders(ticket) as u64;
        if class.leaves <= 0.0 && contenders == 0 {
            return false;
        }
        let mut engines: Vec<&Engine> = if split { self.paired_decodes(demand).collect() } else { Vec::new() };
        if engines.is_empty() {
            engines.extend(self.engines.iter().filter(|it| it.can_decode(demand) && it.status.serves_aggregated()));
        }
        let ranks: Vec<&Endpoint> = self.usable_ranks(now, engines.iter().copied()).collect();
        let sum = |of: &dyn Fn(&Endpoint) -> u64| ranks.iter().map(|rank| of(rank)).fold(0, u64::saturating_add);
        let reserved = |total: u64| (total as f64 * class.leaves) as u64;
        let lacks_kv = sum(&|rank| rank.load.kv_tokens_free) < reserved(sum(&|rank| rank.load.kv_tokens));
        if lacks_kv && ranks.iter().any(|rank| rank.requests() > 0) {
            return true;
        }
        let taken = reserved(sum(&|rank| rank.load.max_sessions.into())) + u64::from(self.claimed_sessions(demand));
        let free = sum(&|rank| rank.confirmed_free_sessions(demand.tokens).into()).saturating_sub(taken);
        if ranks.is_empty() || free == 0 && class.leaves > 0.0 {
            return !ranks.is_empty();
        }
        let competes = |kind: &Kind| {
            let has_route = |engine: &Engine| kind.native_route.is_none_or(|route| engine.has_route(route));
            engines.iter().any(|engine| engine.has_model(kind.model.as_deref()) && has_route(engine))
        };
        let is_starving = |waiter: &Waiter| {
            now.ms_since(waiter.since) >= BACKFILL_MS && ranks.iter().all(|rank| rank.is_full(waiter.tokens))
        };
        let ahead = || self.queues.ahead(ticket, competes);
        ahead().take(MAX_BACKFILL_CHECKS).any(is_starving)
            || free <= contenders && ahead().nth(free.saturating_sub(1) as usize).is_some()
    }

    /// The sessions that cancelled requests still hold on engines with the request's model.
    pub(in crate::routing) fn cancelled_slots(&self, demand: &Demand) -> u64 {
        self.ranks_serving(demand).map(|rank| u64::from(rank.work().cancelled)).sum()
    }

    /// The running prefills that will need the same decode endpoints.
    fn claimed_sessions(&self, demand: &Demand) -> u32 {
        self.ranks_serving(demand).map(|rank| rank.work().prefills).fold(0, u32::saturating_add)
    }

    fn ranks_serving<'a>(&'a self, demand: &'a Demand) -> impl Iterator<Item = &'a Endpoint> {
        self.engines.iter().filter(|engine| engine.serves(demand)).flat_map(|engine| &engine.endpoints)
    }

    fn usable_ranks<'a>(
        &'a self,
        now: Mono,
        engines: impl Iterator<Item = &'a Engine>,
    ) -> impl Iterator<Item = &'a Endpoint> {
        let admitted = engines.filter(move |engine| self.admits(now, engine, &Exclusions::default()));
        let usable =
            admitted.flat_map(Engine::ranks).filter(move |rank| self.admits_rank(now, *rank, &Exclusions::default()));
        usable.map(|(_, rank)| rank)
    }
}
