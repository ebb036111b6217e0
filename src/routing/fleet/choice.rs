//! The choice of an endpoint for a prefill leg, a decode leg or an aggregated request.
//!
//! Candidates are ordered by [`Tier`], then by a cost in tokens, then by how long ago they were last chosen.

use std::fmt::Write as _;
use std::hash::BuildHasher;

use foldhash::quality::FixedState;

use super::breaker::Key;
use super::{Endpoint, EndpointId, Engine, EngineId, Exclusions, Fleet, NoEndpoint, Target};
use crate::core::Mono;
use crate::engines::connector::Rank;
use crate::model::{NodeName, Role};
use crate::routing::{Demand, Policy};

/// The cost of computing a token that another endpoint has cached, in queued tokens: it also takes cache space. Of 1 to
/// 10 on recorded conversations, 3 and above did best.
const UNCACHED_WEIGHT: u64 = 5;
/// The cost of one response in the batch, in queued tokens.
const RESPONSE_TOKENS: f64 = 1_000.0;
/// A cached prefix attracts an aggregated request only while its endpoint has at most twice the requests of the least
/// loaded one, plus this many. Expert-parallel ranks step together, so one crowded rank slows all of them.
const AFFINITY_SLACK: u32 = 4;
/// The long prompts that a decode endpoint computes at once beside its decoding.
const MAX_LONG_PREFILLS: u32 = 2;

/// Reasons to take an endpoint only if no other is left. The order of the fields is their priority.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Tier {
    /// Its circuit breaker is open. Only a candidate on a host that an agent has already chosen can be.
    is_ejected: bool,
    /// All decode endpoints that could continue from it are full.
    is_stranded: bool,
    /// Nobody watches its engine any more.
    is_orphaned: bool,
    is_full: bool,
    /// Several ranks of its engine have just failed this request, so the fault is probably the engine's.
    has_failed_siblings: bool,
    /// It is slow, or its path is, or the request may land on a rank that is down.
    is_degraded: bool,
    /// Another rank of its engine has just failed this request.
    has_failed_sibling: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    Prefill,
    Decode,
    Aggregated,
}

/// What is being chosen.
#[derive(Clone, Copy)]
struct Search<'a> {
    purpose: Purpose,
    policy: Policy,
    demand: &'a Demand,
    excluded: &'a Exclusions,
}

/// The search for a decode endpoint.
pub(in crate::routing) struct DecodeSearch<'a> {
    pub(in crate::routing) demand: &'a Demand,
    pub(in crate::routing) prefill: EngineId,
    pub(in crate::routing) policy: Policy,
    pub(in crate::routing) excluded: &'a Exclusions,
    pub(in crate::routing) scope: Scope<'a>,
}

/// Which decode engines the router may choose from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::routing) enum Scope<'a> {
    Any,
    /// Those that no agent has already refused.
    WithoutAgent,
    /// Those of the host that an agent chose.
    Host(&'a NodeName),
}

/// The best candidate, with the numbers that decided.
pub(in crate::routing) struct Pick<'a> {
    fleet: &'a Fleet,
    now: Mono,
    engine: &'a Engine,
    endpoint: &'a Endpoint,
    id: EndpointId,
    purpose: Purpose,
    policy: Policy,
    tier: Tier,
    cost: u64,
    cached_tokens: u64,
    candidates: u32,
}

impl Fleet {
    /// Whether an engine can be sent this request now.
    pub(super) fn admits(&self, now: Mono, engine: &Engine, excluded: &Exclusions) -> bool {
        !excluded.covers_engine(engine.id) && !self.breakers.is_open(now, Key::Engine(engine.id))
    }

