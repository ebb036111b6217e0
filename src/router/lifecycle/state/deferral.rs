//! Defers a cold prompt for a bounded time while it would evict young tokens. `cache/protection.rs` defines and tracks
//! both.

use seam_types::core::Mono;

use super::{Deferral, NextAttempt, RequestState};
use crate::fleet::Fleet;
use crate::placement::Pick;
use crate::rules::Policy;

impl RequestState {
    /// The time until which the request may be deferred. Deferral uses at most half of the request's wait limit and
    /// half of the time to its deadline, so that it does not cause a timeout. Within those limits, it lasts only as long
    /// as the recomputation of evicted prompts justifies.
    pub(super) fn deferral_limit(&self, fleet: &Fleet) -> Mono {
        let until_deadline_ms = self.deadline.map_or(u64::MAX, |deadline| deadline.ms_since(self.arrived));
        let allowed_ms = self.rules.new_conversation_wait_ms.min(self.wait_ms().min(until_deadline_ms) / 2);
        let justified_ms = fleet.engines.justified_wait_ms(&self.demand, 1 + fleet.other_gateways.len());
        self.arrived.plus_ms(allowed_ms.min(justified_ms))
    }

    /// The time at which a deferred request checks again whether its prompt is still cold. The interval doubles each
    /// time.
    pub(super) fn next_look(&self, fleet: &Fleet) -> Mono {
        let seconds = (fleet.now.ms_since(self.arrived) / 1_000 + 1).next_power_of_two();
        self.deferral_limit(fleet).min(self.arrived.plus_ms(1_000 * seconds))
    }

    /// Applies cache protection to `best`, the request's cheapest endpoint. Returns `best`, another endpoint with
    /// enough cache space, or `None` if the request is deferred.
    pub(super) fn find_room<'a>(&self, fleet: &'a Fleet, best: Pick<'a>) -> Option<Pick<'a>> {
        let demand = &self.demand;
        let may_wait =
            (self.place.deferral != Deferral::Over && !self.place.was_admitted && demand.previous_response.is_none())
                && (best.policy == Policy::Seam && (self.is_pooled || best.is_prefill()))
                && !fleet.queue.is_closed;
        // Earlier cold prompts of about this size go first.
        let must_queue = !fleet.queue.is_empty()
            && fleet
                .queue
                .has_other_head(self.lane_of(fleet, NextAttempt::split_if(best.is_prefill()), true), self.place.ticket);
        if !may_wait
            || !must_queue && best.endpoint.has_room(demand, self.class.urgency)
            || !fleet.protection.is_cold(demand, &best)
        {
            return Some(best);
        }
        let left_ms = self.deferral_limit(fleet).ms_since(fleet.now);
        if left_ms == 0 {
            return Some(best);
        }
        let mut excluded = self.excluded.decode.clone();
        excluded.needs_room_for = Some(self.class.urgency);
        let other = match best.is_prefill() {
            _ if must_queue => None,
            true => fleet.placer().choose_prefill(demand, Policy::Seam, &excluded),
            false => fleet.placer().choose_aggregated(demand, Policy::Seam, &excluded),
        };
        let other = other.filter(|other| !other.is_held)?;
        // Use `best` at once if `other` costs more than `best` plus the rest of the deferral. `other` may have cache
        // space only because it is very slow. Deferring is not an option here, because no request should wait while an
        // endpoint is idle.
        Some(if other.cost.total_us() <= best.cost.total_us().saturating_add(left_ms * 1_000) { other } else { best })
    }
}
