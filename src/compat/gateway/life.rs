//! The 0.2 type `Life` and its steps, as an adapter over `RequestState`.

use std::fmt;
use std::sync::Arc;

use super::{Ask, Chosen, Class, Fleet, NoPlace, Parts, Place, Try, Way, Why};
use crate::base::core::Mono;
use crate::base::model::NodeName;
use crate::cores::routing::{self, Cause, Rejection, RequestState, StepResult, Target};

/// The settings of `[gateway]` that routing follows.
#[deprecated = "the gateway's internals are no longer public"]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rules {
    pub local: bool,
    pub local_below_tokens: u64,
    pub wait_ms: u64,
}

impl Rules {
    #[must_use]
    pub fn takes_apart(&self, fleet: &Fleet, ask: &Ask, parts: &Parts) -> bool {
        self.real().serves_in_parts(&fleet.real, &ask.demand(), &parts.real)
    }

    fn real(self) -> routing::Rules {
        let Self { local, local_below_tokens, wait_ms } = self;
        let poison_ttl_ms = 0;
        let new_conversation_wait_ms = 0;
        routing::Rules {
            local,
            local_below_tokens,
            wait_ms,
            poison_ttl_ms,
            new_conversation_wait_ms,
            ..routing::Rules::default()
        }
    }
}

/// The next action for a request.
#[deprecated = "does not identify the engine's data-parallel rank"]
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    Place { prefill: Chosen },
    Prefill { prefill: Chosen, is_placed: bool },
    Decode { prefill: Chosen, place: Place, url: String },
    Together { prefill: Chosen, place: Place, url: String },
    Alone { host: Chosen },
    Wait(Mono),
    Refuse(Refusal),
}

/// The result of a [`Step`].
#[deprecated = "the gateway's internals are no longer public"]
#[derive(Clone, Debug, PartialEq)]
pub enum Told {
    Placed(Result<Place, NoPlace>),
    Computed(Result<(), Failure>, Option<Result<Place, NoPlace>>),
    Failed(Failure),
    NoRoom(String),
    Waited,
}

/// The reason that a leg produced no response.
#[deprecated = "the gateway's internals are no longer public"]
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    Unreached(String),
    Broken(String),
    Unable(String),
    Busy(String),
    Absent(String),
    Lost(String),
    NoKv,
    Hidden(String),
}

impl Failure {
    #[must_use]
    pub fn reason(&self) -> &'static str {
        self.real().cause.label()
    }

    fn real(&self) -> routing::Failure {
        match self {
            Self::Unreached(detail) => Cause::Connect.because(detail),
            Self::Broken(detail) => Cause::Disconnected.because(detail),
            Self::Unable(detail) => Cause::ServerError.because(detail),
            Self::Busy(detail) => Cause::Overloaded.because(detail),
            Self::Absent(detail) => Cause::Unsupported.because(detail),
            Self::Lost(detail) => Cause::Lost.because(detail),
            Self::NoKv => routing::Failure::no_kv(),
            Self::Hidden(detail) => Cause::KvUnreachable.because(detail),
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.real().fmt(f)
    }
}

/// The gateway's own error response.
#[deprecated = "the gateway's internals are no longer public"]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    pub status: u16,
    pub code: &'static str,
    pub message: String,
    pub retry_after_s: Option<u64>,
}

impl Refusal {
    pub(super) fn of(Rejection { reason, message }: Rejection) -> Self {
        let (status, code, retry_after_s) = reason.response();
        Self { status, code, message, retry_after_s }
    }
}

/// The routing state of one request.
#[deprecated = "supports only one engine per node, with one data-parallel rank"]
#[derive(Clone, Debug)]
pub struct Life {
    real: RequestState,
    ask: Arc<Ask>,
    rules: Rules,
    name: String,
}

impl Life {
    #[must_use]
    pub fn new(ask: Arc<Ask>, rules: Rules, name: String) -> Self {
        Self { real: RequestState::new(ask.demand(), rules.real(), name.clone(), Class::FIRST, None), ask, rules, name }
    }

