//! The steps of a request, their results, and the typed causes of failure.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::base::core::Mono;
use crate::base::model::{DecisionId, LeaseId, NodeName};
use crate::cores::policy::forecast::PathEstimate;
use crate::cores::routing::engines::Target;
use crate::cores::routing::report::{Attempt, NotSplit, PathChoice, ServingMode};
use crate::cores::routing::request::{Demand, Lookup};

/// The gateway's next action for a request.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Ask the prefill host's agent for a decode host, before anything is computed.
    Place {
        /// The endpoint that will compute the prompt.
        prefill: Target,
        /// The query for the agent.
        query: PlacementQuery,
    },
    /// Send the prefill leg.
    Prefill {
        /// The endpoint that computes the prompt.
        prefill: Target,
        /// A query to send to the agent meanwhile. `None` if the decode host is known, or the router chooses it.
        query: Option<PlacementQuery>,
    },
    /// Send the decode leg.
    Decode {
        /// The endpoint that has the KV cache.
        prefill: Target,
        /// The endpoint that generates the response.
        decode: Target,
        /// Whether `decode` is on the host that the agent chose, so that its lease applies.
        is_placed: bool,
    },
    /// Send both legs at once. Report [`Input::PrefillDone`](super::Input::PrefillDone) when the first has succeeded.
    Concurrent {
        /// The endpoint that computes the prompt.
        prefill: Target,
        /// The endpoint that generates the response.
        decode: Target,
        /// Whether `decode` is on the host that the agent chose, so that its lease applies.
        is_placed: bool,
    },
    /// Send the whole request to one endpoint, with a lease if it has an agent.
    Aggregated {
        /// The endpoint that serves the request.
        target: Target,
    },
    /// Wait until [`Router::next_waiter`](super::Router::next_waiter) names the request, but not beyond this time.
    Wait(Mono),
    /// Respond with an error.
    Reject(Rejection),
}

impl Step {
    /// The failure in a result of this step, with the endpoint that had it.
    pub(crate) fn failure<'a>(&'a self, result: &'a StepResult) -> Option<(&'a Target, &'a Failure)> {
        match (self, result) {
            (Self::Prefill { prefill, .. } | Self::Concurrent { prefill, .. }, StepResult::PrefillFailed(failure)) => {
                Some((prefill, failure))
            }
            (
                Self::Decode { decode: target, .. }
                | Self::Concurrent { decode: target, .. }
                | Self::Aggregated { target },
                StepResult::Failed(failure),
            ) => Some((target, failure)),
            _ => None,
        }
    }
}

/// The result of a step. A response that has begun is [`Input::FirstByte`](super::Input::FirstByte) instead.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum StepResult {
    /// The agent's response to [`Step::Place`].
    Placed(Result<Placement, NoPlacement>),
    /// [`Step::Prefill`] succeeded. Holds the agent's response if the step had a query.
    Prefilled(Option<Result<Placement, NoPlacement>>),
    /// The prefill leg of [`Step::Prefill`] or [`Step::Concurrent`] failed.
    PrefillFailed(Failure),
    /// The leg that generates the response failed before its first byte.
    Failed(Failure),
    /// The agent refused a lease for [`Step::Aggregated`], with this message.
    LeaseRefused(String),
    /// [`Step::Wait`] has ended.
    Waited,
}

/// The input that a prefill host's agent needs to choose a decode host.
#[derive(Clone, Debug, PartialEq)]
pub struct PlacementQuery {
    /// The size of the request's KV cache.
    pub kv_bytes: u64,
    /// The figures of each decode host's best endpoint. Sorted by host; at most 1,000.
    pub estimates: Vec<(NodeName, PathEstimate)>,
    /// For agents before 0.7: the hosts that have no suitable endpoint, or another kind of path than the best. Sorted.
    pub exclude: Vec<NodeName>,
    /// For those agents: the cost on each other host, in milliseconds. Sorted by host.
    pub costs: Vec<(NodeName, u32)>,
}

/// The decode host that an agent chose.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// The host.
    pub node: NodeName,
    /// The lease held there; `None` if the request's class is in observe mode.
    pub lease: Option<LeaseId>,
    /// The agent's decision record.
    pub decision: Option<DecisionId>,
    /// The outcome of that decision.
    pub why: String,
}

/// The reason why an agent chose no decode host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NoPlacement {
    /// The agent found no host; holds its message.
    Refused(String),
    /// The agent did not respond.
    Silent,
}

/// The failure of a leg that produced no response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// Decides what is retried, and what is avoided afterwards.
    pub cause: Cause,
    /// The error text, for logs and `explain`.
    pub detail: String,
    /// Set if the request itself may have caused the failure. Only the logs of earlier releases have a value other than 0.
    pub signature: Option<u64>,
}

