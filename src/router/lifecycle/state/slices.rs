//! Computes a long prompt in slices, between which more urgent prompts get in.
//!
//! A slice is a request for one token, whose prompt is a prefix of the client's. The engine's prefix cache keeps it.
//! The client's own request follows unchanged, and finds most of its prompt cached. Slices are only an optimisation, so
//! whatever goes wrong with them, the request goes on whole.
//!
//! The prefix index gets the whole prompt with the first slice. That alone keeps the request on its endpoint, and it
//! draws requests with the same prefix there, as it does for a prompt that is not sliced.

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use super::retry::FailedLeg;
use super::turns::Remainder;
use super::{NextAttempt, RequestState, Stage};
use crate::engines::{EndpointId, Engine, Prompt, Purpose, Target, Unfinished};
use crate::fleet::Fleet;
use crate::lifecycle::dispatcher::Dispatcher;
use crate::lifecycle::step::{Slice, SliceReport, Step};
use crate::placement::{Choice, Explanation};
use crate::request::Route;
use crate::response::{Cause, Failure};

/// A slice adds at least this part to the tokens before it. Each slice sends all of those, so this keeps the total in
/// proportion to the prompt.
const MIN_GROWTH: u64 = 64;
/// The last piece of a prompt may exceed a turn by this part, which saves a tiny slice.
const LAST_PIECE_EXCESS: u64 = 4;
/// A slice is given up after this multiple of its expected time, plus `MIN_TIMEOUT_MS` for tokenizing.
const TIMEOUT_FACTOR: u64 = 10;
const MIN_TIMEOUT_MS: u64 = 10_000;
/// The engine may lose this many tokens of the slices, because it caches only whole blocks and may recompute the last.
const TOLERATED_LOSS: u64 = 128;
/// If the engine reports no cache hits, a piece shows a loss by its time once the tokens before it take this many times
/// as long as it does.
const TELLING_FACTOR: u64 = 4;
/// An endpoint that has lost slices gets none for this multiple of the wasted time, which limits the waste to 2 %.
const PAUSE_FACTOR: u64 = 50;
/// An endpoint that has left a slice unanswered gets none for this many milliseconds.
const TIMEOUT_PAUSE_MS: u64 = 60_000;

/// The next slice of a prompt.
#[derive(Clone, Copy)]
pub(super) struct Plan {
    start: u64,
    end: u64,
    /// The prompt's tokens, as far as they are known.
    total: u64,
    pub(super) us: u64,
}

/// The progress of a prompt's slices.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Progress {
    endpoint: EndpointId,
    /// The prompt as it entered the prefix index.
    indexed: Option<Prompt>,
    /// The reason for choosing the endpoint.
    why: String,
    count: u32,
    /// The cached tokens that were expected before the first slice.
    first: u64,
    /// The tokens that are computed, and those of the whole prompt.
    done: u64,
    total: u64,
    /// The end of the slice in flight.
    end: u64,
}

/// A piece of the prompt that should find the slices before it in the cache.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Follower {
    endpoint: EndpointId,
    /// The tokens that should be cached, and the part of them that slices have computed.
    cached: u64,
    sliced: u64,
    sent_at: Mono,
    /// The time of the prompts before it on the endpoint, and its own time, in microseconds.
    wait_us: u64,
    own_us: u64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Slices {
    progress: Option<Box<Progress>>,
    follower: Option<Follower>,
    /// The engine reports the cache hits of its requests.
    has_hit_counts: bool,
    /// The last slice took as long as if the earlier ones were lost.
    was_slow: bool,
    /// The engine has not kept them.
    were_lost: bool,
    /// The request gets no further slices.
    are_over: bool,
}

impl Slices {
    pub(super) fn has_begun(&self) -> bool {
        self.progress.is_some()
    }

    /// The prompt's tokens that are computed, and those that are not.
    pub(super) fn progress(&self) -> Option<(u64, u64)> {
        self.progress.as_ref().map(|it| (it.done, it.total.saturating_sub(it.done)))
    }

    pub(super) fn computed_tokens(&self) -> u64 {
        self.progress.as_ref().map_or(0, |it| it.done.saturating_sub(it.first))
    }

    pub(super) fn tokens_after(&self, end: u64) -> u64 {
        self.progress.as_ref().map_or(0, |it| it.total.saturating_sub(end))
    }
}

fn pause_slices(fleet: &mut Dispatcher<'_>, endpoint: EndpointId, ms: u64) {
    let until = fleet.now.plus_ms(ms);
    if let Some(turns) = fleet.turns_mut(endpoint) {
        turns.no_slices_until = turns.no_slices_until.max(until);
    }
}

impl RequestState {
    #[cfg(test)]
    pub(crate) fn is_slice_aggregated(&self) -> bool {
        matches!(self.stage, Stage::Slicing { is_aggregated: true, .. })
    }

