//! Admission control: decides when a request starts an attempt, waits, or has waited too long.
//!
//! No estimate ends a wait. A request fails here only if the queue is full, or a limit has run out that the operator or
//! the client set.

use std::cmp::Reverse;

use super::{Deferral, NextAttempt, RequestState, Stage};
use crate::base::core::Mono;
use crate::cores::routing::fleet::{Admission, BACKOFF_MS, LaneId};
use crate::cores::routing::{Fleet, NotSplit, RejectReason, Step};

pub(crate) const QUEUE_FULL: &str = "all engines are at capacity and the queue is full; retry later, or add engines";

impl RequestState {
    /// Starts an attempt if the deadline, the queue and the retry budget allow it.
    pub(super) fn proceed(&mut self, now: Mono, fleet: &mut Fleet, next: NextAttempt) -> Step {
        // If the last attempt was aggregated only to use a decode endpoint's cache and was not served there, split this
        // one.
        let next = NextAttempt { split: self.local_costs.take().is_some() || next.split, ..next };
        if let Some(rejection) = self.reject_if_poison(now, fleet).or_else(|| self.reject_if_late(now)) {
            return rejection;
        }
        match self.may_retry_abort(fleet, &self.demand, &self.failed_decode) {
            Some(true) => self.aborted = None,
            Some(false) => {
                return self.reject(RejectReason::EnginesFailed, "the engines aborted the request".to_owned());
            }
            None => return self.pause(now, fleet, next, now.plus_ms(BACKOFF_MS)),
        }
        if now < self.not_before && self.rules.wait_ms > self.not_before.ms_since(now) {
            return self.pause(now, fleet, next, self.not_before);
        }
        if self.deferral == Deferral::Waiting && (self.was_admitted || now >= self.deferral_limit()) {
            self.deferral = Deferral::Over;
        }
        let lane = (!fleet.queue.is_empty() && !self.history.is_optional).then(|| self.lane(fleet, Some(next)));
        if lane.is_some_and(|lane| fleet.queue.is_behind(lane, self.ticket)) {
            return self.enqueue(now, fleet, Some(next));
        }
        if matches!(self.failed_decode.admission, Admission::Normal | Admission::Backlog) {
            let has_backlog = self.ticket.is_some() || lane.is_some_and(|lane| fleet.queue.has(lane));
            let admission = if has_backlog { Admission::Backlog } else { Admission::Normal };
            (self.failed_prefill.admission, self.failed_decode.admission) = (admission, admission);
        }
        if self.class.leaves > 0.0 && fleet.placer().is_reserved(&self.demand, self.class.leaves, next.split) {
            return self.wait(now, fleet, Some(next));
        }
        if next.is_retry && self.may_be_faulty() && fleet.faulty_requests_until > now {
            // Likely faulty requests have their own budget, so they neither drain the shared one nor wait to fail.
            if fleet.suspect_retry_budget.withdraw(now).is_err() {
                self.add_to_failure("not retried: the request itself may be at fault, and the retry budget for such requests is used up");
                let last = self.attempts.last().and_then(|attempt| attempt.failed.as_deref()).unwrap_or_default();
                let message = format!("the request failed on {last}");
                return self.reject(RejectReason::EnginesFailed, message);
            }
        } else if next.is_retry
            && let Err(refill_at) = fleet.retry_budget.withdraw(now)
        {
            self.throttled_since.get_or_insert(now);
            return self.pause(now, fleet, next, refill_at);
        }
        if let Some(since) = self.throttled_since.take() {
            self.add_to_failure(&format!("the retry waited {} ms for the retry budget", now.ms_since(since)));
        }
        match next.split {
            true => self.split(now, fleet),
            false => self.aggregate(now, fleet, self.not_split.unwrap_or(NotSplit::NoPath)),
        }
    }

    /// Takes the request out of the queue unless `step` is another wait, and returns `step`.
    pub(super) fn settle(&mut self, fleet: &mut Fleet, step: Step) -> Step {
        match step {
            Step::Wait(_) => return step,
            Step::Reject(_) if self.attempt_count == 0 => {
                fleet.record_rejection(fleet.now, self.demand.model.as_deref())
            }
            Step::Reject(_) => {}
            _ if std::mem::replace(&mut self.was_admitted, true) => {}
            _ => {
                // Not on arrival, or a backlog would be served with the budget of an idle gateway.
                fleet.retry_budget.deposit(fleet.now);
                fleet.suspect_retry_budget.deposit(fleet.now);
                let waited_ms = self.waiting_since.map_or(0, |since| fleet.now.ms_since(since));
                if let Some(attempt) = self.attempts.last_mut().filter(|_| waited_ms > 0) {
                    let why =
                        if attempt.prefill.is_some() { &mut attempt.prefill_why } else { &mut attempt.decode_why };
                    why.push_str(&format!("; after {waited_ms} ms in the gateway's queue"));
                    if self.deferral != Deferral::None {
                        why.push_str(", so that the conversations in progress stay cached");
                    }
                }
            }
        }
        self.leave_queue(fleet, !matches!(step, Step::Reject(_)));
        step
    }

