//! Finds the best endpoint among candidates: by [`Tier`], then by [`Cost`], then by how long ago it was last chosen.

use std::hash::BuildHasher;

use foldhash::quality::FixedState;

use super::affinity::PrefixUse;
use super::breaker::Key;
use super::pick::Pick;
use super::target::Purpose;
use super::{Endpoint, EndpointId, Engine, Exclusions, Fleet};
use crate::base::core::Mono;
use crate::cores::routing::cost::{Cost, DEAD_NIC_US, Quote, Work};
use crate::cores::routing::{Demand, Policy};

/// Reasons to take an endpoint only if no other is left. The order of the fields is their priority.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Tier {
    /// The endpoint's circuit breaker is open. Such an endpoint is a candidate only on a host that an agent has chosen.
    pub(super) is_ejected: bool,
    /// The leg needs a KV transfer, and a NIC for that is down.
    pub(super) has_dead_nic: bool,
    /// All decode endpoints that can pair with this prefill endpoint are full.
    pub(super) is_stranded: bool,
    /// The engine is not polled any more, by an agent or by the gateway.
    pub(super) is_orphaned: bool,
    pub(super) is_full: bool,
    /// Several ranks of the engine have just failed this request, so the fault is probably the engine's.
    pub(super) has_failed_siblings: bool,
    /// The endpoint or its path is slow, or the request may land on a rank that is down.
    pub(super) is_degraded: bool,
    /// The request is being retried, and the endpoint's last request has failed too.
    pub(super) has_failed_others: bool,
    /// Another rank of the engine has just failed this request.
    pub(super) has_failed_sibling: bool,
}

/// The parameters of one search.
#[derive(Clone, Copy)]
pub(super) struct Search<'a> {
    pub(super) purpose: Purpose,
    pub(super) policy: Policy,
    pub(super) demand: &'a Demand,
    pub(super) excluded: &'a Exclusions,
}

/// The best endpoint so far.
#[derive(Clone, Copy)]
struct Leader<'a> {
    engine: &'a Engine,
    endpoint: &'a Endpoint,
    id: EndpointId,
    tier: Tier,
    /// The endpoint's cost, or the score that another policy gives it. Lowest wins.
    score: u64,
    /// The lowest load of any endpoint in the same tier.
    least_load_us: u64,
}

