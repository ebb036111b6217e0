//! Counts a request toward the minimum share of its class, and lets it use that share. `queue/shares.rs` has the rule.

use super::RequestState;
use crate::engines::Admission;
use crate::fleet::Fleet;
use crate::lifecycle::dispatcher::Dispatcher;
use crate::queue::{LaneId, ShareClaim};
use crate::rules::QueueMode;

impl RequestState {
    /// The request's claim on its class's share. `None` if no engine is known for the request.
    pub(super) fn share_claim(&self, fleet: &Fleet) -> Option<ShareClaim> {
        if self.demand.route.only_tokenizes() {
            return None;
        }
        let pool = fleet.engines.pool_of(&self.demand)?;
        Some(ShareClaim { pool, urgency: self.class.urgency, share: self.class.share, leaves: self.class.leaves })
    }

    /// Decides how much capacity the next attempt must leave free. `lane` is the request's lane, or `None` if the queue
    /// is empty.
    pub(super) fn claim_share(&mut self, fleet: &Fleet, lane: Option<LaneId>, claim: Option<ShareClaim>) {
        let Some(claim) = claim.filter(|claim| claim.leaves > 0.0) else { return };
        let is_owed = match lane {
            Some(lane) => fleet.queue.is_owed(lane, Some(claim)),
            None => fleet.queue.shares.is_owed(claim, 0),
        };
        self.place.leaves = if is_owed { fleet.queue.shares.unused_reserve(claim) } else { claim.leaves };
        if self.excluded.decode.admission != Admission::Granted {
            self.excluded.decode.admission = match self.rules.queue {
                _ if self.place.leaves > 0.0 => Admission::BelowReserve,
                QueueMode::Gateway => Admission::Normal,
                QueueMode::Engine => Admission::InEngine,
            };
            self.excluded.prefill.admission = self.excluded.decode.admission;
        }
    }

    pub(super) fn count_in_share(&mut self, fleet: &mut Dispatcher<'_>) {
        if self.place.counted_since.is_none()
            && let Some(claim) = self.share_claim(fleet)
        {
            fleet.queue_mut().record_start(claim);
            self.place.counted_since = Some((claim, fleet.now));
        }
    }

    /// Stops counting the request toward its class's share. Calling it again has no effect.
    pub(super) fn release_share(&mut self, fleet: &mut Dispatcher<'_>) {
        if let Some((claim, started_at)) = self.place.counted_since.take() {
            let now = fleet.now;
            fleet.queue_mut().shares.end(now, claim, started_at);
        }
    }
}
