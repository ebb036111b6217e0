//! Admission control: decides when a request starts an attempt, queues, is shed, or misses its deadline.

use super::{NextAttempt, RequestState, Stage};
use crate::base::core::Mono;
use crate::cores::routing::fleet::Waiter;
use crate::cores::routing::{Fleet, NotSplit, RejectReason, Step};

/// The extra time allowed for trying every engine once, however short `gateway.wait` is, in milliseconds.
const ROUND_MS: u64 = 1_000;
/// The maximum wait of a non-interactive class in a queue where others have just timed out, in milliseconds. A longer
/// queue would complete no more requests, and would outlast the overload.
const OVERLOAD_WAIT_MS: u64 = 2_000;

/// A request is shed on arrival if its expected wait is at least this percentage of its maximum wait. The margin allows
/// for error in the estimate.
const SHED_FROM_PERCENT: u64 = 110;

/// The pause between polls for capacity, in milliseconds, so that a long queue does not scan the fleet on every change.
const PAUSE_MS: u64 = 100;
/// This many requests at the head of the queue poll more often, because no other request may take their capacity.
const FRONT_OF_QUEUE: usize = 8;
const FRONT_PAUSE_MS: u64 = 10;

pub(crate) const QUEUE_FULL: &str = "all engines are at capacity and the queue is full; retry later, or add engines";

impl RequestState {
    /// The minimum time between two polls for capacity, in milliseconds.
    pub(in crate::cores::routing) fn pause_ms(&self, fleet: &Fleet) -> u64 {
        match self.unplaced {
            0 if !fleet.queues.is_behind(&self.ticket, FRONT_OF_QUEUE) => FRONT_PAUSE_MS,
            // With this backoff, the request's queries to an agent last about 10 s in all.
            unplaced => PAUSE_MS * (1 + u64::from(unplaced) / 6),
        }
    }

    /// Looks for another endpoint after one had no capacity, until the request has waited long enough.
    pub(super) fn try_elsewhere(&mut self, now: Mono, fleet: &mut Fleet, next: NextAttempt) -> Step {
        let until = self.waiting_since.get_or_insert(now).plus_ms(self.rules.wait_ms).plus_ms(ROUND_MS);
        if now >= until { self.wait(now, fleet, next, None) } else { self.proceed(now, fleet, next) }
    }

    /// Starts an attempt if the deadline, the queue and the retry budget allow it.
    pub(super) fn proceed(&mut self, now: Mono, fleet: &mut Fleet, next: NextAttempt) -> Step {
        // If the last attempt was aggregated only to use a decode endpoint's cache and was not served there, split this
        // one.
        let next = NextAttempt { split: self.local_costs.take().is_some() || next.split, ..next };
        let needs_estimate = next.split && self.deadline.is_some();
        let prefill_ms = if needs_estimate { fleet.fastest_prefill_ms(now, &self.demand) } else { 0 };
        if let Some(rejection) = self.reject_if_poison(now, fleet).or_else(|| self.reject_if_late(now, prefill_ms)) {
            return rejection;
        }
        let may_pause = now < self.not_before && self.rules.wait_ms > self.not_before.ms_since(now);
        if may_pause && fleet.has_prefill(now, &self.demand, &self.failed_prefill) {
            return self.wait(now, fleet, next, Some(self.not_before));
        }
        if fleet.must_yield(now, &self.demand, self.class, &self.ticket, next.split) {
            return self.wait(now, fleet, next, None);
        }
        if next.is_retry && self.may_be_faulty() && fleet.has_faulty_requests(now) {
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
            return self.wait(now, fleet, next, Some(refill_at));
        }
        if let Some(since) = self.throttled_since.take() {
            self.add_to_failure(&format!("the retry waited {} ms for the retry budget", now.ms_since(since)));
        }
        let step = match next.split {
            true => self.split(now, fleet),
            false => self.aggregate(now, fleet, self.not_split.unwrap_or(NotSplit::NoPath)),
        };
        if !matches!(step, Step::Wait(_) | Step::Reject(_)) && !std::mem::replace(&mut self.is_charged, true) {
            fleet.queues.charge(&self.ticket, &self.demand);
            if let Some(ms) = self.waiting_since.map(|since| now.ms_since(since)).filter(|ms| *ms > 0) {
                self.update_attempt(|attempt| {
                    let why =
                        if attempt.prefill.is_some() { &mut attempt.prefill_why } else { &mut attempt.decode_why };
                    why.push_str(&format!("; after {ms} ms in the gateway's queue"));
                });
            }
        }
        step
    }

