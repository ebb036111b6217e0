//! The short form of a router's output that the journal stores, and that a replay compares.

use std::fmt;

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use crate::engines::{EndpointName, Target};
use crate::lifecycle::{MoveCause, Step, Verdict};
use crate::router::Output;

/// What the router decided for a request in one step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Decision {
    /// Ask the agent of this prefill endpoint for a decode host.
    Place(EndpointName),
    /// Send the prefill leg to this endpoint.
    Prefill(EndpointName),
    /// Send the decode leg to this endpoint.
    Decode(EndpointName),
    /// Send the prefill and the decode leg at once.
    Concurrent(EndpointName, EndpointName),
    /// Send the whole request to this endpoint.
    Aggregated(EndpointName),
    /// Have this endpoint compute this many tokens of the prompt.
    Slice(EndpointName, u64),
    /// Wait for capacity, at most until this time.
    Wait(Mono),
    /// Respond with the error of this code.
    Reject(String),
    /// Leave the stream where it is.
    Stay,
    /// Move the stream when its turn comes.
    MoveLater,
    /// Move the stream now.
    Move(MoveCause),
    /// Do not resume the broken stream.
    NotResumed,
}

impl Decision {
    /// Returns the decision that `output` contains, or `None` if it only reports decisions that were made earlier.
    #[must_use]
    pub fn of(output: &Output) -> Option<Self> {
        Some(match output {
            Output::Step { step, .. } => match step {
                Step::Place { prefill, .. } => Self::Place(prefill.into()),
                Step::Prefill { prefill, .. } => Self::Prefill(prefill.into()),
                Step::Decode { decode, .. } => Self::Decode(decode.into()),
                Step::Concurrent { prefill, decode, .. } => Self::Concurrent(prefill.into(), decode.into()),
                Step::Aggregated { target } => Self::Aggregated(target.into()),
                Step::Slice(slice) => Self::Slice((&slice.target).into(), slice.end),
                Step::Wait(until) => Self::Wait(*until),
                Step::Reject(rejection) => Self::Reject(rejection.reason.response().1.to_owned()),
            },
            Output::Reviewed(_, Verdict::Stay) => Self::Stay,
            Output::Reviewed(_, Verdict::Wait) => Self::MoveLater,
            Output::Reviewed(_, Verdict::Move(granted)) => Self::Move(granted.cause),
            Output::Reviewed(_, Verdict::Refuse(_)) => Self::NotResumed,
            Output::Routed(..) => return None,
        })
    }
}

impl From<&Target> for EndpointName {
    fn from(target: &Target) -> Self {
        Self { engine: target.engine.name.clone(), rank: target.rank.filter(|rank| rank.count > 1).map(|rank| rank.id) }
    }
}

impl fmt::Display for Decision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Place(prefill) => write!(f, "ask the agent of {prefill} for a decode host"),
            Self::Prefill(prefill) => write!(f, "prefill on {prefill}"),
            Self::Decode(decode) => write!(f, "decode on {decode}"),
            Self::Concurrent(prefill, decode) => write!(f, "prefill on {prefill}, decode on {decode}"),
            Self::Aggregated(endpoint) => write!(f, "serve on {endpoint}"),
            Self::Slice(endpoint, end) => write!(f, "compute the first {end} tokens on {endpoint}"),
            Self::Wait(until) => write!(f, "wait until {} ms after the start", until.ms_since(Mono(0))),
            Self::Reject(code) => write!(f, "reject with {code}"),
            Self::Stay => f.write_str("leave the stream where it is"),
            Self::MoveLater => f.write_str("move the stream later"),
            Self::Move(cause) => write!(f, "move the stream ({})", cause.label()),
            Self::NotResumed => f.write_str("do not resume the stream"),
        }
    }
}
