//! Counts a request toward the minimum share of its class, and lets it use that share. `queue/shares.rs` has the rule.

use super::RequestState;
use crate::cores::routing::engines::{Admission, Engine};
use crate::cores::routing::fleet::Fleet;
use crate::cores::routing::lifecycle::dispatcher::Dispatcher;
use crate::cores::routing::queue::{LaneId, ShareClaim};
use crate::cores::routing::rules::QueueMode;

impl RequestState {
    /// The request's claim on its class's share. `None` if the operator has set no reserves, or no engine is known for
    /// the request.
    pub(super) fn share_claim(&self, fleet: &Fleet) -> Option<ShareClaim> {
        let share = self.terms.share?;
        if self.demand.route.only_tokenizes() {
            return None;
        }
        let pool = fleet.engines.iter().find(|engine| engine.serves(&self.demand)).map(Engine::model_key)?;
        Some(ShareClaim { pool, urgency: self.class.urgency, share, leaves: self.class.leaves })
    }

    /// Decides how much capacity the next attempt must leave free. `lane` is the request's lane, or `None` if the queue
    /// is empty.
    pub(super) fn claim_share(&mut self, fleet: &Fleet, lane: Option<LaneId>, claim: Option<ShareClaim>) {
        let Some(claim) = claim.filter(|claim| claim.leaves > 0.0) else { return };
        let is_owed = match lane {
            Some(lane) => fleet.queue.is_owed(lane, Some(claim)),
            None => fleet.queue.shares.is_owed(claim, 0),
        };
        self.leaves = if is_owed { fleet.queue.shares.unused_reserve(claim) } else { claim.leaves };
        if self.failed_decode.admission != Admission::Granted {
            self.failed_decode.admission = match self.rules.queue {
                _ if self.leaves > 0.0 => Admission::BelowReserve,
                QueueMode::Gateway => Admission::Normal,
                QueueMode::Engine => Admission::InEngine,
            };
            self.failed_prefill.admission = self.failed_decode.admission;
        }
    }

    pub(super) fn count_in_share(&mut self, fleet: &mut Dispatcher<'_>) {
        if self.counted_as.is_none()
            && let Some(claim) = self.share_claim(fleet)
        {
            fleet.queue_mut().record_start(claim);
            self.counted_as = Some(claim);
        }
    }

    /// Stops counting the request toward its class's share. Calling it again has no effect.
    pub(super) fn release_share(&mut self, fleet: &mut Dispatcher<'_>) {
        if let Some(claim) = self.counted_as.take() {
            fleet.queue_mut().shares.end(claim);
        }
    }
}
