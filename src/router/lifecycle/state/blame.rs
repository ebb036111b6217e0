//! Attributes a failure to the engine or to the request. Network paths are blamed in `policy/blame.rs`.
//!
//! One 500 is ambiguous. It counts against its endpoint's breaker, which opens only once the endpoint is shown to be at
//! fault: another engine has served the request, or the endpoint fails more requests than its peers.

use super::retry::FailedLeg;
use super::{Outcome, RequestState};
use crate::health::NEXT_POLL_MS;
use crate::lifecycle::dispatcher::Dispatcher;
use crate::response::{Cause, Failure};

impl RequestState {
    pub(super) fn suspect(&mut self, fleet: &mut Dispatcher<'_>, leg: FailedLeg<'_>, failure: &Failure) {
        let is_outlier = failure.cause == Cause::ServerError
            && fleet.record_error(&self.demand, leg.target(), self.retries.failures >= self.rules.retries);
        let is_certain = is_outlier || failure.signature.is_none();
        // After a 500 from a second engine, wait for the next poll before retrying. The request may have crashed both
        // engines.
        let own = leg.target().endpoint.engine;
        let mut tried = self.excluded.decode.clone();
        tried.add_engine(own);
        let is_second = failure.signature.is_some() && self.retries.suspects.iter().any(|key| key.engine() != own);
        if is_second && self.rules.poison_ttl_ms > 0 && fleet.engines.has_available_decode(&self.demand, &tried) {
            self.retries.not_before = fleet.now.plus_ms(NEXT_POLL_MS);
        }
        self.retries.suspects.extend(fleet.charge((leg.target(), leg.source()), failure.cause, is_certain));
    }

    /// Records that the response has failed after it began.
    pub(crate) fn mark_broken(&mut self, fleet: &mut Dispatcher<'_>, cause: Cause) {
        self.outcome = Outcome::Broken;
        self.history.broken_by = Some(cause);
        // An engine whose core has died ends its streams with an error event before it exits.
        let may_have_died = cause == Cause::ServerError;
        self.record_lost_connection(fleet.now, if may_have_died { Cause::Disconnected } else { cause });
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
        let is_free = !self.excluded.decode.is_retry && self.demand.previous_response.is_none();
        let Some(engine) = is_free.then(|| fleet.take_broken_stream(&self.demand)).flatten() else { return };
        let mut others = self.excluded.decode.clone();
        others.add_engine(engine);
        let offer = fleet.offer(&self.demand, self.rules.allows_aggregated(fleet, &self.demand), &others);
        if offer.is_some_and(|offer| offer.makes_progress && !offer.is_held) {
            self.excluded.decode = others;
            self.excluded.avoided = Some(engine);
        }
    }

    /// Finishes a request whose client is still connected. A served request is cleared of suspected crashes.
    pub(crate) fn complete(&self, fleet: &mut Dispatcher<'_>) {
        if self.outcome == Outcome::Responding {
            fleet.record_completion(&self.demand);
        } else if self.outcome == Outcome::Broken
            && let Some(target) = self.responder()
        {
            fleet.record_broken_stream(self.retries.retry_key, target.endpoint.engine);
        } else if self.retries.is_model_missing && self.outcome == Outcome::Pending {
            fleet.record_missing_model(&self.demand);
        }
    }
}
