//! Requests that an engine has accepted but does not finish: either they show no progress, or the engine has aborted
//! them.
//!
//! Neither is proof that the engine has failed, because an operator may have paused all engines. So such a request is
//! tried elsewhere only if a healthy endpoint can take it. Otherwise it stays, or its client gets the aborted response.

use super::retry::FailedLeg;
use super::{RequestState, Stage};
use crate::engines::Target;
use crate::fleet::Fleet;
use crate::health::ABORT_SETTLES_MS;
use crate::health::NEXT_POLL_MS;
use crate::lifecycle::dispatcher::Dispatcher;
use crate::placement::Exclusions;
use crate::request::{RequestProfile, Route};
use crate::response::Cause;
use crate::rules::{DEFAULT_WAIT_MS, Rules};

/// How long a response that has begun may stay silent on a stuck engine before it is given up, in milliseconds. This
/// applies only if the operator has not set `engine.stuck_after`.
const STUCK_RESPONSE_MS: u64 = 300_000;
const KV_HANGS: &str = "the KV transfer hangs";

/// What to do about a leg that shows no progress. Each variant holds a description of the symptom.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// Begin a copy, unless one is running. Whichever responds first is served, and the other is given up.
    Copy(String),
    /// Like `Copy`, for a strict request whose KV transfer is overdue. Begin the copy with `Input::Hedge`.
    Hedge(String),
    /// Give up the leg, and report it as lost.
    Abandon(String),
    /// Give up the leg, and report that its KV transfer hangs.
    Reroute(String),
    /// Give up the leg, because its output will be wrong.
    Discard(String),
}

impl RequestState {
    /// Returns the remedy for the leg on `target`, if the leg needs one. If the engine seems to have lost the leg,
    /// `loss` says why.
    pub(crate) fn remedy(&self, fleet: &Fleet, target: &Target, loss: Option<String>) -> Option<Remedy> {
        // Discard only the leg that generates the response. A concurrent prefill leg may have to run to completion.
        let is_responder = self.legs().is_some_and(|(_, responder)| responder.endpoint == target.endpoint);
        if is_responder && let Some(why) = self.wrong_output(fleet) {
            return Some(Remedy::Discard(why));
        }
        if let Some(why) = self.hedge_reason(fleet) {
            return Some(Remedy::Hedge(why));
        }
        let is_overdue = fleet.overdue_handover(self.number).is_some_and(|it| it.hangs(fleet.now));
        let hangs = is_responder && (is_overdue || fleet.waits_on_failing_path(self.number));
        let is_ignored = || {
            if fleet.engines.is_ignored(fleet.now, target) {
                Some("the engine answers no requests")
            } else if hangs {
                Some(KV_HANGS)
            } else {
                None
            }
        };
        if hangs && self.is_copy() && loss.is_none() && !fleet.engines.is_ignored(fleet.now, target) {
            return Some(Remedy::Reroute(KV_HANGS.to_owned()));
        }
        let loss = loss.or_else(|| self.is_copy().then(is_ignored)?.map(str::to_owned));
        // Abandon a lost leg at once if the operator has set a time limit for stuck engines. Also do so if the leg
        // belongs to a copy or to an optional move of a stream. That is harmless, because the original is still
        // running.
        if loss.is_some()
            && (self.is_copy() || self.history.is_optional || fleet.engines.gives_up_requests(target.endpoint))
        {
            return loss.map(Remedy::Abandon);
        }
        let can_go_elsewhere = |may_wait: bool| {
            let may_aggregate = self.rules.allows_aggregated(fleet, &self.demand);
            self.retries.failures < self.rules.retries
                && self.demand.previous_response.is_none()
                && fleet
                    .offer(&self.demand, may_aggregate, &self.without(fleet, target))
                    .is_some_and(|offer| offer.makes_progress && (may_wait || !offer.is_held))
        };
        // Abandon a leg only if the retry has somewhere to go, because abandoning cannot be undone. A full endpoint
        // qualifies only if the request is allowed to wait long enough for it.
        let abandon = |why| can_go_elsewhere(self.rules.wait_ms >= DEFAULT_WAIT_MS).then_some(Remedy::Abandon(why));
        if self.stalled_leg().is_none() {
            if loss.is_none() && is_responder && self.can_leave_hanging_path(fleet) {
                return Some(Remedy::Reroute(KV_HANGS.to_owned()));
            }
            return abandon(loss?);
        }
        let why = loss.as_deref().or_else(is_ignored)?;
        // Make no further copy while only gray paths exist, and save the remaining retries for a healthy path. The
        // first copy is still allowed, because it may try other ranks of the same pair.
        if hangs && loss.is_none() && self.retries.failures > 0 && self.has_only_gray_paths(fleet) {
            return None;
        }
        // If the request has already crashed one engine, running this leg and a copy together could crash two more, so
        // abandon the leg instead. The exception is when this leg's engine has hung. That counts as the request's
        // second crash, so the copy will run on trial.
        if fleet.health.poison.has_crashed_another(self.demand.fingerprint, target.endpoint.engine)
            && !fleet.engines.has_hung(fleet.now, target)
            && let Some(remedy) = abandon(why.to_owned())
        {
            return Some(remedy);
        }
        can_go_elsewhere(self.rules.wait_ms > 0).then(|| Remedy::Copy(format!("{target}: {why}")))
    }