    /// Appends a note to the last attempt's failure message.
    fn add_to_failure(&mut self, text: &str) {
        self.update_attempt(|attempt| attempt.failed.iter_mut().for_each(|failed| failed.extend(["; ", text])));
    }

    pub(super) fn on_waited(&mut self, now: Mono, fleet: &mut Fleet, next: NextAttempt) -> Step {
        fleet.queues.leave(&self.ticket);
        let is_far_back = fleet.queues.is_far_back(&self.ticket);
        if is_far_back || next.split && !next.is_retry && fleet.is_decode_full(now, &self.demand) {
            return self.wait(now, fleet, next, None);
        }
        self.proceed(now, fleet, next)
    }

    /// Queues the request until the fleet changes, or until `wake_at`.
    pub(super) fn wait(&mut self, now: Mono, fleet: &mut Fleet, next: NextAttempt, wake_at: Option<Mono>) -> Step {
        if let Some(rejection) = self.reject_if_late(now, 0) {
            return rejection;
        }
        if self.history.is_optional {
            return self.reject(RejectReason::WaitTimeout, "no other engine has capacity".to_owned());
        }
        if let Some(rejection) =
            (!std::mem::replace(&mut self.has_queued, true)).then(|| self.shed(now, fleet)).flatten()
        {
            return rejection;
        }
        let since = *self.waiting_since.get_or_insert(now);
        let may_be_shed = self.class.is_patient() && !self.history.is_continuation();
        let is_overloaded = may_be_shed && fleet.queues.is_overloaded(now, &self.ticket);
        let until = since.plus_ms(self.rules.wait_ms.min(if is_overloaded { OVERLOAD_WAIT_MS } else { u64::MAX }));
        if until <= now {
            fleet.queues.record_timeout(now, &self.ticket);
            let reserved = match fleet.cancelled_slots(&self.demand) {
                0 if self.class.leaves > 0.0 => {
                    ", not counting the capacity that gateway.reserve keeps for other classes".to_owned()
                }
                0 => String::new(),
                slots => format!(" ({slots} sessions are held by cancelled requests, for up to 30 s)"),
            };
            let seconds = now.ms_since(since) / 1_000;
            let message = format!(
                "all engines have been at capacity or failing for {seconds} s{reserved}; retry later, or add engines"
            );
            return self.reject(RejectReason::WaitTimeout, message);
        }
        fleet.queues.enter(now, &self.ticket, Waiter { tokens: self.demand.tokens, since });
        self.stage = Stage::Waiting(next);
        Step::Wait(wake_at.into_iter().chain(self.deadline).fold(until, Mono::min))
    }

    /// Sheds a request on arrival if the queue is full, or if the expected wait exceeds its deadline or `gateway.wait`.
    fn shed(&mut self, now: Mono, fleet: &Fleet) -> Option<Step> {
        if fleet.queues.is_full(&self.ticket) {
            return Some(self.reject(RejectReason::QueueFull, QUEUE_FULL.to_owned()));
        }
        let expected_ms = fleet.queues.expected_wait_ms(now, &self.ticket)?;
        let at_least_ms = expected_ms * 100 / SHED_FROM_PERCENT;
        if let Some(left) = self.deadline.map(|at| at.ms_since(now)).filter(|left| *left <= at_least_ms) {
            let message =
                format!("x-seam-deadline-ms: {left} ms remain, but the queue would take about {expected_ms} ms");
            return Some(self.reject(RejectReason::Deadline, message));
        }
        (self.rules.wait_ms <= at_least_ms).then(|| {
            let message = format!(
                "all engines are at capacity, and the queue would take about {} s, longer than gateway.wait; retry \
                 later, or add engines",
                expected_ms.div_ceil(1_000)
            );
            self.reject(RejectReason::WaitTimeout, message)
        })
    }

    /// Rejects a request whose deadline is less than `needed_ms` away.
    pub(super) fn reject_if_late(&mut self, now: Mono, needed_ms: u64) -> Option<Step> {
        let deadline = self.deadline.filter(|deadline| *deadline <= now.plus_ms(needed_ms))?;
        let message = match deadline.ms_since(now) {
            0 => "x-seam-deadline-ms: the deadline passed before an engine could start the response".to_owned(),
            left => {
                format!("x-seam-deadline-ms: {left} ms remain, but the prefill would take at least {needed_ms} ms")
            }
        };
        Some(self.reject(RejectReason::Deadline, message))
    }
}
