//! When a request may begin, how long it waits for that, and when it is too late.

use super::{Again, Life, RETRY_AFTER_S, Stage, Step};
use crate::core::Mono;
use crate::gateway::{Fleet, Why};

/// Time for a round of engines that have no room, however short a request may wait, in milliseconds.
const ROUND_MS: u64 = 1_000;
/// How long a patient request waits where others have just waited in vain, in milliseconds. A longer line would get
/// no more done, and would still be there long after the overload.
const HOPELESS_WAIT_MS: u64 = 2_000;

/// What the client hears of a request that finds its line full.
pub const LINE_FULL: &str =
    "every engine that could serve this request is full, and as many wait as may: come again, or add decode hosts";

impl Life {
    /// Looks for another engine, and waits where there is none. Whoever has waited for long enough does no more.
    pub(super) fn elsewhere(&mut self, now: Mono, fleet: &mut Fleet, again: Again) -> Step {
        let until = self.waits_since.get_or_insert(now).plus_ms(self.rules.wait_ms);
        let is_over = now >= until.plus_ms(ROUND_MS);
        if is_over { self.wait(now, fleet, again, None) } else { self.again(now, fleet, again) }
    }

    /// Begins a try, if it is its turn and there is time for it.
    pub(super) fn again(&mut self, now: Mono, fleet: &mut Fleet, again: Again) -> Step {
        let (Again::Room { split } | Again::Retry { split }) = again;
        let needs_ms = if split && self.deadline.is_some() { fleet.soonest_ms(now, &self.ask) } else { 0 };
        if let Some(refusal) = self.too_late(now, needs_ms) {
            return refusal;
        }
        if fleet.gives_way(now, &self.ask, self.class, &self.ticket, split) {
            return self.wait(now, fleet, again, None);
        }
        if let Again::Retry { .. } = again
            && let Err(until) = fleet.may_retry(now)
        {
            return self.wait(now, fleet, again, Some(until));
        }
        if split { self.split(now, fleet) } else { self.alone(now, fleet, self.why.unwrap_or(Why::NoPath)) }
    }

    /// Waits for room, or for its turn, which comes at `turn` at the earliest.
    pub(super) fn wait(&mut self, now: Mono, fleet: &mut Fleet, again: Again, turn: Option<Mono>) -> Step {
        if let Some(refusal) = self.too_late(now, 0) {
            return refusal;
        }
        let since = *self.waits_since.get_or_insert(now);
        let is_hopeless = self.class.is_patient() && fleet.lines.is_hopeless(now, &self.ticket);
        let until = since.plus_ms(self.rules.wait_ms.min(if is_hopeless { HOPELESS_WAIT_MS } else { u64::MAX }));
        if until <= now {
            fleet.lines.in_vain(now, &self.ticket);
            let kept = match fleet.cancelled_rooms(&self.ask) {
                0 if self.class.leaves > 0.0 => ", but for what gateway.reserve keeps for other classes".to_owned(),
                0 => String::new(),
                rooms => format!(" ({rooms} sessions are those of cancelled requests, for up to 30 s)"),
            };
            let message = format!(
                "every engine that could serve this request has been full or failing for {} s{kept}: come again, or \
                 add decode hosts",
                now.ms_since(since) / 1_000
            );
            return self.refuse(503, "engines_full", message, Some(RETRY_AFTER_S));
        }
        if !fleet.lines.enter(&self.ticket) {
            return self.refuse(503, "engines_full", LINE_FULL.to_owned(), Some(RETRY_AFTER_S));
        }
        self.stage = Stage::Waiting(again);
        Step::Wait(turn.into_iter().chain(self.deadline).fold(until, Mono::min))
    }

    /// The refusal of a request whose deadline comes within `needs_ms`.
    pub(super) fn too_late(&mut self, now: Mono, needs_ms: u64) -> Option<Step> {
        let deadline = self.deadline.filter(|deadline| *deadline <= now.plus_ms(needs_ms))?;
        let message = match deadline.ms_since(now) {
            0 => "x-seam-deadline-ms: the time was over before an engine could begin the answer".to_owned(),
            left => format!("x-seam-deadline-ms: {left} ms are left, and the prompt would take {needs_ms} ms at best"),
        };
        Some(self.refuse(504, "deadline_exceeded", message, None))
    }
}
