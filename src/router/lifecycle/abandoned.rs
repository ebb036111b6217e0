//! Decode legs that no request waits for any more, and that the gateway keeps open while their KV caches are in flight.
//! Each still counts as load, and its transfer is still timed.

use super::abandoned_leg::{AbandonedLeg, LegEnd};
use super::dispatcher::Dispatcher;
use crate::fleet::Fleet;
use crate::paths::{Ending, Owner};

/// An engine's metrics show a leg within this many milliseconds.
const SHOWS_WITHIN_MS: u64 = 1_000;
/// The maximum number of abandoned decode legs that stay open for one prefill rank, with connectors whose prefill leg
/// waits for the KV transfer. The limit is needed because such legs delay the rank's other transfers.
const MAX_ON_PREFILL_RANK: usize = 16;

impl Dispatcher<'_> {
    /// Starts counting a leg as load independently of its request. The request still releases its own reservation for
    /// the response.
    pub(crate) fn abandon_leg(&mut self, request: u64, id: u64, leg: AbandonedLeg) {
        if let Some(rank) = self.fleet.engines.endpoint_mut(leg.decode.endpoint) {
            rank.responses += 1;
        }
        self.fleet.paths.abandon_transfer(request, id);
        self.fleet.abandoned.insert(id, leg);
    }

    pub(crate) fn end_abandoned_leg(&mut self, id: u64, end: LegEnd) {
        let Some(AbandonedLeg { prefill, decode, is_prefilling, .. }) = self.fleet.abandoned.remove(&id) else {
            return;
        };
        let ending = if end == LegEnd::Arrived { Ending::Arrived } else { Ending::Cancelled };
        self.fleet.update_paths(|paths, cx| paths.end_transfer(cx, Owner::Abandoned(id), ending));
        if let Some(rank) = self.fleet.engines.endpoint_mut(decode.endpoint) {
            rank.responses = rank.responses.saturating_sub(1);
            rank.record_ended(1);
        }
        self.release_prompt(&prefill);
        if is_prefilling && end == LegEnd::Cut {
            self.hold_cancelled_slot(&prefill, &decode);
        }
    }
}

impl Fleet {
    /// Decides whether to close an abandoned leg before its response has begun. Returns `None` to keep the leg open.
    #[must_use]
    pub fn early_end_of_leg(&self, id: u64) -> Option<LegEnd> {
        let Some(leg) = self.abandoned.get(&id) else { return Some(LegEnd::Over) };
        let engine = self.engines.by_id(leg.decode.endpoint.engine);
        let Some(engine) = engine.filter(|it| it.contact.process == leg.decode.engine.process || it.status.is_balancer)
        else {
            return Some(LegEnd::Over);
        };
        if leg.prefill.engine.pairing.connector.protocol().prefill_awaits_transfer {
            if !leg.is_prefilling {
                return Some(LegEnd::Over);
            }
            let mut older = self.abandoned.range(..id).filter(|(_, it)| it.prefill.endpoint == leg.prefill.endpoint);
            return older.nth(MAX_ON_PREFILL_RANK - 1).map(|_| LegEnd::Cut);
        }
        // An unstreamed response shows no first token, so use the engine's metrics to tell when the KV cache has
        // arrived. Otherwise the leg would stay open until the whole response had been generated. Trust the metrics
        // only if a rank is generating, because a rank that is not may be repeating old values.
        let mut ranks = engine.ranks().filter(|(id, _)| *id == leg.decode.endpoint || leg.decode.rank.is_none());
        let has_arrived = !leg.is_streamed
            && engine.metrics_at.ms_since(leg.sent_at) >= SHOWS_WITHIN_MS
            && ranks.clone().any(|(_, rank)| rank.quiet_since.is_none())
            && ranks.all(|(_, rank)| rank.load.is_read && rank.fetching() == 0);
        if has_arrived { Some(LegEnd::Over) } else { None }
    }
}
