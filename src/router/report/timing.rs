//! A request's record with the time of each stage, from which the console draws its waterfall.

use std::ops::{Deref, DerefMut};

use seam_engines::connector::Connector;
use seam_types::model::coded;
use serde::{Deserialize, Serialize};

use super::known_faults::KnownFaults;
use super::record::{Attempt, RequestRecord};
use super::stage_times::StageTimes;

coded!(
    /// What a request was waiting for, as the gateway sees it. A stage at an engine includes that engine's own queue.
    StageKind {
        /// Capacity, or an agent's choice of a decode host.
        Queue = "queue",
        /// The prompt's computation. On an aggregated engine it lasts until the first token.
        Prefill = "prefill",
        /// The KV transfer, until the decode engine's first token.
        Transfer = "transfer",
        /// The tokens after the first.
        Decode = "decode",
        /// The transfer and the decode together. They cannot be told apart if the response is not streamed.
        TransferAndDecode = "transfer_and_decode",
        /// The prefill and the decode together, for a response from an aggregated engine that is not streamed.
        PrefillAndDecode = "prefill_and_decode",
    }
);

/// One stage of one attempt.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Stage {
    /// The kind of stage.
    pub kind: StageKind,
    /// The name of the newest attempt at that time; empty before the first.
    pub attempt: String,
    /// The stage's start, in milliseconds after the request's arrival.
    pub start_ms: f64,
    /// The stage's end, in milliseconds after the request's arrival.
    pub end_ms: f64,
}

/// A [`RequestRecord`] together with further figures. They are kept here because `RequestRecord` is a released type,
/// and cannot gain fields. Older gateways send only some of these figures.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TimedRequest {
    /// The attempts and the outcome.
    #[serde(flatten)]
    pub record: RequestRecord,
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
    #[serde(default)]
    pub connector: Option<Connector>,
    /// What was known to be faulty when the endpoints of `timed_attempt` were chosen.
    #[serde(default)]
    pub faults: KnownFaults,
    /// The id in the body of the response, unless it is derived from an attempt's name. It can give access to a stored
    /// response, so it is used only to look up the request.
    #[serde(skip)]
    pub response_id: Option<String>,
}

/// The token counts of a request that no engine has reported, so that the gateway has estimated them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Estimated {
    /// The prompt's tokens, from the length of its text.
    pub prompt: bool,
    /// The cached tokens, from the gateway's prefix index.
    pub cached: bool,
    /// The output tokens, from the number of events.
    pub output: bool,
}

impl TimedRequest {
    /// The attempt that [`stage_ms`](Self::stage_ms) describes.
    pub fn timed(&self) -> Option<&Attempt> {
        self.tries.iter().find(|attempt| attempt.name == self.timed_attempt).or_else(|| self.responder())
    }

    /// Whether the stage `prefill` includes the KV transfer, because the prefill leg waits for the transfer and the
    /// engine did not report its duration.
    pub fn has_transfer_in_prefill(&self) -> bool {
        let is_timed = self.stage_ms.first_step.or(self.stage_ms.decode).is_some();
        !is_timed && self.connector.is_some_and(|it| it.protocol().prefill_awaits_transfer)
    }

    /// Whether the attempt with this name has streamed output to the client.
    pub fn attempt_has_streamed(&self, name: &str) -> bool {
        self.stages.iter().any(|stage| stage.kind == StageKind::Decode && stage.attempt == name)
    }
}

impl From<RequestRecord> for TimedRequest {
    fn from(record: RequestRecord) -> Self {
        let is_failed = record.status >= 500;
        Self {
            record,
            is_failed,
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
            response_id: None,
        }
    }
}

impl Deref for TimedRequest {
    type Target = RequestRecord;

    fn deref(&self) -> &RequestRecord {
        &self.record
    }
}

impl DerefMut for TimedRequest {
    fn deref_mut(&mut self) -> &mut RequestRecord {
        &mut self.record
    }
}