    pub(super) fn leave_queue(&mut self, fleet: &mut Fleet, is_served: bool) {
        self.ticket.take().into_iter().for_each(|ticket| fleet.queue.leave(ticket, self.number, is_served));
    }

    /// Appends a note to the last attempt's failure message.
    fn add_to_failure(&mut self, text: &str) {
        self.update_attempt(|attempt| attempt.failed.iter_mut().for_each(|failed| failed.extend(["; ", text])));
    }

    pub(super) fn on_waited(&mut self, now: Mono, fleet: &mut Fleet, next: Option<NextAttempt>) -> Step {
        match next {
            _ if self.ticket.is_some_and(|ticket| fleet.queue.was_shed(ticket)) => {
                self.reject(RejectReason::QueueFull, QUEUE_FULL.to_owned())
            }
            Some(next) => self.proceed(now, fleet, next),
            None => self.classify(now, fleet),
        }
    }

    fn lane(&self, fleet: &Fleet, next: Option<NextAttempt>) -> LaneId {
        self.lane_of(fleet, next, self.deferral == Deferral::Waiting)
    }

    pub(super) fn lane_of(&self, fleet: &Fleet, next: Option<NextAttempt>, is_deferred: bool) -> LaneId {
        let failed = (self.failed_prefill.endpoints(), self.failed_decode.endpoints(), &self.failed_pairs);
        // A large prompt, which has to wait for much spare cache, must not block small ones.
        let size = is_deferred.then(|| self.demand.tokens.max(1).ilog(4));
        let mode = (next.map(|next| next.split), self.history.is_continuation(), size);
        let needs = (mode, fleet.storing_engine(&self.demand), failed);
        LaneId { urgency: Reverse(self.class.urgency), needs: fleet.engines.fingerprint(&self.demand, needs) }
    }

    /// Queues a request that has found no capacity.
    pub(super) fn wait(&mut self, now: Mono, fleet: &mut Fleet, next: Option<NextAttempt>) -> Step {
        let step = self.enqueue(now, fleet, next);
        self.ticket.into_iter().for_each(|ticket| fleet.queue.block(ticket));
        step
    }

    fn enqueue(&mut self, now: Mono, fleet: &mut Fleet, next: Option<NextAttempt>) -> Step {
        let wake_at = if self.deferral == Deferral::Waiting { self.deferral_limit() } else { Mono(u64::MAX) };
        let (step, lane) = (self.wait_within_limits(now, next, wake_at), self.lane(fleet, next));
        if matches!(step, Step::Wait(_)) && self.ticket.is_none_or(|ticket| ticket.lane != lane) {
            self.leave_queue(fleet, false);
            let has_had_turn = self.was_admitted || self.deferral == Deferral::Over;
            self.ticket = Some(fleet.queue.enter(lane, self.number, &self.demand, has_had_turn));
        }
        step
    }

    /// Waits until a given time, outside the queue, because no capacity would help before that.
    pub(super) fn pause(&mut self, now: Mono, fleet: &mut Fleet, next: NextAttempt, until: Mono) -> Step {
        self.leave_queue(fleet, false);
        self.wait_within_limits(now, Some(next), until)
    }

    fn wait_within_limits(&mut self, now: Mono, next: Option<NextAttempt>, wake_at: Mono) -> Step {
        if let Some(rejection) = self.reject_if_late(now) {
            return rejection;
        }
        if self.history.is_optional {
            return self.reject(RejectReason::WaitTimeout, "no other engine has capacity".to_owned());
        }
        let since = *self.waiting_since.get_or_insert(now);
        let recovering_since = self.throttled_since.or(self.history.is_continuation().then_some(since));
        let recovery_limit = recovering_since.map(|since| since.plus_ms(self.rules.recovery_wait_ms()));
        let limit = recovery_limit.into_iter().fold(since.plus_ms(self.rules.wait_ms), Mono::min);
        if limit <= now {
            let seconds = now.ms_since(since) / 1_000;
            let reserved = match self.class.leaves > 0.0 {
                true => ", not counting the capacity that gateway.reserve keeps for other classes",
                false => "",
            };
            let problem = match self.throttled_since {
                Some(_) => "an engine failed this request, and the retry budget has been used up",
                None => "all engines have been full, paused or failing",
            };
            let message = format!("{problem} for {seconds} s{reserved}; retry later");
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
