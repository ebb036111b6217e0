//! The record of one request: each attempt, its engines, and why they were chosen.

use std::ops::Not;

use seam_engines::connector::Connector;
use seam_types::model::{DecisionId, LeaseId, NodeName, WorkloadName, coded};
use serde::{Deserialize, Serialize};

use super::attainment::{Congestion, Judgement};
use super::known_faults::KnownFaults;
use super::stage_times::StageTimes;
use super::timing::{Estimated, Stage, StageKind};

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
        /// Only a decode engine could compute the prompt within the request's target.
        Target = "target",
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
    pub model: Option<String>,
    /// The estimated prompt tokens.
    pub tokens: u64,
    /// The HTTP status; 0 until the response begins.
    #[serde(default)]
    pub status: u16,
    /// The mode in which the request was served.
    pub way: Option<ServingMode>,
    /// The reason why the request was not split.
    pub why: Option<NotSplit>,
    /// The outcome; `None` while the request is in flight.
    pub ended: Option<String>,
    /// The time from arrival to the first byte of the response, in milliseconds.
    pub first_byte_ms: Option<f64>,
    /// The time from arrival to the last byte, in milliseconds.
    pub total_ms: Option<f64>,
    /// The attempts, in order.
    #[serde(default)]
    pub tries: Vec<Attempt>,
    /// The request got a 5xx status, or its stream broke.
    #[serde(default)]
    pub is_failed: bool,
    /// The number of tokens in the prompt, and how many of them were cached.
    pub prompt_and_cached_tokens: Option<(u64, u64)>,
    /// The tokens of the response, over all its choices.
    #[serde(default)]
    pub output_tokens: u64,
    /// Which of these counts are the gateway's estimates. The others are the engine's.
    #[serde(default)]
    pub estimated: Estimated,
    /// The mean time between the tokens of a stream with one choice, in milliseconds.
    pub per_token_ms: Option<f64>,
    /// The stages of all attempts, in the order in which they ended. Those of a copy overlap with its original's.
    #[serde(default)]
    pub stages: Vec<Stage>,
    /// The client has asked for a stream, so the first byte is its first token.
    #[serde(default)]
    pub is_streamed: bool,
    /// The time to the first byte, broken down by stage. If there was no first byte, it covers the time to the
    /// request's end.
    #[serde(default)]
    pub stage_ms: StageTimes,
    /// The name of the attempt that gave the first byte, or else of the last one; empty if there was none.
    #[serde(default)]
    pub timed_attempt: String,
    /// The KV connector of `timed_attempt`, if it was split.
    pub connector: Option<Connector>,
    /// What was known to be faulty when the endpoints of `timed_attempt` were chosen.
    #[serde(default)]
    pub faults: KnownFaults,
    /// The load that `timed_attempt` met.
    #[serde(default)]
    pub congestion: Congestion,
    /// How the request has fared against its class's targets; `None` while it is in flight, or if it cannot be judged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub judgement: Option<Judgement>,
    /// The id in the body of the response, unless it is derived from an attempt's name. It can give access to a stored
    /// response, so it is used only to look up the request.
    #[serde(skip)]
    pub response_id: Option<String>,
}

impl RequestRecord {
    /// The record of a request that has just arrived, at `ts`.
    pub fn new(request_id: String, ts: u64, gateway: NodeName, route: String, workload: WorkloadName) -> Self {
        Self {
            request_id,
            ts,
            gateway,
            client: None,
            route,
            workload,
            model: None,
            tokens: 0,
            status: 0,
            way: None,
            why: None,
            ended: None,
            first_byte_ms: None,
            total_ms: None,
            tries: Vec::new(),
            is_failed: false,
            prompt_and_cached_tokens: None,
            output_tokens: 0,
            estimated: Estimated::default(),
            per_token_ms: None,
            stages: Vec::new(),
            is_streamed: false,
            stage_ms: StageTimes::default(),
            timed_attempt: String::new(),
            connector: None,
            faults: KnownFaults::default(),
            congestion: Congestion::default(),
            judgement: None,
            response_id: None,
        }
    }

    /// The record as a journal may store it: without the client's name, and without the error texts, which may quote
    /// a prompt. `route` replaces the URL's path, which may have the id of a stored response.
    #[must_use]
    pub fn for_journal(&self, route: &str) -> Self {
        let mut record = Self { client: None, route: route.to_owned(), stages: Vec::new(), ..self.clone() };
        if record.status >= 400 || record.is_failed {
            record.ended = Some("failed".to_owned());
        }
        for attempt in &mut record.tries {
            if let Some(text) = &mut attempt.failed {
                "the reason is in the gateway's log".clone_into(text);
            }
        }
        record
    }

