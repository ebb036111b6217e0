//! Decides whether a stream that has begun moves to another endpoint.
//!
//! A broken stream moves as soon as the move budget allows. One that still flows moves only if the gain clearly exceeds
//! the cost, or its engine is about to stop. Either way the continuation is routed as a request of its own.

use std::sync::Arc;

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use super::parts::Excluded;
use super::retry::FailedLeg;
use super::{Outcome, RequestState};
use crate::engines::{Admission, Contact};
use crate::fleet::Fleet;
use crate::health::MAX_CRASHES;
use crate::lifecycle::dispatcher::Dispatcher;
use crate::lifecycle::move_budget::Claim;
use crate::lifecycle::streams::{Author, Offer, SuspectedFailure, Trouble};
use crate::placement::{EXPECTED_TOKENS, Exclusions};
use crate::request::{RequestProfile, hash_of};
use crate::response::Cause;
use crate::rules::ResumeMode;

const MAX_MOVES: u8 = 8;
/// A stream that has moved this many times is no longer moved away from a slow endpoint. If a request is slow on so
/// many endpoints, the request itself is the cause. Its remaining moves are kept for failures.
const MAX_MOVES_FOR_SPEED: u8 = 2;
/// A move away from a slow endpoint must save this many times the delay that it causes.
const GAIN_FACTOR: f64 = 2.0;
/// During a drain that is not urgent, a stream is not moved if it is expected to end within this many milliseconds.
const DRAIN_PATIENCE_MS: f64 = 10_000.0;
/// If a move would pause the stream for more than this many milliseconds, the new endpoint's cache is warmed first
/// while the stream continues.
const MAX_PAUSE_MS: u64 = 1_000;
/// The pause after an abandoned move, in milliseconds. It doubles each time, at most `MAX_DOUBLINGS` times.
const BACKOFF_MS: u64 = 1_000;
const MAX_DOUBLINGS: u8 = 6;

/// How far a stream has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The tokens of the prompt and of the output so far.
    pub tokens: u64,
    /// The tokens of the output.
    pub output_tokens: u64,
    /// The tokens that the client's limit still allows.
    pub remaining_tokens: Option<u64>,
    /// The time since the stream's last byte, in milliseconds.
    pub silent_ms: u64,
}

/// The `cause` label of the moves counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveCause {
    /// The engine has died, hung or aborted the request, or the connection broke.
    Failure,
    /// The endpoint is slow.
    Slow,
    /// The engine is drained or stopping.
    Drain,
}

impl MoveCause {
    pub fn label(self) -> &'static str {
        match self {
            Self::Failure => "failure",
            Self::Slow => "slow",
            Self::Drain => "drain",
        }
    }
}

/// A move that the router has granted.
#[derive(Clone, Debug, PartialEq)]
pub struct Move {
    /// The kind of reason.
    pub cause: MoveCause,
    /// The reason with its numbers, for `explain`. Empty for a broken stream, because the gateway has the details of
    /// that failure.
    pub why: String,
    /// The expected time until the continuation's first token, in milliseconds.
    pub delay_ms: u64,
    /// Set if moving at once would pause the stream for too long. A first continuation is then sent only to fill the
    /// new endpoint's cache, while the stream keeps running.
    pub needs_warm_up: bool,
}

/// The router's response to [`Input::Review`](crate::Input::Review).
#[derive(Clone, Debug, PartialEq)]
pub enum Verdict {
    /// The stream stays where it is.
    Stay,
    /// The stream should move, but other moves come first, or an engine for it is expected back. Ask again soon.
    Wait,
    /// Resume the stream elsewhere now. End the request afterwards, or report that the move was abandoned.
    Move(Move),
    /// The broken stream is not resumed, for this reason.
    Refuse(&'static str),
}

impl Verdict {
    /// The reason for refusing a move when no engine could take the stream. All other reasons concern the request
    /// itself, whereas this one depends on the state of the fleet.
    pub const NO_ENGINE: &'static str = "no other engine is up that could continue it";
    pub const WRONG_OUTPUT: &'static str = "its text so far may be wrong";
}

/// The moves of one stream. A continuation inherits the counts.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct MoveHistory {
    moves: u8,
    /// Set once the stream has begun.
    pub(super) author: Option<Author>,
    /// The engines that broke the stream.
    engine_failures: u8,
    /// The endpoints that the stream left because they seemed to have failed, although the connection was still open.
    /// Each move adds at most one.
    suspected: Vec<SuspectedFailure>,
    /// This request continues a stream that still flows, so it does not wait for capacity.
    pub(super) is_optional: bool,
    /// The cause with which this request's stream broke.
    pub(super) broken_by: Option<Cause>,
    /// The cause of the last granted move.
    granted: Option<MoveCause>,
    claim: Option<Claim>,
    abandoned: u8,
    not_before: Mono,
}

