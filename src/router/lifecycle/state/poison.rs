//! Records the crashes that a request is involved in, runs it on trial after two, and rejects it after proof.
//! `health/poison.rs` and `health/trials.rs` have the rules.

use super::retry::FailedLeg;
use super::{MAX_ATTEMPTS, RequestState};
use crate::fleet::Fleet;
use crate::health::{NEXT_POLL_MS, Run};
use crate::lifecycle::dispatcher::Dispatcher;
use crate::lifecycle::step::Step;
use crate::request::RejectReason;
use crate::response::Cause;

impl RequestState {
    /// Records that the request was running on an engine that may have crashed, for poison request detection.
    pub(super) fn suspect_crash(&mut self, fleet: &mut Dispatcher<'_>, leg: FailedLeg<'_>, cause: Cause) {
        if self.rules.poison_ttl_ms == 0 {
            return;
        }
        let fingerprint = self.demand.fingerprint;
        let until = fleet.now.plus_ms(self.rules.poison_ttl_ms);
        let is_certain = match cause {
            Cause::Lost => fleet.engines.has_hung(fleet.now, leg.target()),
            _ => matches!(cause, Cause::Disconnected | Cause::StaleConnection),
        };
        fleet.forget_outlived_crashes(&self.demand, leg.target(), self.sent_at);
        self.retries.is_excused = fleet.health.trials.has_likelier_company(fleet.now, self.number);
        // A failure on an engine that was already failing proves nothing.
        let was_alone = fleet.end_trial(self.number)
            && !leg.target().is_failing
            && fleet.health.poison.suspicion(fingerprint).is_some();
        let run = Run { fingerprint, sent_at: self.sent_at, until, was_alone };
        fleet.record_crash(run, (leg.target(), is_certain), leg.partner());
        let needs_poll = match cause {
            Cause::ServerError => fleet.awaits_crash_report(fingerprint),
            _ => leg.partner().is_some() && fleet.engines.can_split(&self.demand),
        };
        if needs_poll {
            self.retries.not_before = fleet.now.plus_ms(NEXT_POLL_MS);
        }
    }

    /// After a request's second failure, extends its wait if the poll that would show a crash has not arrived yet. The
    /// wait cannot last for ever, because the record of the failure expires.
    pub(super) fn await_late_poll(&mut self, fleet: &Fleet) {
        let has_waited =
            self.retries.failures > 1 && self.sent_at < self.retries.not_before && self.retries.not_before <= fleet.now;
        if has_waited && fleet.awaits_crash_report(self.demand.fingerprint) {
            self.retries.not_before = fleet.now.plus_ms(NEXT_POLL_MS);
        }
    }

    /// Whether the request is a suspect whose next attempt is a trial.
    pub(super) fn has_trial_ahead(&self, fleet: &Fleet) -> bool {
        self.rules.retries > 0
            && (self.trail.attempt_count as usize) < MAX_ATTEMPTS
            && fleet.health.poison.suspicion(self.demand.fingerprint).is_some()
    }

    /// Whether the request may start an attempt now. A suspect has to wait for its turn.
    pub(super) fn may_run_as_suspect(&self, fleet: &mut Dispatcher<'_>) -> bool {
        let Some(suspicion) = fleet.health.poison.suspicion(self.demand.fingerprint) else {
            fleet.trials_mut().acquit(self.number);
            return true;
        };
        let pool = fleet.engines.pool_of(&self.demand);
        let now = fleet.now;
        let offer = fleet.offer(&self.demand, self.rules.allows_aggregated(fleet, &self.demand), &self.excluded.decode);
        fleet.trials_mut().may_start(now, self.number, pool, suspicion, offer.map_or(0, |it| it.delay_ms))
    }

    /// Rejects a request that is proven to crash engines.
    pub(super) fn reject_if_poison(&mut self, fleet: &Fleet) -> Option<Step> {
        let seconds = fleet.health.poison.refused_until(self.demand.fingerprint)?.ms_since(fleet.now).div_ceil(1_000);
        let message = format!(
            "engines failed three times while serving this request, the last time with no other suspect; identical \
             requests are rejected for {seconds} s (gateway.poison_ttl)"
        );
        let reason = if self.trail.attempt_count == 0 { RejectReason::Poison } else { RejectReason::EnginesFailed };
        Some(self.reject(reason, message))
    }
}
