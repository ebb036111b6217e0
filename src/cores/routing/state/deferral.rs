//! Keeps the caches from thrashing: while the conversations in progress fill them, a new one waits for a bounded time.
//! `fleet/conversations.rs` measures that.

use serde::{Deserialize, Serialize};

use super::{NextAttempt, Outcome, RequestState};
use crate::base::core::Mono;
use crate::cores::routing::fleet::{Admission, Choice, Pick, Residence};
use crate::cores::routing::{Fleet, Policy, Step};

/// A prompt with fewer uncached tokens evicts too little to be worth a wait.
const MIN_TOKENS: u64 = 512;

/// A request's part in its conversation.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Turn {
    /// Set if the request continues a conversation in progress: the tokens that this shares with others.
    pub(super) shared_tokens: Option<u64>,
    residence: Option<Residence>,
    /// The request waits among the new conversations, where requests with a cached prefix pass it.
    pub(super) is_deferred: bool,
    pub(super) was_deferred: bool,
}

impl RequestState {
    /// The time until which the request may be deferred. That must not make it miss a limit, so it leaves half of each.
    pub(super) fn deferral_limit(&self) -> Mono {
        let until_deadline_ms = self.deadline.map_or(u64::MAX, |deadline| deadline.ms_since(self.arrived));
        self.arrived.plus_ms(self.rules.new_conversation_wait_ms.min(self.rules.wait_ms.min(until_deadline_ms) / 2))
    }

    /// The endpoint for a request whose cheapest is `best`: that one, another with spare cache, or `None` if the
    /// request is deferred.
    pub(super) fn admit_conversation<'a>(&self, fleet: &'a Fleet, best: Pick<'a>) -> Option<Pick<'a>> {
        let (tokens, left_ms) = (best.uncached_tokens(&self.demand), self.deferral_limit().ms_since(fleet.now));
        let is_new = tokens >= MIN_TOKENS && (self.turn.shared_tokens.is_none() || tokens > self.demand.tokens / 2);
        let is_first_attempt = !self.was_admitted && self.failed_decode.admission != Admission::Spare;
        if !(is_new && is_first_attempt && self.is_pooled && self.rules.policy == Policy::Seam && left_ms > 0) {
            return Some(best);
        }
        // Small prompts must not keep passing a large one.
        let is_behind = !self.turn.is_deferred && !fleet.queue.is_empty() && {
            fleet.queue.has(self.lane_of(fleet, Some(NextAttempt::AGGREGATED), true))
        };
        if !is_behind && best.admits_conversation(tokens) || !fleet.has_share_of_caches(&self.demand, self.class) {
            return Some(best);
        }
        if is_behind {
            return None;
        }
        let other = fleet.placer().choose_with_spare_cache(&self.demand, &self.failed_decode, tokens);
        let other = other.filter(|other| !other.is_held)?;
        // An endpoint may have spare cache only because it is very slow. No request waits while one is idle, though.
        Some(if other.cost.total_us() <= best.cost.total_us().saturating_add(left_ms * 1_000) { other } else { best })
    }

    pub(super) fn defer(&mut self, now: Mono, fleet: &mut Fleet) -> Step {
        if !std::mem::replace(&mut self.turn.was_deferred, true) {
            fleet.count_deferral();
        }
        self.turn.is_deferred = true;
        self.wait(now, fleet, Some(NextAttempt::AGGREGATED))
    }

    /// Counts the request in the working set of the endpoint that computes its prompt.
    pub(super) fn begin_turn(&mut self, fleet: &mut Fleet, choice: &Choice) {
        self.turn.residence.take().into_iter().for_each(|failed| fleet.end_turn(failed, false));
        self.turn.residence = fleet.begin_turn((&self.demand, self.class), choice, self.turn.shared_tokens);
        self.turn.is_deferred = false;
    }

    pub(super) fn end_turn(&mut self, fleet: &mut Fleet) {
        if let Some(residence) = self.turn.residence.take() {
            fleet.end_turn(residence, self.outcome == Outcome::Responding);
        }
    }
}
