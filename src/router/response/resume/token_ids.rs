//! The token ids of a stream's prompt and output.
//!
//! The prompt's ids make up most of a stream's bytes, but their values are needed only if the stream moves to another
//! engine. So they are cut out of the first event as they arrive, and are kept as unparsed text.

use std::borrow::Cow;

use memchr::{memchr_iter, memchr2, memrchr};
use seam_types::sse;

use super::event::{Event, ids_in, range_in};

/// The list of ids grows by this many at a time, so that little of its memory is unused.
const GROWTH_TOKENS: usize = 512;
const LIST_START: &[u8] = br#""prompt_token_ids":["#;

/// How far the stream has been read: to a point before, inside or after the JSON list of the prompt's ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Position {
    Before,
    Inside,
    After,
}

#[derive(Clone, Debug)]
pub(super) struct TokenIds {
    position: Position,
    /// The text of the prompt's list without its brackets, in the pieces in which it arrived.
    unparsed: Vec<Box<[u8]>>,
    unparsed_bytes: usize,
    /// The size in bytes of the ids that were cut out of the stream. The next field is their number. Both include ids
    /// that were not kept.
    extracted_bytes: usize,
    extracted_tokens: usize,
    /// The ids that follow those of `unparsed`.
    parsed: Vec<u32>,
    /// If false, ids are only counted.
    is_kept: bool,
}

/// A list has an item that is not a token id.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct InvalidId;

impl TokenIds {
    /// Creates an empty list. Unless `extracts_prompt` is set, the prompt's ids are left in their event.
    pub(super) fn new(extracts_prompt: bool) -> Self {
        let position = if extracts_prompt { Position::Before } else { Position::After };
        Self {
            position,
            unparsed: Vec::new(),
            unparsed_bytes: 0,
            extracted_bytes: 0,
            extracted_tokens: 0,
            parsed: Vec::new(),
            is_kept: true,
        }
    }

    /// Removes the prompt's ids from `bytes`, the next bytes of the stream, so that the event is left with an empty
    /// list. The bytes before the ids are appended to `partial`, which holds the start of the current event. The bytes
    /// after the ids are returned.
    pub(super) fn extract_prompt<'a>(&mut self, partial: &mut Vec<u8>, mut bytes: &'a [u8]) -> &'a [u8] {
        while self.position == Position::Before
            && let Some(at) = memchr2(b'[', b'\n', bytes)
        {
            let (read, rest) = bytes.split_at(at + 1);
            partial.extend_from_slice(read);
            self.position = position_after(partial);
            bytes = rest;
        }
        if self.position == Position::Inside
            && self.extracted_tokens == 0
            && bytes.first().is_some_and(|first| !first.is_ascii_digit())
        {
            self.position = Position::After;
        }
        if self.position != Position::Inside {
            return bytes;
        }
        let (ids, rest) = bytes.split_at(memchr2(b']', b'\n', bytes).unwrap_or(bytes.len()));
        if !ids.is_empty() {
            self.extracted_tokens = self.extracted_tokens.max(1) + memchr_iter(b',', ids).count();
            self.extracted_bytes += ids.len();
            if self.is_kept {
                self.unparsed.push(ids.into());
                self.unparsed_bytes += ids.len() + size_of::<Box<[u8]>>();
            }
        }
        if !rest.is_empty() {
            self.position = Position::After;
        }
        rest
    }

    pub(super) fn extracted_bytes(&self) -> usize {
        self.extracted_bytes
    }

    pub(super) fn extracted_tokens(&self) -> usize {
        self.extracted_tokens
    }

    /// Appends the ids of a JSON list. Returns the number of its items, and whether all are valid.
    pub(super) fn push(&mut self, list: &[u8]) -> (usize, Result<(), InvalidId>) {
        if !self.is_kept {
            return (ids_in(list).count(), Ok(()));
        }
        let count = memchr_iter(b',', list).count() + 1;
        if self.parsed.capacity() - self.parsed.len() < count {
            self.parsed.reserve_exact(count + GROWTH_TOKENS);
        }
        let known = self.parsed.len();
        let mut result = Ok(());
        self.parsed.extend(ids_in(list).map(|id| {
            id.unwrap_or_else(|| {
                result = Err(InvalidId);
                0
            })
        }));
        (self.parsed.len() - known, result)
    }

    pub(super) fn all(&self) -> Result<Cow<'_, [u32]>, InvalidId> {
        if self.unparsed.is_empty() {
            return Ok(Cow::Borrowed(&self.parsed));
        }
        let mut all = Vec::with_capacity(self.extracted_tokens + self.parsed.capacity());
        for id in ids_in(&[b"[", &self.unparsed.concat()[..], b"]"].concat()) {
            all.push(id.ok_or(InvalidId)?);
        }
        if all.len() != self.extracted_tokens {
            return Err(InvalidId);
        }
        all.extend_from_slice(&self.parsed);
        Ok(all.into())
    }

    /// Parses the prompt's ids if they have all arrived. Once parsed, each id takes only four bytes of memory.
    pub(super) fn compact(&mut self) -> Result<(), InvalidId> {
        if self.position == Position::After
            && let Cow::Owned(all) = self.all()?
        {
            self.parsed = all;
            self.unparsed = Vec::new();
            self.unparsed_bytes = 0;
        }
        Ok(())
    }

    /// Prepares the list for a continuation by keeping only the first `count` ids. This also turns off
    /// `extract_prompt`, so the prompt ids in the continuation's first event stay in that event.
    pub(super) fn truncate(&mut self, count: usize) -> Result<(), InvalidId> {
        self.position = Position::After;
        self.compact()?;
        self.parsed.truncate(count);
        Ok(())
    }

    /// Frees the ids, and keeps no further ones.
    pub(super) fn discard(&mut self) {
        self.parsed = Vec::new();
        self.unparsed = Vec::new();
        self.unparsed_bytes = 0;
        self.is_kept = false;
    }

    /// The memory of the ids, in bytes.
    pub(super) fn memory(&self) -> usize {
        self.unparsed_bytes + self.parsed.capacity() * size_of::<u32>()
    }
}

