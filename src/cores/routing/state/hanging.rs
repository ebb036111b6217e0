//! Retries a request whose KV transfer hangs, if it cannot be copied. The path has failed, so neither engine is blamed.

use super::{NextAttempt, RequestState, Stage};
use crate::cores::routing::fleet::{Dispatcher, Pick, Scope};
use crate::cores::routing::rules::DEFAULT_WAIT_MS;
use crate::cores::routing::{Fleet, NotSplit, Policy, Step, Target};

impl RequestState {
    /// Whether the request's KV transfer hangs, and a retry would find a better way.
    pub(super) fn can_leave_hanging_path(&self, fleet: &Fleet) -> bool {
        // An unstreamed response may be half generated already.
        let is_surely_waiting = self.demand.is_streamed || matches!(self.stage, Stage::Concurrent { .. });
        let hangs = fleet.overdue_handover(self.number).is_some_and(|it| it.hangs)
            || is_surely_waiting && fleet.waits_on_failing_pair(self.number);
        let Some((Some(prefill), decode)) = self.legs() else { return false };
        if !hangs || self.failures >= self.rules.retries {
            return false;
        }
        let mut retry = self.clone();
        retry.exclude_path(prefill, decode);
        retry.has_better_path(fleet, prefill, decode) || retry.can_go_unsplit(fleet)
    }

    pub(super) fn leave_hanging_path(&mut self, fleet: &mut Dispatcher<'_>, prefill: &Target, decode: &Target) -> Step {
        self.exclude_path(prefill, decode);
        let is_split = self.has_better_path(fleet, prefill, decode) || !self.can_go_unsplit(fleet);
        if !is_split {
            self.not_split = Some(NotSplit::NoPath);
        }
        self.failures += 1;
        self.waiting_since = None;
        self.proceed(fleet, NextAttempt::split_if(is_split))
    }

    /// Excludes the two ranks if there are others, since each has its own NIC, and otherwise the pair.
    fn exclude_path(&mut self, prefill: &Target, decode: &Target) {
        if prefill.has_siblings() {
            self.failed_prefill.add(prefill, true);
        }
        if decode.has_siblings() {
            self.failed_decode.add(decode, true);
        }
        if self.failures > 0 || !prefill.has_siblings() && !decode.has_siblings() {
            self.failed_pairs.push((prefill.endpoint.engine, decode.endpoint.engine));
        }
    }

    /// Whether the next split attempt would take a pair that is not in trouble, or other ranks of these engines.
    fn has_better_path(&self, fleet: &Fleet, prefill: &Target, decode: &Target) -> bool {
        let from =
            fleet.placer().choose_prefill(&self.demand, self.rules.prefill_policy, &self.excluded_prefills(fleet));
        let Some(from) = from.filter(|pick| self.can_retry_on(pick)) else { return false };
        let excluded = self.excluded_decodes(from.id.engine);
        let to = fleet.placer().best_decode(self.decode_search(from.id.engine, &excluded, Scope::Any));
        let Some(to) = to.filter(|pick| self.can_retry_on(pick)) else { return false };
        let pair = (from.id.engine, to.id.engine);
        !fleet.paths.is_troubled(pair) || pair == (prefill.endpoint.engine, decode.endpoint.engine)
    }

    fn can_go_unsplit(&self, fleet: &Fleet) -> bool {
        let best = || fleet.placer().choose_aggregated(&self.demand, Policy::Seam, &self.failed_decode);
        self.rules.allows_aggregated(fleet, &self.demand) && best().is_some_and(|pick| self.can_retry_on(&pick))
    }

    /// The request cannot return to its leg, so its retry must not run into a short limit on waiting.
    fn can_retry_on(&self, pick: &Pick<'_>) -> bool {
        !pick.verdict.is_failing() && (!pick.is_held || self.rules.wait_ms >= DEFAULT_WAIT_MS)
    }
}
