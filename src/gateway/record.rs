//! What became of one request: every try, whom it was sent to, and why.

use serde::{Deserialize, Serialize};

use crate::model::{DecisionId, LeaseId, NodeName, WorkloadName, coded};

coded!(
    /// How a request was answered.
    Way {
        /// One engine computed the prompt, another one went on.
        Split = "split",
        /// A decode engine did all of it.
        Local = "local",
        /// It is of a kind that is never split.
        Whole = "whole",
    }
);

coded!(
    /// Why a request was not split.
    Why {
        /// Its prompt is short: moving it would take longer than computing it.
        Short = "short",
        /// No prefill engine can compute it.
        NoPrefill = "no_prefill",
        /// No path leads from a prefill host to a decode host with room.
        NoPath = "no_path",
        /// One KV cannot serve all that it asks for.
        CannotSplit = "cannot_split",
    }
);

coded!(
    /// Where a request stands.
    Standing {
        /// Its prompt is being computed.
        Prefill = "prefill",
        /// Its answer is being made.
        Answering = "answering",
        /// No engine has room for it.
        Waiting = "waiting",
    }
);

/// One request, as `seamctl explain` tells of it. Later versions may add fields.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RequestRecord {
    /// The client's name of it, or one that was made for it.
    pub request_id: String,
    /// When it came, in milliseconds since the Unix epoch.
    pub ts: u64,
    /// The gateway that served it.
    pub gateway: NodeName,
    /// Whose key its client showed, where clients have keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client: Option<String>,
    /// What it called.
    pub route: String,
    /// Its class.
    pub workload: WorkloadName,
    /// The model that it named.
    #[serde(default)]
    pub model: Option<String>,
    /// Tokens of its prompt, about.
    pub tokens: u64,
    /// The status that its client got; 0 until then.
    #[serde(default)]
    pub status: u16,
    /// How it was answered.
    #[serde(default)]
    pub way: Option<Way>,
    /// Why it was not split.
    #[serde(default)]
    pub why: Option<Why>,
    /// How it ended; none while it is under way.
    #[serde(default)]
    pub ended: Option<String>,
    /// From its first byte here to the first byte of its answer, in milliseconds.
    #[serde(default)]
    pub first_byte_ms: Option<f64>,
    /// And to the last one.
    #[serde(default)]
    pub total_ms: Option<f64>,
    /// Every try, in order.
    #[serde(default)]
    pub tries: Vec<Try>,
}

/// One try to answer a request.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Try {
    /// What engines, leases and decisions call it.
    pub name: String,
    /// The index of the choice that it was for, where each went its own way.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub choice: Option<usize>,
    /// Which host computed the prompt for another one.
    pub prefill: Option<NodeName>,
    /// Why that one, or why none.
    pub prefill_why: String,
    /// Which host gave the answer.
    pub decode: Option<NodeName>,
    /// Why that one: the decision's outcome, or words where none was made.
    pub decode_why: String,
    /// The prefill host's decision on the decode host.
    pub decision: Option<DecisionId>,
    /// The place that was held for it.
    pub lease: Option<LeaseId>,
    /// What went wrong.
    pub failed: Option<String>,
}
