//! Attributes a failure to the engine or to the request. Network paths are blamed in `policy/blame.rs`.
//!
//! One failure is ambiguous. It counts against its endpoint at once, so that other requests avoid a broken engine, but
//! only as a *suspicion*, which is confirmed when another engine serves the request, and withdrawn when none does.

use serde::{Deserialize, Serialize};

use super::retry::FailedLeg;
use super::{Outcome, RequestState};
use crate::base::core::Mono;
use crate::cores::routing::fleet::{Charge, EngineId};
use crate::cores::routing::{Cause, Failure, Fleet, RejectReason, Step};

/// The wait after one of two concurrent legs has broken, in milliseconds, so that the next poll can show whether the
/// other engine has crashed too.
const NEXT_POLL_MS: u64 = 750;

/// One failure of a request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Suspicion {
    charges: Vec<Charge>,
    engine: EngineId,
    /// The prefill engine of a decode leg.
    source: Option<EngineId>,
    /// The error's signature; `None` if the endpoint was known to be broken, so the error says nothing about the
    /// request.
    signature: Option<u64>,
}

impl Suspicion {
    pub(super) fn shares_source(&self, leg: FailedLeg<'_>) -> bool {
        leg.source().is_some_and(|source| self.source == Some(source.endpoint.engine))
    }
}

impl RequestState {
    pub(super) fn suspect(&mut self, now: Mono, fleet: &mut Fleet, leg: FailedLeg<'_>, failure: &Failure) {
        let (target, source) = (leg.target(), leg.source());
        self.suspicions.push(Suspicion {
            signature: failure.signature.filter(|_| !fleet.health.is_known_broken(target, source)),
            charges: fleet.health.charge(now, target, source, failure.cause),
            engine: target.endpoint.engine,
            source: source.map(|prefill| prefill.endpoint.engine),
        });
    }

    /// An earlier failure with the same signature on another engine, if any.
    pub(super) fn repeats_error(&self, fleet: &Fleet, leg: FailedLeg<'_>, failure: &Failure) -> Option<Suspicion> {
        let signature = failure.signature.filter(|_| !fleet.health.is_known_broken(leg.target(), leg.source()))?;
        let is_alike = |it: &&Suspicion| it.signature == Some(signature) && it.engine != leg.target().endpoint.engine;
        self.suspicions.iter().find(is_alike).cloned()
    }

    /// Whether the request itself may have caused its last failure.
    pub(super) fn may_be_faulty(&self) -> bool {
        self.suspicions.last().is_some_and(|last| last.signature.is_some())
    }

    pub(super) fn confirm_suspicions(&mut self, fleet: &mut Fleet) {
        for suspicion in std::mem::take(&mut self.suspicions) {
            fleet.confirm(&suspicion.charges, suspicion.engine);
            if suspicion.signature.is_some() {
                fleet.faulty_requests_until = Mono(0);
            }
        }
    }

    pub(super) fn withdraw_suspicions(&mut self, fleet: &mut Fleet) {
        self.suspicions.drain(..).for_each(|suspicion| fleet.health.withdraw(fleet.now, &suspicion.charges));
    }

    /// Records that the request was running on an engine that may have crashed, for poison request detection.
    pub(super) fn suspect_crash(&mut self, now: Mono, fleet: &mut Fleet, leg: FailedLeg<'_>, cause: Cause) {
        if self.rules.poison_ttl_ms == 0 {
            return;
        }
        let (fingerprint, until) = (self.demand.fingerprint, now.plus_ms(self.rules.poison_ttl_ms));
        let is_certain = match cause {
            Cause::Lost => fleet.engines.has_hung(now, leg.target()),
            _ => matches!(cause, Cause::Disconnected | Cause::StaleConnection),
        };
        fleet.record_crash((fingerprint, until), (leg.target(), is_certain), leg.partner());
        if leg.partner().is_some() && cause != Cause::ServerError && fleet.engines.can_split(&self.demand) {
            self.not_before = now.plus_ms(NEXT_POLL_MS);
        }
    }

    /// Rejects a request that has crashed two engines.
    pub(super) fn reject_if_poison(&mut self, now: Mono, fleet: &Fleet) -> Option<Step> {
        // The failures that led to a continuation are counted by `moves.rs`.
        if self.history.is_continuation() && self.failures == 0 {
            return None;
        }
        let seconds = fleet.health.poison.refused_until(self.demand.fingerprint)?.ms_since(now).div_ceil(1_000);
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
    pub(crate) fn mark_broken(&mut self, now: Mono, fleet: &mut Fleet, cause: Cause) {
        (self.outcome, self.history.broken_by) = (Outcome::Broken, Some(cause));
        match self.responder().cloned() {
            Some(_) if cause == Cause::WrongOutput => {}
            Some(target) if cause == Cause::Aborted => self.mark_aborted(fleet, &target),
            Some(target) => self.suspect_crash(now, fleet, FailedLeg::Aggregated(&target), cause),
            None => {}
        }
    }

    /// Finishes a request whose client is still connected. A served request is cleared of suspected crashes.
    pub(crate) fn complete(&self, fleet: &mut Fleet) {
        if self.outcome == Outcome::Responding {
            fleet.health.poison.clear(self.demand.fingerprint);
        } else if self.is_model_missing && self.outcome == Outcome::Pending {
            fleet.catalog.forget_adapter(&self.demand);
        }
    }
}