    /// Whether a rank of an admitted engine can.
    pub(super) fn admits_rank(&self, now: Mono, (id, rank): (EndpointId, &Endpoint), excluded: &Exclusions) -> bool {
        !rank.state.is_down()
            && !rank.is_backing_off(now)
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
        let tokens = self.effective_tokens(demand);
        // Whether each group of interchangeable prefill engines is stranded.
        let groups = self.prefill_groups(demand, tokens).into_iter().filter_map(|group| {
            let mut partners = self.partners(group, demand, tokens).flat_map(|engine| &engine.endpoints).peekable();
            partners.peek()?;
            Some((group, partners.all(|partner| partner.is_full(demand.tokens))))
        });
        let groups: Vec<_> = groups.collect();
        let has_bad_pairs = self.slowness.has_slow_pairs() || self.breakers.has_pairs();
        let candidates = self.engines.iter().filter_map(|engine| {
            if !engine.can_prefill(demand, tokens) || engine.no_kv_until.is_some_and(|until| until > now) {
                return None;
            }
            let (_, is_stranded) = groups.iter().find(|(group, _)| group.is_interchangeable(engine, demand))?;
            let is_bad = |partner: &Engine| self.is_bad_pair(now, engine.id, partner.id);
            let is_degraded = engine.is_blamed || has_bad_pairs && self.partners(engine, demand, tokens).all(is_bad);
            Some((engine, Tier { is_stranded: *is_stranded, is_degraded, ..Tier::default() }))
        });
        let search = Search { purpose: Purpose::Prefill, policy, demand, excluded };
        self.best(now, search, candidates.clone(), |_, _, tier| (!tier.is_ejected).then_some(tier)).ok_or_else(|| {
            let engines = candidates.filter(|(engine, _)| !excluded.covers_engine(engine.id));
            let is_busy = engines.flat_map(|(engine, _)| &engine.endpoints).any(|rank| rank.is_backing_off(now));
            if is_busy { NoEndpoint::Busy } else { NoEndpoint::None }
        })
    }

    pub(in crate::routing) fn choose_decode(&self, now: Mono, search: &DecodeSearch<'_>) -> Option<Pick<'_>> {
        let &DecodeSearch { demand, prefill, policy, excluded, scope } = search;
        let (source, tokens) = (self.engine(prefill)?, self.effective_tokens(demand));
        // An agent's choice holds a lease, and so stands even if the router has since become doubtful.
        let is_leased = matches!(scope, Scope::Host(_));
        let candidates = self.engines.iter().filter_map(|engine| {
            let is_in_scope = match scope {
                Scope::Any => engine.id != prefill && engine.is_available(),
                Scope::WithoutAgent => engine.id != prefill && engine.is_available() && engine.live_agent().is_none(),
                Scope::Host(host) => engine.agent.as_ref().is_some_and(|agent| agent.host == *host) && engine.is_up(),
            };
            let fits =
                || engine.has_role(Role::Decode) && engine.serves(demand) && source.pairs_with(engine, demand, tokens);
            (is_in_scope && fits()).then(|| {
                let is_ejected = self.breakers.is_open(now, Key::Pair { prefill, decode: engine.id });
                (
                    engine,
                    Tier { is_ejected, is_degraded: self.slowness.is_slow_pair(prefill, engine.id), ..Tier::default() },
                )
            })
        });
        self.best(
            now,
            Search { purpose: Purpose::Decode, policy, demand, excluded },
            candidates,
            |engine, rank, tier| {
                // An engine that serves only in pairs queues without limit, and would block its prefill engine too.
                let has_slot = engine.status.serves_aggregated() || rank.free_sessions() > 0;
                (is_leased || has_slot && !tier.is_ejected)
                    .then(|| Tier { is_full: rank.is_full(demand.tokens), ..tier })
            },
        )
    }

    /// Whether the agent of the prefill engine chooses the decode host. It knows only hosts with agents, so it does not
    /// if the best decode endpoint is one that the gateway watches.
    pub(in crate::routing) fn defers_to_agent(&self, now: Mono, search: &DecodeSearch<'_>) -> bool {
        let agent = self.engine(search.prefill).and_then(|engine| engine.agent.as_ref());
        let is_responsive =
            agent.is_some_and(|it| it.gone_since.is_none() && it.silent_until.is_none_or(|at| at <= now));
        let is_direct = |pick: Pick<'_>| pick.engine.agent.is_none();
        is_responsive && (self.by_direct_name.is_empty() || !self.choose_decode(now, search).is_some_and(is_direct))
    }

    /// Prefill engines are candidates only if no decode engine is left.
    pub(super) fn choose_aggregated(
        &self,
        now: Mono,
        demand: &Demand,
        is_long: bool,
        policy: Policy,
        excluded: &Exclusions,
    ) -> Result<Pick<'_>, NoEndpoint> {
        let tokens = self.effective_tokens(demand);
        let has_rank_left =
            |engine: &Engine| engine.ranks().any(|(id, it)| !it.state.is_down() && !excluded.covers_rank(id));
        let mut engines: Vec<&Engine> = Vec::from_iter(self.engines.iter().filter(|engine| {
            engine.is_available()
                && engine.serves(demand)
                && engine.can_aggregate(tokens)
                && !excluded.covers_engine(engine.id)
                && has_rank_left(engine)
        }));
        if engines.iter().any(|engine| engine.has_role(Role::Decode)) {
            engines.retain(|engine| engine.has_role(Role::Decode));
        }
        let candidates = engines.iter().map(|engine| (*engine, Tier::default()));
        let search = Search { purpose: Purpose::Aggregated, policy, demand, excluded };
        let pick = self.best(now, search, candidates, |engine, rank, tier| {
            // An engine without a connector exists to compute its own prompts.
            let may_prefill = !is_long || engine.status.aggregated_only || rank.long_prefills < MAX_LONG_PREFILLS;
            (may_prefill && !tier.is_ejected && !rank.is_full(demand.tokens)).then_some(tier)
        });
        pick.ok_or(if engines.is_empty() { NoEndpoint::None } else { NoEndpoint::Busy })
    }

