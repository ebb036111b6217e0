//! Merges the responses to a request's [`Parts`](super::Parts) into the response that a single engine would give.

use std::borrow::Cow;
use std::collections::BTreeMap;

use seam_types::sse;
use serde_json::Value;

use super::cursor::Cursor;

/// The limit on buffered bytes: whole responses, or incomplete lines of streams.
const MAX_BUFFERED: usize = 256 << 20;
/// The fields that all events of one response share.
const COMMON_FIELDS: [&str; 2] = ["id", "created"];

/// The members of a JSON object, each as JSON text. Parsed logprobs would take twenty times the memory.
type Object<'a> = BTreeMap<String, Cow<'a, str>>;

/// An error in merging responses.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MergeError {
    /// The response for this choice is invalid.
    #[error("the response for choice {0} is not a JSON object")]
    NotJson(usize),
    /// The stream of this choice ended without `[DONE]`.
    #[error("the response for choice {0} was cut off")]
    BrokeOff(usize),
    /// A stream had this error event, as JSON.
    #[error("an engine failed: {0}")]
    Error(String),
    /// The responses exceed the buffer limit.
    #[error("the merged response exceeds {MAX_BUFFERED} bytes; request fewer choices, or use streaming")]
    TooLarge,
}

/// Merges the responses of all parts as their bytes arrive.
#[derive(Debug, Default)]
pub struct ResponseMerger {
    /// The number of choices per prompt.
    choices: usize,
    is_stream: bool,
    /// The parts are calls of SGLang's `/generate`. It returns a list of results, or events with an `index`.
    is_native: bool,
    parts: BTreeMap<usize, Part>,
    buffered: usize,
    /// The values of [`COMMON_FIELDS`] in the first event.
    common: BTreeMap<&'static str, String>,
    /// The first whole response, or a stream's last event, without its choices.
    first: Option<Object<'static>>,
    /// The usage so far.
    usage: Value,
}

#[derive(Debug, Default)]
struct Part {
    unread: Vec<u8>,
    is_done: bool,
    /// What a whole response adds to the merged list, as JSON text.
    items: String,
}

/// A response or an event.
struct Response<'a> {
    members: Object<'a>,
    choices: Option<Vec<Object<'a>>>,
}

impl ResponseMerger {
    /// A merger for prompts with this many choices each.
    #[must_use]
    pub fn new(choices: usize, is_stream: bool) -> Self {
        Self { choices: choices.max(1), is_stream, ..Self::default() }
    }

    /// A merger for the prompts of a batch on SGLang's `/generate`.
    #[must_use]
    pub fn native(is_stream: bool) -> Self {
        Self { is_native: true, ..Self::new(1, is_stream) }
    }

    /// Adds bytes of the choice `index`, and returns the text that can be sent to the client at once.
    ///
    /// # Errors
    /// The merged response cannot be completed.
    pub fn more(&mut self, index: usize, bytes: &[u8]) -> Result<String, MergeError> {
        self.buffered += bytes.len();
        if self.buffered > MAX_BUFFERED {
            return Err(MergeError::TooLarge);
        }
        let unread = &mut self.parts.entry(index).or_default().unread;
        let known = unread.len();
        unread.extend_from_slice(bytes);
        let lines = if self.is_stream { sse::take_lines(unread, known).unwrap_or_default() } else { Vec::new() };
        self.buffered -= lines.len();
        sse::lines(&lines).filter_map(sse::data).map(|data| self.event(index, data.trim_ascii())).collect()
    }

    /// Ends the choice `index`.
    ///
    /// # Errors
    /// The choice's response is incomplete or invalid.
    pub fn end(&mut self, index: usize) -> Result<(), MergeError> {
        let part = self.parts.entry(index).or_default();
        if self.is_stream {
            return if part.is_done { Ok(()) } else { Err(MergeError::BrokeOff(index)) };
        }
        let bytes = std::mem::take(&mut part.unread);
        let response = Response::parse(index, &bytes)?;
        part.items.reserve(bytes.len());
        if self.is_native {
            write_object(&response.members, &mut part.items);
        } else {
            write_items(response.choices.iter().flatten(), &mut part.items);
            self.count(index, response.members);
        }
        Ok(())
    }