    fn may_slice(&self, fleet: &Fleet, engine: &Engine, choice: &Choice) -> bool {
        self.rules.min_slice_tokens.is_some()
            && self.demand.can_be_sliced
            && !self.slices.are_over
            && choice.remembers_prompt
            && engine.contact.kind.is_some_and(|kind| kind.adapter().computes_slices)
            && engine.status.serves_aggregated()
            && engine.obeys_rank_on(Route::Completions)
            && !engine.status.lacks_prefix_cache
            && fleet.health.poison.suspicion(self.demand.fingerprint).is_none()
    }

    /// The slice that fills a turn of `turn_us`; `None` if the rest of the prompt goes whole.
    pub(super) fn plan_slice(&self, fleet: &Fleet, choice: &Choice, rest: Remainder, turn_us: u64) -> Option<Plan> {
        let engine = fleet.engines.by_id(choice.target.endpoint.engine)?;
        let endpoint = fleet.engines.endpoint(choice.target.endpoint)?;
        let Remainder { start, tokens, .. } = rest;
        let total = start + tokens;
        if !self.may_slice(fleet, engine, choice)
            || endpoint.turns.no_slices_until > fleet.now
            || total > engine.max_model_len
        {
            return None;
        }
        let size = endpoint.pace.tokens_within(start, turn_us).max(start / MIN_GROWTH);
        let block = endpoint.hit_alignment.or(engine.contact.pairing.block_tokens()).unwrap_or(1).max(1);
        // An engine never counts the last token as a hit. With one token more than whole blocks, a slice that was
        // already cached can be told from one that lacked its last block.
        let end = (start + size).next_multiple_of(block) + 1;
        if end + size / LAST_PIECE_EXCESS >= total {
            return None;
        }
        Some(Plan { start, end, total, us: endpoint.pace.compute_us(start, end - start) })
    }

    pub(super) fn start_slice(
        &mut self,
        fleet: &mut Dispatcher<'_>,
        choice: &mut Choice,
        why: &Explanation,
        Plan { start, end, total, us }: Plan,
        next: NextAttempt,
    ) -> Step {
        let id = choice.target.endpoint;
        let wait_us = fleet.engines.endpoint(id).map_or(0, |endpoint| endpoint.owed_us(fleet.now));
        if self.slices.has_begun() {
            choice.continue_prompt();
            self.expect_slices(fleet.now, wait_us, us);
        } else {
            self.pinned = fleet.pin(&self.demand, self.class.urgency, choice);
            // From now on, the prompts that wait for this endpoint are behind this one.
            self.set_awaits_turn(false);
        }
        choice.is_slice = true;
        choice.start = start;
        choice.target.uncached_tokens = end - start;
        fleet.reserve(&self.demand, choice, None);
        let progress = self.slices.progress.get_or_insert_with(|| {
            let indexed = fleet.engines.endpoint(id).and_then(|endpoint| endpoint.prompts.newest());
            let why = why.text.clone();
            Box::new(Progress { endpoint: id, indexed, why, count: 0, first: start, done: start, total, end })
        });
        progress.end = end;
        progress.count += 1;
        let name = format!("{}.s{}", self.name, progress.count);
        if let Some(turns) = fleet.turns_mut(id) {
            let blocks = self.demand.blocks.clone();
            turns
                .unfinished
                .insert(self.number, Unfinished { blocks, computed_tokens: start, urgency: self.class.urgency });
        }
        let target = choice.target.clone();
        self.stage =
            Stage::Slicing { target: target.clone(), next, is_aggregated: choice.purpose == Purpose::Aggregated };
        Step::Slice(Slice { target, name, end, timeout_ms: MIN_TIMEOUT_MS + TIMEOUT_FACTOR * (wait_us + us) / 1_000 })
    }

    fn expect_slices(&mut self, now: Mono, wait_us: u64, own_us: u64) {
        let sliced = self.slices.computed_tokens();
        let follower =
            |it: &Progress| Follower { endpoint: it.endpoint, cached: it.done, sliced, sent_at: now, wait_us, own_us };
        self.slices.follower = self.slices.progress.as_deref().map(follower);
    }

    pub(super) fn on_sliced(
        &mut self,
        fleet: &mut Dispatcher<'_>,
        target: &Target,
        result: Result<SliceReport, Failure>,
    ) {
        // The time on an engine is no part of the wait in the queue.
        let took_ms = fleet.now.ms_since(self.sent_at);
        self.place.waiting_since = self.place.waiting_since.map(|since| since.plus_ms(took_ms));
        let report = match result {
            Ok(report) => report,
            Err(failure) => {
                if matches!(failure.cause, Cause::Disconnected) {
                    self.suspect_crash(fleet, FailedLeg::Aggregated(target), failure.cause);
                }
                if matches!(failure.cause, Cause::Lost) {
                    pause_slices(fleet, target.endpoint, TIMEOUT_PAUSE_MS);
                }
                return self.give_up_slices(fleet);
            }
        };
        let Some(progress) = &mut self.slices.progress else { return };
        progress.total = report.prompt_tokens;
        if progress.end >= report.prompt_tokens {
            // The prompt is shorter than it seemed, so the slice was not sent.
            progress.count -= 1;
            self.slices.follower = None;
            self.slices.are_over = true;
            return;
        }
        progress.done = progress.end - 1;
        let done = progress.done;
        fleet.finish_slice(target);
        if let Some(own) = fleet.turns_mut(target.endpoint).and_then(|turns| turns.unfinished.get_mut(&self.number)) {
            own.computed_tokens = done;
        }
        self.slices.has_hit_counts |= report.cached_tokens.is_some();
        if !self.has_found_slices(fleet, report.cached_tokens, true) {
            self.give_up_slices(fleet);
        }
    }