impl Fleet {
    /// The best endpoint of these engines. `grade` rejects an endpoint, or returns its final tier.
    pub(super) fn best<'a>(
        &'a self,
        now: Mono,
        search: Search<'_>,
        engines: impl Iterator<Item = (&'a Engine, Tier)> + Clone,
        grade: impl Fn(&Engine, &Endpoint, Tier) -> Option<Tier>,
    ) -> Option<Pick<'a>> {
        let (mut pick, least_load_us) = self.scan(now, search, 0, engines.clone(), &grade)?;
        let spreads = search.policy == Policy::Seam && !matches!(search.purpose, Purpose::Decode { .. });
        let Some(last_block) = pick.last_cached_block.filter(|_| spreads) else { return Some(pick) };
        let us = pick.cost.handicap_us().saturating_sub(least_load_us);
        if us > 0 && self.affinity.is_hot(last_block, pick.cached_tokens * pick.endpoint.pace.usual_us) {
            let (other, _) = self.scan(now, search, pick.cached_tokens, engines, &grade)?;
            if other.cached_tokens < pick.cached_tokens {
                return Some(Pick { prefix_use: Some(PrefixUse::Spread { last_block }), ..other });
            }
        }
        pick.prefix_use = (us > 0).then_some(PrefixUse::Waited { last_block, us });
        Some(pick)
    }

    /// The best endpoint if the prompt's first `free_tokens` count as cached everywhere, and the lowest load in its
    /// tier.
    fn scan<'a>(
        &'a self,
        now: Mono,
        search: Search<'_>,
        free_tokens: u64,
        engines: impl Iterator<Item = (&'a Engine, Tier)>,
        grade: &impl Fn(&Engine, &Endpoint, Tier) -> Option<Tier>,
    ) -> Option<(Pick<'a>, u64)> {
        let Search { purpose, policy, demand, excluded } = search;
        let (is_adaptive, session) = (policy == Policy::Seam, self.session_endpoint(demand, purpose));
        let (mut leader, mut candidates) = (None::<Leader<'a>>, 0);
        for (engine, tier) in engines {
            let (obeys_rank, work) = (engine.obeys_rank(demand), self.work(now, purpose, engine));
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
                let has_failed_others = excluded.is_retry && (tier.has_failed_others || self.has_failed(id, endpoint));
                let has_dead_nic = endpoint.nic_us >= DEAD_NIC_US && purpose != Purpose::Aggregated;
                let tier = Tier { is_ejected, has_dead_nic, is_degraded, has_failed_others, ..tier };
                let Some(tier) = grade(engine, endpoint, tier) else { continue };
                candidates += 1;
                if leader.as_ref().is_some_and(|leader| tier > leader.tier) {
                    continue;
                }
                let (mut least_load_us, mut to_beat) = (u64::MAX, u64::MAX);
                if let Some(leader) = leader.as_ref().filter(|leader| tier == leader.tier) {
                    least_load_us = leader.least_load_us;
                    to_beat = leader.score + u64::from(endpoint.last_chosen < leader.endpoint.last_chosen);
                }
                let score = match policy {
                    Policy::Seam => {
                        let quote = endpoint.quote(now, work, session.is_some_and(|session| session != id));
                        let cold = quote.cost(demand.tokens - free_tokens);
                        least_load_us = least_load_us.min(cold.handicap_us());
                        match obeys_rank {
                            true => cost_if_below(to_beat, demand, endpoint, &quote, (&cold, free_tokens)),
                            false => cold.total_us(),
                        }
                    }
                    Policy::RoundRobin => 0,
                    Policy::Random => {
                        FixedState::with_seed(self.seed).hash_one((self.choices, id.engine.0, id.rank)) >> 1
                    }
                };
                if score < to_beat {
                    leader = Some(Leader { engine, endpoint, id, tier, score, least_load_us });
                } else if let Some(leader) = &mut leader {
                    leader.least_load_us = least_load_us;
                }
            }
        }
        let Leader { engine, endpoint, id, tier, least_load_us, .. } = leader?;
        let blocks =
            if is_adaptive && engine.obeys_rank(demand) { endpoint.prefixes.matching(&demand.blocks) } else { 0 };
        let cached_tokens = demand.tokens_of_blocks(blocks);
        let quote = endpoint.quote(now, self.work(now, purpose, engine), session.is_some_and(|session| session != id));
        let pick = Pick {
            fleet: self,
            now,
            engine,
            endpoint,
            id,
            purpose,
            policy,
            tier,
            cost: quote.cost(demand.tokens - cached_tokens),
            cached_tokens,
            last_cached_block: blocks.checked_sub(1).and_then(|last| demand.blocks.get(last)).copied(),
            prefix_use: None,
            is_in_session: is_adaptive && session == Some(id),
            candidates,
        };
        Some((pick, least_load_us))
    }

    /// Whether an endpoint has failed a request, and served none since.
    fn has_failed(&self, id: EndpointId, endpoint: &Endpoint) -> bool {
        endpoint.backoffs > 0
            || [Key::Engine(id.engine), Key::Rank(id)].into_iter().any(|key| self.breakers.has_errors(key))
    }

    /// The endpoint of the request's session, while it exists.
    pub(super) fn session_endpoint(&self, demand: &Demand, purpose: Purpose) -> Option<EndpointId> {
        self.affinity.session_endpoint(demand, purpose).filter(|id| self.engine(id.engine).is_some())
    }

    pub(super) fn work(&self, now: Mono, purpose: Purpose, engine: &Engine) -> Work {
        match purpose {
            Purpose::Prefill => Work::Prefill,
            Purpose::Decode { prefill } => {
                Work::Decode { transfer_us: self.slowness.transfer_us(now, prefill, engine.id) }
            }
            Purpose::Aggregated if engine.status.aggregated_only => Work::Aggregated,
            Purpose::Aggregated => Work::Local,
        }
    }
}

/// The request's cost on `endpoint` if it is below `to_beat`, and otherwise some value of at least `to_beat`. `cold` is
/// the cost with only `free_tokens` cached.
///
/// This is branch and bound: one lookup rules out an endpoint that cannot win, where finding its longest prefix takes
/// several.
#[inline]
fn cost_if_below(
    to_beat: u64,
    demand: &Demand,
    endpoint: &Endpoint,
    quote: &Quote,
    (cold, free_tokens): (&Cost, u64),
) -> u64 {
    let cold_us = cold.total_us();
    if let Some(excess_us) = cold_us.checked_sub(to_beat) {
        let needed = free_tokens + excess_us / quote.max_saving_us();
        if needed > demand.tokens || !endpoint.prefixes.has_at_least(&demand.blocks, demand.block_tokens_of(needed)) {
            return cold_us;
        }
    }
    quote.cost(demand.tokens - endpoint.cached_tokens(demand).max(free_tokens)).total_us()
}
