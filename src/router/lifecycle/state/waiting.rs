//! Admission control: decides when a request starts an attempt, waits, or has waited too long.
//!
//! A waiting request is never rejected because of an estimate. It fails here only if the queue is full, the gateway
//! stops, or a time limit set by the operator or the client expires. Retries and copies pass the same admission as
//! other requests, so they need no budget of their own.

use std::cmp::Reverse;

use seam_types::core::Mono;

use super::{Deferral, NextAttempt, RequestState, Stage};
use crate::engines::Admission;
use crate::fleet::Fleet;
use crate::lifecycle::dispatcher::Dispatcher;
use crate::lifecycle::outcomes::BACKOFF_MS;
use crate::lifecycle::step::Step;
use crate::placement::Pick;
use crate::queue::{LaneId, Obstacle, Order, WaitReason};
use crate::report::NotSplit;
use crate::request::RejectReason;

pub(crate) const QUEUE_FULL: &str = "all engines are at capacity and the queue is full; retry later, or add engines";

impl RequestState {
    /// Decides whether the request must wait, given the best endpoint for its first leg. Returns `Err` with the reason
    /// if it must wait, and otherwise the endpoint to use. `Ok(None)` means that there is no endpoint to use or to wait
    /// for.
    pub(super) fn admit<'a>(&self, fleet: &'a Fleet, best: Option<Pick<'a>>) -> Result<Option<Pick<'a>>, WaitReason> {
        let is_reserved = |best: &Pick<'_>| {
            self.excluded.decode.admission != Admission::Exempt
                && self.place.leaves > 0.0
                && fleet.placer().is_reserved(&self.demand, self.place.leaves, best.is_prefill())
        };
        let is_engine_expected = || {
            self.awaits_model(fleet)
                || self.awaits_weight_update(fleet)
                || fleet.engines.expects_engine(fleet.now, &self.demand, &self.excluded.decode, self.retries.error_from)
                || self.retries.failures == 0 && fleet.engines.wanted_polls(self.arrived).is_some()
        };
        match best {
            Some(best) if self.is_copy() && best.verdict.is_failing() => Ok(None),
            Some(best) if best.is_held || is_reserved(&best) => Err(WaitReason::Capacity),
            Some(best) => self.find_room(fleet, best).map(Some).ok_or(WaitReason::Cache),
            None if !self.retries.is_model_missing && self.wait_ms() > 0 && is_engine_expected() => {
                Err(WaitReason::Engine)
            }
            None => Ok(None),
        }
    }

    /// The limit on the request's wait, in milliseconds. The client's time to live applies only until the request is
    /// first admitted, so that it does not cut short a retry or the move of a stream.
    pub(super) fn wait_ms(&self) -> u64 {
        match self.class.ttl_ms {
            Some(ttl_ms) if !self.place.was_admitted => ttl_ms.min(self.rules.wait_ms),
            _ => self.rules.wait_ms,
        }
    }

    /// Whether the operator lets the request wait for an engine with its model to start.
    pub(super) fn awaits_model(&self, fleet: &Fleet) -> bool {
        let is_listed = |model: &str| fleet.engines.catalog.configured.contains(model);
        self.rules.awaits_models
            && self.demand.model.as_deref().is_some_and(is_listed)
            && self.excluded.decode.endpoints().is_empty()
            && self.excluded.prefill.endpoints().is_empty()
    }

    /// Starts an attempt, unless the request is over, or others in the queue are ahead of it.
    pub(super) fn proceed(&mut self, fleet: &mut Dispatcher<'_>, next: NextAttempt) -> Step {
        self.readmit(fleet, self.readmits_since(fleet.now));
        self.exclude_unfit_for_continuation(fleet);
        // The last attempt may have been aggregated only because a decode endpoint had most of the prompt cached. That
        // endpoint has not served the request, so split this attempt.
        let next = if self.local_costs.take().is_some() { NextAttempt::Split } else { next };
        if let Some(rejection) = self.reject_if_poison(fleet).or_else(|| self.reject_if_late(fleet.now)) {
            return rejection;
        }
        match self.may_retry_abort(fleet, &self.demand, &self.excluded.decode) {
            Some(true) => self.retries.aborted = None,
            Some(false) => {
                return self.reject(RejectReason::EnginesFailed, "the engines aborted the request".to_owned());
            }
            None => return self.pause(fleet, next, fleet.now.plus_ms(BACKOFF_MS)),
        }
        self.await_late_poll(fleet);
        let awaits_restart =
            self.wait_ms() > 0 && self.awaits_restart(fleet, [&self.excluded.prefill, &self.excluded.decode]);
        if awaits_restart {
            let pool = fleet.engines.pool_of(&self.demand);
            let suspicion = fleet.health.poison.suspicion(self.demand.fingerprint);
            fleet.trials_mut().await_restart(self.number, pool, suspicion);
        } else if !self.may_run_as_suspect(fleet) {
            return self.pause(fleet, next, fleet.now.plus_ms(BACKOFF_MS));
        }
        if fleet.now < self.retries.not_before {
            // Wait until `not_before` outside the queue, which would otherwise wake the request whenever capacity is
            // freed. This wait protects the engines, so neither free capacity nor `gateway.wait` shortens it.
            self.leave_queue(fleet, false);
            self.stage = Stage::Waiting(next);
            return Step::Wait(self.deadline.into_iter().fold(self.retries.not_before, Mono::min));
        }
        if self.place.deferral == Deferral::Waiting
            && (self.place.was_admitted || fleet.now >= self.deferral_limit(fleet))
        {
            self.place.deferral = Deferral::Over;
        }
        self.stop_yielding_at_limit(fleet.now);
        let lane = (!fleet.queue.is_empty() && !self.history.is_optional).then(|| self.lane(fleet, next));
        let claim = self.share_claim(fleet);
        if lane.is_some_and(|lane| fleet.queue.is_behind(lane, self.place.ticket, claim)) {
            let usual = if self.turn.lane.is_some() { WaitReason::Turn } else { WaitReason::Capacity };
            return self.enqueue(fleet, next, self.place.waited_for.unwrap_or(usual));
        }
        if awaits_restart {
            return self.wait(fleet, next, WaitReason::Engine);
        }
        if self.retries.error_from.is_some() && self.retries.failures > 0 && self.has_failed_on_all_decodes(fleet) {
            return self.reject_aggregated(fleet, NotSplit::NoPath);
        }
        self.claim_share(fleet, lane, claim);
        if matches!(self.excluded.decode.admission, Admission::Normal | Admission::Backlog) {
            // A retry has a lane of its own, but remains part of the backlog that it came from. Otherwise a backlog
            // could pass through an engine that fails at once, and pile up on the next one.
            let was_in_backlog = self.excluded.decode.admission == Admission::Backlog;
            let has_backlog =
                was_in_backlog || self.place.ticket.is_some() || lane.is_some_and(|lane| fleet.queue.has(lane));
            self.excluded.decode.admission = if has_backlog { Admission::Backlog } else { Admission::Normal };
            self.excluded.prefill.admission = self.excluded.decode.admission;
        }
        self.release_endpoint_claim(fleet);
        self.attempt(fleet, next)
    }

    /// Looks for an endpoint, and returns the first step of an attempt or a wait.
    pub(super) fn attempt(&mut self, fleet: &mut Dispatcher<'_>, next: NextAttempt) -> Step {
        match next {
            NextAttempt::Undecided => self.classify(fleet),
            NextAttempt::Split => self.split(fleet),
            NextAttempt::Aggregated => self.aggregate(fleet, self.not_split.unwrap_or(NotSplit::NoPath)),
        }
    }

    /// Takes the request out of the queue unless `step` is another wait, and returns `step`.
    pub(super) fn settle(&mut self, fleet: &mut Dispatcher<'_>, step: Step) -> Step {
        self.claim_endpoint(fleet, &step);
        match step {
            Step::Wait(_) => return step,
            Step::Slice(_) => {
                self.place.was_admitted = true;
                self.place.waited_for = None;
                self.sent_at = fleet.now;
            }
            Step::Reject(_) if self.trail.attempt_count == 0 => fleet.record_rejection(self.demand.model.as_deref()),
            Step::Reject(_) => {}
            _ => {
                self.place.was_admitted = true;
                self.sent_at = fleet.now;
                fleet.start_trial(self.number, &step);
                self.explain_wait(fleet.now);
                self.count_in_share(fleet);
            }
        }
        self.leave_queue(fleet, !matches!(step, Step::Reject(_)));
        step
    }

    /// Adds the reason for the wait that has just ended to the record of the attempt. The stages give its length.
    fn explain_wait(&mut self, now: Mono) {
        let Some(reason) = self.place.waited_for.take() else { return };
        if now.ms_since(self.place.queued_at) > 0
            && let Some(attempt) = self.trail.attempts.last_mut()
        {
            let why = if attempt.prefill.is_some() { &mut attempt.prefill_why } else { &mut attempt.decode_why };
            why.push_str(&format!("; after a wait in the gateway's queue, {}", reason.explanation()));
        }
    }

    pub(super) fn leave_queue(&mut self, fleet: &mut Dispatcher<'_>, is_served: bool) {
        let Some(ticket) = self.place.ticket.take() else { return };
        if let Some(charge) = fleet.queue_mut().leave(ticket, self.number, is_served) {
            self.place.charge = Some(charge);
        }
    }

    /// Corrects what the request's client was charged in the queue. Later calls have no effect.
    pub(crate) fn settle_charge(&mut self, fleet: &mut Dispatcher<'_>, output_tokens: Option<u64>) {
        if let Some(charge) = self.place.charge.take() {
            fleet.queue_mut().settle(charge, output_tokens);
        }
    }

    pub(super) fn on_waited(&mut self, fleet: &mut Dispatcher<'_>, next: NextAttempt) -> Step {
        if self.place.ticket.is_some_and(|ticket| fleet.queue.was_shed(ticket)) {
            return self.on_shed(fleet, next);
        }
        self.proceed(fleet, next)
    }

    /// Rejects a request that the full queue has shed. If it only waited for a turn among equally urgent requests, it
    /// first gets one chance to start, because that wait rests on an estimate.
    fn on_shed(&mut self, fleet: &mut Dispatcher<'_>, next: NextAttempt) -> Step {
        if !self.yields_only_to_equals(fleet) {
            return self.reject(RejectReason::QueueFull, QUEUE_FULL.to_owned());
        }
        self.leave_queue(fleet, false);
        self.turn.lane = None;
        self.turn.is_shed = true;
        let step = self.proceed(fleet, next);
        self.turn.is_shed = false;
        step
    }

    fn lane(&self, fleet: &Fleet, next: NextAttempt) -> LaneId {
        self.lane_of(fleet, next, self.place.deferral == Deferral::Waiting)
    }

    pub(super) fn lane_of(&self, fleet: &Fleet, next: NextAttempt, is_deferred: bool) -> LaneId {
        let failed = (self.excluded.prefill.endpoints(), self.excluded.decode.endpoints(), &self.excluded.pairs);
        // Deferred prompts get separate lanes by size, so that a large prompt waiting for cache space does not block
        // small ones.
        let size = is_deferred.then(|| self.demand.tokens.max(1).ilog(4));
        let kind = (
            self.history.is_continuation(),
            self.is_copy(),
            self.excluded.decode.is_retry,
            self.demand.route.only_tokenizes(),
        );
        let yielding = if is_deferred { None } else { self.turn.lane };
        let needs = (next, kind, size, fleet.storing_engine(&self.demand), failed);
        LaneId {
            urgency: Reverse(self.class.urgency),
            needs: fleet.engines.fingerprint(&self.demand, needs),
            is_deferred,
            yielding: yielding.map(|lane| lane.kind),
            endpoint: yielding.and_then(|lane| lane.endpoint),
        }
    }

    /// Queues a request that has tried to start, and could not.
    pub(super) fn wait(&mut self, fleet: &mut Dispatcher<'_>, next: NextAttempt, reason: WaitReason) -> Step {
        match reason {
            WaitReason::Turn | WaitReason::Capacity => {}
            WaitReason::Cache => self.place.deferral = Deferral::Waiting,
            WaitReason::Engine => fleet.request_polls(self.arrived),
        }
        let step = self.enqueue(fleet, next, reason);
        self.block_lane(fleet, Obstacle::Capacity);
        step
    }

    pub(super) fn block_lane(&self, fleet: &mut Dispatcher<'_>, obstacle: Obstacle) {
        if let Some(ticket) = self.place.ticket {
            fleet.queue_mut().block(ticket, obstacle);
        }
    }

    pub(super) fn enqueue(&mut self, fleet: &mut Dispatcher<'_>, next: NextAttempt, reason: WaitReason) -> Step {
        let mut wake_at = if self.place.deferral == Deferral::Waiting { self.next_look(fleet) } else { Mono(u64::MAX) };
        if self.turn.lane.is_some() {
            wake_at = wake_at.min(self.yield_limit());
        }
        let step = self.wait_within_limits(fleet.now, next, wake_at);
        if !matches!(step, Step::Wait(_)) {
            return step;
        }
        self.is_accepted |= reason != WaitReason::Engine && !self.is_copy();
        if self.place.waited_for.is_none() {
            self.place.queued_at = fleet.now;
        }
        if self.place.waited_for < Some(reason) {
            self.place.waited_for = Some(reason);
            fleet.queue_mut().count_wait(reason);
        }
        let lane = self.lane(fleet, next);
        if self.place.ticket.is_none_or(|ticket| ticket.lane != lane) {
            self.leave_queue(fleet, false);
            let priority = match self.place.deferral {
                _ if self.place.was_admitted => None,
                _ if self.has_yielded_to_limit(fleet.now) => Some(i64::MIN),
                Deferral::Over => Some(i64::MIN),
                Deferral::None | Deferral::Waiting => Some(fleet.engines.ascending_priority(&self.demand)),
            };
            let order = Order { priority, due: self.turn.lane.map(|lane| lane.due) };
            let claim = self.share_claim(fleet);
            let role = self.awaited_role(fleet);
            self.place.ticket = Some(fleet.queue_mut().enter(lane, self.number, &self.demand, order, claim, role));
        }
        step
    }

    /// Waits until a given time, outside the queue, because no capacity would help before that.
    pub(super) fn pause(&mut self, fleet: &mut Dispatcher<'_>, next: NextAttempt, until: Mono) -> Step {
        self.leave_queue(fleet, false);
        self.wait_within_limits(fleet.now, next, until)
    }

    fn wait_within_limits(&mut self, now: Mono, next: NextAttempt, wake_at: Mono) -> Step {
        if let Some(rejection) = self.reject_if_late(now) {
            return rejection;
        }
        if self.turn.is_shed {
            return self.reject(RejectReason::QueueFull, QUEUE_FULL.to_owned());
        }
        if self.history.is_optional {
            return self.reject(RejectReason::WaitTimeout, "no other engine has capacity".to_owned());
        }
        let since = *self.place.waiting_since.get_or_insert(now);
        let limit = since.plus_ms(self.wait_ms());
        if limit <= now && self.wait_ms() < self.rules.wait_ms {
            let message = format!("x-llm-d-inference-ttl: the request has waited for {} ms", now.ms_since(since));
            return self.reject(RejectReason::TtlExpired, message);
        }
        if limit <= now {
            let seconds = now.ms_since(since) / 1_000;
            let reserved = if self.class.leaves > 0.0 {
                ", not counting the capacity that gateway.reserve keeps for other classes"
            } else {
                ""
            };
            let message =
                format!("all engines have been full, paused or failing for {seconds} s{reserved}; retry later");
            return self.reject(RejectReason::WaitTimeout, message);
        }
        self.stage = Stage::Waiting(next);
        Step::Wait(self.deadline.into_iter().fold(limit.min(wake_at), Mono::min))
    }

    pub(super) fn reject_if_late(&mut self, now: Mono) -> Option<Step> {
        let message = "x-seam-deadline-ms: the deadline passed before an engine could start the response";
        self.deadline
            .is_some_and(|deadline| deadline <= now)
            .then(|| self.reject(RejectReason::Deadline, message.to_owned()))
    }
}
