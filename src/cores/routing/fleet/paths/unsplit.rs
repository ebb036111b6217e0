//! What it costs to avoid a gray path by computing a prompt on a decode engine, and whether the budget allows that.

use super::Pair;
use super::baseline::HANGS_AFTER_MS;
use super::record::DOUBT_HOLDS_MS;
use crate::cores::routing::Demand;
use crate::cores::routing::cost::UNNOTICED_TOKENS;
use crate::cores::routing::fleet::{Dispatcher, EndpointId, Engine, EngineRole, Fleet, Pick};

/// The harm that an unsplit prompt does to running streams.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StallCost {
    model: u64,
    /// The time that all streams together lose, the request's own included, in microseconds.
    pub(crate) total_us: u64,
    /// The mean time that a stream of the model loses, in seconds.
    mean_s: f64,
}

impl Fleet {
    pub(crate) fn stall_of(&self, demand: &Demand, pick: &Pick<'_>) -> StallCost {
        let (model, own_us) = (pick.engine.model_key(), pick.cost.stall_us());
        // An aggregated engine computes prompts anyway.
        if pick.is_aggregated_only() {
            return StallCost { model, total_us: own_us, mean_s: 0.0 };
        }
        // A decode rank has timed few prompts, so it is never taken for faster than the others.
        let pace_us = pick.endpoint.pace.own_us.max(pick.endpoint.pace.usual_us);
        let tokens = pick.uncached_tokens(demand);
        let stalled = self.stalled_streams(pick.engine, pick.endpoint);
        let is_peer = |it: &&Engine| it.role() != EngineRole::Prefill && it.base_model() == pick.engine.base_model();
        let ranks = self.engines.iter().filter(is_peer).flat_map(|engine| &engine.endpoints);
        let streams: u64 = ranks.map(|rank| u64::from(rank.batch_size())).sum();
        let total_us = (tokens.saturating_sub(UNNOTICED_TOKENS) * pace_us).saturating_mul(stalled + 1).min(1 << 50);
        let mean_s = (tokens * pace_us) as f64 / 1e6 * stalled as f64 / streams.max(1) as f64;
        StallCost { model, total_us: total_us.max(own_us), mean_s }
    }

    /// Whether a prompt may cause this stall instead of being transferred between these ranks. Beyond the budget it may
    /// only if the transfer would cost more than the stall.
    pub(crate) fn may_stall(&self, stall: StallCost, ends: (EndpointId, EndpointId), tokens: u64) -> bool {
        let pair = (ends.0.engine, ends.1.engine);
        let is_affordable = stall.mean_s == 0.0 || self.paths.budget(stall.model).allows_stall();
        let passed_at = self.paths.records.get(&pair).and_then(|record| record.siblings_passed_at);
        if self.paths.is_troubled(pair) && passed_at.is_some_and(|at| self.now.ms_since(at) < DOUBT_HOLDS_MS) {
            // Only some ranks have the fault, so a transfer between others needs no remedy.
            let is_suspect = |id| self.engines.endpoint(id).is_some_and(|rank| rank.late_transfers > 0);
            return is_affordable && (is_suspect(ends.0) || is_suspect(ends.1));
        }
        is_affordable || self.is_worse_than(stall, pair, tokens)
    }

    fn is_worse_than(&self, stall: StallCost, pair: Pair, tokens: u64) -> bool {
        let Some(trouble) = self.paths.culprit(pair).and_then(|culprit| self.paths.trouble(culprit)) else {
            return self.paths.link_fault(pair).is_some_and(|fault| fault.is_severe);
        };
        let has_fault_on_most_ranks = |id| {
            let ranks = self.engines.by_id(id).map_or(&[][..], |engine| &engine.endpoints);
            ranks.len() == 1 || 2 * ranks.iter().filter(|rank| rank.late_transfers > 0).count() > ranks.len()
        };
        if !self.paths.is_avoided_for_gray(pair) || ![pair.0, pair.1].into_iter().all(has_fault_on_most_ranks) {
            return false;
        }
        // After a failed transfer, the decode engine would compute the prompt anyway.
        let delay_us = tokens.saturating_mul(trouble.fault.token_us());
        trouble.fault.is_total() || delay_us > stall.total_us.min(HANGS_AFTER_MS * 1_000)
    }
}

impl Dispatcher<'_> {
    pub(crate) fn charge_stall(&mut self, stall: StallCost) {
        let budget = self.fleet.paths.budgets.entry(stall.model).or_default();
        // What exceeds the budget is the fault's own cost, and must not outlast it as a debt.
        if budget.allows_stall() {
            budget.charge_stall(stall.mean_s);
        }
    }
}
