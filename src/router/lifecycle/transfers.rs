//! Reports a request's KV transfer to the paths component, and charges the request's hedges, restarts and unsplit
//! prompts to their budgets.

use seam_cores::policy::limits::Limits;

use super::dispatcher::Dispatcher;
use crate::engines::Target;
use crate::fleet::Fleet;
use crate::paths::{Part, Path};
use crate::placement::StallCost;
use crate::request::RequestProfile;

impl Dispatcher<'_> {
    /// Takes a trial permit, if one is available, for a request whose prefill endpoint has just been chosen. As in a
    /// half-open circuit breaker, the permit lets the request try a gray part of a KV path. Returns that part.
    pub(crate) fn take_permit(&mut self, prefill: &Target, limits: Limits) -> Option<Part> {
        let Fleet { now, engines, paths, .. } = &mut *self.fleet;
        if !paths.has_trouble() {
            return None;
        }
        let engine = engines.by_id(prefill.endpoint.engine)?;
        let sender = (engine.model_key(), engine.end(Some(prefill.endpoint.rank)));
        paths.take_permit(*now, sender, limits)
    }

    /// Records that a class is in use, even if its requests avoid all transfers.
    #[inline]
    pub(crate) fn record_class(&mut self, limits: Limits) {
        self.fleet.paths.record_class(self.fleet.now, limits);
    }

    /// Begins to time the handover of a request, whose decode leg is already counted on its endpoint.
    pub(crate) fn begin_handover(
        &mut self,
        request: u64,
        demand: &RequestProfile,
        legs: (&Target, &Target),
        permit: Option<Part>,
    ) {
        self.fleet.update_paths(|paths, cx| paths.begin_handover(cx, request, demand, legs));
        if let Some(part) = permit {
            self.fleet.paths.return_permit(part);
        }
    }

    /// Charges the hedge budget for a request whose prompt is computed a second time to avoid this path.
    pub(crate) fn charge_repeat(&mut self, path: Path) {
        self.fleet.paths.charge_repeat(path);
    }

    pub(crate) fn count_hedge(&mut self) {
        self.fleet.paths.count_hedge();
    }

    pub(crate) fn charge_stall(&mut self, stall: StallCost) {
        self.fleet.paths.charge_stall(stall.model, stall.mean_s);
    }
}
