//! Selects the candidates for a prefill leg, a decode leg or an aggregated request, and decides whether to split.

use super::affinity::PrefixUse;
use super::breaker::Key;
use super::pick::Pick;
use super::search::{Search, Tier};
use super::target::Purpose;
use super::{Endpoint, EndpointId, Engine, EngineId, Exclusions, Fleet, NoEndpoint};
use crate::base::core::Mono;
use crate::base::model::{NodeName, Role};
use crate::cores::routing::cost::SPLIT_US;
use crate::cores::routing::{Demand, Policy};

/// The limit on concurrent long prompts per decode endpoint, in a fleet with prefill engines.
const MAX_LONG_PREFILLS: u32 = 2;
/// A request with at least this many uncached tokens is served locally (aggregated on a decode engine) only if that is
/// cheaper by [`LOCAL_MARGIN_US`]. Costs are estimates, so the margin favours the running streams.
const SMALL_TURN_TOKENS: u64 = 512;
const LOCAL_MARGIN_US: u64 = 50_000;
/// The maximum number of host costs in a placement query.
const MAX_COSTED_HOSTS: usize = 1_000;

/// The search for a decode endpoint.
pub(in crate::cores::routing) struct DecodeSearch<'a> {
    pub(in crate::cores::routing) demand: &'a Demand,
    pub(in crate::cores::routing) prefill: EngineId,
    pub(in crate::cores::routing) policy: Policy,
    pub(in crate::cores::routing) excluded: &'a Exclusions,
    pub(in crate::cores::routing) scope: Scope<'a>,
}

/// The decode engines that the router may choose from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::cores::routing) enum Scope<'a> {
    Any,
    /// Only engines without a live agent. An agent's refusal to choose a host does not rule these out.
    WithoutAgent,
    /// The engines on the host that an agent chose.
    Host(&'a NodeName),
}

impl Fleet {
    /// Whether an engine can be sent this request now.
    pub(super) fn admits(&self, now: Mono, engine: &Engine, excluded: &Exclusions) -> bool {
        !excluded.covers_engine(engine.id) && !self.breakers.is_open(now, Key::Engine(engine.id))
    }

    /// Whether a rank of an admitted engine can be sent this request now.
    pub(super) fn admits_rank(&self, now: Mono, (id, rank): (EndpointId, &Endpoint), excluded: &Exclusions) -> bool {
        !rank.state.is_down()
            && !rank.is_backing_off(now)
            && !rank.silence.is_silent()
            && !excluded.covers_rank(id)
            && !self.breakers.is_open(now, Key::Rank(id))
    }

