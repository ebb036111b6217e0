//! The periodic upkeep of the component, and what it forgets when engines change.

use seam_types::core::Mono;

use super::estimates::PathCondition;
use super::part::Side;
use super::transfers::{Context, Reported};
use super::{Paths, SignOfLife};
use crate::engines::{EngineId, Engines};

impl Paths {
    /// Runs the periodic upkeep. `prs_limit` is the configured limit on a path's propagation risk score (PRS).
    pub fn refresh(&mut self, cx: Context<'_>, prs_limit: f64) {
        self.estimates.read_link_faults(cx.engines);
        self.estimates.read_siblings(cx.engines);
        self.transfers.refresh_groups(cx, &self.estimates);
        self.take_outputs(cx);
        if !self.transfers.is_timing() {
            return;
        }
        let seconds = cx.now.since(std::mem::replace(&mut self.refreshed_at, cx.now)).as_secs_f64();
        self.transfers.refresh(cx, &self.estimates, seconds);
        self.take_outputs(cx);
        self.remedies.repay(seconds, cx.gateways);
        self.remedies.classes.expire();
        self.exchange.expire(cx.now);
        if self.estimates.needs_judging(cx.now) {
            self.estimates.retain_paths(|path| cx.engines.has_path(path));
            self.judge(cx.now);
        }
        self.excuse_waiting_legs(cx);
        self.remedies.refresh_risks(cx.engines, &self.estimates, prs_limit);
    }

    /// Keeps a rank from counting as silent just because one of its legs is waiting on a bad path. The rank is excused
    /// if it has completed a later transfer, or if the fault is known to lie elsewhere or in its link. This also covers
    /// transfers that are not late yet, because the rank's silence timeout may expire first.
    fn excuse_waiting_legs(&mut self, cx: Context<'_>) {
        for transfer in self.transfers.all_in_flight() {
            if transfer.reported == Reported::Nothing && !self.estimates.is_late(transfer.path) {
                continue;
            }
            let gray = self.estimates.worst(transfer.path).filter(|it| it.condition == PathCondition::Gray);
            // A decode engine that hangs also looks like a link that loses transfers. A prefill leg that is still sending
            // shows that the KV cache has not arrived, so the decode engine cannot have responded.
            let sender = cx.engines.by_id(transfer.prefill.engine);
            let is_sending = sender.is_some_and(|it| it.status.pairing.connector.protocol().prefill_awaits_transfer);
            let awaits_link = gray.is_some_and(|it| is_sending || !it.suspect.harm.is_losing);
            for (side, rank, choice) in [
                (Side::Prefill, transfer.prefill, transfer.prefill_choice),
                (Side::Decode, transfer.decode, transfer.decode_choice),
            ] {
                let is_elsewhere =
                    gray.is_some_and(|it| it.part.side() != Some(side)) || side == Side::Decode && awaits_link;
                if is_elsewhere || transfer.is_blocked() || self.transfers.has_overtaken(rank, transfer) {
                    self.signs_of_life.push(SignOfLife::Waits(rank, choice));
                }
            }
        }
    }

    /// Records that an engine has restarted. Its ranks have to reconnect, and its gray parts stay gray.
    pub fn record_restart(&mut self, id: EngineId) {
        self.transfers.record_restart(&self.estimates, id);
    }

    /// Forgets an engine that `engines` no longer has.
    pub fn forget(&mut self, now: Mono, id: EngineId, engines: &Engines) {
        self.transfers.forget(id, engines);
        self.estimates.forget(id);
        self.remedies.forget(id, engines);
        self.judge(now);
    }
}
