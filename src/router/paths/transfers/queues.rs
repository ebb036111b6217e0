//! Compares the transfers in flight to a rank with the rank's count of waiting requests. This shows whether a leg is
//! waiting for its KV cache or for engine capacity. For an unstreamed response, it is the only way to follow the
//! transfer.

use super::inquiries::Question;
use super::polls::POLL_LAG_MS;
use super::transfer::{Owner, Reported, Signal, Transfer};
use super::{Context, TransferOutput, Transfers};
use crate::engines::{EndpointId, Engine};
use crate::paths::estimates::Estimates;

impl Transfers {
    /// Updates the transfers to one rank from its queue metrics. Returns the owners of the unstreamed transfers that
    /// have arrived.
    pub(super) fn read_queue(
        &mut self,
        cx: Context<'_>,
        estimates: &Estimates,
        engine: &Engine,
        id: EndpointId,
        pending: &mut [Transfer],
    ) -> Vec<Owner> {
        let Some(rank) = cx.engines.endpoint(id) else { return Vec::new() };
        let polled_at = engine.polled_at;
        let transfers = Vec::from_iter(pending.iter_mut().filter(|it| it.decode == id && it.ended_at().is_none()));
        let tells_fetching = rank.queued.is_some();
        let fetching = rank.fetching();
        let of_peers = rank.work().responses - rank.responses;

        // An unstreamed transfer is hidden if it would have arrived by now on a healthy path, but nothing shows whether
        // it has.
        let may_be_hidden = |it: &Transfer| it.signal == Signal::Polls && polled_at >= it.due();
        let hidden = Vec::from_iter(transfers.iter().filter(|it| may_be_hidden(it)).map(|it| (it.since, it.path)));
        // Count the fetching requests that only hidden transfers can account for.
        let unexplained = fetching.saturating_sub((transfers.len() - hidden.len()) as u32).saturating_sub(of_peers);
        let are_all_waiting = unexplained as usize >= hidden.len();
        // If all hidden transfers took the same path, it does not matter which one is still waiting, so the newest
        // stands in for it.
        let newest = hidden.iter().max_by_key(|(since, _)| *since);
        let stand_in = newest.filter(|(_, path)| unexplained > 0 && hidden.iter().all(|(_, other)| other == path));
        if tells_fetching && unexplained > 0 && !are_all_waiting && stand_in.is_none() {
            hidden.iter().for_each(|(_, path)| self.inquiries.add_sender(cx, estimates, *path, Question::Delay));
        }
        // Trust the rank's count of fetching requests only if it covers all late transfers. An engine that has stalled
        // repeats its last metrics, which lack the transfers that have begun since.
        let late = transfers.iter().filter(|it| it.late().is_some() && polled_at >= it.due()).count();
        // A rank that is inside a long step notices no KV cache, and says nothing about the path.
        let is_inside_step = rank.load.running > 0 && rank.quiet_since.is_some();
        let are_all_fetching = fetching as usize >= late.max(1) && !is_inside_step;
        let late_ones = transfers.iter().filter(|it| it.late().is_some()).map(|it| (it.since, it.path));
        let oldest_late = late_ones.min_by_key(|(since, _)| *since);

        let mut arrived = Vec::new();
        for transfer in transfers.into_iter().filter(|it| it.reported != Reported::Failed) {
            if rank.queued > Some(0) && transfer.late().is_none_or(|it| !it.is_confirmed) {
                self.withdraw(transfer);
                transfer.signal = Signal::EngineTimes;
            }
            let is_unstreamed = transfer.signal == Signal::Polls && tells_fetching;
            let mut is_overdue = transfer.late().is_some() && polled_at >= transfer.due();
            if is_unstreamed && fetching > 0 && may_be_hidden(transfer) {
                is_overdue |= are_all_waiting
                    || stand_in.is_some_and(|(since, _)| *since == transfer.since)
                    || transfer.response_ms.is_some_and(|ms| polled_at >= transfer.due().plus_ms(ms));
            }
            // Some engines do not report why requests wait. A waiting test must be fetching even so, because tests are
            // sent only when the engine has capacity.
            let may_be_fetching = are_all_fetching && (tells_fetching || transfer.is_test());
            // Legs on another path that is known to hang inflate the rank's fetching count, even after their clients
            // have left.
            let is_hidden = estimates.has_other_losing_path_to(transfer.path) && !estimates.is_losing(transfer.path);
            let is_fetching = may_be_fetching && (transfer.is_test() || !is_hidden);
            if is_overdue && is_fetching {
                // A transfer that lingers on another path delays this one, or is mistaken for it.
                let is_behind_other = oldest_late.is_some_and(|(_, path)| path != transfer.path);
                let late = transfer.late_at(cx.now, transfer.is_test() || !is_behind_other);
                self.report_late(transfer, late);
            }
            if is_fetching && (is_overdue || transfer.handshake.is_some()) && self.counts_reads(id) {
                self.outputs.push(TransferOutput::Waits(id, transfer.decode_choice));
            }
            let is_gone = fetching == 0 && polled_at.ms_since(transfer.since) >= transfer.expected_ms() + POLL_LAG_MS;
            // On a busy rank, the count of fetching requests may never reach zero. So also assume that this transfer
            // has arrived if other transfers explain the whole count. They could mask this fetch in one poll, but
            // hardly in every poll.
            let is_unseen =
                unexplained == 0 && of_peers == 0 && polled_at >= transfer.due().plus_ms(transfer.limit_ms());
            if is_unstreamed && (is_gone || is_unseen) {
                arrived.push(transfer.owner);
            }
        }
        arrived
    }
}
