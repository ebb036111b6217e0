//! The state machine of one request: its next step, given the result of the last.
//!
//! ```text
//!         short, or cannot be split                   ┌─── no capacity: WAITING ◀──┐
//! NEW ──────────────────────────────────────────▶ AGGREGATED ───────────────────────┤
//!  │                    no prefill engine, no path ▲  │ failed before the first byte │
//!  ├─ decode has capacity ─▶ PREFILLING ───────────┤  └─▶ retry elsewhere ──────────┘
//!  │                           ▲   │ computed
//!  └─ all full ─▶ PLACING ─────┘   ▼
//!                               DECODING ── failed before the first byte ─▶ retry from the start
//! ```
//!
//! With a connector that sends both legs at once, the decode endpoint is chosen first, and CONCURRENT replaces
//! PREFILLING. A transferred KV cache can be used only once, so a retry computes the prompt again. A long prompt that
//! yields to other requests alternates between WAITING and SLICING before its first attempt.

mod aggregated;
mod blame;
mod choices;
mod congestion;
mod deferral;
mod handover;
mod hanging;
mod least_share;
mod moves;
mod outage;
mod parts;
mod placed;
mod poison;
mod preemption;
mod rejections;
mod retry;
mod slices;
mod split;
mod stalls;
mod turns;
mod waiting;

use seam_cores::policy::limits::Limits;
use seam_cores::policy::objections::Objection;
use seam_types::core::Mono;
use seam_types::model::NodeName;
use serde::{Deserialize, Serialize};

use super::dispatcher::Dispatcher;
use super::step::{Placement, Step, StepResult, Trace};
use crate::cache::{Blocks, PinnedPrompt};
use crate::engines::{Admission, EndpointId, Target};
use crate::fleet::Fleet;
use crate::health::BrokenStreams;
use crate::paths::Needs;
use crate::placement::{Exclusions, Explanation, Pick};
use crate::report::{Attempt, NotSplit, ServingMode};
use crate::request::{Class, RejectReason, Rejection, RequestProfile, Unsplittable};
use crate::response::Usage;
use crate::rules::{QueueMode, Rules};
use moves::MoveHistory;
pub use moves::{Move, MoveCause, Progress, Verdict};
use parts::{Deferral, Excluded, Hedge, QueuePlace, Retries, Trail};
use retry::FailedLeg;
use slices::Slices;
pub use stalls::Remedy;
use turns::Turn;
#[cfg(test)]
pub(crate) use waiting::QUEUE_FULL;

/// The maximum number of attempts kept in a request's record. A request that waits for capacity may make many.
const MAX_ATTEMPTS: usize = 8;
const _: () = assert!(MAX_ATTEMPTS <= 10, "`DecisionId::of_gateway` has one digit for the decisions of a request");

const NO_PARTNER: &str = "no decode engine is up that is compatible with a prefill engine (see `seamctl engines`)";

/// The routing state of one request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RequestState {
    /// The request's id in the router.
    pub(crate) number: u64,
    arrived: Mono,
    demand: RequestProfile,
    rules: Rules,
    name: String,
    class: Class,
    deadline: Option<Mono>,
    stage: Stage,
    not_split: Option<NotSplit>,
    /// The costs of serving locally and of splitting, in milliseconds. Set if the request is not split because serving
    /// locally is cheaper.
    local_costs: Option<(u64, u64)>,
    /// The wait for prefill that it has avoided by staying local has counted toward making its prefix hot.
    has_counted_wait: bool,
    /// All the request's engines are aggregated engines.
    is_pooled: bool,
    outcome: Outcome,
    /// The decode endpoint on which the request counts as load while an agent is choosing its decode host.
    expected_on: Option<EndpointId>,
    /// See [`Input::Objections`](super::Input::Objections). They apply to the current attempt.
    pub(crate) objections: Option<Vec<(NodeName, Objection)>>,
    /// The start of its last attempt.
    sent_at: Mono,
    /// The request waits for engines that restart. See `outage.rs`.
    is_accepted: bool,
    /// The legs of the current attempt stay open, although the request no longer waits for them.
    has_abandoned_legs: bool,
    history: MoveHistory,
    pinned: Option<PinnedPrompt>,
    excluded: Excluded,
    retries: Retries,
    place: QueuePlace,
    turn: Turn,
    slices: Slices,
    trail: Trail,
    hedge: Hedge,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Stage {
    New,
    Waiting(NextAttempt),
    Slicing { target: Target, next: NextAttempt, is_aggregated: bool },
    Placing { prefill: Target },
    Prefilling { prefill: Target, plan: DecodePlan },
    Concurrent { prefill: Target, decode: Target },
    Decoding { prefill: Target, decode: Target },
    Aggregated { target: Target },
    Done,
}

