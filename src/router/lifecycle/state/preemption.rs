//! Sends a request to a full engine that would preempt a less urgent one for it.

use super::RequestState;
use crate::engines::EnginePriority;
use crate::fleet::Fleet;
use crate::placement::{Exclusions, Pick};
use crate::request::Route;

impl RequestState {
    /// The best endpoint for an aggregated attempt. Any endpoint with free capacity is preferred to preemption, because
    /// preempted work has to be recomputed.
    pub(super) fn choose_aggregated<'a>(&self, fleet: &'a Fleet) -> Option<Pick<'a>> {
        let choose = |excluded| fleet.placer().choose_aggregated(&self.demand, self.rules.policy, excluded);
        let best = choose(&self.excluded.decode)?;
        if !best.is_held || !self.may_preempt(fleet) {
            return Some(best);
        }
        let excluded = Exclusions { preempts_as: Some(self.class.urgency), ..self.excluded.decode.clone() };
        Some(choose(&excluded).filter(|pick| !pick.is_held).unwrap_or(best))
    }

    fn may_preempt(&self, fleet: &Fleet) -> bool {
        let has_priority = self.demand.route != Route::Messages && !self.demand.route.is_auxiliary();
        has_priority
            && !self.history.is_optional
            && !self.is_copy()
            && fleet.engines.iter().any(|engine| engine.status.preemption_threshold.is_some())
    }

    pub(super) fn engine_priority(&self) -> EnginePriority {
        if self.demand.route == Route::Messages {
            // SGLang accepts no priority on this route, and requests without a priority are the first that it preempts.
            // Give the request the lowest urgency to match.
            return EnginePriority { urgency: 0, is_protected: true };
        }
        EnginePriority { urgency: self.class.urgency, is_protected: self.class.share.is_some_and(|share| share > 0.0) }
    }
}