/// Where the stream stands relative to the list of prompt ids after the bytes in `start`. `start` ends with an opening
/// bracket or a line break, and contains none of the prompt's ids.
fn position_after(start: &[u8]) -> Position {
    fn last_data(text: &[u8]) -> Option<&[u8]> {
        sse::data(text.get(memrchr(b'\n', text).map_or(0, |at| at + 1)..)?)
    }
    match start.strip_suffix(b"\n") {
        Some(lines) if last_data(lines).is_some() => Position::After,
        None if start.ends_with(LIST_START) => {
            if last_data(start).is_some_and(opens_prompt_list) {
                Position::Inside
            } else {
                Position::After
            }
        }
        _ => Position::Before,
    }
}

/// Whether the list that opens at the end of `json` holds the prompt's ids. In a chat that list is a field of the event
/// itself, and in a completion it is a field of a choice.
fn opens_prompt_list(json: &[u8]) -> bool {
    [&b"]}"[..], b"]}]}"].into_iter().any(|end| {
        let closed = [json, end].concat();
        let list = serde_json::from_slice::<Event<'_>>(&closed).ok().and_then(|event| event.prompt_token_ids());
        list.is_some_and(|list| range_in(&closed, list).start + 1 == json.len())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the stream without the prompt's ids, and the extracted ids.
    fn cut(stream: &str, frame_bytes: usize) -> (String, TokenIds) {
        let mut ids = TokenIds::new(true);
        let mut left = Vec::new();
        for frame in stream.as_bytes().chunks(frame_bytes) {
            let rest = ids.extract_prompt(&mut left, frame);
            left.extend_from_slice(rest);
            _ = ids.compact();
        }
        (String::from_utf8(left).unwrap(), ids)
    }

    #[test]
    fn the_prompts_ids_are_cut_out_in_frames_of_any_size() {
        for event in [
            r#"{"id":"[","choices":[{"delta":{}}],"prompt_token_ids":[1,22,333]}"#,
            r#"{"choices":[{"text":"a","prompt_token_ids":[1,22,333],"token_ids":[4]}]}"#,
        ] {
            let stream = format!(": [wait]\n\ndata: {event}\n\ndata: {event}\n\n");
            for frame_bytes in 1..=stream.len() {
                let (left, ids) = cut(&stream, frame_bytes);
                assert_eq!(left, stream.replacen("1,22,333", "", 1));
                assert_eq!((ids.extracted_tokens(), &*ids.all().unwrap()), (3, &[1, 22, 333][..]));
            }
        }
    }

    #[test]
    fn other_lists_stay_in_the_stream() {
        for stream in [
            r#"data: {"x":{"prompt_token_ids":[1]},"prompt_token_ids":[2]}"#,
            r#"data: {"x\"prompt_token_ids":[1]}"#,
            r#"data: {"prompt_token_ids":[[1],[2]]}"#,
            r#": {"prompt_token_ids":[1]}"#,
            "data: {}\n\ndata: {\"prompt_token_ids\":[1]}",
        ] {
            let (left, ids) = cut(stream, 5);
            assert_eq!((left.as_str(), ids.extracted_tokens()), (stream, 0));
        }
    }

    #[test]
    fn an_invalid_id_is_found_when_the_ids_are_needed() {
        for list in ["1,-2", "1,", "1,null", "99999999999"] {
            let (_, ids) = cut(&format!(r#"data: {{"prompt_token_ids":[{list}]}}"#), 5);
            assert_eq!(ids.all(), Err(InvalidId), "{list}");
        }
    }
}