/// The outcome of a request so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Outcome {
    Pending,
    /// An engine has rejected the request as invalid.
    Invalid,
    Responding,
    /// The response has failed after it began.
    Broken,
}

/// The source of the decode endpoint for a request that is being prefilled.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum DecodePlan {
    /// The prefill host's agent has chosen the host.
    Placed(Placement),
    /// The placement query to that agent is in flight.
    Agent,
    /// The router chooses when the prompt is done, by the load at that time.
    Router,
}

/// The mode that a request's next attempt will use.
#[derive(Clone, Copy, Debug, Hash, Serialize, Deserialize)]
enum NextAttempt {
    /// No engine is known for the request yet.
    Undecided,
    Split,
    Aggregated,
}

impl NextAttempt {
    fn split_if(split: bool) -> Self {
        if split { Self::Split } else { Self::Aggregated }
    }
}

impl RequestState {
    pub(crate) fn new(
        demand: RequestProfile,
        rules: Rules,
        name: String,
        class: Class,
        deadline: Option<Mono>,
    ) -> Self {
        let admission = match rules.queue {
            _ if demand.route.only_tokenizes() => Admission::Exempt,
            _ if class.leaves > 0.0 => Admission::BelowReserve,
            QueueMode::Gateway => Admission::Normal,
            QueueMode::Engine => Admission::InEngine,
        };
        let excluded = Exclusions { limits: class.default_limits(), admission, ..Exclusions::default() };
        Self {
            number: 0,
            arrived: Mono(0),
            demand,
            rules,
            name,
            class,
            deadline,
            stage: Stage::New,
            not_split: None,
            local_costs: None,
            has_counted_wait: false,
            is_pooled: false,
            outcome: Outcome::Pending,
            expected_on: None,
            objections: None,
            sent_at: Mono(0),
            is_accepted: false,
            has_abandoned_legs: false,
            history: MoveHistory::default(),
            pinned: None,
            excluded: Excluded::for_both_legs(excluded),
            retries: Retries::default(),
            place: QueuePlace { leaves: class.leaves, ..QueuePlace::default() },
            turn: Turn::default(),
            slices: Slices::default(),
            trail: Trail::default(),
            hedge: Hedge::default(),
        }
    }

    pub(crate) fn set_limits(&mut self, limits: Limits) {
        self.excluded.prefill.limits = limits;
        self.excluded.decode.limits = limits;
    }

    /// Replaces the gateway's queue timeout with that of the request's class, if it has one.
    pub(crate) fn use_class_timeout(&mut self) {
        self.rules.wait_ms = self.class.wait_ms.unwrap_or(self.rules.wait_ms);
        self.rules.awaits_models |= self.class.wait_ms.is_some();
    }

    fn needs(&self) -> Needs {
        self.excluded.decode.needs()
    }

    fn limits(&self) -> Limits {
        self.excluded.decode.limits
    }

    /// Returns the first step.
    pub(crate) fn begin(&mut self, fleet: &mut Dispatcher<'_>) -> Step {
        self.arrived = fleet.now;
        let step = self.classify(fleet);
        self.settle(fleet, step)
    }

    /// Decides whether the request is split, and starts its first attempt.
    fn classify(&mut self, fleet: &mut Dispatcher<'_>) -> Step {
        if !fleet.engines.knows(&self.demand) {
            return match self.admit(fleet, None) {
                Err(reason) => self.wait(fleet, NextAttempt::Undecided, reason),
                Ok(_) => self.reject_unknown(fleet),
            };
        }
        fleet.engines.calibrate(&mut self.demand);
        fleet.record_arrival(&self.demand.blocks);
        let is_short = self.demand.tokens < self.rules.local_below_tokens;
        self.is_pooled = fleet.engines.is_pool(&self.demand);
        if self.demand.unsplittable.is_none() {
            let may_aggregate = || self.rules.allows_aggregated(fleet, &self.demand);
            let feature = fleet.engines.unsplittable_feature(&self.demand, may_aggregate);
            self.demand.unsplittable = feature.map(Unsplittable::Feature);
        }
        self.not_split = match self.demand.unsplittable {
            _ if self.is_pooled => Some(NotSplit::NoPrefill),
            Some(_) => Some(NotSplit::CannotSplit),
            None if self.hedge.is_hedged => self.not_split,
            None => (is_short && self.rules.allows_aggregated(fleet, &self.demand)).then_some(NotSplit::Short),
        };
        self.avoid_broken_engine(fleet);
        self.proceed(fleet, NextAttempt::split_if(self.not_split.is_none()))
    }

