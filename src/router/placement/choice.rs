//! Selects the candidates for a prefill leg, a decode leg or an aggregated request, and decides whether to split.

use std::cell::OnceCell;

use seam_types::model::{NodeName, Role};

use super::Placer;
use super::affinity::PrefixUse;
use super::cost::SPLIT_US;
use super::exclusions::Exclusions;
use super::pick::Pick;
use super::search::{Candidate, Search};
use crate::engines::{Admission, Endpoint, EndpointId, Engine, Purpose};
use crate::health::{EndpointHealth, Problem};
use crate::request::RequestProfile;
use crate::rules::Policy;

/// A request with at least this many uncached tokens is served locally (aggregated on a decode engine) only if that is
/// cheaper than splitting by [`LOCAL_MARGIN_US`]. Costs are only estimates, so the margin errs toward splitting, which
/// does not stall the running streams.
const SMALL_TURN_TOKENS: u64 = 512;
const LOCAL_MARGIN_US: u64 = 50_000;

/// The search for a decode endpoint.
#[derive(Clone, Copy)]
pub(crate) struct DecodeSearch<'a> {
    pub(crate) demand: &'a RequestProfile,
    pub(crate) prefill: EndpointId,
    pub(crate) policy: Policy,
    pub(crate) excluded: &'a Exclusions,
    pub(crate) scope: Scope<'a>,
}

/// The decode engines that the router may choose from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope<'a> {
    Any,
    /// Only engines without a live agent. An agent's refusal to choose a host does not rule these out.
    WithoutAgent,
    /// The engines on the host that an agent chose.
    Host(&'a NodeName),
}

