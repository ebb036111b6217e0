//! Decode legs that no request waits for any more, and that the gateway keeps open while their KV caches are in flight.
//! Each still counts as load, and its transfer is still timed.

use serde::{Deserialize, Serialize};

use super::{Dispatcher, Fleet, Owner, Target};
use crate::base::core::Mono;

/// An engine's metrics show a leg within this many milliseconds.
const SHOWS_WITHIN_MS: u64 = 1_000;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct AbandonedLeg {
    pub(crate) prefill: Target,
    pub(crate) decode: Target,
    pub(crate) sent_at: Mono,
    pub(crate) is_streamed: bool,
    /// Its prefill leg runs beside it, and had not ended when it was abandoned.
    pub(crate) is_prefilling: bool,
}

/// How an abandoned leg has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LegEnd {
    /// Its response has begun.
    Arrived,
    /// It has failed, or its KV cache is known not to be in flight.
    Over,
    /// The gateway has closed it at a limit, so its KV cache may still be in flight.
    Cut,
}

impl Dispatcher<'_> {
    /// Counts a request's leg by itself from now on. The request still releases its own reservation of the response.
    pub(crate) fn abandon_leg(&mut self, request: u64, id: u64, leg: AbandonedLeg) {
        if let Some(rank) = self.fleet.engines.endpoint_mut(leg.decode.endpoint) {
            rank.responses += 1;
        }
        self.fleet.paths.change_owner(Owner::Request(request), Owner::Abandoned(id));
        self.fleet.abandoned.insert(id, leg);
    }

    pub(crate) fn end_abandoned_leg(&mut self, id: u64, end: LegEnd) {
        let Some(AbandonedLeg { prefill, decode, is_prefilling, .. }) = self.fleet.abandoned.remove(&id) else {
            return;
        };
        self.fleet.end_transfer(Owner::Abandoned(id), end == LegEnd::Arrived);
        if let Some(rank) = self.fleet.engines.endpoint_mut(decode.endpoint) {
            rank.responses = rank.responses.saturating_sub(1);
        }
        self.release_prompt(&prefill);
        if is_prefilling && end == LegEnd::Cut {
            self.hold_cancelled_slot(&prefill, &decode);
        }
    }
}

impl Fleet {
    /// Whether an abandoned leg can be closed although its response has not begun. An unstreamed response hides its
    /// first token, and would otherwise be generated in full.
    #[must_use]
    pub fn may_close_leg(&self, id: u64) -> bool {
        let Some(leg) = self.abandoned.get(&id) else { return true };
        let Some(engine) = self.engines.by_id(leg.decode.endpoint.engine) else { return true };
        if leg.is_streamed || engine.polled_at.ms_since(leg.sent_at) < SHOWS_WITHIN_MS {
            return false;
        }
        let mut ranks = engine.ranks().filter(|(id, _)| *id == leg.decode.endpoint || leg.decode.rank.is_none());
        let has_arrived = !leg.is_prefilling && !self.paths.is_in_flight(Owner::Abandoned(id));
        has_arrived || ranks.all(|(_, rank)| rank.load.is_read && rank.fetching() == 0)
    }
}
