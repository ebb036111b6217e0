//! One file of Dynamo's request trace.

use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;

use super::record::Record;
use crate::trace::{Lines, TraceError, TraceRequest, open_lines};

/// The maximum line length. It is higher than for other traces, because a line contains a hash for each block of its
/// prompt.
const MAX_LINE_BYTES: u64 = 16 * 1024 * 1024;

/// A summary of the input that was not read as requests.
#[derive(Debug, Default)]
pub struct Remainder {
    /// The number of lines with another schema or event type.
    pub other_events: u64,
    /// The files that end in the middle of a record, which happens while the frontend is still writing a file.
    pub cut_files: Vec<String>,
}

pub(super) struct Segment {
    name: String,
    lines: Lines,
    line: String,
    is_line_unparsed: bool,
}

/// Whether this is a regular file whose first line is one of Dynamo's events.
pub(super) fn is_dynamos(path: &Path) -> bool {
    if !path.is_file() {
        return false;
    }
    let Ok(mut segment) = Segment::open(path) else { return false };
    segment.lines.read_line(&mut segment.line).unwrap_or(false) && is_event(&segment.line)
}

pub(in crate::trace) fn is_event(line: &str) -> bool {
    line.trim_start().starts_with('{') && line.contains("\"dynamo.")
}

/// The requests of a file in the order of their arrival, which is not the file's order. `first` is its first line,
/// which has been read from `lines`. Requests that failed before their prompt was counted are left out.
pub(in crate::trace) fn arrivals(name: &str, lines: Lines, first: String) -> Result<Vec<TraceRequest>, TraceError> {
    let lines = lines.with_max_bytes(MAX_LINE_BYTES);
    let mut segment = Segment { name: name.to_owned(), lines, line: first, is_line_unparsed: true };
    let mut requests = Vec::new();
    while let Some(record) = segment.next_record(&mut Remainder::default())? {
        if let Some(arrival_ms) = record.request_received_ms
            && let Some(input_tokens @ 1..) = record.prompt_tokens()
        {
            let output_tokens = record.output_tokens.unwrap_or(0);
            requests.push(TraceRequest { arrival_ms, input_tokens, output_tokens, prefix_hashes: None });
        }
    }
    requests.sort_by(|one, other| one.arrival_ms.total_cmp(&other.arrival_ms));
    Ok(requests)
}

impl Segment {
    pub(super) fn open(path: &Path) -> Result<Self, TraceError> {
        let name = path.display().to_string();
        let file = File::open(path).map_err(|source| TraceError::Io { file: name.clone(), source })?;
        let lines = open_lines(&name, file)?.with_max_bytes(MAX_LINE_BYTES);
        Ok(Self { name, lines, line: String::new(), is_line_unparsed: false })
    }

    pub(super) fn next_record(&mut self, remainder: &mut Remainder) -> Result<Option<Record>, TraceError> {
        while std::mem::take(&mut self.is_line_unparsed) || self.next_line(remainder)? {
            match Record::parse(&self.line) {
                Ok(Some(record)) => return record.check(&self.lines).map(|()| Some(record)),
                Ok(None) => remainder.other_events += 1,
                Err(error) => {
                    let found =
                        format!("\"{}\" ({error})", self.line.chars().take(40).collect::<String>().escape_debug());
                    let malformed =
                        self.lines.malformed_untruncated("the line", found, "an event of Dynamo's request trace");
                    if !error.is_eof() || self.next_line(&mut Remainder::default())? {
                        return Err(malformed);
                    }
                    remainder.cut_files.push(self.name.clone());
                    break;
                }
            }
        }
        Ok(None)
    }

    fn next_line(&mut self, remainder: &mut Remainder) -> Result<bool, TraceError> {
        match self.lines.read_line(&mut self.line) {
            Err(TraceError::Gzip { source, .. }) if source.kind() == ErrorKind::UnexpectedEof => {
                remainder.cut_files.push(self.name.clone());
                Ok(false)
            }
            result => result,
        }
    }
}