    /// Returns the remaining text after all choices have ended: the whole response, or a stream's last events. It comes
    /// in pieces, because joining large choices would double their memory.
    #[must_use]
    pub fn finish(mut self) -> Vec<String> {
        if let Some(first) = &mut self.first {
            first.insert("usage".to_owned(), self.usage.to_string().into());
        }
        if self.is_stream {
            let last = self.first.map(|members| Response { members, choices: Some(Vec::new()) }.into_event());
            return vec![last.unwrap_or_default() + sse::DONE];
        }
        let mut start = String::new();
        if !self.is_native {
            start.push('{');
            for (name, value) in self.first.iter().flatten() {
                write_member(name, value, &mut start);
                start.push(',');
            }
            start.push_str(r#""choices":"#);
        }
        let mut pieces = vec![start + "["];
        for (number, part) in self.parts.into_values().filter(|part| !part.items.is_empty()).enumerate() {
            if number > 0 {
                pieces.push(",".to_owned());
            }
            pieces.push(part.items);
        }
        pieces.push(if self.is_native { "]" } else { "]}" }.to_owned());
        pieces
    }

    fn event(&mut self, index: usize, data: &[u8]) -> Result<String, MergeError> {
        if sse::is_done(data) {
            self.parts.entry(index).or_default().is_done = true;
            return Ok(String::new());
        }
        let mut event = Response::parse(index, data)?;
        if event.members.get("error").is_some_and(|error| error != "null") {
            return Err(MergeError::Error(String::from_utf8_lossy(data).into_owned()));
        }
        if self.is_native {
            event.members.insert("index".to_owned(), index.to_string().into());
            return Ok(event.into_event());
        }
        for name in COMMON_FIELDS {
            if let Some(value) = event.members.get_mut(name) {
                *value = self.common.entry(name).or_insert_with(|| value.to_string()).clone().into();
            }
        }
        let has_choices = event.choices.as_ref().is_some_and(|choices| !choices.is_empty());
        if has_choices || !event.members.get("usage").is_some_and(|usage| usage.starts_with('{')) {
            return Ok(event.into_event());
        }
        self.count(index, event.members);
        Ok(String::new())
    }

    /// Adds a response's usage. A prompt counts once, however many choices it has.
    fn count(&mut self, index: usize, members: Object<'_>) {
        let mut usage: Value =
            members.get("usage").and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default();
        if !index.is_multiple_of(self.choices)
            && let Some(usage) = usage.as_object_mut()
        {
            usage.retain(|name, _| !name.starts_with("prompt_"));
            usage.insert("total_tokens".to_owned(), usage.get("completion_tokens").cloned().unwrap_or_default());
        }
        add(&mut self.usage, usage);
        if self.first.is_none() {
            self.first = Some(members.into_iter().map(|(name, json)| (name, json.into_owned().into())).collect());
        }
    }
}

impl<'a> Response<'a> {
    /// Parses a response or an event, and gives its choice the index that it has in the merged response.
    fn parse(index: usize, json: &'a [u8]) -> Result<Self, MergeError> {
        let mut response = str::from_utf8(json).ok().and_then(Self::read).ok_or(MergeError::NotJson(index))?;
        for choice in response.choices.iter_mut().flatten() {
            choice.insert("index".to_owned(), index.to_string().into());
        }
        Ok(response)
    }

    /// Reads a response in one pass, which looks into its choices but into no other value.
    fn read(json: &'a str) -> Option<Self> {
        let mut response = Self { members: Object::new(), choices: None };
        let mut cursor = Cursor(json);
        cursor.object(|cursor, name| {
            if name != "choices" {
                response.members.insert(name, cursor.value()?.into());
            } else if cursor.skip("null").is_none() {
                response.choices = Some(read_choices(cursor)?);
            }
            Some(())
        })?;
        cursor.rest().is_empty().then_some(response)
    }

    fn into_event(mut self) -> String {
        if let Some(choices) = &self.choices {
            let mut list = "[".to_owned();
            write_items(choices.iter(), &mut list);
            self.members.insert("choices".to_owned(), (list + "]").into());
        }
        let mut text = "data: ".to_owned();
        write_object(&self.members, &mut text);
        text + "\n\n"
    }
}

fn read_choices<'a>(cursor: &mut Cursor<'a>) -> Option<Vec<Object<'a>>> {
    let mut choices = Vec::new();
    cursor.list(|cursor| {
        let choice = choices.push_mut(Object::new());
        cursor.object(|cursor, name| {
            choice.insert(name, cursor.value()?.into());
            Some(())
        })
    })?;
    Some(choices)
}

fn write_member(name: &str, json: &str, text: &mut String) {
    text.extend([&Value::from(name).to_string(), ":", json]);
}

fn write_object(members: &Object<'_>, text: &mut String) {
    text.push('{');
    for (number, (name, json)) in members.iter().enumerate() {
        text.push_str(if number > 0 { "," } else { "" });
        write_member(name, json, text);
    }
    text.push('}');
}

/// Writes objects with commas between them.
fn write_items<'a>(objects: impl Iterator<Item = &'a Object<'a>>, text: &mut String) {
    for (number, members) in objects.enumerate() {
        text.push_str(if number > 0 { "," } else { "" });
        write_object(members, text);
    }
}

