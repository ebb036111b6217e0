//! Computes the KV path terms of a placement's cost. A prefill engine's cost includes the cost of its best path for the
//! request, so its choice takes both legs into account.

use seam_cores::policy::limits::Limits;

use super::Placer;
use super::exclusions::Exclusions;
use crate::engines::{Endpoint, EndpointId, Engine, MAX_QUEUE_US, Purpose};
use crate::health::EndpointHealth;
use crate::paths::{Needs, Path, PathCondition, Penalty, Side};
use crate::request::RequestProfile;

/// A prefill engine is judged by a sample of its paths: to this many decode engines in its own rack, and to this many
/// across the fleet. The work per request therefore grows with the number of engines, rather than of pairs.
const EXAMPLES: usize = 4;

/// The decode engines that could take a request now, sorted by their penalty as receivers and then by rack.
pub(super) struct Receivers<'a> {
    engines: Vec<(u64, &'a Engine)>,
    demand: &'a RequestProfile,
    needs: Needs,
}

impl<'a> Placer<'a> {
    pub(super) fn receivers(self, demand: &'a RequestProfile, excluded: &Exclusions) -> Receivers<'a> {
        let needs = excluded.needs();
        let has_opening =
            |rank: &Endpoint| rank.has_slot(self.now, excluded.admission) && rank.openings(excluded.admission) > 0;
        let is_open = |it: &Engine| {
            self.health.of_engine(self.now, it) == EndpointHealth::Usable && it.endpoints.iter().any(has_opening)
        };
        let own_us = |it: &Engine| self.paths.penalty_of_end(Side::Decode, it.end(None), needs).total_us(demand.tokens);
        let mut engines =
            Vec::from_iter(self.engines.iter().filter(|it| it.can_decode(demand)).map(|it| (own_us(it), it)));
        if engines.iter().any(|(_, it)| is_open(it)) {
            engines.retain(|(_, it)| is_open(it));
        }
        engines.sort_by_key(|&(us, it)| (us, &it.status.rack));
        Receivers { engines, demand, needs }
    }

    fn best_path(self, prefill: &Engine, receivers: &Receivers<'_>) -> (Penalty, PathCondition) {
        let &Receivers { ref engines, demand, needs } = receivers;
        let partners = |first, stride| {
            engines
                .iter()
                .skip(first)
                .step_by(stride)
                .filter(|(_, it)| prefill.pairs_with(it, demand, 0))
                .take(EXAMPLES)
        };
        let in_rack = engines.partition_point(|&(us, it)| (us, &it.status.rack) < (0, &prefill.status.rack));
        let from = prefill.end(None);
        let mut best = None::<(Penalty, PathCondition)>;
        for (_, decode) in partners(in_rack, 1).chain(partners(0, engines.len().div_ceil(EXAMPLES).max(1))) {
            let assessment = self.paths.assess_as_example(decode.path_from(from, None), needs);
            let new = (assessment.penalty, assessment.condition);
            if new.0 == Penalty::default() {
                return new;
            }
            best = best.into_iter().chain([new]).min_by_key(|(penalty, _)| penalty.total_us(demand.tokens));
        }
        best.unwrap_or((Penalty::default(), PathCondition::Clear))
    }

    /// The request's penalty for the best path from a prefill engine, in microseconds.
    pub(super) fn best_path_us(self, prefill: &Engine, receivers: &Receivers<'_>) -> u64 {
        let (penalty, _) = self.best_path(prefill, receivers);
        prefill.endpoints.iter().map(|rank| rank.path_us(penalty, receivers.demand)).min().unwrap_or(0)
    }

    /// Whether some prefill engine for this request has only gray paths to the decode engines that have capacity.
    pub(crate) fn has_cut_off_prefill(self, demand: &'a RequestProfile, excluded: &Exclusions) -> bool {
        let receivers = Receivers { needs: Limits::TIGHTEST.into(), ..self.receivers(demand, excluded) };
        let mut senders = self.engines.iter().filter(|it| it.can_prefill(demand, 0));
        senders.any(|it| matches!(self.best_path(it, &receivers), (_, PathCondition::Gray)))
    }

    /// The path from a prefill rank to any rank of a decode engine; `None` while all paths are clear.
    #[inline]
    pub(super) fn path_between(self, prefill: EndpointId, decode: &Engine) -> Option<Path> {
        if self.paths.is_all_clear() {
            return None;
        }
        Some(decode.path_from(self.engines.by_id(prefill.engine)?.end(Some(prefill.rank)), None))
    }

    pub(super) fn state_between(self, prefill: EndpointId, decode: &Engine) -> PathCondition {
        self.path_between(prefill, decode).map_or(PathCondition::Clear, |path| self.paths.condition(path))
    }

    #[inline]
    pub(super) fn penalty_between(self, prefill: EndpointId, decode: &Engine, needs: Needs) -> Penalty {
        match self.path_between(prefill, decode) {
            Some(path) => self.paths.assess(path, needs).penalty,
            None => Penalty {
                token_us: self.paths.distance_cost_us((prefill.engine, decode.id), needs.limits),
                fixed_us: 0,
            },
        }
    }

    /// The extra cost of using this particular rank, in microseconds. It covers the rank's own NIC and its handshake,
    /// and is added to the cost of the path to or from the rank's engine.
    pub(super) fn rank_path_us(
        self,
        purpose: Purpose,
        demand: &RequestProfile,
        needs: Needs,
        (id, rank): (EndpointId, &Endpoint),
    ) -> u64 {
        let Some(engine) = self.engines.by_id(id.engine) else { return 0 };
        let handshake_us = if needs.limits.is_strict() { engine.handshake_us } else { 0 };
        let end = engine.end(Some(id.rank));
        let (path, wait_us) = match purpose {
            Purpose::Aggregated => return 0,
            Purpose::Prefill => {
                let queued_us = rank.queued_tokens().saturating_mul(self.paths.queued_token_us(end)).min(MAX_QUEUE_US);
                (None, queued_us + if handshake_us == 0 || self.paths.has_sent_kv(id) { 0 } else { handshake_us })
            }
            Purpose::Decode { .. } if handshake_us == 0 && !end.has_siblings => return 0,
            Purpose::Decode { prefill } => {
                let Some(path) = self.engines.path(prefill, id) else { return 0 };
                (
                    Some(path),
                    if handshake_us == 0 || self.paths.is_connected(self.now, path) { 0 } else { handshake_us },
                )
            }
        };
        // Add the penalty of the rank's NIC only if the engine has several ranks. With a single rank, the engine's path
        // penalty already includes it.
        if end.has_siblings {
            wait_us + rank.path_us(self.paths.penalty_of_rank(end, path, needs), demand)
        } else {
            wait_us
        }
    }

    /// What a class pays for transferring this many tokens over the path, in microseconds.
    pub(crate) fn path_delay_us(self, path: Path, needs: Needs, tokens: u64) -> u64 {
        let usual_us = self.engines.by_id(path.to.engine).map_or(0, Engine::usual_transfer_us);
        tokens * usual_us + self.paths.assess(path, needs).penalty.total_us(tokens)
    }

    /// Whether a request that could tolerate a gray path would instead use a healthy path to a decode engine that is
    /// nearly full. Strict requests need that remaining capacity.
    #[inline]
    pub(super) fn takes_headroom(self, prefill: EndpointId, decode: &Engine, limits: Limits) -> bool {
        !self.paths.is_all_clear()
            && !limits.is_strict()
            && decode.endpoints.iter().all(Endpoint::is_nearly_full)
            && self.state_between(prefill, decode) != PathCondition::Gray
            && self.paths.tolerates_any(limits)
    }
}

impl Endpoint {
    /// Applies a penalty to the tokens that this rank has not cached, and returns microseconds. This also works for a
    /// prefill rank, because a decode rank has probably cached the same prefix.
    fn path_us(&self, penalty: Penalty, demand: &RequestProfile) -> u64 {
        if penalty.token_us == 0 {
            penalty.fixed_us
        } else {
            penalty.total_us(demand.tokens - self.hits(demand).tokens)
        }
    }
}
