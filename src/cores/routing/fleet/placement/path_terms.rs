//! Chooses both legs together: a prefill engine is only as good as its best KV path for the request.

use super::{DecodeSearch, Placer, Scope};
use crate::cores::routing::fleet::paths::PathCost;
use crate::cores::routing::fleet::{Endpoint, Engine, EngineId, Exclusions, Pair, Verdict};
use crate::cores::routing::{Demand, Policy};

impl Placer<'_> {
    /// What the best path from a prefill engine costs the request beyond the usual, in microseconds.
    #[inline]
    pub(super) fn best_path_us(self, prefill: &Engine, demand: &Demand, excluded: &Exclusions) -> u64 {
        if !self.paths.may_cost_more(prefill.id) || self.has_free_path(prefill, demand, excluded) {
            return 0;
        }
        let search = DecodeSearch { demand, prefill: prefill.id, policy: Policy::Seam, excluded, scope: Scope::Any };
        let queued_tokens: u64 = prefill.endpoints.iter().map(Endpoint::queued_tokens).sum();
        let backlog_us = queued_tokens.saturating_mul(self.paths.suspected_token_us(prefill.id)).min(1 << 50);
        self.best_decode(search).map_or(0, |pick| pick.path_excess_us(demand) + backlog_us)
    }

    /// Whether a decode engine could take the request now, over a path that costs no more than usual.
    fn has_free_path(self, prefill: &Engine, demand: &Demand, excluded: &Exclusions) -> bool {
        let is_open =
            |rank: &Endpoint| rank.has_slot(self.now, excluded.admission) && rank.openings(excluded.admission) > 0;
        self.engines.partners(prefill, demand, 0).any(|decode| {
            self.paths.is_free((prefill.id, decode.id))
                && self.health.of_engine(self.now, decode) == Verdict::Usable
                && decode.endpoints.iter().any(is_open)
        })
    }

    /// Whether a gray pair has left one of the request's prefill engines without a good path that is open.
    pub(crate) fn has_cut_off_prefill(self, demand: &Demand, excluded: &Exclusions) -> bool {
        let mut senders = Vec::from_iter(self.paths.gray_pairs().map(|(prefill, _)| prefill));
        senders.dedup();
        let mut senders = senders.into_iter().filter_map(|id| self.engines.by_id(id));
        senders.any(|it| it.can_prefill(demand, 0) && !self.has_free_path(it, demand, excluded))
    }

    /// A pair of a prefill engine that has no clear one for the request, preferably the cause of that.
    pub(super) fn least_bad_pair(self, prefill: &Engine, demand: &Demand) -> Option<Pair> {
        let pairs = || self.engines.partners(prefill, demand, 0).map(|decode| (prefill.id, decode.id));
        if pairs().any(|pair| self.paths.is_clear(pair)) {
            return None;
        }
        pairs().max_by_key(|pair| (self.paths.is_gray(*pair), self.paths.is_troubled(*pair)))
    }

    /// What a strict request pays for transferring this many tokens over the pair, in microseconds.
    pub(crate) fn path_delay_us(self, (prefill, decode): Pair, tokens: u64) -> u64 {
        let Some(decode) = self.engines.by_id(decode) else { return 0 };
        let PathCost { token_us, penalty_us } = self.paths.cost(prefill, decode, true);
        tokens * token_us + penalty_us
    }

    /// Whether a tolerant request would take some of the last capacity behind a good path, while another path is gray.
    #[inline]
    pub(super) fn takes_headroom(self, prefill: EngineId, decode: &Engine) -> bool {
        !self.paths.is_all_clear()
            && self.paths.is_clear((prefill, decode.id))
            && decode.endpoints.iter().all(Endpoint::is_nearly_full)
            && self.paths.gray_pairs().any(|(from, _)| from == prefill)
    }
}
