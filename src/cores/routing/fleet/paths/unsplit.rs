//! What it costs to avoid a gray path by computing a prompt on a decode engine, and whether the budget allows that.

use super::baseline::HANGS_AFTER_MS;
use crate::cores::routing::Demand;
use crate::cores::routing::cost::UNNOTICED_TOKENS;
use crate::cores::routing::fleet::{Dispatcher, EndpointId, Engine, EngineRole, Fleet, Pick};

/// The harm that an unsplit prompt does to running streams.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stall {
    model: u64,
    /// The time that all streams together lose, the request's own included, in microseconds.
    pub(crate) total_us: u64,
    /// The mean time that a stream of the model loses, in seconds.
    mean_s: f64,
}

impl Fleet {
    pub(crate) fn stall_of(&self, demand: &Demand, pick: &Pick<'_>) -> Stall {
        let (model, own_us) = (pick.engine.model_key(), pick.cost.stall_us());
        // An aggregated engine computes prompts anyway.
        if pick.is_aggregated_only() {
            return Stall { model, total_us: own_us, mean_s: 0.0 };
        }
        let (tokens, pace_us) = (pick.uncached_tokens(demand), pick.endpoint.pace.own_us);
        let stalled = self.stalled_streams(pick.engine, pick.endpoint);
        let is_peer = |it: &&Engine| it.role() != EngineRole::Prefill && it.base_model() == pick.engine.base_model();
        let ranks = self.engines.iter().filter(is_peer).flat_map(|engine| &engine.endpoints);
        let streams: u64 = ranks.map(|rank| u64::from(rank.batch_size())).sum();
        let total_us = (tokens.saturating_sub(UNNOTICED_TOKENS) * pace_us).saturating_mul(stalled + 1).min(1 << 50);
        let mean_s = (tokens * pace_us) as f64 / 1e6 * stalled as f64 / streams.max(1) as f64;
        Stall { model, total_us: total_us.max(own_us), mean_s }
    }

    /// Whether a prompt may cause this stall instead of being transferred between these ranks. Beyond the budget it may
    /// only if the transfer would cost more than the stall.
    pub(crate) fn may_stall(&self, stall: Stall, ends: (EndpointId, EndpointId), tokens: u64) -> bool {
        stall.mean_s == 0.0 || self.paths.budget(stall.model).allows_stall() || self.is_worse_than(stall, ends, tokens)
    }

    fn is_worse_than(&self, stall: Stall, (prefill, decode): (EndpointId, EndpointId), tokens: u64) -> bool {
        let pair = (prefill.engine, decode.engine);
        let Some(trouble) = self.paths.culprit(pair).and_then(|culprit| self.paths.trouble(culprit)) else {
            return self.paths.link_fault(pair).is_some_and(|fault| fault.is_severe);
        };
        // The fault may be that of a sibling's NIC.
        let has_fault = |id: EndpointId| {
            self.engines.by_id(id.engine).is_some_and(|engine| engine.endpoints.len() == 1)
                || self.engines.endpoint(id).is_some_and(|rank| rank.late_transfers > 0)
        };
        if !self.paths.is_avoided_for_gray(pair) || !has_fault(prefill) || !has_fault(decode) {
            return false;
        }
        // After a failed transfer, the decode engine would compute the prompt anyway.
        let delay_us = tokens.saturating_mul(trouble.fault.token_us());
        trouble.fault.is_total() || delay_us > stall.total_us.min(HANGS_AFTER_MS * 1_000)
    }
}

impl Dispatcher<'_> {
    pub(crate) fn charge_stall(&mut self, stall: Stall) {
        let budget = self.fleet.paths.budgets.entry(stall.model).or_default();
        // What exceeds the budget is the fault's own cost, and must not outlast it as a debt.
        if budget.allows_stall() {
            budget.charge_stall(stall.mean_s);
        }
    }
}
