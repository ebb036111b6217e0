//! The record of one request: each attempt, its engines, and why they were chosen.

use serde::{Deserialize, Serialize};

use crate::base::model::{DecisionId, LeaseId, NodeName, WorkloadName, coded};

coded!(
    /// The mode in which a request was served.
    ServingMode {
        /// One engine computed the prompt, and another generated the response.
        Split = "split",
        /// Aggregated: one engine did both.
        Local = "local",
        /// Aggregated by design: the route is never split, or all the request's engines are aggregated engines.
        Whole = "whole",
    }
);

coded!(
    /// The reason why a request was not split.
    NotSplit {
        /// The prompt is short, or mostly cached on a decode engine, so a transfer would not pay off.
        Short = "short",
        /// No prefill engine was available.
        NoPrefill = "no_prefill",
        /// No decode engine with capacity could be reached from a prefill engine.
        NoPath = "no_path",
        /// One transferred KV cache cannot serve the request.
        CannotSplit = "cannot_split",
    }
);

coded!(
    /// The phase of a request in flight.
    Phase {
        /// The prompt is being computed.
        Prefill = "prefill",
        /// The response is being generated.
        Answering = "answering",
        /// The request is queued for capacity.
        Waiting = "waiting",
    }
);

/// One request, as `seamctl explain` shows it. Later versions may add JSON fields.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RequestRecord {
    /// The client's `x-request-id`, or a generated one.
    pub request_id: String,
    /// The arrival time, in milliseconds since the Unix epoch.
    pub ts: u64,
    /// The gateway that served the request.
    pub gateway: NodeName,
    /// The name of the client's key, if the gateway has keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client: Option<String>,
    /// The request's URL path.
    pub route: String,
    /// The request's class.
    pub workload: WorkloadName,
    /// The requested model.
    #[serde(default)]
    pub model: Option<String>,
    /// The estimated prompt tokens.
    pub tokens: u64,
    /// The HTTP status; 0 until the response begins.
    #[serde(default)]
    pub status: u16,
    /// The mode in which the request was served.
    #[serde(default)]
    pub way: Option<ServingMode>,
    /// The reason why the request was not split.
    #[serde(default)]
    pub why: Option<NotSplit>,
    /// The outcome; `None` while the request is in flight.
    #[serde(default)]
    pub ended: Option<String>,
    /// The time from arrival to the first byte of the response, in milliseconds.
    #[serde(default)]
    pub first_byte_ms: Option<f64>,
    /// The time from arrival to the last byte, in milliseconds.
    #[serde(default)]
    pub total_ms: Option<f64>,
    /// The attempts, in order.
    #[serde(default)]
    pub tries: Vec<Attempt>,
}

impl RequestRecord {
    /// The last attempt, apart from continuations that were not used.
    pub(crate) fn responder(&self) -> Option<&Attempt> {
        let is_unused = |it: &Attempt| it.failed.as_ref().is_some_and(|why| why.starts_with(Attempt::NOT_USED));
        self.tries.iter().rfind(|attempt| !is_unused(attempt))
    }
}

/// One attempt to serve a request.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Attempt {
    /// The attempt's id in engines, leases and decisions.
    pub name: String,
    /// The index of the attempt's choice, if the request was served in parts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub choice: Option<usize>,
    /// The engine of the prefill leg.
    pub prefill: Option<NodeName>,
    /// The rank, if there are several, and why it was chosen; or why the request was not split.
    pub prefill_why: String,
    /// The engine that generated the response.
    pub decode: Option<NodeName>,
    /// The outcome of the agent's decision if there was one, then the rank and why it was chosen.
    pub decode_why: String,
    /// The decision of the prefill host's agent.
    pub decision: Option<DecisionId>,
    /// The lease that the attempt held.
    pub lease: Option<LeaseId>,
    /// The reason why the attempt did not deliver the end of the response: an error, or a move of its stream.
    pub failed: Option<String>,
}

impl Attempt {
    /// The start of `failed` for an attempt whose stream another attempt has continued.
    pub(crate) const MOVED: &'static str = "moved after ";
    /// The start of `failed` for a continuation that was not used.
    pub(crate) const NOT_USED: &'static str = "not used: ";

    pub(crate) fn was_moved(&self) -> bool {
        self.failed.as_ref().is_some_and(|why| why.starts_with(Self::MOVED))
    }

    /// The error, unless the attempt has ended only because of a move.
    pub(crate) fn error(&self) -> Option<&str> {
        self.failed.as_deref().filter(|why| !why.starts_with(Self::MOVED) && !why.starts_with(Self::NOT_USED))
    }
}