impl<'a> Placer<'a> {
    /// Chooses a prefill endpoint. The pick's `verdict` and `is_held` also take its decode partners into account.
    pub(crate) fn choose_prefill(
        self,
        demand: &RequestProfile,
        policy: Policy,
        excluded: &Exclusions,
    ) -> Option<Pick<'a>> {
        let engines = self.engines;
        let context = self.engines.needed_context(demand);
        let outlook =
            |group| (group, self.outlook(engines.partners(group, demand, context), demand, excluded.admission));
        let groups: Vec<_> = engines.prefill_groups(demand, context).into_iter().map(outlook).collect();
        let has_bad_pairs = self.health.has_bad_pairs();
        let receivers = OnceCell::new();
        let candidate_of = |engine: &'a Engine| {
            if !engine.can_prefill(demand, context) || engine.no_kv_until.is_some_and(|until| until > self.now) {
                return None;
            }
            let &(_, (verdict, is_stranded)) = match groups.as_slice() {
                [only] => only,
                several => several.iter().find(|(group, _)| group.is_interchangeable(engine, demand))?,
            };
            let all_partners =
                |is_so: &dyn Fn(&Engine) -> bool| has_bad_pairs && engines.partners(engine, demand, context).all(is_so);
            let of_pair = |partner: &Engine| {
                let ranks = partner.ranks().map(|rank| self.health.of_leg(self.now, rank, Purpose::ANY_DECODE));
                let is_wrong = ranks.min() == Some(EndpointHealth::Out(Problem::Wrong));
                if is_wrong {
                    EndpointHealth::Out(Problem::Wrong)
                } else {
                    self.health.of_pair(self.now, engine.id, partner.id)
                }
            };
            let mut path_us = 0;
            if policy == Policy::Seam && self.paths.may_cost_more(engine.id) {
                path_us = self.best_path_us(engine, receivers.get_or_init(|| self.receivers(demand, excluded)));
            }
            // Apply the agents' blame only if the gateway's own path estimates show nothing. The agents may have
            // derived the blame from the same evidence, which must not count twice.
            let has_slow_path = engine.is_blamed && path_us == 0 && !self.paths.has_gray_from(engine.id)
                || all_partners(&|it| of_pair(it).is_failing());
            let verdict = if has_slow_path && has_bad_pairs {
                engines.partners(engine, demand, context).map(of_pair).min().map_or(verdict, |it| it.max(verdict))
            } else {
                verdict
            };
            Some(Candidate { engine, verdict, has_slow_path, path_us, is_stranded, is_leased: false })
        };
        self.best(Search { purpose: Purpose::Prefill, policy, demand, excluded }, candidate_of)
    }

    /// Returns the best verdict among these decode engines. Also returns whether the requests that are now in prefill
    /// will take all free sessions on the endpoints with that verdict.
    fn outlook<'e>(
        self,
        decodes: impl Iterator<Item = &'e Engine>,
        demand: &RequestProfile,
        admission: Admission,
    ) -> (EndpointHealth, bool) {
        let claimed = self.engines.claimed_sessions(demand);
        let mut best = EndpointHealth::Out(Problem::Withdrawn);
        let mut free = 0;
        for (engine, (id, rank)) in decodes.flat_map(|engine| engine.ranks().map(move |rank| (engine, rank))) {
            let verdict = self.health.of_engine(self.now, engine).max(self.health.of_leg(
                self.now,
                (id, rank),
                Purpose::ANY_DECODE,
            ));
            (best, free) = if verdict < best { (verdict, 0_u32) } else { (best, free) };
            if verdict == best && rank.has_slot(self.now, admission) {
                // An agent that is short of KV memory may refuse the lease, so request only one lease at a time.
                let leases = if rank.is_short_of_leases(demand) { 1 } else { rank.free_sessions() };
                free = free.saturating_add(rank.openings(admission).min(leases));
            }
            if best == EndpointHealth::Usable && free > claimed {
                break;
            }
        }
        (best, free <= claimed)
    }

    /// Whether the request has decode endpoints, and all of them are full.
    pub(crate) fn is_decode_full(self, demand: &RequestProfile, admission: Admission) -> bool {
        let (verdict, is_full) = self.outlook(self.engines.paired_decodes(demand), demand, admission);
        is_full && !verdict.is_out()
    }

    /// Whether a request must wait because the remaining capacity is reserved. `leaves` is the share of the sessions
    /// and KV memory that the request's class has to leave free for more urgent classes.
    pub(crate) fn is_reserved(self, demand: &RequestProfile, leaves: f64, split: bool) -> bool {
        let mut engines: Vec<&Engine> = if split { self.engines.paired_decodes(demand).collect() } else { Vec::new() };
        if engines.is_empty() {
            engines.extend(self.engines.iter().filter(|it| it.can_decode(demand) && it.status.serves_aggregated()));
        }
        engines.retain(|engine| self.health.of_engine(self.now, engine) == EndpointHealth::Usable);
        let ranks = engines.iter().flat_map(|engine| engine.ranks());
        let ranks = ranks.filter(|rank| self.health.of_rank(self.now, *rank) == EndpointHealth::Usable);
        let sum = |value: fn(&Endpoint) -> u64| ranks.clone().map(|(_, rank)| value(rank)).fold(0, u64::saturating_add);
        let reserved = |total| (sum(total) as f64 * leaves) as u64;
        let taken = reserved(|rank| rank.load.max_sessions.into()) + u64::from(self.engines.claimed_sessions(demand));
        let lacks_kv = sum(|rank| rank.load.kv_tokens_free) < reserved(|rank| rank.load.kv_tokens);
        lacks_kv && sum(|rank| rank.batch_size().into()) > 0
            || ranks.clone().next().is_some() && sum(|rank| rank.free_sessions().into()) <= taken
    }

    /// Chooses a decode endpoint. The prompt may be computed already, so a full endpoint is acceptable.
    pub(crate) fn choose_decode(self, search: DecodeSearch<'_>) -> Option<Pick<'a>> {
        let pick = self.best_decode(search)?;
        // Require a lease or a free session on an engine that serves only in pairs. It would otherwise queue without
        // limit, and block its prefill engine too.
        let is_leased = matches!(search.scope, Scope::Host(_));
        let has_session = || pick.endpoint.has_session(search.excluded.admission);
        (is_leased || pick.engine.status.serves_aggregated() || has_session()).then_some(pick)
    }

    /// The best decode endpoint, even if it has no free session.
    pub(crate) fn best_decode(self, search: DecodeSearch<'_>) -> Option<Pick<'a>> {
        self.best(search.into(), self.decode_candidate_of(search)?)
    }

    pub(super) fn decode_candidates(
        self,
        search: DecodeSearch<'_>,
    ) -> Option<impl Iterator<Item = Candidate<'a>> + Clone> {
        Some(self.engines.iter().filter_map(self.decode_candidate_of(search)?))
    }

    fn decode_candidate_of(
        self,
        search: DecodeSearch<'_>,
    ) -> Option<impl Clone + Fn(&'a Engine) -> Option<Candidate<'a>>> {
        let DecodeSearch { demand, scope, .. } = search;
        let prefill = search.prefill.engine;
        let source = self.engines.by_id(prefill)?;
        let context = self.engines.needed_context(demand);
        Some(move |engine: &'a Engine| {
            let is_in_scope = match scope {
                Scope::Any => engine.id != prefill,
                Scope::WithoutAgent => engine.id != prefill && engine.live_agent().is_none(),
                Scope::Host(host) => engine.agent.as_ref().is_some_and(|agent| agent.host == *host),
            };
            let fits = is_in_scope
                && engine.has_role(Role::Decode)
                && engine.serves(demand)
                && source.pairs_with(engine, demand, context);
            fits.then(|| Candidate { is_leased: matches!(scope, Scope::Host(_)), ..engine.into() })
        })
    }

    /// Chooses an endpoint for an aggregated request. If an engine stores the request's previous response and is not
    /// out of service, it is the only candidate.
    pub(crate) fn choose_aggregated(
        self,
        demand: &RequestProfile,
        policy: Policy,
        excluded: &Exclusions,
    ) -> Option<Pick<'a>> {
        let search = Search { purpose: Purpose::Aggregated, policy, demand, excluded };
        let context = self.engines.needed_context(demand);
        let candidate_of = |engine: &'a Engine| {
            (engine.serves(demand) && engine.can_aggregate(demand, context)).then(|| Candidate::from(engine))
        };
        let storing = self.history.affinity.storing_engine(demand).and_then(|id| candidate_of(self.engines.by_id(id)?));
        let stored = storing.and_then(|candidate| self.best_among(search, [candidate].iter().copied()));
        stored.or_else(|| self.best(search, candidate_of))
    }

    /// Decides whether a decode engine should serve the request aggregated. If so, returns the local cost and the
    /// higher cost of splitting, in milliseconds, together with the wait that the request would have had on a prefill
    /// engine.
    ///
    /// Only a decode endpoint that has most of the prompt cached is considered. A cold prompt goes to the prefill
    /// engines however busy they are, because computing it on a decode engine would stall the running streams. The wait
    /// that the request would have had on a prefill engine still counts toward making its prefix hot, so that more
    /// prefill engines come to cache it, unless the decode engine has more of the prompt cached.
    pub(crate) fn prefers_local(
        self,
        demand: &RequestProfile,
        excluded: &Exclusions,
    ) -> Option<((u64, u64), Option<PrefixUse>)> {
        let policy = Policy::Seam;
        let half = demand.block_tokens.div_ceil(2).max(1);
        let decodes = self.engines.iter().filter(|engine| engine.has_role(Role::Decode));
        decodes.flat_map(|engine| &engine.endpoints).find(|rank| rank.prefixes.has_at_least(&demand.blocks, half))?;
        let local = self.choose_aggregated(demand, policy, excluded)?;
        if local.verdict != EndpointHealth::Usable || local.is_held || local.cached_tokens < demand.tokens / 2 {
            return None;
        }
        let prefill = self.choose_prefill(demand, policy, excluded)?;
        let search = DecodeSearch { demand, prefill: prefill.id, policy, excluded, scope: Scope::Any };
        let split_us = SPLIT_US + prefill.cost.total_us() + self.choose_decode(search)?.cost.total_us();
        let local_us = local.cost.total_us();
        let margin_us = if demand.tokens - local.cached_tokens < SMALL_TURN_TOKENS { 0 } else { LOCAL_MARGIN_US };
        let is_spread = matches!(prefill.prefix_use, Some(PrefixUse::Spread { .. }));
        // Do not count a conversation's own turns as demand for its prefix.
        let prefix_use = if local.cached_tokens <= prefill.cached_tokens { prefill.prefix_use } else { None };
        (local_us + margin_us < split_us && !is_spread).then_some(((local_us / 1_000, split_us / 1_000), prefix_use))
    }
}

impl<'a> From<DecodeSearch<'a>> for Search<'a> {
    fn from(DecodeSearch { demand, prefill, policy, excluded, .. }: DecodeSearch<'a>) -> Self {
        Self { purpose: Purpose::Decode { prefill }, policy, demand, excluded }
    }
}