    pub(super) fn choose_prefill(
        &self,
        now: Mono,
        demand: &Demand,
        policy: Policy,
        excluded: &Exclusions,
    ) -> Result<Pick<'_>, NoEndpoint> {
        let context = self.needed_context(demand);
        // For each group of interchangeable prefill engines: whether all of its decode partners are full.
        let groups = self.prefill_groups(demand, context).into_iter().filter_map(|group| {
            let mut partners = self.partners(group, demand, context).flat_map(|engine| &engine.endpoints).peekable();
            partners.peek()?;
            Some((group, partners.all(|partner| partner.is_full(demand.tokens))))
        });
        let groups: Vec<_> = groups.collect();
        let has_bad_pairs = self.slowness.has_slow_pairs() || self.breakers.has_pairs();
        let candidates = self.engines.iter().filter_map(|engine| {
            if !engine.can_prefill(demand, context) || engine.no_kv_until.is_some_and(|until| until > now) {
                return None;
            }
            let (_, is_stranded) = groups.iter().find(|(group, _)| group.is_interchangeable(engine, demand))?;
            let is_bad = |partner: &Engine| self.is_bad_pair(now, engine.id, partner.id);
            let is_degraded = engine.is_blamed || has_bad_pairs && self.partners(engine, demand, context).all(is_bad);
            Some((engine, Tier { is_stranded: *is_stranded, is_degraded, ..Tier::default() }))
        });
        let search = Search { purpose: Purpose::Prefill, policy, demand, excluded };
        self.best(now, search, candidates.clone(), |_, _, tier| (!tier.is_ejected).then_some(tier)).ok_or_else(|| {
            let engines = candidates.filter(|(engine, _)| !excluded.covers_engine(engine.id));
            let is_busy = engines.flat_map(|(engine, _)| &engine.endpoints).any(|rank| rank.is_backing_off(now));
            if is_busy { NoEndpoint::Busy } else { NoEndpoint::None }
        })
    }

    pub(in crate::cores::routing) fn choose_decode(&self, now: Mono, search: &DecodeSearch<'_>) -> Option<Pick<'_>> {
        let &DecodeSearch { demand, prefill, policy, excluded, scope } = search;
        let (source, context) = (self.engine(prefill)?, self.needed_context(demand));
        // An agent's choice holds a lease, so it stands even if the router has since ejected the endpoint.
        let is_leased = matches!(scope, Scope::Host(_));
        let candidates = self.engines.iter().filter_map(|engine| {
            let is_in_scope = match scope {
                Scope::Any => engine.id != prefill && engine.is_available(),
                Scope::WithoutAgent => engine.id != prefill && engine.is_available() && engine.live_agent().is_none(),
                Scope::Host(host) => engine.agent.as_ref().is_some_and(|agent| agent.host == *host) && engine.is_up(),
            };
            let fits =
                || engine.has_role(Role::Decode) && engine.serves(demand) && source.pairs_with(engine, demand, context);
            (is_in_scope && fits()).then(|| {
                let pair = Key::Pair { prefill, decode: engine.id };
                let tier = Tier {
                    is_ejected: self.breakers.is_open(now, pair),
                    is_degraded: self.slowness.is_slow_pair(prefill, engine.id),
                    has_failed_others: excluded.is_retry && self.breakers.has_errors(pair),
                    ..Tier::default()
                };
                (engine, tier)
            })
        });
        self.best(
            now,
            Search { purpose: Purpose::Decode { prefill }, policy, demand, excluded },
            candidates,
            |engine, rank, tier| {
                // Enforce the session limit for an engine that serves only in pairs: it would queue without limit, and
                // block its prefill engine too.
                let has_slot = engine.status.serves_aggregated() || rank.free_sessions() > 0;
                (is_leased || has_slot && !tier.is_ejected)
                    .then(|| Tier { is_full: rank.is_full(demand.tokens), ..tier })
            },
        )
    }

    /// Whether the agent of the prefill engine chooses the decode host. An agent knows only hosts with agents, so the
    /// router chooses if the best decode endpoint is one that the gateway polls directly.
    pub(in crate::cores::routing) fn defers_to_agent(&self, now: Mono, search: &DecodeSearch<'_>) -> bool {
        let agent = self.engine(search.prefill).and_then(|engine| engine.agent.as_ref());
        let is_responsive = agent.is_some_and(|it| it.orphan.is_none() && it.silent_until.is_none_or(|at| at <= now));
        let is_direct = |pick: Pick<'_>| pick.engine.agent.is_none();
        is_responsive && (self.by_direct_name.is_empty() || !self.choose_decode(now, search).is_some_and(is_direct))
    }

    /// Chooses an endpoint for an aggregated request. The engine with the request's previous response, if usable, is
    /// the only candidate. Prefill engines are candidates only if no decode engine is left.
    pub(super) fn choose_aggregated(
        &self,
        now: Mono,
        demand: &Demand,
        is_long: bool,
        policy: Policy,
        excluded: &Exclusions,
    ) -> Result<Pick<'_>, NoEndpoint> {
        let context = self.needed_context(demand);
        let has_rank_left =
            |engine: &Engine| engine.ranks().any(|(id, it)| !it.state.is_down() && !excluded.covers_rank(id));
        let mut engines: Vec<&Engine> = Vec::from_iter(self.engines.iter().filter(|engine| {
            engine.is_available()
                && engine.serves(demand)
                && engine.can_aggregate(demand, context)
                && !excluded.covers_engine(engine.id)
                && has_rank_left(engine)
        }));
        let storing = self.affinity.storing_engine(demand);
        if engines.iter().any(|engine| Some(engine.id) == storing) {
            engines.retain(|engine| Some(engine.id) == storing);
        } else if engines.iter().any(|engine| engine.has_role(Role::Decode)) {
            engines.retain(|engine| engine.has_role(Role::Decode));
        }
        let candidates = engines.iter().map(|engine| (*engine, Tier::default()));
        let search = Search { purpose: Purpose::Aggregated, policy, demand, excluded };
        let is_limited = is_long && self.knows_prefill(demand);
        let pick = self.best(now, search, candidates, |engine, rank, tier| {
            // The limit on long prompts does not apply to an aggregated engine, which always computes its own.
            let may_prefill = !is_limited || engine.status.aggregated_only || rank.prompts.long() < MAX_LONG_PREFILLS;
            (may_prefill && !tier.is_ejected && !rank.is_full(demand.tokens)).then_some(tier)
        });
        pick.ok_or(if engines.is_empty() { NoEndpoint::None } else { NoEndpoint::Busy })
    }

    /// Decides whether a decode engine should serve the request aggregated. If so, returns that cost and the higher
    /// cost of splitting, in milliseconds.
    ///
    /// Only a decode endpoint that has most of the prompt cached is considered. A cold prompt goes to the prefill
    /// engines however busy they are, because computing it on a decode engine would stall the running streams. The wait
    /// that the request would have had on a prefill engine still counts toward making its prefix hot, so that more
    /// prefill engines come to cache it.
    pub(in crate::cores::routing) fn try_locally(
        &mut self,
        now: Mono,
        demand: &Demand,
        excluded: &Exclusions,
    ) -> Option<(u64, u64)> {
        let (policy, half) = (Policy::Seam, demand.block_tokens.div_ceil(2).max(1));
        let decodes = self.engines.iter().filter(|engine| engine.has_role(Role::Decode));
        decodes.flat_map(|engine| &engine.endpoints).find(|rank| rank.prefixes.has_at_least(&demand.blocks, half))?;
        let local = self.choose_aggregated(now, demand, true, policy, excluded).ok()?;
        if local.tier != Tier::default() || local.cached_tokens < demand.tokens / 2 {
            return None;
        }
        let prefill = self.choose_prefill(now, demand, policy, excluded).ok()?;
        let search = DecodeSearch { demand, prefill: prefill.engine.id, policy, excluded, scope: Scope::Any };
        let split_us = SPLIT_US + prefill.cost.total_us() + self.choose_decode(now, &search)?.cost.total_us();
        let local_us = local.cost.total_us();
        let margin_us = if demand.tokens - local.cached_tokens < SMALL_TURN_TOKENS { 0 } else { LOCAL_MARGIN_US };
        let prefix_use = prefill.prefix_use;
        if local_us + margin_us >= split_us || matches!(prefix_use, Some(PrefixUse::Spread { .. })) {
            return None;
        }
        if let Some(waited) = prefix_use {
            self.affinity.record(now, waited);
        }
        Some((local_us / 1_000, split_us / 1_000))
    }

    /// The cost of the request's decode leg on the best endpoint of each host with an agent, in milliseconds, by host.
    pub(in crate::cores::routing) fn host_costs(&self, now: Mono, search: &DecodeSearch<'_>) -> Vec<(NodeName, u32)> {
        let &DecodeSearch { demand, prefill, excluded, .. } = search;
        let purpose = Purpose::Decode { prefill };
        let session = self.session_endpoint(demand, purpose);
        let host_cost = |engine: &Engine| {
            let (host, work) = (engine.live_agent()?, self.work(now, purpose, engine));
            let ranks = engine.ranks().filter(|rank| self.admits_rank(now, *rank, excluded));
            let costs = ranks.map(|(id, rank)| {
                let quote = rank.quote(now, work, session.is_some_and(|session| session != id));
                quote.cost(demand.tokens - rank.cached_tokens(demand)).total_us()
            });
            Some((host.clone(), u32::try_from(costs.min()? / 1_000).unwrap_or(u32::MAX)))
        };
        let mut costs: Vec<_> = self.engines.iter().filter(|it| it.can_decode(demand)).filter_map(host_cost).collect();
        costs.sort_unstable();
        costs.dedup_by(|later, first| later.0 == first.0);
        costs.truncate(MAX_COSTED_HOSTS);
        costs
    }
}