    /// The last attempt, apart from continuations that were not used.
    pub fn responder(&self) -> Option<&Attempt> {
        self.tries.iter().rfind(|attempt| !attempt.unused)
    }

    /// The attempt that [`stage_ms`](Self::stage_ms) describes.
    pub fn timed(&self) -> Option<&Attempt> {
        self.tries.iter().find(|attempt| attempt.name == self.timed_attempt).or_else(|| self.responder())
    }

    /// Whether the stage `prefill` includes the KV transfer, because the prefill leg waits for the transfer and the
    /// engine did not report its duration.
    pub fn has_transfer_in_prefill(&self) -> bool {
        let is_timed = self.stage_ms.first_step.or(self.stage_ms.decode).is_some();
        !is_timed && self.prefill_awaits_transfer()
    }

    pub fn prefill_awaits_transfer(&self) -> bool {
        self.connector.is_some_and(|it| it.protocol().prefill_awaits_transfer)
    }

    /// Whether the attempt with this name has streamed output to the client.
    pub fn attempt_has_streamed(&self, name: &str) -> bool {
        self.stages.iter().any(|stage| stage.kind == StageKind::Decode && stage.attempt == name)
    }
}

/// One attempt to serve a request.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Attempt {
    /// The attempt's id in engines, leases and decisions.
    pub name: String,
    /// The index of the choice that this attempt generates, if the request was divided into one request per choice.
    #[serde(skip_serializing_if = "Option::is_none")]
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
    /// If an agent chose the decode host, the router's reason for the endpoint on that host. It is empty if there was
    /// only one.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub endpoint_why: String,
    /// The decision on its KV path: that of the prefill host's agent, or else the gateway's own.
    pub decision: Option<DecisionId>,
    /// The lease that the attempt held.
    pub lease: Option<LeaseId>,
    /// The reason why the attempt did not deliver the end of the response: an error, or a move of its stream.
    pub failed: Option<String>,
    /// The tokens that it had generated when another attempt continued its stream.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub moved_after_tokens: Option<u64>,
    /// It is a continuation or a copy of which nothing reached the client.
    #[serde(skip_serializing_if = "Not::not")]
    pub unused: bool,
}

/// How an attempt has ended without delivering the end of the response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttemptEnd {
    Failed,
    /// Another attempt continues its stream.
    Moved {
        after_tokens: usize,
    },
    /// It is a continuation or a copy of which nothing reached the client.
    Unused,
}

impl Attempt {
    /// Records why the decode endpoint was chosen: the agent's outcome if it chose the host, and the router's reason.
    pub(crate) fn explain_decode(&mut self, agents_outcome: Option<&str>, why: String) {
        match agents_outcome {
            Some(outcome) => {
                self.decode_why = if why.is_empty() { outcome.to_owned() } else { format!("{outcome}; {why}") };
                self.endpoint_why = why;
            }
            None => {
                self.decode_why = why;
                self.endpoint_why.clear();
            }
        }
    }

    /// Records how and why the attempt has ended, in place of any earlier reason.
    pub fn end(&mut self, end: AttemptEnd, why: &str) {
        self.moved_after_tokens = None;
        self.unused = end == AttemptEnd::Unused;
        self.failed = Some(match end {
            AttemptEnd::Failed => why.to_owned(),
            AttemptEnd::Moved { after_tokens } => {
                self.moved_after_tokens = Some(after_tokens as u64);
                format!("moved after {after_tokens} tokens: {why}")
            }
            AttemptEnd::Unused => format!("not used: {why}"),
        });
    }

    pub fn was_moved(&self) -> bool {
        self.moved_after_tokens.is_some()
    }

    /// The error, unless the attempt has ended only because of a move.
    pub fn error(&self) -> Option<&str> {
        if self.was_moved() || self.unused { None } else { self.failed.as_deref() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fields(end: AttemptEnd, why: &str) -> (Option<u64>, Option<bool>) {
        let mut attempt = Attempt::default();
        attempt.end(end, why);
        let json = serde_json::to_value(&attempt).unwrap();
        assert_eq!(serde_json::from_value::<Attempt>(json.clone()).unwrap(), attempt);
        (json["moved_after_tokens"].as_u64(), json["unused"].as_bool())
    }

    #[test]
    fn the_json_has_fields_for_a_move_and_for_an_unused_attempt() {
        assert_eq!(fields(AttemptEnd::Moved { after_tokens: 56 }, "d1 is stopping"), (Some(56), None));
        assert_eq!(fields(AttemptEnd::Unused, "it was late"), (None, Some(true)));
        assert_eq!(fields(AttemptEnd::Failed, "d1: connection refused"), (None, None));
        assert_eq!(fields(AttemptEnd::Failed, "not used: an engine's own words"), (None, None));
    }
}
