//! The answers to a request's [`Parts`](super::Parts) as the one answer that a single engine would give.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

/// Bytes of answers that are held at most: whole ones, or lines of streams that have not ended.
const MAX_HELD: usize = 256 << 20;
/// What all events of one answer have in common.
const OF_ALL: [&str; 2] = ["id", "created"];

type Object = Map<String, Value>;

/// Why answers cannot be joined.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unjoined {
    /// An engine said something else than an answer.
    #[error("the answer for choice {0} is no JSON object")]
    NotJson(usize),
    /// A stream ended without saying so.
    #[error("the answer for choice {0} broke off")]
    BrokeOff(usize),
    /// A stream said that it comes to nothing: its event, in JSON.
    #[error("an engine gave up: {0}")]
    Error(String),
    /// They are too large.
    #[error("the answers have more than {MAX_HELD} bytes together: ask for fewer, or for a stream")]
    TooLarge,
}

/// Takes the bytes of all parts as they come.
#[derive(Debug, Default)]
pub struct Join {
    /// Of each prompt.
    choices: usize,
    is_stream: bool,
    parts: BTreeMap<usize, Part>,
    held: usize,
    /// Those of [`OF_ALL`], as the first event had them.
    common: Object,
    /// The whole answer, or a stream's last event, without choices and with the usage so far.
    sum: Option<Object>,
}

#[derive(Debug, Default)]
struct Part {
    unread: Vec<u8>,
    is_done: bool,
    /// Those of a whole answer, in JSON: as values logprobs take twenty times the memory.
    choices: Vec<String>,
}

impl Join {
    /// For prompts with so many choices each.
    #[must_use]
    pub fn new(choices: usize, is_stream: bool) -> Self {
        Self { choices: choices.max(1), is_stream, ..Self::default() }
    }

    /// More bytes of the choice `index`; what the client can have now.
    ///
    /// # Errors
    /// No whole answer can come of it.
    pub fn more(&mut self, index: usize, bytes: &[u8]) -> Result<String, Unjoined> {
        self.held += bytes.len();
        if self.held > MAX_HELD {
            return Err(Unjoined::TooLarge);
        }
        let unread = &mut self.parts.entry(index).or_default().unread;
        unread.extend_from_slice(bytes);
        let Some(end) = memchr::memrchr(b'\n', bytes).filter(|_| self.is_stream) else { return Ok(String::new()) };
        let lines: Vec<u8> = unread.drain(..=unread.len() - bytes.len() + end).collect();
        self.held -= lines.len();
        let events = lines.split(|byte| *byte == b'\n').filter_map(|line| line.strip_prefix(b"data:"));
        events.map(|data| self.event(index, data.trim_ascii())).collect()
    }

    /// All bytes of the choice `index` have come.
    ///
    /// # Errors
    /// They are no whole answer.
    pub fn end(&mut self, index: usize) -> Result<(), Unjoined> {
        let part = self.parts.entry(index).or_default();
        if self.is_stream {
            return if part.is_done { Ok(()) } else { Err(Unjoined::BrokeOff(index)) };
        }
        let mut answer = numbered(index, &std::mem::take(&mut part.unread))?;
        if let Some(Value::Array(choices)) = answer.remove("choices") {
            part.choices = choices.iter().map(Value::to_string).collect();
        }
        self.count(index, answer);
        Ok(())
    }