    /// Returns the step that follows from the result of the last one.
    pub(crate) fn advance(&mut self, fleet: &mut Dispatcher<'_>, result: StepResult) -> Step {
        if matches!(result, StepResult::PrefillFailed(_) | StepResult::Failed(_) | StepResult::LeaseRefused(_)) {
            self.discard_prompt(fleet);
        }
        if !matches!(result, StepResult::Placed(Ok(_)) | StepResult::Prefilled(_)) {
            self.excluded.avoided.take().into_iter().for_each(|engine| self.excluded.decode.remove_engine(engine));
        }
        if !matches!(result, StepResult::Placed(Ok(_))) {
            self.release_expectation(fleet);
        }
        let step = match (std::mem::replace(&mut self.stage, Stage::Done), result) {
            (Stage::Placing { prefill }, StepResult::Placed(placed)) => self.on_placed(fleet, prefill, placed),
            (Stage::Prefilling { prefill, plan }, StepResult::Prefilled(placed)) => {
                fleet.finish_prompt(&prefill);
                self.check_slices_found(fleet, None);
                fleet.unpin(self.pinned.take(), true);
                fleet.release_decode_claim(&prefill);
                self.on_prefilled(fleet, prefill, plan, placed)
            }
            (Stage::Prefilling { prefill, .. }, StepResult::PrefillFailed(failure)) => {
                fleet.release_prefill(&prefill);
                self.fail(fleet, FailedLeg::Prefill { prefill: &prefill, decode: None }, &failure)
            }
            (Stage::Decoding { prefill, decode }, StepResult::Failed(failure)) => {
                fleet.release_response(&decode);
                match self.redirect_kv(fleet, &prefill, &decode, &failure) {
                    Some(step) => step,
                    None => self.fail(fleet, FailedLeg::Decode { prefill: &prefill, decode: &decode }, &failure),
                }
            }
            (Stage::Concurrent { prefill, decode }, StepResult::PrefillFailed(failure)) => {
                self.abort_concurrent(fleet, &prefill, &decode, &failure);
                self.fail(fleet, FailedLeg::Prefill { prefill: &prefill, decode: Some(&decode) }, &failure)
            }
            (Stage::Concurrent { prefill, decode }, StepResult::Failed(failure)) => {
                self.abort_concurrent(fleet, &prefill, &decode, &failure);
                self.fail(fleet, FailedLeg::Decode { prefill: &prefill, decode: &decode }, &failure)
            }
            (Stage::Aggregated { target }, StepResult::Failed(failure)) => {
                release_aggregated(fleet, &target);
                self.fail(fleet, FailedLeg::Aggregated(&target), &failure)
            }
            (Stage::Aggregated { target }, StepResult::LeaseRefused(message)) => {
                release_aggregated(fleet, &target);
                fleet.back_off_for_leases(target.endpoint.engine);
                self.update_attempt(|attempt| attempt.failed = Some(message));
                self.proceed(fleet, NextAttempt::Aggregated)
            }
            (Stage::Slicing { target, next, is_aggregated }, StepResult::Sliced(result)) => {
                self.on_sliced(fleet, &target, result);
                release_slice(fleet, &target, is_aggregated);
                self.proceed(fleet, next)
            }
            (Stage::Waiting(next), StepResult::Waited) => self.on_waited(fleet, next),
            (stage, result) => {
                self.stage = stage;
                self.end(fleet);
                self.reject(RejectReason::Internal, format!("internal error: unexpected step result {result:?}"))
            }
        };
        self.settle(fleet, step)
    }