    /// Checks that the request's own leg has found its slices. Call this when the prompt is computed, and with the
    /// engine's count of cache hits when that arrives.
    pub(crate) fn check_slices_found(&mut self, fleet: &mut Dispatcher<'_>, cached_tokens: Option<u64>) {
        if cached_tokens.is_some() || !self.slices.has_hit_counts {
            self.has_found_slices(fleet, cached_tokens, false);
        }
    }

    /// Whether the piece that has just ended found the slices before it. If not, its endpoint gets none for a while.
    fn has_found_slices(&mut self, fleet: &mut Dispatcher<'_>, cached_tokens: Option<u64>, is_slice: bool) -> bool {
        let Some(follower) = self.slices.follower.take() else { return true };
        let Some(endpoint) = fleet.engines.endpoint(follower.endpoint) else { return false };
        let pace_us = endpoint.pace.best_us;
        let lost = match cached_tokens {
            Some(cached) => follower.cached.saturating_sub(cached).min(follower.sliced),
            None => {
                let sliced_us = endpoint.pace.compute_us(follower.cached - follower.sliced, follower.sliced);
                let took_us = fleet.now.ms_since(follower.sent_at) * 1_000;
                let is_slow = sliced_us >= TELLING_FACTOR * follower.own_us
                    && took_us > follower.wait_us + follower.own_us + sliced_us * 3 / 4;
                // One slow slice may have shared its step with other prompts.
                let is_confirmed = std::mem::replace(&mut self.slices.was_slow, is_slow) || !is_slice;
                if is_slow && is_confirmed { follower.sliced } else { 0 }
            }
        };
        if lost <= TOLERATED_LOSS.min(follower.sliced / 2).max(follower.own_us / pace_us / 10) {
            return true;
        }
        pause_slices(fleet, follower.endpoint, PAUSE_FACTOR * lost * pace_us / 1_000);
        self.slices.were_lost = true;
        false
    }

    /// Gives up the slices if placement has chosen another endpoint for the rest, as it does when theirs has failed.
    pub(super) fn follow_choice(&mut self, fleet: &mut Dispatcher<'_>, choice: &Choice) {
        if self.slices.progress.as_ref().is_some_and(|it| it.endpoint != choice.target.endpoint) {
            self.give_up_slices(fleet);
        }
    }

    /// Forgets the slices, so that the request goes on as if it had none.
    pub(super) fn give_up_slices(&mut self, fleet: &mut Dispatcher<'_>) {
        let Some(progress) = self.end_slices(fleet) else { return };
        self.slices.follower = None;
        self.set_awaits_turn(true);
        fleet.unpin(self.pinned.take(), false);
        if let Some(prompt) = progress.indexed {
            fleet.forget_prompt(progress.endpoint, prompt);
        }
    }

    fn end_slices(&mut self, fleet: &mut Dispatcher<'_>) -> Option<Box<Progress>> {
        let progress = self.slices.progress.take()?;
        self.slices.are_over = true;
        if let Some(turns) = fleet.turns_mut(progress.endpoint) {
            turns.unfinished.remove(&self.number);
        }
        Some(progress)
    }

    /// Makes `choice` and `why` describe the request's own leg, which computes what its slices have left.
    pub(super) fn finish_slices(&mut self, fleet: &mut Dispatcher<'_>, choice: &mut Choice, why: &mut Explanation) {
        self.set_awaits_turn(false);
        if self.slices.were_lost {
            why.text += "; its slices were given up, because the engine's prefix cache did not keep them";
        }
        let Some((done, left)) = self.slices.progress() else { return };
        choice.continue_prompt();
        choice.start = done;
        choice.target.uncached_tokens = left;
        if let Some(endpoint) = fleet.engines.endpoint(choice.target.endpoint) {
            let own_us = endpoint.pace.compute_us(done, left);
            self.expect_slices(fleet.now, endpoint.owed_us(fleet.now), own_us);
        }
        let sliced = self.slices.computed_tokens();
        let Some(progress) = self.end_slices(fleet) else { return };
        why.text = progress.why;
        if progress.count > 0 {
            let count = progress.count;
            why.text +=
                &format!("; {sliced} tokens were computed ahead, in {count} slices, to let earlier requests in");
        }
    }

    /// Counts the prompt on the chosen endpoint, and protects it in that endpoint's cache.
    pub(super) fn reserve_prompt(&mut self, fleet: &mut Dispatcher<'_>, choice: &Choice) {
        if self.pinned.is_none() {
            self.pinned = fleet.pin(&self.demand, self.class.urgency, choice);
        }
        fleet.reserve(&self.demand, choice, None);
    }
}
