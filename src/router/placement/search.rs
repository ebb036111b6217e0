//! Finds the best endpoint among candidates: by [`EndpointHealth`], then by [`Cost`], then by how long ago it was last chosen.
//!
//! Functions that run for every rank are `#[inline(always)]`, so that no quote or cost is passed through memory.

use std::hash::BuildHasher;

use foldhash::quality::FixedState;
use seam_types::model::Role;

use super::affinity::PrefixUse;
use super::cost::{Cost, Hits, Lockstep, Quote, Terms, Work};
use super::exclusions::Exclusions;
use super::pick::Pick;
use super::{History, Placer};
use crate::engines::{Admission, Endpoint, EndpointId, Engine, Purpose};
use crate::health::{EndpointHealth, Problem};
use crate::request::{RequestProfile, Route};
use crate::rules::Policy;

/// The parameters of one search.
#[derive(Clone, Copy)]
pub(super) struct Search<'a> {
    pub(super) purpose: Purpose,
    pub(super) policy: Policy,
    pub(super) demand: &'a RequestProfile,
    pub(super) excluded: &'a Exclusions,
}

/// An engine that could serve a leg, with what is known about the engines that it would be paired with.
#[derive(Clone, Copy)]
pub(super) struct Candidate<'a> {
    pub(super) engine: &'a Engine,
    pub(super) verdict: EndpointHealth,
    /// The agents blame this prefill engine's host, or all its pairs are failing.
    pub(super) has_slow_path: bool,
    /// The cost of this prefill engine's best path in excess of a usual path, in microseconds.
    pub(super) path_us: u64,
    /// All decode endpoints that can pair with this prefill engine are full.
    pub(super) is_stranded: bool,
    /// The request holds a lease on the engine's host. It may then still use the engine during a drain, because a drain
    /// waits for existing leases.
    pub(super) is_leased: bool,
}

impl<'a> From<&'a Engine> for Candidate<'a> {
    fn from(engine: &'a Engine) -> Self {
        Self {
            engine,
            verdict: EndpointHealth::Usable,
            has_slow_path: false,
            path_us: 0,
            is_stranded: false,
            is_leased: false,
        }
    }
}

/// What an endpoint can take of requests like this one.
pub(super) struct Capacity {
    /// The request may be sent there, although it might then queue inside the engine.
    has_slot: bool,
    /// The number of requests that may be sent before the endpoint's own queue reaches its limit.
    pub(super) openings: u32,
}

/// The best endpoint so far.
#[derive(Clone, Copy)]
struct Leader<'a> {
    candidate: Candidate<'a>,
    rank: (EndpointId, &'a Endpoint),
    /// The verdict, and a flag that is set if the endpoint cannot take the request now. Lower is better.
    grade: (EndpointHealth, bool),
    /// The endpoint's cost, or the score that another policy gives it. Lowest wins.
    score: u64,
    /// The lowest load of any endpoint with the same grade.
    least_load_us: u64,
}

/// What one pass over the candidates has found.
struct Scan<'a> {
    pick: Pick<'a>,
    /// The lowest load of any endpoint with the grade of the pick.
    least_load_us: u64,
    /// The picked endpoint is full. It won on cost against open endpoints that can each take only a few more requests.
    is_over_limit: bool,
}

impl<'a> Placer<'a> {
    /// The best endpoint of the engines for which `candidate_of` returns a candidate; `None` if all are out.
    pub(super) fn best(
        self,
        search: Search<'_>,
        candidate_of: impl Fn(&'a Engine) -> Option<Candidate<'a>>,
    ) -> Option<Pick<'a>> {
        let of_all = || self.best_among(search, self.engines.iter().filter_map(&candidate_of));
        self.best_of_shortlist(search, &candidate_of).or_else(of_all)
    }