    /// Records that the first bytes of the response have arrived.
    pub(crate) fn start_response(&mut self, fleet: &mut Dispatcher<'_>) {
        if let Some(limits) = self.hedge.suspended_limits.take() {
            (self.rules.retries, self.rules.wait_ms) = limits;
        }
        match &self.stage {
            // Do not count a rejection, or a response that only needed the tokenizer, as a success. An engine that
            // cannot generate may still be able to reject requests and count tokens.
            _ if self.outcome == Outcome::Invalid || self.demand.route.only_tokenizes() => {}
            Stage::Decoding { prefill, decode } => fleet.record_success(decode, Some(prefill)),
            Stage::Aggregated { target } => {
                fleet.finish_prompt(target);
                if self.demand.is_streamed {
                    self.check_slices_found(fleet, None);
                }
            }
            Stage::New
            | Stage::Waiting(_)
            | Stage::Slicing { .. }
            | Stage::Placing { .. }
            | Stage::Prefilling { .. }
            | Stage::Concurrent { .. }
            | Stage::Done => {}
        }
        if self.outcome == Outcome::Pending {
            self.outcome = Outcome::Responding;
            if self.demand.is_streamed {
                self.history.author = self.author(fleet);
            }
            self.record_mode(fleet);
            fleet.confirm(&std::mem::take(&mut self.retries.suspects));
            if let Some(target) = self.responder() {
                fleet.record_model(&self.demand, target);
            }
        }
        self.retries.retry_key = BrokenStreams::key(&self.demand);
        // Free the block hashes. If the stream is resumed, the continuation has its own.
        self.demand.blocks = Blocks::default();
    }

    /// Records that an engine has rejected the request as invalid.
    pub(crate) fn mark_invalid(&mut self, fleet: &mut Dispatcher<'_>) {
        self.outcome = Outcome::Invalid;
        self.discard_prompt(fleet);
        // Count the error against both concurrent legs, because the gateway does not say which was rejected. Outlier
        // detection will show which endpoint is at fault.
        let (first, second) = match &self.stage {
            Stage::Prefilling { prefill, .. } => (Some(prefill), None),
            Stage::Concurrent { prefill, decode } => (Some(prefill), Some(decode)),
            _ => (None, self.responder()),
        };
        for target in first.into_iter().chain(second) {
            fleet.record_error(&self.demand, target, true);
        }
    }

    /// Removes the prompt from the queue and the prefix index of an endpoint that did not compute it.
    fn discard_prompt(&mut self, fleet: &mut Dispatcher<'_>) {
        fleet.unpin(self.pinned.take(), false);
        match &self.stage {
            Stage::Prefilling { prefill: target, .. }
            | Stage::Concurrent { prefill: target, .. }
            | Stage::Aggregated { target } => fleet.discard_prompt(target),
            Stage::New
            | Stage::Waiting(_)
            | Stage::Slicing { .. }
            | Stage::Placing { .. }
            | Stage::Decoding { .. }
            | Stage::Done => {}
        }
    }

    /// Records the prompt usage that the engine of the current leg reported.
    pub(crate) fn record_usage(&self, fleet: &mut Dispatcher<'_>, usage: Usage) {
        let computed_on = match &self.stage {
            Stage::Prefilling { prefill: target, .. } | Stage::Aggregated { target } => Some(target),
            // Ignore a decode engine's count of cached tokens, because it includes the tokens that the engine fetched.
            Stage::Decoding { .. } | Stage::Concurrent { .. } => None,
            Stage::New | Stage::Waiting(_) | Stage::Slicing { .. } | Stage::Placing { .. } | Stage::Done => return,
        };
        fleet.record_usage(&self.demand, usage, computed_on);
    }

    /// Releases all that the request holds. Calling it again has no effect.
    pub(crate) fn end(&mut self, fleet: &mut Dispatcher<'_>) {
        self.release_claim(fleet);
        self.release_expectation(fleet);
        self.leave_queue(fleet, false);
        self.settle_charge(fleet, None);
        self.release_share(fleet);
        self.release_endpoint_claim(fleet);
        self.give_up_slices(fleet);
        fleet.trials_mut().end(self.number);
        fleet.unpin(self.pinned.take(), self.outcome == Outcome::Responding);
        match std::mem::replace(&mut self.stage, Stage::Done) {
            Stage::New | Stage::Waiting(_) | Stage::Done => {}
            Stage::Slicing { target, is_aggregated, .. } => release_slice(fleet, &target, is_aggregated),
            Stage::Placing { prefill } | Stage::Prefilling { prefill, .. } => fleet.release_prefill(&prefill),
            Stage::Concurrent { prefill, decode } => {
                if self.has_abandoned_legs {
                    fleet.leave_prompt(&prefill);
                } else {
                    fleet.release_prompt(&prefill);
                }
                fleet.release_response(&decode);
            }
            Stage::Decoding { decode, .. } => fleet.release_response(&decode),
            Stage::Aggregated { target } => release_aggregated(fleet, &target),
        }
    }