impl MoveHistory {
    pub(super) fn is_continuation(&self) -> bool {
        self.moves > 0
    }
}

impl RequestState {
    /// Whether a review could return anything other than [`Verdict::Stay`]. Cheap enough to call often.
    pub(crate) fn needs_review(&self, fleet: &Fleet, silent_ms: u64) -> bool {
        let is_allowed = |trouble| match self.rules.resume {
            ResumeMode::Off => false,
            ResumeMode::Failures => matches!(trouble, Trouble::Down(_) | Trouble::Unwatched | Trouble::Evacuated),
            ResumeMode::All => true,
        };
        let trouble = || fleet.engines.trouble(fleet.now, self.responder()?, silent_ms);
        fleet.now >= self.history.not_before && trouble().is_some_and(is_allowed)
    }

    /// Whether the stream's endpoint seems to have failed, although the connection is open.
    pub(crate) fn has_failed(&self, fleet: &Fleet, silent_ms: u64) -> bool {
        self.responder().is_some_and(|target| fleet.engines.failure(fleet.now, target, silent_ms).is_some())
    }

    /// Decides whether the stream of the request with this number moves now.
    pub(crate) fn review(&mut self, fleet: &mut Dispatcher<'_>, number: u64, progress: Progress) -> Verdict {
        self.release_claim(fleet);
        let is_broken = self.outcome == Outcome::Broken;
        let refuse = |why| if is_broken { Verdict::Refuse(why) } else { Verdict::Stay };
        if self.wrong_output(fleet).is_some() {
            return refuse(Verdict::WRONG_OUTPUT);
        }
        let demand = RequestProfile {
            tokens: progress.tokens,
            max_output_tokens: progress.remaining_tokens,
            ..self.demand.clone()
        };
        let excluded = self.excluded_for_move(fleet);
        match self.may_retry_abort(fleet, &demand, &excluded) {
            Some(true) => {}
            Some(false) => return refuse("no other engine is running"),
            None => return Verdict::Wait,
        }
        if is_broken && progress.silent_ms < self.rules.wait_ms && self.awaits_restart(fleet, [&excluded; 2]) {
            return Verdict::Wait;
        }
        let Some((prefill_ms, allowance)) = fleet.engines.move_allowance(fleet.now, &demand, &excluded) else {
            let may_recover = is_broken
                && progress.silent_ms < self.rules.wait_ms
                && fleet.engines.expects_engine(fleet.now, &demand, &excluded, None);
            return if may_recover { Verdict::Wait } else { refuse(Verdict::NO_ENGINE) };
        };
        let granted = if is_broken {
            Move { cause: MoveCause::Failure, why: String::new(), delay_ms: prefill_ms, needs_warm_up: false }
        } else {
            match self.weigh(fleet, (&demand, &excluded), progress) {
                Some(granted) => granted,
                None => return Verdict::Stay,
            }
        };
        if granted.cause == MoveCause::Failure && self.may_crash_engines(fleet) {
            return refuse("three engines have failed while they served it");
        }
        if self.history.moves >= if granted.cause == MoveCause::Slow { MAX_MOVES_FOR_SPEED } else { MAX_MOVES } {
            return refuse("it has been moved too often");
        }
        let is_optional = granted.cause != MoveCause::Failure;
        let claim = Claim::new(hash_of(&demand.model), is_optional, self.class.urgency, number);
        self.history.claim = Some(claim);
        let now = fleet.now;
        if !fleet.move_budget_mut().claim(now, claim, prefill_ms, allowance) {
            return Verdict::Wait;
        }
        self.history.granted = Some(granted.cause);
        Verdict::Move(granted)
    }

