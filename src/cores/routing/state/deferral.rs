//! Keeps the caches from thrashing: while the conversations in progress fill them, a new one waits for a bounded time.
//! `fleet/working_set.rs` measures that.

use super::{Deferral, NextAttempt, RequestState};
use crate::base::core::Mono;
use crate::cores::routing::fleet::{Admission, Pick};
use crate::cores::routing::{Fleet, Policy, Step};

/// A prompt with fewer uncached tokens evicts too little to be worth a wait.
const MIN_TOKENS: u64 = 512;

impl RequestState {
    /// The time until which the request may be deferred. That must not make it miss a limit, so it leaves half of each.
    pub(super) fn deferral_limit(&self) -> Mono {
        let until_deadline_ms = self.deadline.map_or(u64::MAX, |deadline| deadline.ms_since(self.arrived));
        self.arrived.plus_ms(self.rules.new_conversation_wait_ms.min(self.rules.wait_ms.min(until_deadline_ms) / 2))
    }

    /// The endpoint for a request whose cheapest is `best`: that one, another with spare cache, or `None` if the
    /// request is deferred.
    pub(super) fn admit_conversation<'a>(&self, fleet: &'a Fleet, best: Pick<'a>) -> Option<Pick<'a>> {
        let left_ms = self.deferral_limit().ms_since(fleet.now);
        if left_ms == 0 || !self.is_new_conversation(&best) {
            return Some(best);
        }
        // Earlier new conversations of about this size go first.
        let must_queue = self.deferral == Deferral::None
            && !fleet.queue.is_empty()
            && fleet.queue.has(self.lane_of(fleet, Some(NextAttempt::AGGREGATED), true));
        if !must_queue && best.admits_conversation(&self.demand) || !fleet.may_defer(&self.demand, self.class, &best) {
            return Some(best);
        }
        if must_queue {
            return None;
        }
        let other = fleet.placer().choose_with_spare_cache(&self.demand, &self.failed_decode);
        let other = other.filter(|other| !other.is_held)?;
        // An endpoint may have spare cache only because it is very slow. No request waits while one is idle, though.
        Some(if other.cost.total_us() <= best.cost.total_us().saturating_add(left_ms * 1_000) { other } else { best })
    }

    /// Whether this is the first attempt, in a pool, at a conversation that is new or has been evicted.
    fn is_new_conversation(&self, best: &Pick<'_>) -> bool {
        let tokens = best.uncached_tokens(&self.demand);
        (tokens >= MIN_TOKENS && (self.turn.is_first() || tokens > self.demand.tokens / 2))
            && (self.is_pooled && self.rules.policy == Policy::Seam && self.demand.previous_response.is_none())
            && (!self.was_admitted && self.failed_decode.admission != Admission::Spare)
    }

    pub(super) fn defer(&mut self, now: Mono, fleet: &mut Fleet) -> Step {
        if std::mem::replace(&mut self.deferral, Deferral::Waiting) == Deferral::None {
            fleet.count_deferral();
        }
        // What was evicted is no longer part of a working set.
        fleet.end_turn(&mut self.turn, false);
        self.wait(now, fleet, Some(NextAttempt::AGGREGATED))
    }
}
