//! The record of one request: each attempt, its engines, and why they were chosen.

use serde::{Deserialize, Serialize};

use crate::model::{DecisionId, LeaseId, NodeName, WorkloadName, coded};

coded!(
    /// How a request was served.
    ServingMode {
        /// One engine computed the prompt, and another generated the response.
        Split = "split",
        /// Aggregated: one engine did both.
        Local = "local",
        /// Its route is never split.
        Whole = "whole",
    }
);

coded!(
    /// Why a request was not split.
    NotSplit {
        /// Its prompt is short, or little of it is new to a decode engine, so a transfer would not pay off.
        Short = "short",
        /// No prefill engine was available.
        NoPrefill = "no_prefill",
        /// No decode engine with capacity could be reached from a prefill engine.
        NoPath = "no_path",
        /// One KV cache cannot serve all that it asks for.
        CannotSplit = "cannot_split",
    }
);

coded!(
    /// What a request in flight is doing.
    Phase {
        /// Its prompt is being computed.
        Prefill = "prefill",
        /// Its response is being generated.
        Answering = "answering",
        /// It waits for capacity.
        Waiting = "waiting",
    }
);

/// One request, as `seamctl explain` shows it. Later versions may add JSON fields.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RequestRecord {
    /// The client's `x-request-id`, or a generated one.
    pub request_id: String,
    /// When it arrived, in milliseconds since the Unix epoch.
    pub ts: u64,
    /// The gateway that served it.
    pub gateway: NodeName,
    /// The name of the client's key, if the gateway has keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client: Option<String>,
    /// The path that it called.
    pub route: String,
    /// Its class.
    pub workload: WorkloadName,
    /// The model that it named.
    #[serde(default)]
    pub model: Option<String>,
    /// The estimated tokens of its prompt.
    pub tokens: u64,
    /// The status of its response; 0 until that begins.
    #[serde(default)]
    pub status: u16,
    /// How it was served.
    #[serde(default)]
    pub way: Option<ServingMode>,
    /// Why it was not split.
    #[serde(default)]
    pub why: Option<NotSplit>,
    /// How it ended; `None` while it is in flight.
    #[serde(default)]
    pub ended: Option<String>,
    /// From its arrival to the first byte of its response, in milliseconds.
    #[serde(default)]
    pub first_byte_ms: Option<f64>,
    /// From its arrival to the last byte, in milliseconds.
    #[serde(default)]
    pub total_ms: Option<f64>,
    /// Its attempts, in order.
    #[serde(default)]
    pub tries: Vec<Attempt>,
}

/// One attempt to serve a request.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Attempt {
    /// Its id in engines, leases and decisions.
    pub name: String,
    /// The index of its choice, if the request was served in parts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub choice: Option<usize>,
    /// The engine of its prefill leg.
    pub prefill: Option<NodeName>,
    /// The rank, if there are several, and why it was chosen; or why the request was not split.
    pub prefill_why: String,
    /// The engine that generated the response.
    pub decode: Option<NodeName>,
    /// The outcome of the agent's decision if there was one, then the rank and why it was chosen.
    pub decode_why: String,
    /// The decision of the prefill host's agent.
    pub decision: Option<DecisionId>,
    /// The lease that it held.
    pub lease: Option<LeaseId>,
    /// Why it failed.
    pub failed: Option<String>,
}
