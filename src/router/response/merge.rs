//! Merges the responses to a request's [`Parts`](super::Parts) into the response that a single engine would give.

use std::collections::BTreeMap;

use seam_types::sse;
use serde_json::{Map, Value};

/// The limit on buffered bytes: whole responses, or incomplete lines of streams.
const MAX_BUFFERED: usize = 256 << 20;
/// The fields that all events of one response share.
const COMMON_FIELDS: [&str; 2] = ["id", "created"];

type Object = Map<String, Value>;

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
    parts: BTreeMap<usize, Part>,
    buffered: usize,
    /// The values of [`COMMON_FIELDS`] in the first event.
    common: Object,
    /// The whole response, or a stream's last event, without choices and with the usage so far.
    sum: Option<Object>,
}

#[derive(Debug, Default)]
struct Part {
    unread: Vec<u8>,
    is_done: bool,
    /// The choices of a whole response, as JSON text: parsed logprobs take twenty times the memory.
    choices: Vec<String>,
}

impl ResponseMerger {
    /// A merger for prompts with this many choices each.
    #[must_use]
    pub fn new(choices: usize, is_stream: bool) -> Self {
        Self { choices: choices.max(1), is_stream, ..Self::default() }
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
        let mut response = with_index(index, &std::mem::take(&mut part.unread))?;
        if let Some(Value::Array(choices)) = response.remove("choices") {
            part.choices = choices.iter().map(Value::to_string).collect();
        }
        self.count(index, response);
        Ok(())
    }

    /// Returns the remaining text after all choices have ended: the whole response, or a stream's last events.
    #[must_use]
    pub fn finish(self) -> String {
        if self.is_stream {
            return self.sum.map(sse_event).unwrap_or_default() + sse::DONE;
        }
        let field = |(name, value): (String, Value)| format!("{}:{value},", Value::from(name));
        let fields: String = self.sum.into_iter().flatten().map(field).collect();
        let choices: Vec<String> = self.parts.into_values().flat_map(|part| part.choices).collect();
        format!(r#"{{{fields}"choices":[{}]}}"#, choices.join(","))
    }

    fn event(&mut self, index: usize, data: &[u8]) -> Result<String, MergeError> {
        if sse::is_done(data) {
            self.parts.entry(index).or_default().is_done = true;
            return Ok(String::new());
        }
        let mut event = with_index(index, data)?;
        if event.get("error").is_some_and(|error| !error.is_null()) {
            return Err(MergeError::Error(Value::from(event).to_string()));
        }
        for name in COMMON_FIELDS {
            if let Some(value) = event.get_mut(name) {
                *value = self.common.entry(name).or_insert_with(|| value.clone()).clone();
            }
        }
        let has_choices = event.get("choices").is_some_and(|choices| choices.get(0).is_some());
        if has_choices || !event.get("usage").is_some_and(Value::is_object) {
            return Ok(sse_event(event));
        }
        self.count(index, event);
        Ok(String::new())
    }

    /// Adds a response's usage. A prompt counts once, however many choices it has.
    fn count(&mut self, index: usize, mut response: Object) {
        let mut usage = response.remove("usage").unwrap_or_default();
        if !index.is_multiple_of(self.choices)
            && let Some(usage) = usage.as_object_mut()
        {
            usage.retain(|name, _| !name.starts_with("prompt_"));
            usage.insert("total_tokens".to_owned(), usage.get("completion_tokens").cloned().unwrap_or_default());
        }
        add(self.sum.get_or_insert(response).entry("usage").or_insert(Value::Null), usage);
    }
}

/// Parses a response or an event, and gives its choice the index that it has in the merged response.
fn with_index(index: usize, json: &[u8]) -> Result<Object, MergeError> {
    let mut response: Object = serde_json::from_slice(json).map_err(|_| MergeError::NotJson(index))?;
    let choices = response.get_mut("choices").and_then(Value::as_array_mut).into_iter().flatten();
    for choice in choices.filter_map(Value::as_object_mut) {
        choice.insert("index".to_owned(), index.into());
    }
    Ok(response)
}

fn sse_event(event: Object) -> String {
    format!("data: {}\n\n", Value::from(event))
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
        let joined: Value = serde_json::from_str(&merger.finish()).unwrap();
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
            assert_eq!(merged + &merger.finish(), expected);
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
