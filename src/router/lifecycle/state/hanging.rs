//! Retries a request whose KV transfer hangs, if it cannot be copied. The path has failed, so neither engine is blamed.

use super::{NextAttempt, RequestState, Stage};
use crate::engines::Target;
use crate::fleet::Fleet;
use crate::lifecycle::dispatcher::Dispatcher;
use crate::lifecycle::step::Step;
use crate::placement::{Pick, Scope, StallCost};
use crate::report::NotSplit;
use crate::rules::{DEFAULT_WAIT_MS, Policy};

impl RequestState {
    /// Whether the request's KV transfer hangs, and a retry would find a better path or avoid the transfer.
    pub(super) fn can_leave_hanging_path(&self, fleet: &Fleet) -> bool {
        // An unstreamed response may be half generated already.
        let is_surely_waiting = self.demand.is_streamed || matches!(self.stage, Stage::Concurrent { .. });
        let hangs = fleet.overdue_handover(self.number).is_some_and(|it| it.hangs(fleet.now))
            || is_surely_waiting && fleet.waits_on_failing_path(self.number);
        let Some((Some(prefill), decode)) = self.legs() else { return false };
        if !hangs || self.retries.failures >= self.rules.retries {
            return false;
        }
        let mut retry = self.clone();
        retry.exclude_path(prefill, decode);
        retry.has_better_path(fleet) || retry.unsplit_retry(fleet, prefill, decode).is_some()
    }

    pub(super) fn leave_hanging_path(&mut self, fleet: &mut Dispatcher<'_>, prefill: &Target, decode: &Target) -> Step {
        self.exclude_path(prefill, decode);
        let mut next = NextAttempt::Split;
        if !self.has_better_path(fleet)
            && let Some(stall) = self.unsplit_retry(fleet, prefill, decode)
        {
            fleet.charge_stall(stall);
            self.not_split = Some(NotSplit::NoPath);
            next = NextAttempt::Aggregated;
        }
        self.retries.failures += 1;
        self.place.waiting_since = None;
        self.proceed(fleet, next)
    }

    /// Keeps the retry off this path. Each of the two ranks is excluded if its engine has other ranks, since each rank
    /// has its own NIC. The pair of engines is excluded if neither has other ranks, or if the request has failed
    /// before.
    pub(super) fn exclude_path(&mut self, prefill: &Target, decode: &Target) {
        if prefill.has_siblings() {
            self.excluded.prefill.add(prefill, true);
        }
        if decode.has_siblings() {
            self.excluded.decode.add(decode, true);
        }
        if self.retries.failures > 0 || !prefill.has_siblings() && !decode.has_siblings() {
            self.excluded.pairs.push((prefill.endpoint.engine, decode.endpoint.engine));
        }
    }

    /// Whether the next split attempt would take a path that is not known to be late.
    fn has_better_path(&self, fleet: &Fleet) -> bool {
        let from =
            fleet.placer().choose_prefill(&self.demand, self.rules.prefill_policy, &self.excluded_prefills(fleet));
        let Some(from) = from.filter(|pick| self.can_retry_on(pick)) else { return false };
        let excluded = self.unusable_decodes(fleet, from.id.engine);
        let to = fleet.placer().best_decode(self.decode_search(from.id, &excluded, Scope::Any));
        let Some(to) = to.filter(|pick| self.can_retry_on(pick)) else { return false };
        !fleet.troubled_path(from.id, to.id).is_some_and(|it| it.is_late())
    }

    /// The cost of having a decode engine compute the prompt, if that is allowed.
    fn unsplit_retry(&self, fleet: &Fleet, prefill: &Target, decode: &Target) -> Option<StallCost> {
        if !self.rules.allows_aggregated(fleet, &self.demand) {
            return None;
        }
        let pick = fleet.placer().choose_aggregated(&self.demand, Policy::Seam, &self.excluded.decode)?;
        let stall = fleet.placer().stall_of(&self.demand, &pick);
        let ends = (prefill.endpoint, decode.endpoint);
        if self.can_retry_on(&pick) && fleet.placer().may_stall(stall, ends, self.demand.tokens) {
            Some(stall)
        } else {
            None
        }
    }

    /// Whether it is safe to abandon the hanging leg for a retry on this endpoint. The leg cannot be taken up again
    /// afterwards, so a full endpoint is acceptable only if the request is allowed to wait long enough for it.
    fn can_retry_on(&self, pick: &Pick<'_>) -> bool {
        !pick.verdict.is_failing() && (!pick.is_held || self.rules.wait_ms >= DEFAULT_WAIT_MS)
    }
}
