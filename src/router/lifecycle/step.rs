//! The steps of a request, their results, and the typed causes of failure.

use seam_types::core::Mono;
use seam_types::model::{DecisionId, LeaseId, NodeName};

use crate::engines::Target;
use crate::placement::PlacementQuery;
use crate::report::{Attempt, Congestion, KnownFaults, NotSplit, PathChoice, ServingMode};
use crate::request::Rejection;
use crate::response::Failure;

use serde::{Deserialize, Serialize};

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
    /// Send both legs at once. Report [`Input::PrefillDone`](crate::Input::PrefillDone) when the
    /// prefill leg has succeeded.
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
    /// Have an endpoint compute the start of the prompt into its prefix cache.
    Slice(Slice),
    /// Wait until [`Router::next_waiter`](crate::Router::next_waiter) names the request, but not beyond this time.
    Wait(Mono),
    /// Respond with an error.
    Reject(Rejection),
}

/// A request for one token, whose prompt is a prefix of the client's prompt.
#[derive(Clone, Debug, PartialEq)]
pub struct Slice {
    /// The endpoint that computes it.
    pub target: Target,
    /// The id by which the engine knows it.
    pub name: String,
    /// The length of the prefix, in tokens. No slice is sent unless the prompt is longer.
    pub end: u64,
    /// The slice counts as failed after this many milliseconds.
    pub timeout_ms: u64,
}

/// What the engine has reported about a slice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SliceReport {
    /// The length of the whole prompt.
    pub prompt_tokens: u64,
    /// The slice's cache hits, if the engine reports them.
    pub cached_tokens: Option<u64>,
}

impl Step {
    /// The failure in a result of this step, with the endpoint that had it.
    pub fn failure<'a>(&'a self, result: &'a StepResult) -> Option<(&'a Target, &'a Failure)> {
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

/// The result of a step. A response that has begun is [`Input::FirstByte`](crate::Input::FirstByte) instead.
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
    /// [`Step::Slice`] has ended.
    Sliced(Result<SliceReport, Failure>),
    /// [`Step::Wait`] has ended.
    Waited,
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

/// The routing history of a request that will have no further attempt.
#[derive(Clone, Debug, PartialEq)]
pub struct Trace {
    /// The mode of the last attempt.
    pub mode: ServingMode,
    /// The reason why the last attempt was not split.
    pub not_split: Option<NotSplit>,
    /// The attempts, in order.
    pub attempts: Vec<Attempt>,
    /// The path choices of those attempts, except choices that an agent has recorded in full.
    pub choices: Vec<PathChoice>,
    /// What was known to be faulty when the endpoints of the last attempt were chosen.
    pub faults: KnownFaults,
    /// The load that the request has met.
    pub congestion: Congestion,
}
