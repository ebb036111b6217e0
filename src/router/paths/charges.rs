//! Records what requests take from the remedies: permits, and shares of their budgets.

use std::collections::BTreeSet;

use seam_cores::policy::limits::Limits;
use seam_types::core::Mono;

use super::Paths;
use super::part::{End, Part, Path};

impl Paths {
    pub(crate) fn switch_tests(&mut self, are_on: bool) {
        self.remedies.are_tests_off = !are_on;
    }

    /// Records that a class is in use, even if its requests avoid all transfers.
    #[inline]
    pub(crate) fn record_class(&mut self, now: Mono, limits: Limits) {
        if self.transfers.is_timing() {
            self.remedies.classes.record(now, limits);
        }
    }

    /// Offers the permits that are due. `untestable` has the gray parts for which no test can run.
    pub(crate) fn offer_permits(&mut self, now: Mono, untestable: &BTreeSet<Part>) {
        self.remedies.offer_permits(now, &self.estimates, untestable);
    }

    /// Takes a permit for a request that is sent to a model's prefill rank. Returns the part that it may try.
    pub(crate) fn take_permit(&mut self, now: Mono, sender: (u64, End), limits: Limits) -> Option<Part> {
        self.remedies.take_permit(now, &self.estimates, sender, limits)
    }

    /// Releases a permit once its request has begun its transfer, whether or not the transfer crosses the part.
    pub(crate) fn return_permit(&mut self, part: Part) {
        self.remedies.return_permit(part);
    }

    /// Charges the hedge budget for a request whose prompt is computed a second time to avoid this path.
    pub(crate) fn charge_repeat(&mut self, path: Path) {
        self.remedies.hedges.charge(self.estimates.condition(path));
    }

    pub(crate) fn count_hedge(&mut self) {
        self.remedies.hedges.count += 1;
    }

    /// Charges a stall only while some budget is left. A stall beyond the budget is an unavoidable cost of the fault,
    /// and charging it would leave a debt that outlasts the fault.
    pub(crate) fn charge_stall(&mut self, model: u64, mean_s: f64) {
        let budget = self.remedies.budget_mut(model);
        if budget.allows_stall() {
            budget.charge_stall(mean_s);
        }
    }
}
