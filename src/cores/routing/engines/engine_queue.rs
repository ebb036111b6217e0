//! This gateway's requests that wait inside one endpoint, which is how the endpoint shows that it is full.
//!
//! A full endpoint is kept as many waiting requests as it starts between two polls, so that its batch stays full, while
//! the rest wait in the gateway, where classes and fairness apply. The gateway's own counts bridge the polls.

use serde::{Deserialize, Serialize};

use super::admission::Admission;
use crate::base::core::Mono;

/// The fewest requests that may wait inside an endpoint.
const MIN_WAITING: u32 = 2;
/// An endpoint that has started all that it was given is given this many times as many until the next poll.
const GROWTH: u32 = 4;
/// An endpoint gets this many requests from a backlog, or of a class that leaves a reserve, before a poll has shown them
/// running.
const FIRST_BURST: u32 = 8;
/// A report is forgotten after this many milliseconds.
const EXPIRY_MS: u64 = 5_000;

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct EngineQueue {
    reported_at: Mono,
    /// The requests that waited at the last report, and those sent since.
    given: u32,
    /// The part of `given` that no ended request has made way for.
    waiting: u32,
    /// The requests that may wait, beyond `MIN_WAITING`.
    allowance: u32,
    /// The requests that it started between two polls before a long prompt held them up, or 0.
    unhindered: u32,
    /// The endpoint has shown a queue, and has been kept supplied ever since.
    pub(super) is_full: bool,
    has_reached_limit: bool,
    /// The last report showed no queue, or one that waits only for prompts to be computed, so the endpoint may have room for
    /// many requests without any ending.
    may_open: bool,
    /// The time by which each waiting request delays the next, beyond its prompt's, in microseconds.
    pub(super) own_delay_us: u64,
    /// The median of that among the endpoints with the same model that have a queue.
    pub(super) usual_delay_us: Option<u64>,
}

impl EngineQueue {
    /// Takes a report in which `queued` of this gateway's requests wait, the first of them for `overdue_ms` too long.
    pub(super) fn report(&mut self, now: Mono, queued: u32, overdue_ms: u64) {
        let started = self.given.saturating_sub(queued);
        *self = Self {
            reported_at: now,
            given: queued,
            waiting: queued,
            allowance: if queued > 0 { started } else { started.max(self.unhindered).saturating_mul(GROWTH) },
            unhindered: match (queued, overdue_ms) {
                (0, _) => started,
                (_, 0) => self.unhindered.max(started),
                _ => 0,
            },
            is_full: queued > 0 || self.is_full && self.has_reached_limit,
            has_reached_limit: false,
            may_open: queued == 0 || overdue_ms == 0,
            usual_delay_us: self.usual_delay_us,
            own_delay_us: (overdue_ms * 1_000).checked_div(queued.into()).unwrap_or(0),
        };
        self.has_reached_limit = queued >= self.limit();
    }

    pub(crate) fn expire(&mut self, now: Mono) {
        if now.ms_since(self.reported_at) >= EXPIRY_MS {
            *self = Self { reported_at: now, own_delay_us: self.own_delay_us, ..Self::default() };
        }
    }

    pub(crate) fn record_sent(&mut self) {
        self.given = self.given.saturating_add(1);
        self.waiting = self.waiting.saturating_add(1);
        self.has_reached_limit |= self.waiting >= self.limit();
    }

    pub(crate) fn record_ended(&mut self) {
        match self.waiting.checked_sub(1) {
            Some(waiting) => self.waiting = waiting,
            None => self.mark_empty(),
        }
    }

    /// Overrules the last report, because a request has ended and none was waiting to take its slot.
    pub(crate) fn mark_empty(&mut self) {
        self.waiting = 0;
        self.is_full = false;
        self.own_delay_us = 0;
    }

    /// The time for which a further request would wait, in microseconds. An endpoint's own delay falls as it is sent more
    /// requests, so ranking by that would send it yet more.
    #[inline]
    pub(super) fn backlog_us(&self, unanswered: u32) -> u64 {
        let delay_us = if self.own_delay_us > 0 { self.usual_delay_us.unwrap_or(self.own_delay_us) } else { 0 };
        delay_us.saturating_mul(self.waiting(unanswered).into())
    }

    /// The requests that wait now. `unanswered` is the number of those in flight that have no first byte.
    #[inline]
    pub(super) fn waiting(&self, unanswered: u32) -> u32 {
        self.waiting.min(unanswered)
    }

    #[inline]
    fn limit(&self) -> u32 {
        self.allowance.saturating_add(MIN_WAITING)
    }

    /// Whether the endpoint has got all that a backlog would give it, and has not shown whether it is full.
    pub(crate) fn has_unknown_capacity(&self, unanswered: u32) -> bool {
        (!self.is_full || self.may_open) && self.openings(unanswered, Admission::Backlog) == 0
    }

    /// The further requests that may be sent. A class that leaves a reserve gets half the limit, so that more urgent
    /// ones find the endpoint open, and has a limit before the endpoint is full.
    #[inline]
    pub(super) fn openings(&self, unanswered: u32, admission: Admission) -> u32 {
        let limit = match (self.is_full, admission) {
            (true, Admission::BelowReserve) => self.limit() / 2,
            (true, _) => self.limit(),
            (false, Admission::BelowReserve) => FIRST_BURST.max(self.limit() / 2),
            (false, Admission::Backlog) => FIRST_BURST.max(self.limit()),
            (false, _) => return u32::MAX,
        };
        limit.saturating_sub(self.waiting(unanswered))
    }
}