/// The kinds of [`Failure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// No connection was made, so the engine has not seen the request.
    Connect,
    /// The connection broke, or the engine's error response shows that it has crashed.
    Disconnected,
    /// A pooled connection was found closed, and the leg could not simply be sent again.
    StaleConnection,
    /// The engine returned a server error or an invalid response.
    ServerError,
    /// The engine returned 429 or 503.
    Overloaded,
    /// The engine lacks the route or the previous response, or cannot serve this leg of this request.
    Unsupported,
    /// The engine was asked for a model that it does not list, and does not have it.
    NoModel,
    /// The engine's context is too short for the request, and another's is longer.
    TooLong,
    /// The engine accepted the request, and then seems to have lost it.
    Lost,
    /// The engine ended the response with the finish reason `abort`, as it does on an operator's order.
    Aborted,
    /// The prefill response has no KV transfer parameters.
    NoKv,
    /// The prefill engine offers its KV cache at an address that the decode engine cannot reach.
    KvUnreachable,
    /// The output check has excluded the endpoint or its pair.
    WrongOutput,
    /// The KV transfer is far later than a slow path explains.
    KvHangs,
}

impl Cause {
    /// The cause of failure for an engine's HTTP status; `None` for a success, or if the client is at fault.
    #[must_use]
    pub fn of_status(status: u16, demand: &Demand) -> Option<Self> {
        let Demand { route, previous_response, lookup, .. } = *demand;
        // Only one engine has a stored response, and this gateway may not know which.
        let may_be_elsewhere = route.is_auxiliary() || route.is_native() || previous_response.is_some();
        Some(match status {
            429 | 503 => Self::Overloaded,
            404 if lookup == Lookup::Unknown => Self::NoModel,
            404 | 405 if may_be_elsewhere => Self::Unsupported,
            404 if lookup != Lookup::Listed => Self::NoModel,
            // Engines do not redirect, but a proxy in front of one may.
            300..400 | 500..600 => Self::ServerError,
            _ => return None,
        })
    }

    /// The `reason` label of the retry counter.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Connect | Self::Disconnected | Self::StaleConnection => "broken",
            Self::ServerError => "unable",
            Self::Overloaded => "busy",
            Self::Unsupported | Self::NoModel | Self::TooLong => "absent",
            Self::Lost | Self::Aborted | Self::KvHangs => "lost",
            Self::NoKv => "no_kv",
            Self::KvUnreachable => "hidden",
            Self::WrongOutput => "wrong_output",
        }
    }

    pub(crate) fn because(self, detail: impl Into<String>) -> Failure {
        Failure { cause: self, detail: detail.into(), signature: None }
    }
}

impl Failure {
    pub(crate) fn no_kv() -> Self {
        Cause::NoKv.because(
            "the response has no KV transfer parameters: start the engine with --kv-transfer-config and a connector \
             such as NixlConnector",
        )
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.detail)
    }
}

/// The gateway's own error response to a request that no engine served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejection {
    /// Decides the status and the error code.
    pub reason: RejectReason,
    /// The cause and the next step, for the client.
    pub message: String,
}

/// The kinds of [`Rejection`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RejectReason {
    /// The prompt exceeds every engine's limit.
    PromptTooLong,
    /// The request needs an aggregated engine, and there is none.
    CannotSplit,
    /// No engine has the model.
    UnknownModel,
    /// No engine of the kind that serves the route has the model.
    UnknownRoute,
    /// The model has no engine at present.
    ModelUnavailable,
    /// The same request has crashed two engines.
    Poison,
    /// A step's result did not match the step.
    Internal,
    /// The request's retries are used up.
    EnginesFailed,
    /// No suitable engine is up.
    NoEngine,
    /// The request cannot be split at present, and may not be aggregated.
    NoPair,
    /// The request timed out waiting for capacity.
    WaitTimeout,
    /// Too many requests are waiting.
    QueueFull,
    /// The request would have to wait in a gateway that is stopping.
    Stopping,
    /// The request's deadline has passed.
    Deadline,
}

impl RejectReason {
    /// The HTTP status, the error code, and the seconds for `Retry-After`.
    pub(crate) fn response(self) -> (u16, &'static str, Option<u64>) {
        const RETRY: Option<u64> = Some(5);
        match self {
            Self::PromptTooLong => (400, "context_length_exceeded", None),
            Self::CannotSplit => (400, "cannot_split", None),
            Self::UnknownModel => (404, "model_not_found", None),
            Self::UnknownRoute => (404, "unknown_url", None),
            Self::ModelUnavailable => (503, "model_unavailable", RETRY),
            Self::Poison => (422, "request_crashes_engines", None),
            Self::Internal => (500, "gateway_error", None),
            Self::EnginesFailed => (502, "engines_failed", RETRY),
            Self::NoEngine => (503, "no_engine", RETRY),
            Self::NoPair => (503, "no_way", RETRY),
            Self::WaitTimeout | Self::QueueFull => (503, "engines_full", RETRY),
            Self::Stopping => (503, "draining", RETRY),
            Self::Deadline => (504, "deadline_exceeded", None),
        }
    }
}

/// The routing history of a request that will have no further attempt.
#[derive(Clone, Debug, PartialEq)]
pub struct Trace {
    /// The mode of the last attempt.
    pub mode: ServingMode,
    /// The reason why the last attempt was not split.
    pub not_split: Option<NotSplit>,
    /// The attempts, in order.
    pub attempts: Vec<Attempt>,
    /// Their choices of paths, where no agent has the whole record.
    pub choices: Vec<PathChoice>,
}