    /// The best endpoint of these engines. `grade` rejects an endpoint, or returns its final tier.
    fn best<'a>(
        &'a self,
        now: Mono,
        search: Search<'_>,
        engines: impl Iterator<Item = (&'a Engine, Tier)> + Clone,
        grade: impl Fn(&Engine, &Endpoint, Tier) -> Option<Tier>,
    ) -> Option<Pick<'a>> {
        let Search { purpose, policy, demand, excluded } = search;
        let is_adaptive = policy == Policy::Seam;
        let max_requests_for_affinity = match purpose {
            Purpose::Aggregated if is_adaptive && !demand.blocks.is_empty() => {
                let ranks = engines.clone().flat_map(|(engine, _)| engine.ranks());
                let usable = ranks.filter(|rank| !rank.1.is_slow && self.admits_rank(now, *rank, excluded));
                usable
                    .map(|(_, rank)| rank.requests())
                    .min()
                    .map_or(u32::MAX, |min| min.saturating_mul(2).saturating_add(AFFINITY_SLACK))
            }
            Purpose::Prefill | Purpose::Decode | Purpose::Aggregated => u32::MAX,
        };
        let weighs_prompt = is_adaptive && purpose != Purpose::Decode;
        let (mut best, mut candidates) = (None::<Pick<'a>>, 0);
        for (engine, tier) in engines {
            let obeys_rank = engine.obeys_rank(demand);
            let may_hit_sick_rank = !obeys_rank && engine.endpoints.iter().any(|rank| rank.state.is_down());
            let tier = Tier {
                is_ejected: tier.is_ejected || !self.admits(now, engine, excluded),
                is_orphaned: !engine.is_watched(),
                has_failed_siblings: excluded.count(engine.id) > 1,
                has_failed_sibling: excluded.count(engine.id) > 0,
                is_degraded: tier.is_degraded || may_hit_sick_rank,
                ..tier
            };
            for (id, endpoint) in engine.ranks() {
                let is_ejected = tier.is_ejected || !self.admits_rank(now, (id, endpoint), excluded);
                let is_degraded = is_adaptive && (tier.is_degraded || endpoint.is_slow && purpose != Purpose::Prefill);
                let Some(tier) = grade(engine, endpoint, Tier { is_ejected, is_degraded, ..tier }) else { continue };
                candidates += 1;
                let load_cost = self.load_cost(search, id, endpoint);
                let budget = match &best {
                    Some(best) if tier > best.tier => continue,
                    Some(best) if tier == best.tier => {
                        let loses_ties = endpoint.last_chosen >= best.endpoint.last_chosen;
                        let Some(budget) = best.cost.checked_sub(load_cost + u64::from(loses_ties)) else { continue };
                        budget
                    }
                    _ => u64::MAX,
                };
                let mut cached_tokens = 0;
                if weighs_prompt {
                    let has_affinity = obeys_rank && endpoint.requests() <= max_requests_for_affinity;
                    let Some(cached) = cached_if_within(demand, has_affinity.then_some(endpoint), budget) else {
                        continue;
                    };
                    cached_tokens = cached;
                }
                let cost =
                    load_cost + if weighs_prompt { UNCACHED_WEIGHT * (demand.tokens - cached_tokens) } else { 0 };
                best = Some(Pick {
                    fleet: self,
                    now,
                    engine,
                    endpoint,
                    id,
                    purpose,
                    policy,
                    tier,
                    cost,
                    cached_tokens,
                    candidates,
                });
            }
        }
        best.map(|best| Pick { candidates, ..best })
    }