/// Adds all counts, at any depth.
fn add(sum: &mut Value, more: Value) {
    match (sum, more) {
        (Value::Object(sum), Value::Object(more)) => {
            more.into_iter().for_each(|(name, more)| add(sum.entry(name).or_insert(Value::Null), more));
        }
        (sum @ Value::Null, more) => *sum = more,
        (sum, more) => {
            if let (Some(one), Some(other)) = (sum.as_u64(), more.as_u64()) {
                *sum = one.saturating_add(other).into();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn usage(prompts: u64, completions: u64) -> Value {
        json!({"prompt_tokens": 10 * prompts, "completion_tokens": completions,
            "total_tokens": 10 * prompts + completions,
            "prompt_tokens_details": {"cached_tokens": 4 * prompts}})
    }

    #[test]
    fn choices_are_merged_in_order_and_each_prompt_counts_once() {
        let mut merger = ResponseMerger::new(2, false);
        for index in [3, 0, 2, 1] {
            let response = json!({"id": index, "choices": [{"index": 0, "text": index}], "usage": usage(1, 1)});
            assert_eq!(merger.more(index, format!("{response:#}").as_bytes()).unwrap(), "");
            merger.end(index).unwrap();
        }
        let choices = [0, 1, 2, 3].map(|index| json!({"index": index, "text": index}));
        let joined: Value = serde_json::from_str(&merger.finish().concat()).unwrap();
        assert_eq!(joined, json!({"id": 3, "choices": choices, "usage": usage(2, 4)}));
    }

    #[test]
    fn streams_are_merged_wherever_their_chunks_are_split() {
        let word = |id, index| json!({"id": id, "choices": [{"index": index, "text": "é"}]});
        let last = |id, completions| json!({"id": id, "choices": [], "usage": usage(1, completions)});
        let stream = |id| format!(": ping\n\ndata: {}\r\n\r\ndata: {}\n\ndata: [DONE]\n\n", word(id, 0), last(id, 1));
        let expected =
            format!("data: {}\n\ndata: {}\n\ndata: {}\n\ndata: [DONE]\n\n", word(7, 0), word(7, 1), last(7, 2));
        for size in 1..=stream(7).len() {
            let mut merger = ResponseMerger::new(2, true);
            let mut merged = String::new();
            for (one, other) in stream(7).as_bytes().chunks(size).zip(stream(8).as_bytes().chunks(size)) {
                merged += &(merger.more(0, one).unwrap() + &merger.more(1, other).unwrap());
            }
            assert_eq!((merger.end(0), merger.end(1), merger.buffered), (Ok(()), Ok(()), 0));
            assert_eq!(merged + &merger.finish().concat(), expected);
        }
    }

    #[test]
    fn a_native_batch_gives_a_list_or_events_with_an_index() {
        let mut merger = ResponseMerger::native(false);
        for index in [1, 0] {
            merger.more(index, json!({"text": index}).to_string().as_bytes()).unwrap();
            merger.end(index).unwrap();
        }
        assert_eq!(merger.finish().concat(), r#"[{"text":0},{"text":1}]"#);
        let mut merger = ResponseMerger::native(true);
        let events = merger.more(1, b"data: {\"text\":\"a\"}\n\ndata: [DONE]\n\n").unwrap();
        assert_eq!(events + &merger.finish().concat(), "data: {\"index\":1,\"text\":\"a\"}\n\ndata: [DONE]\n\n");
    }

    #[test]
    fn a_response_is_accepted_only_if_it_is_valid_json() {
        let valid =
            r#" { "\u0069d" : -1.5e3 , "choices" : [ { "a" : [ "]}\"" , { } ] , "b" : null } , { } ] , "c" : true } "#;
        let response = Response::read(valid).unwrap();
        assert_eq!((&*response.members["id"], &*response.members["c"]), ("-1.5e3", "true"));
        assert_eq!(response.choices.unwrap()[0]["a"], r#"[ "]}\"" , { } ]"#);
        assert!(Response::read(r#"{"choices":null}"#).unwrap().choices.is_none());
        for text in [valid.to_owned(), valid.replace(' ', "")] {
            for at in 0..text.len() {
                for replacement in ["", ",", ":", "}", "]", "\"", "1", "\u{c}"] {
                    let changed = [&text[..at], replacement, &text[at + 1..]].concat();
                    let is_json = serde_json::from_str::<serde::de::IgnoredAny>(&changed).is_ok();
                    assert_eq!(Response::read(&changed).is_some(), is_json, "{changed}");
                }
            }
        }
    }

    #[test]
    fn an_incomplete_or_failed_part_fails_the_merge() {
        let mut merger = ResponseMerger::new(1, true);
        assert_eq!(merger.end(0), Err(MergeError::BrokeOff(0)));
        assert_eq!(merger.more(1, b"data: {\"error\":1}\n"), Err(MergeError::Error(r#"{"error":1}"#.to_owned())));
        assert_eq!(ResponseMerger::new(1, false).end(2), Err(MergeError::NotJson(2)));
    }
}
