//! Reads plain or gzip input as length-limited lines. Errors carry the line number.
//!
//! The CSV parser gets one line at a time from here, because it has no limit on a record's length.

use std::io::{BufRead, BufReader, Cursor, Error, ErrorKind, Read};

use flate2::bufread::MultiGzDecoder;
use memchr::memchr2;

use super::{MAX_TOKENS, TraceError};
use crate::text::decode;

/// The longest line of a trace, in bytes.
pub const MAX_LINE_BYTES: u64 = 1024 * 1024;
/// Uncompressed bytes read at once.
const READ_BYTES: usize = 64 * 1024;

/// The uncompressed input, as every format reads it.
type Input = Box<dyn BufRead + Send>;

/// Reads lines of text without their terminators, and skips blank lines. A line may end in LF, CRLF or CR.
pub struct Lines {
    file: String,
    input: Input,
    gzip: bool,
    line: u64,
    max_bytes: u64,
    /// Whether the previous line ended in a CR. If so, an LF that follows is part of the same line break.
    is_after_cr: bool,
}

impl Lines {
    /// Creates a reader. `gzip` says whether `input` is being decompressed.
    fn new(file: &str, input: Input, gzip: bool) -> Self {
        Self { file: file.to_owned(), input, gzip, line: 0, max_bytes: MAX_LINE_BYTES, is_after_cr: false }
    }

    /// Replaces the limit of [`MAX_LINE_BYTES`].
    pub(super) fn with_max_bytes(self, max_bytes: u64) -> Self {
        Self { max_bytes, ..self }
    }

    /// Makes errors refer to an earlier line.
    pub(super) fn set_line(&mut self, line: u64) {
        self.line = line;
    }

    /// The number of the line that was read last, from 1.
    pub fn line(&self) -> u64 {
        self.line
    }

    /// The next line that is not blank.
    pub(super) fn next_line(&mut self) -> Result<Option<String>, TraceError> {
        let mut text = String::new();
        Ok(self.read_line(&mut text)?.then_some(text))
    }

    /// Reads the next non-blank line into `text`, reusing its buffer. Returns whether there was one.
    pub fn read_line(&mut self, text: &mut String) -> Result<bool, TraceError> {
        loop {
            let mut bytes = std::mem::take(text).into_bytes();
            bytes.clear();
            self.line += 1;
            if !self.read_bytes(&mut bytes).map_err(|source| self.unreadable(source))? {
                return Ok(false);
            }
            if bytes.len() as u64 > self.max_bytes {
                let allowed = format!("lines of at most {} bytes", self.max_bytes);
                return Err(self.malformed("the line", "a line that is too long", &allowed));
            }
            *text = match String::from_utf8(bytes) {
                Ok(text) => text,
                Err(_) => return Err(self.malformed("the line", "invalid UTF-8", "UTF-8 text")),
            };
            if !text.trim_start().is_empty() {
                return Ok(true);
            }
        }
    }

    /// Reads up to the end of a line, or until the line is too long. Returns false at the end of the input.
    fn read_bytes(&mut self, bytes: &mut Vec<u8>) -> std::io::Result<bool> {
        while bytes.len() as u64 <= self.max_bytes {
            let buffer = match self.input.fill_buf() {
                Ok([]) => return Ok(!bytes.is_empty()),
                Ok(buffer) => buffer,
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            };
            if std::mem::take(&mut self.is_after_cr) && buffer.starts_with(b"\n") {
                self.input.consume(1);
                continue;
            }
            let (text, rest) = buffer.split_at(memchr2(b'\n', b'\r', buffer).unwrap_or(buffer.len()));
            let terminator = rest.first().copied();
            let used = text.len() + usize::from(terminator.is_some());
            bytes.extend_from_slice(text);
            self.input.consume(used);
            if terminator.is_some() {
                self.is_after_cr = terminator == Some(b'\r');
                break;
            }
        }
        Ok(true)
    }

    fn unreadable(&self, source: Error) -> TraceError {
        let file = self.file.clone();
        match source.kind() {
            ErrorKind::InvalidData | ErrorKind::InvalidInput | ErrorKind::UnexpectedEof if self.gzip => {
                TraceError::Gzip { file, source }
            }
            _ => TraceError::Io { file, source },
        }
    }

    /// An error about the line that was read last. Control characters in `found` are replaced, because a terminal would
    /// obey them.
    pub fn malformed(&self, field: &str, found: &str, allowed: &str) -> TraceError {
        let found: String = found.chars().take(80).collect();
        self.malformed_untruncated(field, found.replace(char::is_control, "\u{fffd}"), allowed)
    }

    /// Like `malformed`, but does not truncate `found`, which is Seam's own description rather than input.
    pub fn malformed_untruncated(&self, field: &str, found: String, allowed: &str) -> TraceError {
        let file = self.file.clone();
        let field = field.to_owned();
        let allowed = allowed.to_owned();
        TraceError::Malformed { file, line: self.line, field, found, allowed }
    }

    /// Checks a number of tokens.
    pub(super) fn tokens(
        &self,
        field: &str,
        found: &str,
        value: Option<u64>,
        at_least: u64,
    ) -> Result<u64, TraceError> {
        value.filter(|value| (at_least..=MAX_TOKENS).contains(value)).ok_or_else(|| {
            self.malformed(field, found, &format!("a whole number of tokens from {at_least} to {MAX_TOKENS}"))
        })
    }
}

/// Opens `input` as lines, detecting gzip by content.
pub fn open_lines(name: &str, input: impl Read + Send + 'static) -> Result<Lines, TraceError> {
    let io = |source| TraceError::Io { file: name.to_owned(), source };
    let (head, input) = peek(Box::new(input), 2).map_err(io)?;
    let gzip = head == [0x1f, 0x8b];
    let plain: Box<dyn Read + Send> =
        if gzip { Box::new(MultiGzDecoder::new(BufReader::new(input))) } else { Box::new(input) };
    Ok(Lines::new(name, Box::new(BufReader::with_capacity(READ_BYTES, decode(plain))), gzip))
}

/// Returns the first `count` bytes of `input` (fewer if it ends), and a reader that still yields them.
fn peek(mut input: Box<dyn Read + Send>, count: u64) -> std::io::Result<(Vec<u8>, impl Read + Send)> {
    let mut head = Vec::new();
    input.by_ref().take(count).read_to_end(&mut head)?;
    Ok((head.clone(), Cursor::new(head).chain(input)))
}
