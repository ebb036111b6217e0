//! What it costs to avoid a gray path by computing a prompt on a decode engine, and whether the budget allows that.

use super::Placer;
use super::cost::UNNOTICED_TOKENS;
use super::pick::Pick;
use crate::engines::{EndpointId, Engine, EngineRole};
use crate::request::RequestProfile;

/// The harm that an unsplit prompt does to running streams.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StallCost {
    pub(crate) model: u64,
    /// The time that all streams together lose, the request's own included, in microseconds.
    pub(crate) total_us: u64,
    /// The mean time that a stream of the model loses, in seconds.
    pub(crate) mean_s: f64,
}

impl Placer<'_> {
    pub(crate) fn stall_of(self, demand: &RequestProfile, pick: &Pick<'_>) -> StallCost {
        let model = pick.engine.model_key();
        let own_us = pick.cost.stall_us();
        // An aggregated engine computes prompts anyway.
        if pick.is_aggregated_only() {
            return StallCost { model, total_us: own_us, mean_s: 0.0 };
        }
        // A decode rank has few prefill samples, so never assume that it is faster than the median.
        let pace_us = pick.endpoint.pace.own_us.max(pick.endpoint.pace.usual_us);
        let tokens = pick.uncached_tokens(demand);
        let stalled = self.engines.stalled_streams(pick.engine, pick.endpoint);
        let is_peer = |it: &&Engine| it.role() != EngineRole::Prefill && it.base_model() == pick.engine.base_model();
        let ranks = self.engines.iter().filter(is_peer).flat_map(|engine| &engine.endpoints);
        let streams: u64 = ranks.map(|rank| u64::from(rank.batch_size())).sum();
        let total_us = (tokens.saturating_sub(UNNOTICED_TOKENS) * pace_us).saturating_mul(stalled + 1).min(1 << 50);
        let mean_s = (tokens * pace_us) as f64 / 1e6 * stalled as f64 / streams.max(1) as f64;
        StallCost { model, total_us: total_us.max(own_us), mean_s }
    }

    /// Whether a prompt may cause this stall instead of being transferred between these ranks. Once the stall budget is
    /// used up, this is allowed only if the transfer would cost more than the stall.
    pub(crate) fn may_stall(self, stall: StallCost, ends: (EndpointId, EndpointId), tokens: u64) -> bool {
        let is_affordable = stall.mean_s == 0.0 || self.paths.allows_stall(stall.model);
        is_affordable
            || self
                .engines
                .path(ends.0, ends.1)
                .is_some_and(|path| self.paths.inspect(path).is_worse_than(tokens, stall.total_us))
    }
}