    /// What the client gets once all have ended: the whole answer, or a stream's last events.
    #[must_use]
    pub fn finish(self) -> String {
        if self.is_stream {
            return self.sum.map(written).unwrap_or_default() + "data: [DONE]\n\n";
        }
        let field = |(name, value): (String, Value)| format!("{}:{value},", Value::from(name));
        let fields: String = self.sum.into_iter().flatten().map(field).collect();
        let choices: Vec<String> = self.parts.into_values().flat_map(|part| part.choices).collect();
        format!(r#"{{{fields}"choices":[{}]}}"#, choices.join(","))
    }

    fn event(&mut self, index: usize, data: &[u8]) -> Result<String, Unjoined> {
        if data == b"[DONE]" {
            self.parts.entry(index).or_default().is_done = true;
            return Ok(String::new());
        }
        let mut event = numbered(index, data)?;
        if event.get("error").is_some_and(|error| !error.is_null()) {
            return Err(Unjoined::Error(Value::from(event).to_string()));
        }
        for name in OF_ALL {
            if let Some(value) = event.get_mut(name) {
                *value = self.common.entry(name).or_insert_with(|| value.clone()).clone();
            }
        }
        let has_choices = event.get("choices").is_some_and(|choices| choices.get(0).is_some());
        if has_choices || !event.get("usage").is_some_and(Value::is_object) {
            return Ok(written(event));
        }
        self.count(index, event);
        Ok(String::new())
    }

    /// Adds an answer's usage. A prompt counts once, however many choices it has.
    fn count(&mut self, index: usize, mut answer: Object) {
        let mut usage = answer.remove("usage").unwrap_or_default();
        if let Some(usage) = usage.as_object_mut().filter(|_| !index.is_multiple_of(self.choices)) {
            usage.retain(|name, _| !name.starts_with("prompt_"));
            usage.insert("total_tokens".to_owned(), usage.get("completion_tokens").cloned().unwrap_or_default());
        }
        add(self.sum.get_or_insert(answer).entry("usage").or_insert(Value::Null), usage);
    }
}

/// An answer or an event, its choice with the index that it has among all.
fn numbered(index: usize, json: &[u8]) -> Result<Object, Unjoined> {
    let mut answer: Object = serde_json::from_slice(json).map_err(|_| Unjoined::NotJson(index))?;
    let choices = answer.get_mut("choices").and_then(Value::as_array_mut).into_iter().flatten();
    for choice in choices.filter_map(Value::as_object_mut) {
        choice.insert("index".to_owned(), index.into());
    }
    Ok(answer)
}

fn written(event: Object) -> String {
    format!("data: {}\n\n", Value::from(event))
}

/// Adds all counts, however deep they stand.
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

    fn usage(prompts: u64, answers: u64) -> Value {
        json!({"prompt_tokens": 10 * prompts, "completion_tokens": answers, "total_tokens": 10 * prompts + answers,
            "prompt_tokens_details": {"cached_tokens": 4 * prompts}})
    }

    #[test]
    fn whole_answers_stand_in_order_and_each_prompt_counts_once() {
        let mut join = Join::new(2, false);
        for index in [3, 0, 2, 1] {
            let answer = json!({"id": index, "choices": [{"index": 0, "text": index}], "usage": usage(1, 1)});
            assert_eq!(join.more(index, format!("{answer:#}").as_bytes()).unwrap(), "");
            join.end(index).unwrap();
        }
        let choices = [0, 1, 2, 3].map(|index| json!({"index": index, "text": index}));
        let joined: Value = serde_json::from_str(&join.finish()).unwrap();
        assert_eq!(joined, json!({"id": 3, "choices": choices, "usage": usage(2, 4)}));
    }

    #[test]
    fn streams_become_one_wherever_their_bytes_are_cut() {
        let word = |id, index| json!({"id": id, "choices": [{"index": index, "text": "é"}]});
        let last = |id, answers| json!({"id": id, "choices": [], "usage": usage(1, answers)});
        let stream = |id| format!(": ping\n\ndata: {}\r\n\r\ndata: {}\n\ndata: [DONE]\n\n", word(id, 0), last(id, 1));
        let expected =
            format!("data: {}\n\ndata: {}\n\ndata: {}\n\ndata: [DONE]\n\n", word(7, 0), word(7, 1), last(7, 2));
        for size in 1..=stream(7).len() {
            let (mut join, mut said) = (Join::new(2, true), String::new());
            for (one, other) in stream(7).as_bytes().chunks(size).zip(stream(8).as_bytes().chunks(size)) {
                said += &(join.more(0, one).unwrap() + &join.more(1, other).unwrap());
            }
            assert_eq!((join.end(0), join.end(1), join.held), (Ok(()), Ok(()), 0));
            assert_eq!(said + &join.finish(), expected);
        }
    }

    #[test]
    fn a_part_that_is_not_whole_spoils_all() {
        let mut join = Join::new(1, true);
        assert_eq!(join.end(0), Err(Unjoined::BrokeOff(0)));
        assert_eq!(join.more(1, b"data: {\"error\":1}\n"), Err(Unjoined::Error(r#"{"error":1}"#.to_owned())));
        assert_eq!(Join::new(1, false).end(2), Err(Unjoined::NotJson(2)));
    }
}
