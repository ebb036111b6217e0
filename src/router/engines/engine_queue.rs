//! Tracks this gateway's requests that are queued inside one endpoint. A queue there is the sign that the endpoint is
//! full.
//!
//! The gateway keeps as many requests queued in a full endpoint as the endpoint starts between two polls, so that its
//! batch stays full. All other requests wait in the gateway, where classes and fairness apply. Between polls, the
//! gateway estimates the queue from its own counts.

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use super::admission::Admission;

/// The lower bound of the limit on requests that wait inside an endpoint.
const MIN_WAITING: u32 = 2;
/// The factor by which an endpoint's allowance of requests grows. If an endpoint has started every request that it was
/// sent, it may be sent this many times as many before the next poll.
const GROWTH: u32 = 4;
/// The number of requests that an endpoint may be sent before a poll has shown them running. Applies to a backlog, and
/// to classes that must leave a reserve.
const FIRST_BURST: u32 = 8;
/// A report is forgotten after this many milliseconds.
const EXPIRY_MS: u64 = 5_000;

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct EngineQueue {
    reported_at: Mono,
    /// The requests that waited at the last report, and those sent since.
    given: u32,
    /// The estimated number of requests still waiting: `given`, minus one for each request that has ended since.
    waiting: u32,
    /// The requests that may wait, beyond `MIN_WAITING`.
    allowance: u32,
    /// The number of requests that the endpoint started between two polls when its queue was last moving freely; 0 if
    /// unknown. The value is kept while the queue is only waiting for a long prompt.
    unhindered: u32,
    /// The endpoint has reported a queue, and the gateway has kept it filled to its limit ever since.
    pub(super) is_full: bool,
    has_reached_limit: bool,
    /// The last report showed either no queue, or requests that wait only for prefill. The endpoint may therefore be
    /// able to start many more requests before any running one ends.
    may_open: bool,
    /// The delay that each waiting request adds for the next, excluding its prefill time, in microseconds.
    pub(super) own_delay_us: u64,
    /// The median of `own_delay_us` among the endpoints with the same model that have a queue.
    pub(super) usual_delay_us: Option<u64>,
    /// The number of requests that were running when others last had to wait for them, or any higher number reported
    /// since; 0 if unknown.
    #[serde(default)]
    slots: u32,
}

impl EngineQueue {
    /// Applies a report in which `queued` of this gateway's requests are waiting. The oldest has waited `overdue_ms`
    /// longer than expected. The endpoint runs `running` requests of all senders.
    pub(super) fn report(&mut self, now: Mono, running: u32, queued: u32, overdue_ms: u64) {
        let started = self.given.saturating_sub(queued);
        let slots = if queued > 0 && overdue_ms > 0 {
            running
        } else if self.slots > 0 {
            self.slots.max(running)
        } else {
            0
        };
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
            slots,
        };
        self.has_reached_limit = queued >= self.limit();
    }

    pub fn expire(&mut self, now: Mono) {
        if now.ms_since(self.reported_at) >= EXPIRY_MS {
            *self = Self { reported_at: now, own_delay_us: self.own_delay_us, ..Self::default() };
        }
    }

    pub fn record_sent(&mut self) {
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
        if self.own_delay_us > 0 {
            // The median included this queue, and may have had no other. It is unknown until it is computed again.
            self.usual_delay_us = None;
        }
        self.own_delay_us = 0;
    }

    /// The expected wait of a new request, in microseconds. The delay per waiting request is the median over the
    /// model's endpoints. The endpoint's own figure is unsuitable: it falls as the endpoint is sent more requests,
    /// which would attract even more.
    ///
    /// An endpoint whose queue has just run empty is expected to queue again once its `batch_size` exceeds its slots.
    /// Otherwise it would look cheaper than all its full peers, and get every request until the next poll.
    #[inline]
    pub(super) fn backlog_us(&self, unanswered: u32, batch_size: u32) -> u64 {
        let waiting = self.waiting(unanswered);
        if self.own_delay_us > 0 {
            return self.usual_delay_us.unwrap_or(self.own_delay_us).saturating_mul(waiting.into());
        }
        let beyond_slots = if self.slots > 0 { batch_size.saturating_sub(self.slots) } else { 0 };
        self.usual_delay_us.unwrap_or(0).saturating_mul(waiting.min(beyond_slots).into())
    }

    /// The number of requests waiting now. `unanswered` is the number of requests in flight that have not received
    /// their first byte.
    #[inline]
    pub(super) fn waiting(&self, unanswered: u32) -> u32 {
        self.waiting.min(unanswered)
    }

    #[inline]
    fn limit(&self) -> u32 {
        self.allowance.saturating_add(MIN_WAITING)
    }

    /// Whether the gateway has sent the endpoint as many backlogged requests as it may send at once, and no report has
    /// yet shown whether the endpoint is full.
    pub(crate) fn has_unknown_capacity(&self, unanswered: u32) -> bool {
        (!self.is_full || self.may_open) && self.openings(unanswered, Admission::Backlog) == 0
    }

    /// How many more requests may be sent. A class that must leave a reserve gets half the limit, so that more urgent
    /// classes still find capacity. Such a class is limited even before the endpoint is full.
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