    /// Sets the request's class and deadline. Call it before [`begin`](Self::begin).
    #[must_use]
    pub fn within(self, class: Class, deadline: Option<Mono>) -> Self {
        Self {
            real: RequestState::new(self.ask.demand(), self.rules.real(), self.name.clone(), class, deadline),
            ..self
        }
    }

    pub fn begin(&mut self, now: Mono, fleet: &mut Fleet) -> Step {
        let step = self.real.begin(&mut fleet.real.dispatcher(Some(now)));
        self.released(step)
    }

    pub fn next(&mut self, now: Mono, fleet: &mut Fleet, told: Told) -> Step {
        let result = match told {
            Told::Placed(placed) => StepResult::Placed(placed),
            Told::Computed(Ok(()), placed) => StepResult::Prefilled(placed),
            Told::Computed(Err(failure), _) => StepResult::PrefillFailed(failure.real()),
            Told::Failed(failure) => StepResult::Failed(failure.real()),
            Told::NoRoom(message) => StepResult::LeaseRefused(message),
            Told::Waited => StepResult::Waited,
        };
        let step = self.real.advance(&mut fleet.real.dispatcher(Some(now)), result);
        self.released(step)
    }

    /// Converts a step to its 0.2 form, taking the reasons and the lease from the attempt's record.
    fn released(&self, step: routing::Step) -> Step {
        let Try { prefill_why, decode_why: why, lease, decision, .. } =
            self.tries().last().cloned().unwrap_or_default();
        let chosen = |prefill| Chosen::of(prefill, prefill_why);
        let place = |decode: &Target| Place { node: decode.engine.name.clone(), lease, decision, why: why.clone() };
        match step {
            routing::Step::Place { prefill, .. } => Step::Place { prefill: chosen(prefill) },
            routing::Step::Prefill { prefill, query } => {
                Step::Prefill { prefill: chosen(prefill), is_placed: query.is_none() }
            }
            routing::Step::Decode { prefill, decode, .. } => {
                Step::Decode { prefill: chosen(prefill), place: place(&decode), url: decode.engine.url.clone() }
            }
            routing::Step::Concurrent { prefill, decode, .. } => {
                Step::Together { prefill: chosen(prefill), place: place(&decode), url: decode.engine.url.clone() }
            }
            routing::Step::Aggregated { target } => Step::Alone { host: Chosen::of(target, why) },
            routing::Step::Wait(until) => Step::Wait(until),
            routing::Step::Reject(rejection) => Step::Refuse(Refusal::of(rejection)),
        }
    }

    pub fn handed_over(&mut self, now: Mono, fleet: &mut Fleet) {
        self.real.finish_concurrent_prefill(&mut fleet.real.dispatcher(Some(now)));
    }

    pub fn answered(&mut self, fleet: &mut Fleet) {
        self.real.start_response(&mut fleet.real.dispatcher(None));
    }

    pub fn cancel(&self, now: Mono, fleet: &mut Fleet) {
        self.real.cancel(&mut fleet.real.dispatcher(Some(now)));
    }

    pub fn leave(&mut self, fleet: &mut Fleet) {
        self.real.end(&mut fleet.real.dispatcher(None));
        fleet.real.queue.unblock();
    }

    pub fn forget_prompt(&mut self) {
        self.ask = Arc::new(self.ask.without_prompt());
    }

    #[must_use]
    pub fn ask(&self) -> &Arc<Ask> {
        &self.ask
    }

    #[must_use]
    pub fn demand(&self, _now: Mono, fleet: &Fleet, prefill: &NodeName) -> (u64, Vec<NodeName>) {
        let query =
            self.real.placement_query(&fleet.real, fleet.real.engines.id_of(prefill).unwrap_or_default().first_rank());
        (query.kv_bytes, query.exclude)
    }

    #[must_use]
    pub fn answers(&self) -> Option<&NodeName> {
        self.real.responder().map(|target| &target.engine.name)
    }

    #[must_use]
    pub fn tries(&self) -> &[Try] {
        self.real.attempts()
    }

    #[must_use]
    pub fn try_name(&self) -> &str {
        self.real.attempt_name()
    }

    #[must_use]
    pub fn way(&self) -> (Way, Option<Why>) {
        self.real.mode()
    }
}