    /// Whether a stream whose engine has failed must not get another. If the stream is on trial and has only stalled,
    /// this also records the crash.
    fn may_crash_engines(&mut self, fleet: &mut Dispatcher<'_>) -> bool {
        if self.outcome != Outcome::Broken
            && fleet.health.trials.is_running(self.number)
            && let Some(origin) = self.responder().cloned()
        {
            self.suspect_crash(fleet, FailedLeg::Aggregated(&origin), Cause::Lost);
        }
        let poison = &fleet.health.poison;
        let (failures, suspected) = self.engine_failures(fleet, MoveCause::Failure);
        let has_many_failures = usize::from(failures) + suspected.len() > MAX_CRASHES;
        poison.refused_until(self.demand.fingerprint).is_some() || has_many_failures && !self.retries.is_excused
    }

    /// The stream's failure history, assuming that it now leaves its engine for `cause`. Returns the number of engines
    /// that broke the stream, and the suspected failures that have not proved to be false alarms. An engine that aborts
    /// a request, or cannot continue it, does not count as failed.
    fn engine_failures(&self, fleet: &Fleet, cause: MoveCause) -> (u8, Vec<SuspectedFailure>) {
        let MoveHistory { engine_failures, broken_by, suspected, .. } = &self.history;
        let mut suspected = suspected.clone();
        suspected.retain(|it| !fleet.engines.is_false_alarm(fleet.now, *it));
        match broken_by {
            _ if cause != MoveCause::Failure => {}
            Some(Cause::Lost | Cause::Aborted | Cause::Unsupported) => {}
            Some(_) => return (engine_failures + 1, suspected),
            None if self.responder().is_some_and(|origin| fleet.engines.is_resting(origin)) => {}
            None => suspected.extend(self.responder().map(|origin| fleet.engines.suspected_failure(origin))),
        }
        (*engine_failures, suspected)
    }

    /// Weighs the gain of moving an unbroken stream against the cost. Returns the move if it is worthwhile.
    fn weigh(
        &self,
        fleet: &Fleet,
        (demand, excluded): (&RequestProfile, &Exclusions),
        progress: Progress,
    ) -> Option<Move> {
        let origin = self.responder()?;
        if !self.needs_review(fleet, progress.silent_ms) {
            return None;
        }
        let may_aggregate = self.rules.allows_aggregated(fleet, demand);
        let Offer { delay_ms, token_ms, is_fast, keeps_prompts, is_held, .. } =
            fleet.offer(demand, may_aggregate, excluded)?;
        // Assume that the stream will generate as many more tokens as it has generated so far.
        let expected = progress.output_tokens.max(EXPECTED_TOKENS);
        let ahead = progress.remaining_tokens.map_or(expected, |remaining| remaining.min(expected)) as f64;
        let pays = |gain_ms: &f64| is_fast && *gain_ms > GAIN_FACTOR * delay_ms as f64;
        let (cause, why) = match fleet.engines.trouble(fleet.now, origin, progress.silent_ms)? {
            Trouble::Down(state) => (MoveCause::Failure, format!("{origin} is {}", state.as_str())),
            Trouble::Unwatched => (MoveCause::Failure, format!("{origin} is silent, and has lost its agent")),
            Trouble::Stalled => {
                (MoveCause::Failure, format!("{origin} has generated nothing for {} s", progress.silent_ms / 1_000))
            }
            Trouble::Evacuated => (MoveCause::Drain, format!("{origin} is drained with --now")),
            Trouble::Stopping => (MoveCause::Drain, format!("{origin} is stopping")),
            Trouble::Draining(own_ms) => {
                let left_ms = Some(ahead * own_ms.or(token_ms)?).filter(|ms| pays(ms) && *ms >= DRAIN_PATIENCE_MS)?;
                (MoveCause::Drain, format!("{origin} is drained, and would need about {:.0} s more", left_ms / 1e3))
            }
            Trouble::Slow { own_ms, usual_ms } => {
                let other_ms = token_ms.unwrap_or(usual_ms);
                let gain_ms = Some(ahead * (own_ms - other_ms)).filter(pays)?;
                let times = format!("{own_ms:.0} ms per token, against {other_ms:.0} elsewhere");
                (MoveCause::Slow, format!("{origin} takes {times}; expected gain {gain_ms:.0} ms, cost {delay_ms} ms"))
            }
        };
        let needs_warm_up = cause != MoveCause::Failure && keeps_prompts && delay_ms > MAX_PAUSE_MS;
        // A stream that has stopped loses nothing by waiting for capacity.
        (!is_held || cause == MoveCause::Failure).then_some(Move { cause, why, delay_ms, needs_warm_up })
    }