    /// The cost of an endpoint without that of the request's own prompt.
    fn load_cost(&self, search: Search<'_>, id: EndpointId, endpoint: &Endpoint) -> u64 {
        let batch = || {
            let responses = f64::from(endpoint.batch_size()) + 1.0;
            u64::from((responses * endpoint.slowdown.unwrap_or(1.0) * RESPONSE_TOKENS) as u32)
        };
        match (search.policy, search.purpose) {
            (Policy::Seam, Purpose::Prefill) => endpoint.queued_tokens(),
            (Policy::Seam, Purpose::Decode) => batch(),
            (Policy::Seam, Purpose::Aggregated) => endpoint.queued_tokens() + batch(),
            (Policy::RoundRobin, _) => 0,
            (Policy::Random, _) => FixedState::with_seed(self.seed).hash_one((self.choices, id.engine.0, id.rank)) >> 1,
        }
    }
}

/// The request's cached tokens on `endpoint`, if the rest of its prompt costs at most `budget`.
///
/// This is branch and bound: one lookup rules out an endpoint that cannot win, where finding its longest prefix takes
/// several.
fn cached_if_within(demand: &Demand, endpoint: Option<&Endpoint>, budget: u64) -> Option<u64> {
    let needed = demand.tokens.saturating_sub(budget / UNCACHED_WEIGHT);
    let Some(Endpoint { prefixes, .. }) = endpoint else { return (needed == 0).then_some(0) };
    if needed > 0 && !prefixes.has_at_least(&demand.blocks, needed.saturating_sub(demand.template_tokens).max(1)) {
        return None;
    }
    Some(demand.cached_tokens(prefixes.cached_tokens(&demand.blocks)))
}

impl Pick<'_> {
    pub(in crate::routing) fn target(&self, demand: &Demand) -> Target {
        let (index, count) = (self.id.rank.into(), self.engine.endpoints.len() as u32);
        let rank = self.endpoint.global_rank.filter(|_| self.engine.obeys_rank(demand));
        Target {
            endpoint: self.id,
            rank: rank.map(|id| Rank { index, id, count }),
            engine: self.engine.contact.clone(),
            uncached_tokens: demand.tokens - self.cached_tokens,
            queued_tokens: self.endpoint.queued_tokens(),
        }
    }

    /// Whether the router had anything to choose.
    pub(in crate::routing) fn has_alternatives(&self) -> bool {
        self.candidates > 1 || self.engine.endpoints.len() > 1
    }

    /// Whether the request is known to run on this endpoint, so that its prompt is cached there afterwards.
    pub(super) fn is_pinned(&self, demand: &Demand) -> bool {
        self.engine.obeys_rank(demand)
    }

    /// Why this endpoint, for `explain`.
    pub(in crate::routing) fn explain(&self, demand: &Demand) -> String {
        let (endpoint, of, mut text) = (self.endpoint, self.candidates, String::with_capacity(96));
        // Writing to a string cannot fail.
        let _ = match endpoint.global_rank.filter(|_| self.engine.endpoints.len() > 1) {
            Some(rank) if self.is_pinned(demand) => write!(text, "rank {rank}, "),
            Some(_) => write!(text, "the engine picks the rank on this route; "),
            None => Ok(()),
        };
        let (queued, requests, cached) = (endpoint.queued_tokens(), endpoint.batch_size(), self.cached_tokens);
        let all = demand.tokens;
        let _ = match (self.policy, self.purpose) {
            (Policy::RoundRobin, _) => write!(text, "round robin among {of}"),
            (Policy::Random, _) => write!(text, "random among {of}"),
            (Policy::Seam, Purpose::Prefill) => {
                write!(text, "least work of {of}: {queued} tokens queued, {cached} of {all} cached")
            }
            (Policy::Seam, Purpose::Decode) => write!(text, "least load of {of}: {requests} requests"),
            (Policy::Seam, Purpose::Aggregated) => {
                write!(
                    text,
                    "least work of {of}: {requests} requests, {queued} tokens queued, {cached} of {all} cached"
                )
            }
        };
        if let Some(ms) = endpoint.load.token_time_ms.filter(|_| self.purpose != Purpose::Prefill) {
            let _ = write!(text, ", {ms} ms per token");
        }
        if self.tier.is_degraded {
            text.push_str("; it is degraded, and no healthy one could take the request");
        }
        if self.policy == Policy::Seam {
            let role = if self.purpose == Purpose::Prefill { Role::Prefill } else { Role::Decode };
            self.fleet.describe_avoided(self.now, demand, role, self.id, &mut text);
        }
        text
    }
}
