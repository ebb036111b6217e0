//! Request traces: the arrival times and lengths of requests, as input for simulations and load tests.
//!
//! [`TraceReader`] reads several public formats ([`TraceFormat`]), plain or gzip, detected by content. [`Builtin`] is a
//! seeded synthetic trace. [`KvModel`] converts tokens to KV bytes, [`Mix`] draws classes, and [`Traffic`] uses both to
//! turn a trace into requests to route. Readers stream: they hold one bounded line at a time, plus the conversation
//! turns that are not due yet.

mod builtin;
pub mod cell;
pub mod dynamo;
pub mod fields;
mod lines;
mod mix;
mod models;
mod mooncake;
mod reader;
mod table;
mod traffic;
mod turns;

pub use builtin::Builtin;
pub use lines::MAX_LINE_BYTES;
pub use lines::{Lines, open_lines};
pub use mix::{MAX_CLASSES, MAX_SHARE, Mix, MixError};
pub use models::{KvModel, UnknownModel};
pub use reader::TraceReader;
pub use traffic::{Arrival, KV_SCALE, SPEEDUP, Traffic};

/// The maximum number of input or output tokens of one request.
pub const MAX_TOKENS: u64 = 16 * 1024 * 1024;

/// One request of a trace.
#[derive(Clone, Debug, PartialEq)]
pub struct TraceRequest {
    /// The arrival time in milliseconds since the trace's first request; never decreases.
    pub arrival_ms: f64,
    /// Tokens of the prompt, 1 to [`MAX_TOKENS`].
    pub input_tokens: u64,
    /// Tokens generated, 0 to [`MAX_TOKENS`].
    pub output_tokens: u64,
    /// Ids of the prompt's prefix blocks, where the trace has them.
    pub prefix_hashes: Option<Vec<u64>>,
}

/// An error reading a trace.
#[derive(Debug, thiserror::Error)]
pub enum TraceError {
    /// The file cannot be opened or read.
    #[error("{file}: {source}")]
    Io {
        /// The trace.
        file: String,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The file's compression is broken.
    #[error("{file}: found broken gzip ({source}), allowed a whole gzip file, or plain text")]
    Gzip {
        /// The trace.
        file: String,
        /// The decompressor's error.
        source: std::io::Error,
    },
    /// A line does not match the format.
    #[error("{file}, line {line}, {field}: found {found}, allowed {allowed}")]
    Malformed {
        /// The trace.
        file: String,
        /// The line, counted from 1 in the uncompressed text.
        line: u64,
        /// The field, column, or part of the line at fault.
        field: String,
        /// The offending text, truncated for display.
        found: String,
        /// A description of the allowed values.
        allowed: String,
    },
}

/// The supported trace formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TraceFormat {
    /// JSON lines with `timestamp` (ms), `input_length`, `output_length`, `hash_ids`. Instead of a timestamp, a later
    /// turn of a `session_id` may have a `delay` (ms) since the previous turn.
    Mooncake,
    /// Like `Mooncake`, but with `chat_id` and `parent_chat_id`, and a `timestamp` in seconds.
    QwenBailian,
    /// CSV with `TIMESTAMP`, `ContextTokens`, `GeneratedTokens`.
    Azure,
    /// CSV with `Timestamp` (s), `Request tokens`, `Response tokens`.
    BurstGpt,
    /// CSV with `timestamp` or `arrival_s` (s), `input_tokens` or `text_tokens`, `output_tokens`.
    ServeGen,
    /// The request trace of Dynamo's frontend, from its file sink or its S3 sink.
    Dynamo,
}

impl TraceFormat {
    /// The format's name, with its time unit if the file does not state one.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Mooncake => "Mooncake, times in ms",
            Self::QwenBailian => "Qwen-Bailian",
            Self::Azure => "Azure",
            Self::BurstGpt => "BurstGPT",
            Self::ServeGen => "ServeGen",
            Self::Dynamo => "Dynamo",
        }
    }
}
