//! Finds an engine's own fields in its response: the token counts, the times, the id, and the finish reason of an
//! abort.
//!
//! Engines echo a client's metadata, tools and documents, which may have fields with the same names. So a field counts
//! only at its expected path in the JSON. The scanner follows the nesting from frame to frame, and buffers nothing.

mod cache_hits;
mod transfer_time;

use std::sync::LazyLock;

use memchr::memmem::{self, Finder};
use memchr::{memchr, memchr3};
use seam_types::sse;

pub use cache_hits::{CacheHitEditor, SlicedTokens};
pub use transfer_time::prefill_transfer_ms;

/// The depth of the deepest field that is read: `response.usage.input_tokens_details.cached_tokens`.
const MAX_DEPTH: usize = 4;
/// A string is cut to this length, which exceeds that of every [`Word`].
const MAX_WORD_BYTES: usize = 28;

/// The keys and values that the scanner tells apart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Word {
    #[default]
    Other,
    /// The key under which an event contains its response.
    Envelope,
    Usage,
    Metrics,
    Count(Count),
    Id,
    Choices,
    FinishReason,
    Abort,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Count {
    Prompt,
    Cached,
    CacheRead,
    CacheWritten,
    /// vLLM's count of the tokens that a chat has added to the prefix cache.
    Created,
    Output,
    /// The queue time in whole milliseconds. The fractional part is skipped.
    QueueMs,
}

impl Word {
    fn of(text: &[u8]) -> Self {
        match text {
            b"response" | b"message" => Self::Envelope,
            b"usage" | b"meta_info" => Self::Usage,
            b"prompt_tokens" | b"input_tokens" => Self::Count(Count::Prompt),
            b"cached_tokens" => Self::Count(Count::Cached),
            b"cache_read_input_tokens" => Self::Count(Count::CacheRead),
            b"cache_creation_input_tokens" => Self::Count(Count::CacheWritten),
            b"created_cache_tokens" => Self::Count(Count::Created),
            b"completion_tokens" | b"output_tokens" => Self::Count(Count::Output),
            b"metrics" => Self::Metrics,
            b"queue_time_ms" => Self::Count(Count::QueueMs),
            b"id" => Self::Id,
            b"choices" => Self::Choices,
            b"finish_reason" => Self::FinishReason,
            b"abort" => Self::Abort,
            _ => Self::Other,
        }
    }
}

/// The prompt token counts in one `usage` object.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PromptCounts {
    pub tokens: u32,
    /// OpenAI's count of cache hits, which are a part of `tokens`.
    pub cached: Option<u32>,
    /// Anthropic's counts of tokens read from and written to the cache. They are not included in `tokens`.
    pub cache_read: Option<u32>,
    pub cache_written: u32,
}

impl PromptCounts {
    /// The counts in a whole response, if it has any.
    pub fn find(body: &[u8]) -> Option<Self> {
        Scanner::default().read_counts(body).prompt
    }
}

/// What the scanner has found in one frame.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Signals {
    /// The first usage that counts any prompt tokens.
    pub prompt: Option<PromptCounts>,
    /// The last count of output tokens.
    pub output_tokens: Option<u32>,
    /// How long the request has waited in vLLM, which for a decode leg includes its KV transfer. It comes with the last
    /// usage, if the engine runs with `--enable-per-request-metrics`.
    pub queue_ms: Option<u32>,
    pub(super) is_aborted: bool,
}

#[derive(Clone, Copy, Debug, Default)]
enum State {
    #[default]
    BetweenStrings,
    InString,
    AfterBackslash,
    /// The next byte other than white space shows whether the string was a key.
    AfterString(Word),
    /// The value of a count is being read. Holds its digits so far.
    InCount(Count, Option<u32>),
}

/// The position in a JSON body, or in a stream of JSON events. Arrays do not count as nesting.
#[derive(Debug, Default)]
pub struct Scanner {
    state: State,
    depth: usize,
    /// The current key of each open object.
    keys: [Word; MAX_DEPTH],
    /// The start of a string that a frame boundary or an escape has interrupted.
    word: [u8; MAX_WORD_BYTES],
    word_bytes: usize,
    counts: PromptCounts,
}

impl Scanner {
    /// Reads the token counts in the next frame. As a fast path, a frame of whole events is skipped if one substring
    /// search finds no count in it.
    pub fn read_counts(&mut self, frame: &[u8]) -> Signals {
        if self.has_no_counts(frame) { Signals::default() } else { self.read(frame) }
    }