    /// The reason, if any, to give up a response that has started but has been silent for `silent_ms`.
    pub(crate) fn death(&self, fleet: &Fleet, silent_ms: u64) -> Option<String> {
        let target = self.responder()?;
        if fleet.engines.gives_up_requests(target.endpoint) {
            return fleet.engines.death(target.endpoint, target.rank.is_some(), silent_ms);
        }
        let is_stuck =
            silent_ms >= STUCK_RESPONSE_MS && self.has_failed(fleet, silent_ms) && !fleet.engines.is_resting(target);
        let may_aggregate = || self.rules.allows_aggregated(fleet, &self.demand);
        let peer = is_stuck.then(|| fleet.offer(&self.demand, may_aggregate(), &self.without(fleet, target)))?;
        let why = || format!("{target} has generated nothing for {} s, while another engine serves", silent_ms / 1_000);
        peer.is_some_and(|peer| peer.makes_progress).then(why)
    }

    /// Whether other engines are still serving after the request's engine has aborted it; `None` while it is too early
    /// to tell.
    pub(crate) fn is_abort_isolated(&self, fleet: &Fleet) -> Option<bool> {
        self.may_retry_abort(fleet, &self.demand, &Exclusions::default())
    }

    /// Returns the leg in flight, if the request can be copied. A request with concurrent legs cannot be copied,
    /// because such legs hold their slots for minutes after they are abandoned. Nor can a request to the Responses API,
    /// because the engine may store the response.
    fn stalled_leg(&self) -> Option<FailedLeg<'_>> {
        let leg = match &self.stage {
            Stage::Aggregated { target } => FailedLeg::Aggregated(target),
            Stage::Prefilling { prefill, .. } => FailedLeg::Prefill { prefill, decode: None },
            Stage::Decoding { prefill, decode } => FailedLeg::Decode { prefill, decode },
            _ => return None,
        };
        let is_original = !self.history.is_continuation() && !self.is_copy();
        (is_original && leg.partner().is_none() && self.demand.route != Route::Responses).then_some(leg)
    }

    pub(super) fn can_be_copied(&self) -> bool {
        self.stalled_leg().is_some()
    }

    pub(super) fn is_copy(&self) -> bool {
        self.hedge.copy_of.is_some()
    }

    fn without(&self, fleet: &Fleet, target: &Target) -> Exclusions {
        let mut excluded = self.excluded.decode.clone();
        fleet.engines.readmit_restarted(self.readmits_since(fleet.now), &mut excluded);
        excluded.add(target, true);
        excluded.is_retry = true;
        excluded.is_copy = true;
        excluded
    }

    /// Creates the state for a copy of this request. The copy uses up one of the original's retries, and has none of
    /// its own.
    pub(crate) fn copy(&mut self, fleet: &mut Dispatcher<'_>, name: String) -> Option<Self> {
        let target = self.stalled_leg()?.target().clone();

        self.retries.failures += 1;
        let awaits_kv = fleet.overdue_handover(self.number).is_some() || fleet.waits_on_failing_path(self.number);
        // Suspect the request of crashing the engine, unless it is only waiting for its KV transfer. A transfer that
        // hangs is a sign of a crash only if the engine has stopped too.
        if !awaits_kv || fleet.engines.has_hung(fleet.now, &target) {
            self.suspect_crash(fleet, FailedLeg::Aggregated(&target), Cause::Lost);
        }
        let excluded = self.without(fleet, &target);
        let mut failed_prefill = excluded.clone();
        if awaits_kv && let Some((Some(prefill), _)) = self.legs() {
            if self.retries.failures > 1 && self.rules.allows_aggregated(fleet, &self.demand) {
                // A copy between other ranks has hung too, so the next copy must avoid any transfer from this engine.
                failed_prefill.add_engine(prefill.endpoint.engine);
            } else if prefill.has_siblings() {
                // Exclude the prefill rank. It has the prompt cached, so it would otherwise be chosen again.
                failed_prefill.add(prefill, true);
            }
        }
        let rules = Rules { retries: 0, ..self.rules };
        let mut copy = Self::new(self.demand.clone(), rules, name, self.class, self.deadline);
        copy.excluded.prefill = failed_prefill;
        copy.excluded.decode = excluded;
        copy.place.was_admitted = true;
        copy.hedge.copy_of = Some(self.number);
        Some(copy)
    }

    /// If this is a copy that waited and never reached an engine, returns the id of its original.
    pub(crate) fn original_if_unused(&self) -> Option<u64> {
        if self.trail.attempt_count == 0 && self.place.waiting_since.is_some() && !self.hedge.is_hedged {
            self.hedge.copy_of
        } else {
            None
        }
    }

    /// Refunds the retry that was spent on a copy that never reached an engine. The request could otherwise stay on its
    /// stalled engine for ever.
    pub(crate) fn refund_copy(&mut self) {
        self.retries.failures = self.retries.failures.saturating_sub(1);
    }

    pub(super) fn mark_aborted(&mut self, fleet: &mut Dispatcher<'_>, target: &Target) {
        fleet.record_abort(target.endpoint.engine);
        self.retries.aborted = Some((target.clone(), fleet.now));
    }

    /// Whether an aborted request may go to another engine; `None` while it is too early to tell whether the operator's
    /// abort has reached the other engines too. True for a request that was not aborted.
    pub(super) fn may_retry_abort(
        &self,
        fleet: &Fleet,
        demand: &RequestProfile,
        excluded: &Exclusions,
    ) -> Option<bool> {
        let Some((origin, at)) =
            self.retries.aborted.as_ref().filter(|(origin, _)| !fleet.engines.is_going_away(origin))
        else {
            return Some(true);
        };
        let mut others = excluded.clone();
        others.add_engine(origin.endpoint.engine);
        fleet.health.exclude_aborting(&mut others);
        let has_other = fleet.engines.has_healthy_decode(demand, &others);
        // An engine also aborts its requests when it stops, which its next poll shows.
        let settles_ms = if has_other { ABORT_SETTLES_MS } else { NEXT_POLL_MS };
        if fleet.now.ms_since(*at) < settles_ms {
            return None;
        }
        Some(has_other)
    }
}