    /// The best endpoint of these engines; `None` if all are out.
    pub(super) fn best_among(
        self,
        search: Search<'_>,
        engines: impl Iterator<Item = Candidate<'a>> + Clone,
    ) -> Option<Pick<'a>> {
        let mut may_join_queue = search.policy == Policy::Seam
            && matches!(search.excluded.admission, Admission::Normal | Admission::Backlog);
        let mut found = self.scan(search, (0, may_join_queue), engines.clone())?;
        // If the cheapest endpoint is full, switch to an open one, unless the full one has more of the prompt cached or
        // is healthier. This matters in a large fleet, where some costly endpoint is always open, so the gateway never
        // holds a request back. Without the switch, each request would queue on a cheaper full endpoint. The backlog
        // would then wait inside the engines, where classes and fairness do not apply.
        let is_decode = matches!(search.purpose, Purpose::Decode { .. });
        if found.is_over_limit && !found.pick.is_in_session {
            let open = self.scan(search, (0, false), engines.clone())?;
            let other = &open.pick;
            let full = &found.pick;
            if other.cached_tokens >= full.cached_tokens && other.cost.fault_us() <= full.cost.fault_us() {
                found = open;
                may_join_queue = false;
            }
        }
        let Scan { mut pick, least_load_us, .. } = found;
        let spreads = search.policy == Policy::Seam && !is_decode;
        if !spreads {
            return Some(pick);
        }
        let Some(last_block) = pick.last_cached_block else { return Some(pick) };
        let compute_us = pick.cached_tokens * pick.endpoint.pace.usual_us;
        // It takes two requests to make a prefix hot, because the wait of one does not show that the prefix is shared.
        let us = pick.cost.handicap_us().saturating_sub(least_load_us).min(compute_us.div_ceil(2));
        if us > 0 && self.history.affinity.is_hot(last_block, compute_us) {
            let other = self.scan(search, (pick.cached_tokens, may_join_queue), engines)?.pick;
            if other.cached_tokens < pick.cached_tokens {
                return Some(Pick { prefix_use: Some(PrefixUse::Spread { last_block }), ..other });
            }
        }
        // Do not count the wait toward making the prefix hot if only this conversation uses the prefix. Turns that add
        // no new block look like requests that share a prefix, but a second cached copy would not help them.
        let blocks = &search.demand.blocks;
        let is_unshared = || {
            (search.purpose == Purpose::Aggregated && blocks.last() == Some(&last_block))
                && pick.endpoint.young.running.iter().all(|other| other.get(blocks.len() - 1) != blocks.last())
        };
        pick.prefix_use = (us > 0 && !is_unshared()).then_some(PrefixUse::Waited { last_block, us });
        Some(pick)
    }

    /// The verdict on an engine for one request.
    #[inline]
    pub(super) fn judge_engine(self, search: Search<'_>, candidate: Candidate<'_>) -> EndpointHealth {
        let Candidate { engine, verdict, is_leased, .. } = candidate;
        if search.excluded.covers_engine(engine.id) {
            return EndpointHealth::Out(Problem::Withdrawn);
        }
        let own = match search.purpose {
            Purpose::Decode { prefill } => self.health.of_pair(self.now, prefill.engine, engine.id),
            Purpose::Aggregated => Problem::PrefillOnly.last_resort_if(!engine.has_role(Role::Decode)),
            Purpose::Prefill => EndpointHealth::Usable,
        };
        let of_engine = match self.health.of_engine(self.now, engine) {
            EndpointHealth::Out(problem) if is_leased && engine.is_up() => EndpointHealth::LastResort(problem),
            // A response stays on the engine that has stored it, also during a drain.
            EndpointHealth::Out(problem) if search.demand.route == Route::STORED_RESPONSE && engine.is_up() => {
                EndpointHealth::LastResort(problem)
            }
            verdict => verdict,
        };
        // A 429 or 503 may come from the server that all ranks share.
        let is_overloaded = search.excluded.is_retry
            && engine.endpoints.iter().any(|rank| rank.backoffs > 0 && rank.backoff_until > self.now);
        // Engines often die together. Until its next poll, a dead engine looks like the idlest one of the fleet.
        let may_have_died = search.excluded.is_retry && engine.disconnected_at >= Some(engine.metrics_at);
        (verdict.max(own).max(of_engine))
            .max(Problem::FailedOthers.last_resort_if(is_overloaded || may_have_died))
            .max(self.judge_engines_own_choice(search, engine))
            .max(Problem::FailedSiblings.last_resort_if(search.excluded.count(engine.id) > 1))
    }

    /// The verdict on an engine that picks the rank itself on the request's route, and so may pick its worst one.
    #[inline]
    fn judge_engines_own_choice(self, search: Search<'_>, engine: &Engine) -> EndpointHealth {
        let mut verdict = EndpointHealth::Usable;
        if engine.obeys_rank(search.demand) || search.demand.route.only_tokenizes() {
            return verdict;
        }
        for (id, rank) in engine.ranks() {
            if self.health.of_leg(self.now, (id, rank), search.purpose) == EndpointHealth::Out(Problem::Wrong) {
                return EndpointHealth::Out(Problem::Wrong);
            }
            if rank.state.is_down() {
                verdict = EndpointHealth::LastResort(Problem::SickRank);
            }
        }
        verdict
    }

    /// The verdict on a rank for one request, not including the verdict on its engine.
    #[inline(always)]
    pub(super) fn judge_rank(self, search: Search<'_>, (id, rank): (EndpointId, &Endpoint)) -> EndpointHealth {
        let Search { purpose, demand, excluded, .. } = search;
        let is_at_home = || !excluded.is_retry && self.history.affinity.has_served(demand, purpose, (id, rank));
        match self.health.of_leg(self.now, (id, rank), purpose) {
            _ if excluded.covers_rank(id) => EndpointHealth::Out(Problem::Withdrawn),
            // Keep using an endpoint with an unusually high error rate if it has served this request's session or
            // prefix. Its errors may all come from one client, and that client must not push others away from their
            // caches.
            EndpointHealth::LastResort(Problem::Outlier) if is_at_home() => EndpointHealth::Usable,
            EndpointHealth::Usable if rank.nic_is_down == Some(true) && purpose != Purpose::Aggregated => {
                EndpointHealth::LastResort(Problem::DeadNic)
            }
            EndpointHealth::Usable if excluded.is_retry => {
                Problem::FailedOthers.last_resort_if(rank.backoffs > 0 || self.health.has_failed(id, purpose.source()))
            }
            verdict => verdict,
        }
    }

    #[inline(always)]
    pub(super) fn capacity(self, search: Search<'_>, candidate: Candidate<'_>, endpoint: &Endpoint) -> Capacity {
        let Search { demand, excluded, .. } = search;
        let preempts =
            excluded.preempts_as.is_some_and(|urgency| endpoint.would_preempt_for(self.now, urgency, demand.tokens));
        let has_slot = !candidate.is_stranded
            && (!excluded.is_copy || endpoint.makes_progress())
            && (preempts || endpoint.has_slot(self.now, excluded.admission))
            && excluded.needs_room_for.is_none_or(|urgency| endpoint.has_room(demand, urgency));
        let openings = if has_slot { self.openings(search, endpoint).max(preempts.into()) } else { 0 };
        Capacity { has_slot, openings }
    }

    #[inline(always)]
    fn openings(self, search: Search<'_>, endpoint: &Endpoint) -> u32 {
        match search.purpose {
            Purpose::Prefill if endpoint.takes_prefill(self.now, search.excluded.admission) => u32::MAX,
            Purpose::Prefill => 0,
            Purpose::Decode { .. } | Purpose::Aggregated => endpoint.openings(search.excluded.admission),
        }
    }

    /// The best endpoint if the prompt's first `free_tokens` count as cached everywhere. With `may_join_queue`, a full
    /// endpoint competes with the open ones by cost.
    fn scan(
        self,
        search: Search<'_>,
        (free_tokens, may_join_queue): (u64, bool),
        engines: impl Iterator<Item = Candidate<'a>>,
    ) -> Option<Scan<'a>> {
        let Search { purpose, policy, demand, .. } = search;
        let is_adaptive = policy == Policy::Seam;
        let session = self.session_endpoint(demand, purpose);
        let mut leader = None::<Leader<'a>>;
        let mut candidates = 0;
        let mut best_open = EndpointHealth::Out(Problem::Withdrawn);
        let mut best_unlimited = best_open;
        for candidate in engines {
            let engine = candidate.engine;
            let of_engine = self.judge_engine(search, candidate);
            let obeys_rank = engine.obeys_rank(demand);
            let terms = self.terms(search, candidate);
            for (id, endpoint) in engine.ranks() {
                let verdict = match of_engine.max(self.judge_rank(search, (id, endpoint))) {
                    // A sleeping engine can still tokenize.
                    EndpointHealth::Out(Problem::Asleep) if demand.route.only_tokenizes() => EndpointHealth::Usable,
                    EndpointHealth::Out(_) => continue,
                    verdict => verdict,
                };
                let Capacity { has_slot, openings } = self.capacity(search, candidate, endpoint);
                let is_open = openings > 0;
                best_open = if is_open { best_open.min(verdict) } else { best_open };
                best_unlimited = if openings == u32::MAX { best_unlimited.min(verdict) } else { best_unlimited };
                let grade = (verdict, !(is_open || has_slot && may_join_queue));
                let mut least_load_us = u64::MAX;
                let mut to_beat = u64::MAX;
                match &leader {
                    Some(leader) if grade > leader.grade => continue,
                    Some(leader) if grade == leader.grade => {
                        least_load_us = leader.least_load_us;
                        to_beat = leader.score + u64::from(endpoint.last_chosen < leader.rank.1.last_chosen);
                        candidates += 1;
                    }
                    _ => candidates = 1,
                }
                let score = match policy {
                    Policy::Seam => {
                        let quote = self.quote(search, terms, (id, endpoint), session);
                        let cold = quote.cost(demand.tokens, Hits { tokens: free_tokens, offloaded: 0 });
                        least_load_us = least_load_us.min(cold.handicap_us());
                        if obeys_rank {
                            cost_if_below(to_beat, demand, endpoint, &quote, (&cold, free_tokens))
                        } else {
                            cold.total_us()
                        }
                    }
                    Policy::RoundRobin => 0,
                    Policy::Random => {
                        let History { seed, choices, .. } = self.history;
                        FixedState::with_seed(*seed).hash_one((choices, id.engine.0, id.rank)) >> 1
                    }
                };
                if score < to_beat {
                    leader = Some(Leader { candidate, rank: (id, endpoint), grade, score, least_load_us });
                } else if let Some(leader) = &mut leader {
                    leader.least_load_us = least_load_us;
                }
            }
        }
        let Leader { candidate, rank: (id, endpoint), grade: (verdict, _), least_load_us, .. } = leader?;
        let uses_cache = is_adaptive && candidate.engine.obeys_rank(demand);
        let blocks = if uses_cache { endpoint.prefixes.matching(&demand.blocks) } else { 0 };
        let hits = endpoint.hits_of_blocks(demand, blocks);
        let quote = self.quote(search, self.terms(search, candidate), (id, endpoint), session);
        let pick = Pick {
            placer: self,
            engine: candidate.engine,
            endpoint,
            id,
            purpose,
            policy,
            verdict,
            is_held: best_open != verdict,
            cost: quote.cost(demand.tokens, hits),
            cached_tokens: hits.tokens,
            last_cached_block: blocks.checked_sub(1).and_then(|last| demand.blocks.get(last)).copied(),
            prefix_use: None,
            is_in_session: is_adaptive && session == Some(id),
            candidates,
        };
        let is_over_limit = !pick.is_held && best_unlimited != verdict && self.openings(search, endpoint) == 0;
        Some(Scan { pick, least_load_us, is_over_limit })
    }

    #[inline(always)]
    pub(super) fn quote(
        self,
        search: Search<'_>,
        terms: Terms,
        (id, rank): (EndpointId, &Endpoint),
        session: Option<EndpointId>,
    ) -> Quote<'a> {
        let mut quote = rank.quote((self.now, self.weights), terms, search.demand, session.is_some_and(|it| it != id));
        if terms.differs_by_rank {
            quote.path_us += self.rank_path_us(search.purpose, search.demand, search.excluded.needs(), (id, rank));
        }
        if search.excluded.awaits_turn {
            let recovery_us = search.excluded.spares.map_or(0, |pace| rank.recovery_us(self.now, pace));
            // The queue counts twice, because more urgent prompts will pass this one while it waits.
            quote.queue_us = (2 * quote.queue_us).max(recovery_us) + rank.claimed_us();
        }
        if let Some(pace) = search.excluded.spares {
            quote.slows_streams = rank.is_strained(pace);
        }
        quote
    }

    /// The endpoint of the request's session, while it exists.
    pub(super) fn session_endpoint(self, demand: &RequestProfile, purpose: Purpose) -> Option<EndpointId> {
        self.history.affinity.session_endpoint(demand, purpose).filter(|id| self.engines.by_id(id.engine).is_some())
    }

    #[inline]
    pub(super) fn terms(self, search: Search<'_>, candidate: Candidate<'_>) -> Terms {
        let Candidate { engine, has_slow_path, mut path_us, .. } = candidate;
        let work = match search.purpose {
            Purpose::Prefill => Work::Prefill,
            Purpose::Decode { prefill } => {
                let penalty = self.penalty_between(prefill, engine, search.excluded.needs());
                path_us = penalty.fixed_us;
                let takes_headroom = self.takes_headroom(prefill, engine, search.excluded.limits);
                Work::Decode { usual_us: engine.usual_transfer_us(), penalty_us: penalty.token_us, takes_headroom }
            }
            Purpose::Aggregated if engine.status.aggregated_only => Work::Aggregated,
            Purpose::Aggregated => Work::Local,
        };
        let suspicions =
            u64::from(has_slow_path) + u64::from(!engine.is_watched()) + search.excluded.count(engine.id) as u64;
        let ranks = engine.endpoints.iter();
        let lockstep = engine.status.steps_together.then(|| Lockstep {
            responses: 1 + ranks.clone().map(|rank| u64::from(rank.batch_size())).sum::<u64>(),
            queue_us: ranks.map(|rank| rank.queue_us(self.now)).max().unwrap_or(0),
        });
        let differs_by_rank = engine.handshake_us > 0 || !self.paths.is_all_clear();
        Terms { work, suspicions, path_us, differs_by_rank, lockstep: lockstep.unwrap_or_default() }
    }
}

/// The request's cost on `endpoint` if it is below `to_beat`, and otherwise some value of at least `to_beat`. `cold` is
/// the cost with only `free_tokens` cached.
///
/// This is branch and bound: one lookup rules out an endpoint that cannot win, whereas finding its longest prefix takes
/// several.
#[inline(always)]
fn cost_if_below(
    to_beat: u64,
    demand: &RequestProfile,
    endpoint: &Endpoint,
    quote: &Quote<'_>,
    (cold, free_tokens): (&Cost, u64),
) -> u64 {
    let cold_us = cold.total_us();
    if let Some(excess_us) = cold_us.checked_sub(to_beat) {
        let needed = free_tokens + excess_us / quote.max_saving_us();
        if needed > demand.tokens || !endpoint.prefixes.has_at_least(&demand.blocks, demand.block_tokens_of(needed)) {
            return cold_us;
        }
    }
    let hits = endpoint.hits(demand);
    quote.cost(demand.tokens, Hits { tokens: hits.tokens.max(free_tokens), ..hits }).total_us()
}
