//! Attributes a failure to the engine or to the request. Network paths are blamed in `policy/blame.rs`.
//!
//! One 500 is ambiguous. It counts against its endpoint's breaker, which opens only once the endpoint is shown to be at
//! fault: another engine has served the request, or the endpoint fails more requests than its peers.

use super::retry::FailedLeg;
use super::{Outcome, RequestState};
use crate::cores::routing::fleet::Fleet;
use crate::cores::routing::lifecycle::dispatcher::Dispatcher;
use crate::cores::routing::lifecycle::step::Step;
use crate::cores::routing::request::RejectReason;
use crate::cores::routing::response::{Cause, Failure};

use crate::base::core::Mono;

/// How long a request waits before a retry, in milliseconds, so that the next poll can show whether the engines that
/// failed it have crashed.
pub(super) const NEXT_POLL_MS: u64 = 750;

impl RequestState {
    pub(super) fn suspect(&mut self, fleet: &mut Dispatcher<'_>, leg: FailedLeg<'_>, failure: &Failure) {
        let is_outlier = failure.cause == Cause::ServerError
            && fleet.record_error(&self.demand, leg.target(), self.failures >= self.rules.retries);
        let is_certain = is_outlier || failure.signature.is_none();
        // After a 500 from a second engine, wait for the next poll before retrying. The request may have crashed both
        // engines.
        let own = leg.target().endpoint.engine;
        let mut tried = self.failed_decode.clone();
        tried.add_engine(own);
        let is_second = failure.signature.is_some() && self.suspects.iter().any(|key| key.engine() != own);
        if is_second && self.rules.poison_ttl_ms > 0 && fleet.engines.has_available_decode(&self.demand, &tried) {
            self.not_before = fleet.now.plus_ms(NEXT_POLL_MS);
        }
        self.suspects.extend(fleet.charge((leg.target(), leg.source()), failure.cause, is_certain));
    }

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
        fleet.record_crash((fingerprint, self.sent_at, until), (leg.target(), is_certain), leg.partner());
        let needs_poll = match cause {
            Cause::ServerError => fleet.awaits_crash_report(fingerprint),
            _ => leg.partner().is_some() && fleet.engines.can_split(&self.demand),
        };
        if needs_poll {
            self.not_before = fleet.now.plus_ms(NEXT_POLL_MS);
        }
    }

    /// After a request's second failure, extends its wait if the poll that would show a crash has not arrived yet. The
    /// wait cannot last for ever, because the record of the failure expires.
    pub(super) fn await_late_poll(&mut self, fleet: &Fleet) {
        let has_waited = self.failures > 1 && self.sent_at < self.not_before && self.not_before <= fleet.now;
        if has_waited && fleet.awaits_crash_report(self.demand.fingerprint) {
            self.not_before = fleet.now.plus_ms(NEXT_POLL_MS);
        }
    }

    /// Rejects a request that has crashed two engines.
    pub(super) fn reject_if_poison(&mut self, fleet: &Fleet) -> Option<Step> {
        // The failures that led to a continuation are counted by `moves.rs`.
        if self.history.is_continuation() && self.failures == 0 {
            return None;
        }
        let seconds = fleet.health.poison.refused_until(self.demand.fingerprint)?.ms_since(fleet.now).div_ceil(1_000);
        // Instead of refusing the request, retry it on the first engine that crashed, if that engine has restarted. In
        // a rolling restart, a harmless request can run into two crashes, and this retry puts no third engine at risk.
        let restarted = || fleet.restarted_after(self.demand.fingerprint, self.sent_at);
        self.confined_to = if self.is_pooled && self.failures > 1 { self.confined_to.or_else(restarted) } else { None };
        if let Some(engine) = self.confined_to {
            fleet.engines.exclude_all_but(engine, &mut self.failed_decode);
            self.failed_at = Mono(u64::MAX);
            return None;
        }
        let message = format!(
            "two engines failed while serving this request, so it may have crashed them; identical requests are \
             rejected for {seconds} s (gateway.poison_ttl)"
        );
        Some(
            self.reject(
                if self.attempt_count == 0 { RejectReason::Poison } else { RejectReason::EnginesFailed },
                message,
            ),
        )
    }

    /// Records that the response has failed after it began.
    pub(crate) fn mark_broken(&mut self, fleet: &mut Dispatcher<'_>, cause: Cause) {
        self.outcome = Outcome::Broken;
        self.history.broken_by = Some(cause);
        match self.responder().cloned() {
            Some(_) if cause == Cause::WrongOutput => {}
            Some(target) if cause == Cause::Aborted => self.mark_aborted(fleet, &target),
            Some(target) => {
                if cause == Cause::Disconnected {
                    fleet.record_disconnect(&target);
                }
                self.suspect_crash(fleet, FailedLeg::Aggregated(&target), cause);
            }
            None => {}
        }
    }

    /// Sends a client's retry of a broken stream to another engine, if one can take it at once.
    pub(super) fn avoid_broken_engine(&mut self, fleet: &mut Dispatcher<'_>) {
        let is_free = !self.failed_decode.is_retry && self.demand.previous_response.is_none();
        let Some(engine) = is_free.then(|| fleet.take_broken_stream(&self.demand)).flatten() else { return };
        let mut others = self.failed_decode.clone();
        others.add_engine(engine);
        let offer = fleet.offer(&self.demand, self.rules.allows_aggregated(fleet, &self.demand), &others);
        if offer.is_some_and(|offer| offer.makes_progress && !offer.is_held) {
            self.failed_decode = others;
            self.avoided = Some(engine);
        }
    }

    /// Finishes a request whose client is still connected. A served request is cleared of suspected crashes.
    pub(crate) fn complete(&self, fleet: &mut Dispatcher<'_>) {
        if self.outcome == Outcome::Responding {
            fleet.record_completion(&self.demand);
        } else if self.outcome == Outcome::Broken
            && let Some(target) = self.responder()
        {
            fleet.record_broken_stream(self.retry_key, target.endpoint.engine);
        } else if self.is_model_missing && self.outcome == Outcome::Pending {
            fleet.record_missing_model(&self.demand);
        }
    }
}