    /// The id of the current attempt in engines and agents.
    pub(crate) fn attempt_name(&self) -> &str {
        self.trail.attempts.last().map_or("", |attempt| &attempt.name)
    }

    /// The mode of the current attempt, and why it is not split.
    pub(crate) fn mode(&self) -> (ServingMode, Option<NotSplit>) {
        match self.not_split {
            _ if self.is_pooled || self.demand.route.is_auxiliary() => (ServingMode::Whole, None),
            None => (ServingMode::Split, None),
            // A split attempt failed, and no engine took the aggregated fallback.
            Some(_)
                if self.retries.failures > 0
                    && self.trail.attempts.last().is_some_and(|last| last.prefill.is_some()) =>
            {
                (ServingMode::Split, None)
            }
            reason => (ServingMode::Local, reason),
        }
    }

    /// Moves the attempts out. Returns `None` after the first call.
    pub(crate) fn take_trace(&mut self) -> Option<Trace> {
        let (mode, not_split) = self.mode();
        let is_first = !std::mem::replace(&mut self.trail.is_traced, true);
        is_first.then(|| Trace {
            mode,
            not_split,
            attempts: std::mem::take(&mut self.trail.attempts),
            choices: std::mem::take(&mut self.trail.choices),
            faults: std::mem::take(&mut self.trail.faults),
            congestion: self.trail.congestion,
        })
    }

    /// The endpoint that generates the response, if one does.
    pub(crate) fn responder(&self) -> Option<&Target> {
        match &self.stage {
            Stage::Decoding { decode: target, .. } | Stage::Aggregated { target } => Some(target),
            Stage::New
            | Stage::Waiting(_)
            | Stage::Slicing { .. }
            | Stage::Placing { .. }
            | Stage::Prefilling { .. }
            | Stage::Concurrent { .. }
            | Stage::Done => None,
        }
    }

    pub(crate) fn client(&self) -> u64 {
        self.demand.client
    }

    /// The prefill endpoint of a split request, and the endpoint that generates the response.
    pub(crate) fn legs(&self) -> Option<(Option<&Target>, &Target)> {
        match &self.stage {
            Stage::Decoding { prefill, decode } | Stage::Concurrent { prefill, decode } => {
                Some((Some(prefill), decode))
            }
            Stage::Aggregated { target } => Some((None, target)),
            Stage::New
            | Stage::Waiting(_)
            | Stage::Slicing { .. }
            | Stage::Placing { .. }
            | Stage::Prefilling { .. }
            | Stage::Done => None,
        }
    }

    /// The reason why the request's output cannot be trusted, if any.
    pub(crate) fn wrong_output(&self, fleet: &Fleet) -> Option<String> {
        self.legs().and_then(|(prefill, target)| fleet.checker().wrong_output(prefill, target))
    }

    fn reject(&mut self, reason: RejectReason, message: String) -> Step {
        self.stage = Stage::Done;
        Step::Reject(Rejection { reason, message })
    }

    fn explain(&self, pick: &Pick<'_>) -> Explanation {
        pick.explain(&self.demand, self.excluded.decode.needs())
    }

    fn start_attempt(&mut self) {
        self.trail.attempt_count += 1;
        self.has_abandoned_legs = false;
        if self.trail.attempts.len() >= MAX_ATTEMPTS {
            // Keep the first attempt and the newest ones.
            self.trail.attempts.remove(1);
        }
        let name = [&self.name, ".", &self.trail.attempt_count.to_string()].concat();
        self.trail.attempts.push(Attempt { name, ..Attempt::default() });
    }

    /// Changes the record of the current attempt.
    fn update_attempt(&mut self, change: impl FnOnce(&mut Attempt)) {
        if let Some(attempt) = self.trail.attempts.last_mut() {
            change(attempt);
        }
    }
}

fn release_aggregated(fleet: &mut Dispatcher<'_>, target: &Target) {
    fleet.release_prompt(target);
    fleet.release_response(target);
}

fn release_slice(fleet: &mut Dispatcher<'_>, target: &Target, is_aggregated: bool) {
    if is_aggregated {
        release_aggregated(fleet, target);
    } else {
        fleet.release_prefill(target);
    }
}
