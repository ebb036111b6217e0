//! One line of Dynamo's request trace. Every field is optional, because Dynamo has changed the fields without changing
//! the schema version.

use serde::Deserialize;
use serde::de::{DeserializeOwned, Error as _, IgnoredAny};

use crate::trace::{Lines, MAX_TOKENS, TraceError};

const SCHEMA: &str = "dynamo.request.trace.v1";
const EVENT_TYPE: &str = "request_end";
/// The upper limit on timestamps and durations, in milliseconds. Their sums still fit into 64 bits as nanoseconds.
const MAX_MS: f64 = 4e12;

/// Dynamo's file sink wraps each event in the field `event`, and its S3 sink does not.
#[derive(Deserialize)]
struct Event<R> {
    event: Option<Box<Event<R>>>,
    schema: Option<String>,
    event_type: Option<String>,
    event_time_unix_ms: Option<f64>,
    request: Option<R>,
}

impl<R: DeserializeOwned> Event<R> {
    fn parse(line: &str) -> Result<Self, serde_json::Error> {
        let outer: Self = serde_json::from_str(line)?;
        match outer.event {
            Some(event) => Ok(*event),
            None if outer.schema.is_some() => Ok(outer),
            None => Err(serde_json::Error::missing_field("event")),
        }
    }

    fn is_request_end(&self) -> bool {
        self.schema.as_deref() == Some(SCHEMA) && self.event_type.as_deref() == Some(EVENT_TYPE)
    }
}

/// A request that has ended. Durations are in milliseconds.
#[derive(Debug, Default, Deserialize)]
pub struct Record {
    pub request_id: Option<String>,
    pub x_request_id: Option<String>,
    input_tokens: Option<u64>,
    pub output_tokens: Option<u64>,
    pub cached_tokens: Option<u64>,
    /// The arrival, in Unix time.
    pub request_received_ms: Option<f64>,
    /// The time from the request's arrival to its dispatch.
    pub prefill_wait_time_ms: Option<f64>,
    prefill_time_ms: Option<f64>,
    /// The time from the request's arrival to the prefill's result. Despite its name, it excludes the KV transfer.
    ttft_ms: Option<f64>,
    /// The KV transfer time, measured from the prefill's result to the decode worker's first token.
    pub kv_transfer_estimated_latency_ms: Option<f64>,
    pub total_time_ms: Option<f64>,
    pub worker: Option<Workers>,
    replay: Option<Prompt>,
    /// The time of the event, by which a file is ordered.
    #[serde(skip)]
    pub written_ms: f64,
}

#[derive(Clone, Copy, Debug, Deserialize)]
pub struct Workers {
    pub prefill_worker_id: Option<u64>,
    pub prefill_dp_rank: Option<u16>,
    pub decode_worker_id: Option<u64>,
    pub decode_dp_rank: Option<u16>,
}

#[derive(Debug, Deserialize)]
struct Prompt {
    input_length: Option<u64>,
}

impl Record {
    /// Parses a line. Returns `None` if the event is not the end of a request.
    pub(super) fn parse(line: &str) -> Result<Option<Self>, serde_json::Error> {
        let event = match Event::<Self>::parse(line) {
            Ok(event) => event,
            Err(error) => {
                let is_other = Event::<IgnoredAny>::parse(line).is_ok_and(|it| !it.is_request_end());
                return if is_other { Ok(None) } else { Err(error) };
            }
        };
        if !event.is_request_end() {
            return Ok(None);
        }
        let record = event.request.unwrap_or_default();
        let ended_ms = record.request_received_ms.unwrap_or(0.0) + record.total_time_ms.unwrap_or(0.0);
        Ok(Some(Self { written_ms: event.event_time_unix_ms.unwrap_or(ended_ms), ..record }))
    }

    /// Checks that the record's numbers are in range. Errors refer to the line that `lines` read last.
    pub(super) fn check(&self, lines: &Lines) -> Result<(), TraceError> {
        let times = [
            ("request_received_ms", self.request_received_ms),
            ("prefill_wait_time_ms", self.prefill_wait_time_ms),
            ("prefill_time_ms", self.prefill_time_ms),
            ("ttft_ms", self.ttft_ms),
            ("kv_transfer_estimated_latency_ms", self.kv_transfer_estimated_latency_ms),
            ("total_time_ms", self.total_time_ms),
            ("event_time_unix_ms", Some(self.written_ms)),
        ];
        for (field, ms) in times {
            if let Some(ms) = ms
                && !(0.0..=MAX_MS).contains(&ms)
            {
                return Err(lines.malformed(field, &ms.to_string(), &format!("0 to {MAX_MS} milliseconds")));
            }
        }
        for (field, tokens) in [("input_tokens", self.prompt_tokens()), ("output_tokens", self.output_tokens)] {
            if let Some(tokens) = tokens
                && tokens > MAX_TOKENS
            {
                return Err(lines.malformed(field, &tokens.to_string(), &format!("0 to {MAX_TOKENS} tokens")));
            }
        }
        Ok(())
    }

    pub fn prompt_tokens(&self) -> Option<u64> {
        self.input_tokens.or(self.replay.as_ref().and_then(|prompt| prompt.input_length))
    }

    /// The time from the arrival to the prefill's result.
    pub fn prefilled_after_ms(&self) -> Option<f64> {
        self.ttft_ms.or_else(|| Some(self.prefill_wait_time_ms? + self.prefill_time_ms?))
    }
}
