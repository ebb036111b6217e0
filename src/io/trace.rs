//! Request traces: the arrival times and lengths of requests, as input for simulations and load tests.
//!
//! [`TraceReader`] reads several public formats ([`TraceFormat`]), plain or gzip, detected by content. [`Builtin`] is a
//! seeded synthetic trace. [`KvModel`] converts tokens to KV bytes, [`Mix`] draws classes, and [`Traffic`] uses both to
//! turn a trace into requests to route. Readers stream: they hold one bounded line at a time, plus the conversation
//! turns that are not due yet.

mod builtin;
pub(crate) mod fields;
mod lines;
mod mix;
mod models;
mod mooncake;
mod table;
mod traffic;
mod turns;

use std::fs::File;
use std::io::{BufRead, BufReader, Cursor, Read};
use std::path::Path;

use flate2::bufread::MultiGzDecoder;

pub use builtin::Builtin;
pub(crate) use lines::Lines;
pub use lines::MAX_LINE_BYTES;
pub use mix::{MAX_CLASSES, MAX_SHARE, Mix, MixError};
pub use models::{KvModel, UnknownModel};
pub use traffic::{Arrival, KV_SCALE, SPEEDUP, Traffic};

/// The most input or output tokens of one request.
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
    /// JSON lines with `timestamp` (ms), `input_length`, `output_length`, `hash_ids`; the later turns of a
    /// `session_id` may have a `delay` (ms) after the turn before in place of a timestamp.
    Mooncake,
    /// The same with `chat_id` and `parent_chat_id`, and a `timestamp` in seconds.
    QwenBailian,
    /// CSV with `TIMESTAMP`, `ContextTokens`, `GeneratedTokens`.
    Azure,
    /// CSV with `Timestamp` (s), `Request tokens`, `Response tokens`.
    BurstGpt,
    /// CSV with `timestamp` or `arrival_s` (s), `input_tokens` or `text_tokens`, `output_tokens`.
    ServeGen,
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
        }
    }
}

/// An iterator over a trace's requests, which ends after the first error.
pub struct TraceReader {
    format: TraceFormat,
    rows: Rows,
    first_ms: Option<f64>,
    last_ms: f64,
    file: String,
    ended: bool,
}

enum Rows {
    Mooncake(mooncake::Mooncake),
    Table(table::Table),
}

impl TraceReader {
    /// Opens a trace file.
    ///
    /// # Errors
    /// The file cannot be opened, or is none of the known formats.
    pub fn open(path: &Path) -> Result<Self, TraceError> {
        let name = path.display().to_string();
        let file = File::open(path).map_err(|source| TraceError::Io { file: name.clone(), source })?;
        Self::from_reader(&name, file)
    }

    /// Reads a trace from any source; `name` identifies it in errors.
    ///
    /// # Errors
    /// The beginning cannot be read, or is none of the known formats.
    pub fn from_reader(name: &str, input: impl Read + Send + 'static) -> Result<Self, TraceError> {
        let mut lines = open_lines(name, input)?;
        // The first non-blank line determines the format.
        let mut first = fields::Fields::default();
        if !first.take_header(&mut lines)? {
            return Err(lines.malformed("the file", "no line", "at least one request"));
        }
        let (format, rows) = if first.begins_json() {
            let (format, rows) = mooncake::Mooncake::new(lines, first.into_line());
            (format, Rows::Mooncake(rows))
        } else {
            let (format, table) = table::Table::new(lines, first)?;
            (format, Rows::Table(table))
        };
        Ok(Self { format, rows, first_ms: None, last_ms: 0.0, file: name.to_owned(), ended: false })
    }

    /// The detected format.
    #[must_use]
    pub fn format(&self) -> TraceFormat {
        self.format
    }

    fn pull(&mut self) -> Result<Option<TraceRequest>, TraceError> {
        let (row, line) = match &mut self.rows {
            Rows::Mooncake(rows) => (rows.next_row()?, rows.line()),
            Rows::Table(rows) => (rows.next_row()?, rows.line()),
        };
        let Some(row) = row else {
            if self.first_ms.is_none() {
                return Err(self.malformed(line, "the file", "no request".into(), "at least one".into()));
            }
            return Ok(None);
        };
        let first_ms = *self.first_ms.get_or_insert(row.arrival_ms);
        let arrival_ms = row.arrival_ms - first_ms;
        if arrival_ms < self.last_ms {
            let found = format!("{} ms before the request above it", self.last_ms - arrival_ms);
            return Err(self.malformed(line, "arrival", found, "arrivals that never decrease".into()));
        }
        self.last_ms = arrival_ms;
        Ok(Some(TraceRequest { arrival_ms, ..row }))
    }

    fn malformed(&self, line: u64, field: &str, found: String, allowed: String) -> TraceError {
        TraceError::Malformed { file: self.file.clone(), line, field: field.to_owned(), found, allowed }
    }
}

impl Iterator for TraceReader {
    type Item = Result<TraceRequest, TraceError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.ended {
            return None;
        }
        let item = self.pull().transpose();
        self.ended = !matches!(item, Some(Ok(_)));
        item
    }
}

/// Opens `input` as lines, detecting gzip by content.
pub(crate) fn open_lines(name: &str, input: impl Read + Send + 'static) -> Result<Lines, TraceError> {
    let io = |source| TraceError::Io { file: name.to_owned(), source };
    let (head, input) = peek(Box::new(input), 2).map_err(io)?;
    let gzip = head == [0x1f, 0x8b];
    let plain: Box<dyn Read + Send> =
        if gzip { Box::new(MultiGzDecoder::new(BufReader::new(input))) } else { Box::new(input) };
    Ok(Lines::new(name, Box::new(BufReader::with_capacity(READ_BYTES, plain)), gzip))
}

/// Uncompressed bytes read at once.
const READ_BYTES: usize = 64 * 1024;

/// Returns the first `count` bytes of `input` (fewer if it ends), and a reader that still yields them.
fn peek(mut input: Box<dyn Read + Send>, count: u64) -> std::io::Result<(Vec<u8>, impl Read + Send)> {
    let mut head = Vec::new();
    input.by_ref().take(count).read_to_end(&mut head)?;
    Ok((head.clone(), Cursor::new(head).chain(input)))
}

/// The uncompressed input, as every format reads it.
type Input = Box<dyn BufRead + Send>;