    #[inline]
    fn has_no_counts(&self, frame: &[u8]) -> bool {
        static COUNT: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new("_tokens\""));
        self.depth == 0 && sse::ends_event(frame) && COUNT.find(frame).is_none()
    }

    pub(super) fn read(&mut self, mut frame: &[u8]) -> Signals {
        let mut found = Signals::default();
        while let Some(&byte) = frame.first() {
            let used = match self.state {
                State::BetweenStrings => self.read_structure(frame, &mut found),
                State::InString => self.read_string(frame),
                State::AfterBackslash => {
                    self.state = State::InString;
                    1
                }
                State::AfterString(_) | State::InCount(_, None) if byte.is_ascii_whitespace() => 1,
                State::AfterString(key) if byte == b':' => {
                    self.enter(key);
                    1
                }
                State::AfterString(value) => {
                    found.is_aborted |= value == Word::Abort && self.path() == [Word::Choices, Word::FinishReason];
                    self.state = State::BetweenStrings;
                    0
                }
                State::InCount(count, value) if byte.is_ascii_digit() => {
                    let value = value.unwrap_or(0).checked_mul(10).and_then(|it| it.checked_add((byte - b'0').into()));
                    self.state = if value.is_some() { State::InCount(count, value) } else { State::BetweenStrings };
                    1
                }
                State::InCount(count, value) => {
                    match count {
                        Count::Prompt => self.counts.tokens = value.unwrap_or(self.counts.tokens),
                        Count::Cached => self.counts.cached = value.or(self.counts.cached),
                        Count::CacheRead => self.counts.cache_read = value,
                        Count::CacheWritten => self.counts.cache_written = value.unwrap_or(0),
                        Count::Created => {}
                        Count::Output => found.output_tokens = value.or(found.output_tokens),
                        Count::QueueMs => found.queue_ms = value,
                    }
                    self.state = State::BetweenStrings;
                    0
                }
            };
            frame = frame.get(used..).unwrap_or_default();
        }
        found
    }

    /// Reads up to the next brace or quote, and returns the number of bytes read.
    fn read_structure(&mut self, frame: &[u8], found: &mut Signals) -> usize {
        let next = match frame {
            _ if self.depth == 0 => memchr(b'{', frame),
            [b'"', ..] => Some(0),
            [b',', b'"', ..] => Some(1),
            _ => memchr3(b'"', b'{', b'}', frame),
        };
        let Some(at) = next else { return frame.len() };
        match frame.get(at) {
            Some(b'"') => self.state = State::InString,
            Some(b'{') => self.depth += 1,
            _ => {
                self.depth -= 1;
                if self.path() == [Word::Usage] {
                    let counts = std::mem::take(&mut self.counts);
                    if counts.tokens > 0 || counts.cache_read > Some(0) || counts.cache_written > 0 {
                        found.prompt.get_or_insert(counts);
                    }
                }
            }
        }
        at + 1
    }

    /// Reads up to the next quote or escape, and returns the number of bytes read.
    fn read_string(&mut self, frame: &[u8]) -> usize {
        let (text, rest) = frame.split_at(memchr3(b'"', b'\\', b'\n', frame).unwrap_or(frame.len()));
        match rest.first() {
            Some(b'"') if self.word_bytes == 0 => self.state = State::AfterString(Word::of(text)),
            Some(b'"') => {
                self.extend_word(text);
                let word = self.word.get(..std::mem::take(&mut self.word_bytes)).unwrap_or_default();
                self.state = State::AfterString(Word::of(word));
            }
            Some(b'\\') => {
                // None of the words of interest contains an escape, so make sure that this string matches none.
                self.word_bytes = MAX_WORD_BYTES;
                self.state = State::AfterBackslash;
            }
            // The line was not JSON.
            Some(_) => *self = Self::default(),
            None => self.extend_word(text),
        }
        text.len() + 1
    }

    fn extend_word(&mut self, text: &[u8]) {
        for (slot, byte) in self.word.iter_mut().skip(self.word_bytes).zip(text) {
            *slot = *byte;
            self.word_bytes += 1;
        }
    }

    /// Begins the value of this key.
    fn enter(&mut self, key: Word) {
        if let Some(slot) = self.keys.get_mut(self.depth - 1) {
            *slot = key;
        }
        self.state = match key {
            Word::Count(Count::QueueMs) if self.path() == [Word::Metrics, key] => State::InCount(Count::QueueMs, None),
            Word::Count(Count::QueueMs) => State::BetweenStrings,
            Word::Count(count) if self.path().starts_with(&[Word::Usage]) => State::InCount(count, None),
            _ => State::BetweenStrings,
        };
    }

    /// The keys from the response down to the current value. The path is empty if the nesting is deeper than
    /// [`MAX_DEPTH`].
    fn path(&self) -> &[Word] {
        match self.keys.get(..self.depth).unwrap_or_default() {
            [Word::Envelope, path @ ..] | path => path,
        }
    }
}

/// The id at the start of a response, or of a stream whose first event contains the response.
pub fn response_id(mut start: &[u8]) -> Option<&[u8]> {
    const NAME: &[u8] = b"\"id\":";
    let mut scanner = Scanner::default();
    while scanner.path() != [Word::Id] {
        let (read, rest) = start.split_at(memmem::find(start, NAME)? + NAME.len());
        scanner.read(read);
        start = rest;
    }
    let id = start.trim_ascii_start().strip_prefix(b"\"")?;
    id.get(..memchr(b'"', id)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_queue_time_is_found_only_at_its_place_however_the_frames_are_cut() {
        for (response, expected) in [
            (r#"{"usage":{"prompt_tokens":9},"metrics":{"queue_time_ms": 845.25,"mean_itl_ms":3}}"#, Some(845)),
            (r#"{"usage":{"prompt_tokens":9},"metrics":{"queue_time_ms":null}}"#, None),
            (r#"{"usage":{"prompt_tokens":9,"queue_time_ms":5},"metadata":{"metrics":{"queue_time_ms":7}}}"#, None),
        ] {
            let event = format!("data: {response}\n\n");
            for size in 1..=event.len() {
                let mut scanner = Scanner::default();
                let found = event.as_bytes().chunks(size).find_map(|frame| scanner.read_counts(frame).queue_ms);
                assert_eq!(found, expected, "{response} in frames of {size} bytes");
            }
        }
    }
}
