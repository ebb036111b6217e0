//! The record of one request: each attempt, its engines, and why they were chosen.

use seam_types::model::{DecisionId, LeaseId, NodeName, WorkloadName, coded};
use serde::{Deserialize, Serialize, Serializer};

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
    /// The name of the client's key if the gateway has keys, followed by the name of the client's tenant if
    /// `gateway.tenant_header` is set.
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
    pub fn responder(&self) -> Option<&Attempt> {
        self.tries.iter().rfind(|attempt| !attempt.is_unused())
    }
}

/// One attempt to serve a request. Its JSON also has `moved_after_tokens` if another attempt has continued its stream,
/// and `unused` if it is a continuation or a copy of which nothing reached the client.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Attempt {
    /// The attempt's id in engines, leases and decisions.
    pub name: String,
    /// The index of the choice that this attempt generates, if the request was divided into one request per choice.
    pub choice: Option<usize>,
    /// The engine of the prefill leg.
    pub prefill: Option<NodeName>,
    /// Why the prefill endpoint was chosen, with its rank if the engine has several. For a request that was not split,
    /// the reason for that.
    pub prefill_why: String,
    /// The engine that generated the response.
    pub decode: Option<NodeName>,
    /// The outcome of the agent's decision if there was one, then the rank and why it was chosen.
    pub decode_why: String,
    /// The decision on its KV path: that of the prefill host's agent, or else the gateway's own.
    pub decision: Option<DecisionId>,
    /// The lease that the attempt held.
    pub lease: Option<LeaseId>,
    /// The reason why the attempt did not deliver the end of the response: an error, or a move of its stream.
    pub failed: Option<String>,
}

/// Whether an attempt was moved or went unused is encoded in the text of `failed`, because the released type cannot
/// gain fields and older gateways send only that text. Only these methods know the encoding.
impl Attempt {
    const MOVED: &'static str = "moved after ";
    const NOT_USED: &'static str = "not used: ";

    /// The `failed` of an attempt whose stream another attempt has continued.
    pub fn describe_move(after_tokens: usize, why: &str) -> String {
        format!("{}{after_tokens} tokens: {why}", Self::MOVED)
    }

    /// Builds the text of the `failed` field for a continuation or a copy that was not used.
    pub fn describe_unused(why: impl std::fmt::Display) -> String {
        format!("{}{why}", Self::NOT_USED)
    }

    fn moved_after_tokens(&self) -> Option<u64> {
        self.failed.as_ref()?.strip_prefix(Self::MOVED)?.split(' ').next()?.parse().ok()
    }

    pub fn was_moved(&self) -> bool {
        self.moved_after_tokens().is_some()
    }

    fn is_unused(&self) -> bool {
        self.failed.as_ref().is_some_and(|why| why.starts_with(Self::NOT_USED))
    }

    /// The error, unless the attempt has ended only because of a move.
    pub fn error(&self) -> Option<&str> {
        if self.was_moved() || self.is_unused() { None } else { self.failed.as_deref() }
    }
}

impl Serialize for Attempt {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { name, choice, prefill, prefill_why, decode, decode_why, decision, lease, failed } = self;
        let moved_after_tokens = self.moved_after_tokens();
        let unused = self.is_unused().then_some(true);
        Written {
            name,
            choice,
            prefill,
            prefill_why,
            decode,
            decode_why,
            decision,
            lease,
            failed,
            moved_after_tokens,
            unused,
        }
        .serialize(serializer)
    }
}

#[derive(Serialize)]
struct Written<'a> {
    name: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    choice: &'a Option<usize>,
    prefill: &'a Option<NodeName>,
    prefill_why: &'a str,
    decode: &'a Option<NodeName>,
    decode_why: &'a str,
    decision: &'a Option<DecisionId>,
    lease: &'a Option<LeaseId>,
    failed: &'a Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    moved_after_tokens: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    unused: Option<bool>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_json_has_fields_for_a_move_and_for_an_unused_attempt() {
        let fields = |failed: String| {
            let attempt = Attempt { failed: Some(failed), ..Attempt::default() };
            let json = serde_json::to_value(&attempt).unwrap();
            assert_eq!(serde_json::from_value::<Attempt>(json.clone()).unwrap(), attempt);
            (json["moved_after_tokens"].as_u64(), json["unused"].as_bool())
        };
        assert_eq!(fields(Attempt::describe_move(56, "d1 is stopping")), (Some(56), None));
        assert_eq!(fields(Attempt::describe_unused("it was late")), (None, Some(true)));
        assert_eq!(fields("d1: connection refused".to_owned()), (None, None));
    }
}