    /// The endpoints that must not continue this request's stream.
    fn excluded_for_move(&self, fleet: &Fleet) -> Exclusions {
        // If the new engine could not continue the stream, this is still the same move, so keep the earlier exclusions.
        let is_same_move = self.history.broken_by == Some(Cause::Unsupported);
        let mut excluded = if is_same_move { self.excluded.decode.clone() } else { Exclusions::default() };
        if let Some(origin) = self.responder() {
            excluded.add(origin, !matches!(self.history.broken_by, Some(Cause::Disconnected | Cause::Unsupported)));
        }
        if let Some(lost_at) = self.retries.connection_lost_at {
            fleet.engines.readmit_restarted(lost_at, &mut excluded);
        }
        if let Some(author) = self.history.author {
            fleet.engines.exclude_unlike(&self.demand, author, &mut excluded);
        }
        excluded.is_retry = true;
        excluded.admission = Admission::Granted;
        excluded.limits = self.limits();
        excluded
    }

    /// The state of a request that continues this one's stream. `None` unless a move was granted.
    pub(crate) fn continuation(&self, fleet: &Fleet, name: String, demand: RequestProfile) -> Option<Self> {
        let cause = self.history.granted?;
        let excluded = self.excluded_for_move(fleet);
        let (engine_failures, suspected) = self.engine_failures(fleet, cause);
        let history = MoveHistory {
            moves: self.history.moves + 1,
            author: self.history.author,
            engine_failures,
            suspected,
            is_optional: cause != MoveCause::Failure,
            ..MoveHistory::default()
        };
        let mut next = Self::new(demand, self.rules, name, self.class, None);
        next.excluded = Excluded::for_both_legs(excluded);
        next.retries.failed_at = fleet.now;
        next.place.was_admitted = true;
        next.is_accepted = cause == MoveCause::Failure;
        next.history = history;
        Some(next)
    }

    /// Excludes the engines that cannot take this continuation. Call it before each attempt, because engines may have
    /// joined or restarted with other weights meanwhile.
    pub(super) fn exclude_unfit_for_continuation(&mut self, fleet: &Fleet) {
        let Some(author) = self.history.author else { return };
        for excluded in [&mut self.excluded.prefill, &mut self.excluded.decode] {
            fleet.engines.exclude_unlike(&self.demand, author, excluded);
            fleet.engines.exclude_ignoring_ids(&self.demand, excluded);
        }
    }

    /// The author of the stream: the engine that has begun it, or that would begin it if the response started now.
    pub(super) fn author(&self, fleet: &Fleet) -> Option<Author> {
        if self.history.author.is_some() {
            return self.history.author;
        }
        let (_, target) = self.legs()?;
        Some(Author::of(fleet.engines.by_id(target.endpoint.engine)?, &self.demand))
    }

    /// Records that the stream stays after a granted move.
    pub(crate) fn abandon_move(&mut self, fleet: &mut Dispatcher<'_>) {
        self.release_claim(fleet);
        let history = &mut self.history;
        history.not_before = fleet.now.plus_ms(BACKOFF_MS << history.abandoned);
        history.abandoned = (history.abandoned + 1).min(MAX_DOUBLINGS);
        history.granted = None;
    }

    pub(super) fn release_claim(&mut self, fleet: &mut Dispatcher<'_>) {
        if let Some(claim) = self.history.claim.take() {
            fleet.move_budget_mut().release(claim);
        }
    }

    /// The engines that can convert the stream's token ids to text, in the order in which to ask them.
    pub(crate) fn tokenizers(&self, fleet: &Fleet) -> Vec<Arc<Contact>> {
        match self.author(fleet).zip(self.legs()) {
            Some((author, (_, origin))) => fleet.tokenizers(&self.demand, author, origin.endpoint.engine, self.number),
            None => Vec::new(),
        }
    }
}
