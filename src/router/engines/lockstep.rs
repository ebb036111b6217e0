//! Data-parallel ranks that take each step together, as those of a model with expert parallelism do.
//!
//! Such a step lasts as long as its busiest rank needs. A new prompt waits for the current step on whichever rank it is
//! sent to, so only the tokens that wait for the next step tell the ranks apart.
//!
//! vLLM does not report whether its ranks step together, but their prefill legs show it: they end at the same moments,
//! and a later one does not overtake an earlier one.

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use super::target::EndpointId;

/// The responses of one step reach the gateway within this many milliseconds.
const SAME_STEP_MS: u64 = 25;
/// Each pair of prompts that end together adds 1 to a group's score, and each overtaken prompt takes this much off.
const OVERTAKEN_WEIGHT: i8 = 3;
/// Ranks count as stepping together if the score is at least `DECISIVE_SCORE`, and as independent if it is at most
/// `-DECISIVE_SCORE`. The score is clamped to four times this value, in both directions.
const DECISIVE_SCORE: i8 = 6;

/// The evidence from prefill legs on whether one group of sibling ranks runs in lockstep.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Siblings {
    score: i8,
    last: Option<Finished>,
    /// The finished prompt that was sent last.
    newest: Option<Finished>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Finished {
    pub(super) rank: EndpointId,
    pub(super) sent_at: Mono,
    pub(super) at: Mono,
}

impl Siblings {
    pub(super) fn step_together(&self) -> bool {
        self.score >= DECISIVE_SCORE
    }

    pub(super) fn step_apart(&self) -> bool {
        self.score <= -DECISIVE_SCORE
    }

    pub(super) fn record(&mut self, new: Finished) {
        let has_overtaken = |other: Finished| {
            other.sent_at.ms_since(new.sent_at) > SAME_STEP_MS && new.at.ms_since(other.at) > SAME_STEP_MS
        };
        // Count only prompts that were sent at different times. Equal prompts that are sent together end together even
        // without lockstep.
        let has_waited_for = |other: Finished| {
            let apart_ms = other.sent_at.ms_since(new.sent_at).max(new.sent_at.ms_since(other.sent_at));
            other.rank != new.rank && new.at.ms_since(other.at) <= SAME_STEP_MS && apart_ms > 2 * SAME_STEP_MS
        };
        if self.newest.is_some_and(has_overtaken) {
            self.score -= OVERTAKEN_WEIGHT;
        } else if self.last.is_some_and(has_waited_for) {
            self.score += 1;
        }
        self.score = self.score.clamp(-4 * DECISIVE_SCORE, 4 * DECISIVE_SCORE);
        self.last = Some(new);
        if self.newest.is_none_or(|newest| newest.sent_at <= new.sent_at) {
            self.newest = Some(new);
        }
    }
}

/// The step that a prefill rank is taking with its siblings.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct SharedStep {
    pub(super) began: Mono,
    pub(super) own_tokens: u64,
    /// The tokens of the busiest rank.
    pub(super) most_tokens: u64,
}

impl SharedStep {
    /// The time that a new prompt would wait on this rank, in microseconds. The estimate grows while the prompts
    /// already queued on the rank are overdue.
    pub(super) fn queue_us(self, now: Mono, queued_tokens: u64, pace_us: u64, busy_us: u64) -> u64 {
        let step_us = self.most_tokens * pace_us;
        let overdue_us = busy_us.saturating_sub(step_us + 2 * queued_tokens * pace_us);
        let waiting_us = queued_tokens.saturating_sub(self.own_tokens) * pace_us;
        // Count only half of the current step's remaining time. The step's length is estimated from measured prefill
        // times, and about half of such a time is itself spent waiting for a step.
        step_us.saturating_sub(now.ms_since(self.began) * 1_000) / 2 + overdue_us + waiting_us
    }

    /// Caps the rank's share of the step at the tokens that it still has queued. This is needed because the gateway
    /// does not see when cancelled prompts, or those of other gateways, end.
    pub(crate) fn limit_to(&mut self, queued_tokens: u64) {
        self.own_tokens = self.own_tokens.min(queued_tokens);
    }
}
