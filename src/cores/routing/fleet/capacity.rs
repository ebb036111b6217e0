//! Admission checks: whether the decode endpoints have capacity for a request, and whether others have priority for it.

use super::queue::Kind;
use super::{Endpoint, Engine, Exclusions, Fleet, Ticket, Waiter};
use crate::base::core::Mono;
use crate::cores::routing::{Class, Demand, Lookup};

/// The time for which smaller requests may overtake a queued request whose prompt fits in no free KV cache, in
/// milliseconds.
const BACKFILL_MS: u64 = 1_000;
/// The number of requests ahead in the queue that are checked for such starvation.
const MAX_BACKFILL_CHECKS: usize = 8;

impl Fleet {
    /// A new request's position in the queue of its class.
    pub(in crate::cores::routing) fn ticket(&mut self, demand: &Demand, urgency: u8) -> Ticket {
        let needed = demand.tokens + demand.max_output_tokens.unwrap_or(0);
        let is_restricted = self.engines.iter().any(|engine| engine.max_model_len < needed && engine.serves(demand));
        let lengths = self.engines.iter().filter(|engine| engine.serves(demand)).map(|engine| engine.max_model_len);
        let enough = || lengths.clone().filter(|length| *length >= needed).min().or_else(|| lengths.clone().max());
        let kind = Kind {
            // Only listed models get their own queue, because clients can send any number of unknown names.
            model: demand.model.clone().filter(|_| demand.lookup == Lookup::Listed),
            native_route: Some(demand.route).filter(|route| route.is_native()),
            min_model_len: is_restricted.then(enough).flatten(),
            engine: self.affinity.storing_engine(demand),
        };
        self.queues.ticket(kind, demand.client, urgency)
    }

    /// Whether the request has decode endpoints, and all their sessions are in use or claimed by running prefills.
    pub(in crate::cores::routing) fn is_decode_full(&self, now: Mono, demand: &Demand) -> bool {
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

    /// Whether the request must wait because all free capacity is reserved for more urgent classes, or needed by
    /// requests ahead of it in the queue.
    pub(in crate::cores::routing) fn must_yield(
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
        let sum = |value: &dyn Fn(&Endpoint) -> u64| ranks.iter().map(|rank| value(rank)).fold(0, u64::saturating_add);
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
            // Requests restricted to some engines have no claim on capacity while those engines are full.
            let is_restricted = kind.min_model_len.is_some() || kind.engine.is_some();
            engines.iter().any(|engine| {
                engine.has_model(kind.model.as_deref())
                    && kind.native_route.is_none_or(|route| engine.has_route(route))
                    && kind.min_model_len.is_none_or(|length| engine.max_model_len >= length)
                    && kind.engine.is_none_or(|id| engine.id == id)
                    && (!is_restricted || engine.endpoints.iter().any(|rank| rank.free_sessions() > 0))
            })
        };
        let is_starving = |waiter: &Waiter| {
            now.ms_since(waiter.since) >= BACKFILL_MS && ranks.iter().all(|rank| rank.is_full(waiter.tokens))
        };
        let ahead = |limit| self.queues.ahead(ticket, competes, limit);
        let owed = free.max(1).min(contenders + 1) as usize;
        ahead(MAX_BACKFILL_CHECKS).any(is_starving) || free <= contenders && ahead(owed).count() == owed
    }

    /// The sessions that cancelled requests still hold on engines with the request's model.
    pub(in crate::cores::routing) fn cancelled_slots(&self, demand: &Demand) -> u64 {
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
