//! Estimates a request's KV transfer to each decode engine, for an agent's decision and for the gateway's own record.

use seam_cores::policy::forecast::{PathEstimate, Unavailable};
use seam_cores::policy::limits::Limits;
use seam_types::model::{NodeName, Role};

use super::Placer;
use super::choice::DecodeSearch;
use super::pick::Pick;
use super::search::Search;
use crate::engines::{Endpoint, EndpointId, Engine};
use crate::health::{EndpointHealth, Problem};
use crate::paths::Needs;

pub(crate) struct HostEstimate<'a> {
    pub(crate) host: &'a NodeName,
    pub(crate) estimate: PathEstimate,
}

fn millis(us: u64) -> u32 {
    u32::try_from(us / 1_000).unwrap_or(u32::MAX)
}

impl<'a> Placer<'a> {
    /// The estimate for each decode engine that has an agent.
    pub(crate) fn host_estimates(self, search: DecodeSearch<'_>, chosen: Option<&Pick<'_>>) -> Vec<HostEstimate<'a>> {
        let admission = search.excluded.admission;
        let is_copy = search.excluded.is_copy;
        let mut candidates = self.decode_candidates(search).into_iter().flatten().peekable();
        let best = chosen.map_or(EndpointHealth::Usable, |pick| pick.verdict);
        let full = if chosen.is_none() { self.best_decode(search) } else { None };
        let own_choice = chosen.or(full.as_ref());
        // Hide ranks without a free session. An agent's ledger learns of an unleased request only at its next poll, and
        // could lease out the same session meanwhile.
        let needs_session = own_choice.is_some_and(|pick| pick.has_slot(admission));
        let is_open = |_, rank: &Endpoint| {
            !rank.is_unavailable_to_agents(self.now)
                && (!needs_session || rank.has_default_limit || rank.has_session(admission))
                && (!is_copy || rank.makes_progress())
        };
        let mut all = Vec::new();
        for engine in self.engines.iter().filter(|it| it.has_role(Role::Decode)) {
            let is_candidate = candidates.next_if(|it| it.engine.id == engine.id).is_some();
            let Some(agent) = &engine.agent else { continue };
            let estimate = match engine.live_agent() {
                Some(_) if is_candidate => self.estimate(search, engine, best, &is_open).1,
                Some(_) if engine.verdict() == EndpointHealth::Usable => {
                    self.unavailable(search, engine, Unavailable::Incompatible)
                }
                Some(_) => self.unavailable(search, engine, cause(search, engine, engine.verdict())),
                None => self.unavailable(search, engine, Unavailable::Unknown),
            };
            all.push(HostEstimate { host: &agent.host, estimate });
        }
        all
    }

    /// Finds the engine's cheapest rank among those that pass `is_open` and have a verdict as good as `best`. Returns
    /// that rank and the estimate for its path.
    pub(super) fn estimate(
        self,
        decode: DecodeSearch<'_>,
        engine: &Engine,
        best: EndpointHealth,
        is_open: &dyn Fn(EndpointId, &Endpoint) -> bool,
    ) -> (EndpointId, PathEstimate) {
        let search @ Search { demand, purpose, excluded, .. } = decode.into();
        let of_engine = self.judge_engine(search, engine.into());
        let terms = self.terms(search, engine.into());
        let session = self.session_endpoint(demand, purpose);
        let verdict = |rank| of_engine.max(self.judge_rank(search, rank));
        let costs =
            engine.ranks().filter(|&(id, rank)| verdict((id, rank)) <= best && is_open(id, rank)).map(|(id, rank)| {
                let hits = rank.hits(demand);
                let cost = self.quote(search, terms, (id, rank), session).cost(demand.tokens, hits);
                (cost.total_us(), id, demand.tokens - hits.tokens)
            });
        let Some((cost_us, id, tokens)) = costs.min() else {
            let verdict = engine.ranks().map(verdict).min().unwrap_or(of_engine);
            let why = if verdict <= best { Unavailable::Full } else { cause(decode, engine, verdict) };
            return (engine.id.first_rank(), self.unavailable(decode, engine, why));
        };
        let mut estimate =
            PathEstimate { cost_ms: Some(millis(cost_us)), ..self.figures(decode.prefill, (engine, id), tokens) };
        if let Some(path) = estimate.gray().and_then(|_| self.engines.path(decode.prefill, id)) {
            let own = self.paths.assess(path, excluded.needs());
            let cost_with = |limits| {
                let penalty = self.paths.assess(path, Needs { limits, ..excluded.needs() }).penalty;
                Some(millis(cost_us.saturating_sub(own.penalty.total_us(tokens)) + penalty.total_us(tokens)))
            };
            if own.is_admissible {
                estimate.refused_cost_ms = cost_with(Limits::TIGHTEST);
            } else {
                estimate.refused_cost_ms = estimate.cost_ms;
                estimate.cost_ms = cost_with(Limits::LOOSEST);
            }
        }
        (id, estimate)
    }

    /// The health of a path, and the time of a transfer of this many tokens on it.
    pub(super) fn figures(self, prefill: EndpointId, (engine, id): (&Engine, EndpointId), tokens: u64) -> PathEstimate {
        let usual_us = tokens * (engine.usual_transfer_us() + self.paths.extra_us((prefill.engine, engine.id)));
        let path = if self.paths.is_all_clear() { None } else { self.engines.path(prefill, id) };
        let Some(assessment) = path.map(|path| self.paths.inspect(path)) else {
            return PathEstimate { predicted_ms: millis(usual_us).max(1), ..PathEstimate::default() };
        };
        PathEstimate {
            predicted_ms: millis(usual_us + assessment.mean_delay_us(tokens)).max(1),
            health: assessment.health(),
            risk: assessment.risk,
            ..PathEstimate::default()
        }
    }

    /// The cost of an estimate for a class with these limits. It uses the same admissibility rule as the path's
    /// assessment.
    pub(crate) fn cost_for(self, estimate: &PathEstimate, limits: &Limits) -> Option<u32> {
        estimate.cost_for(limits, self.health.thresholds.prs_reject_threshold)
    }

    fn unavailable(self, search: DecodeSearch<'_>, engine: &Engine, why: Unavailable) -> PathEstimate {
        let health = self.path_between(search.prefill, engine).and_then(|path| self.paths.inspect(path).health());
        PathEstimate { health, unavailable: Some(why), ..PathEstimate::default() }
    }
}

fn cause(search: DecodeSearch<'_>, engine: &Engine, verdict: EndpointHealth) -> Unavailable {
    match verdict {
        _ if engine.status.draining || engine.is_removed() => Unavailable::Draining,
        _ if search.excluded.count(engine.id) > 0 => Unavailable::Tried,
        EndpointHealth::LastResort(Problem::Unchecked) | EndpointHealth::Out(Problem::Withdrawn) => {
            Unavailable::Unknown
        }
        _ => Unavailable::Failing,
    }
}
