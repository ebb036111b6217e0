//! One event of a chat or completion stream. It is parsed in place, so that edits leave all other bytes as they are.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::LazyLock;

use memchr::memmem::Finder;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

/// The field of an event that has its text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Channel {
    Content,
    Reasoning,
}

/// The fields that resuming depends on. One that is null counts as absent.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Event<'a> {
    #[serde(borrow)]
    pub(super) id: Option<&'a RawValue>,
    #[serde(borrow)]
    pub(super) object: Option<&'a RawValue>,
    #[serde(borrow)]
    pub(super) created: Option<&'a RawValue>,
    #[serde(borrow)]
    pub(super) model: Option<&'a RawValue>,
    #[serde(borrow)]
    pub(super) usage: Option<&'a RawValue>,
    pub(super) error: Option<IgnoredAny>,
    #[serde(borrow)]
    choices: Vec<Choice<'a>>,
    #[serde(borrow)]
    prompt_token_ids: Option<&'a RawValue>,
}

#[derive(Clone, Copy, Deserialize)]
pub(super) struct Counts {
    pub(super) prompt_tokens: usize,
    pub(super) completion_tokens: usize,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Choice<'a> {
    #[serde(borrow)]
    text: Option<&'a RawValue>,
    #[serde(borrow)]
    delta: Option<Delta<'a>>,
    #[serde(borrow)]
    finish_reason: Option<&'a RawValue>,
    #[serde(borrow)]
    stop_reason: Option<&'a RawValue>,
    #[serde(borrow)]
    token_ids: Option<&'a RawValue>,
    #[serde(borrow)]
    prompt_token_ids: Option<&'a RawValue>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Delta<'a> {
    #[serde(borrow)]
    role: Option<&'a RawValue>,
    #[serde(borrow)]
    content: Option<&'a RawValue>,
    #[serde(borrow)]
    reasoning: Option<&'a RawValue>,
    /// The earlier name of `reasoning`. Some engines send both.
    #[serde(borrow)]
    reasoning_content: Option<&'a RawValue>,
    tool_calls: Option<Vec<IgnoredAny>>,
}

impl<'a> Event<'a> {
    /// The prompt's token ids: a top-level field of a chat's first event, or a field of a completion's choice.
    pub(super) fn prompt_token_ids(&self) -> Option<&'a RawValue> {
        self.prompt_token_ids.or_else(|| self.choices.first()?.prompt_token_ids)
    }

    pub(super) fn token_ids(&self) -> Option<&'a RawValue> {
        self.choices.first()?.token_ids
    }

    /// The finish reason as JSON text.
    pub(super) fn finish_reason(&self) -> Option<&'a str> {
        Some(self.choices.first()?.finish_reason?.get())
    }

    /// Whether this is the event that only announces the speaker of a chat.
    pub(super) fn is_role(&self) -> bool {
        self.delta().is_some_and(|delta| delta.role.is_some())
            && self.token_ids().is_none()
            && self.texts().next().is_none()
            && !self.has_tool_call()
            && self.finish_reason().is_none()
    }

    /// The tokens of the prompt and of the output so far, if the event has the usage.
    pub(super) fn counts(&self) -> Option<Counts> {
        serde_json::from_str(self.usage?.get()).ok()
    }

    pub(super) fn has_tool_call(&self) -> bool {
        self.delta().and_then(|delta| delta.tool_calls.as_ref()).is_some_and(|calls| !calls.is_empty())
    }

    pub(super) fn has_choices(&self) -> bool {
        !self.choices.is_empty()
    }

    /// The texts that are not empty, as JSON strings, in the order in which the model wrote them.
    pub(super) fn texts(&self) -> impl Iterator<Item = (Channel, &'a RawValue)> + use<'a> {
        let reasoning = self.delta().and_then(|delta| delta.reasoning.or(delta.reasoning_content));
        let content = self.choices.first().and_then(|choice| choice.text.or_else(|| choice.delta.as_ref()?.content));
        let texts = [(Channel::Reasoning, reasoning), (Channel::Content, content)].into_iter();
        texts.filter_map(|(channel, text)| Some((channel, text.filter(|text| text.get() != "\"\"")?)))
    }

    /// The copy of the reasoning under its earlier name, if the event has both.
    pub(super) fn repeated_reasoning(&self) -> Option<&'a RawValue> {
        self.delta().and_then(|delta| delta.reasoning.and(delta.reasoning_content))
    }

    fn delta(&self) -> Option<&Delta<'a>> {
        self.choices.first()?.delta.as_ref()
    }
}

/// Scans a frame that has not been relayed yet. Returns its number of tokens, and whether it ends the response. This is
/// a plain byte search, so it may miss a field that is split across frames.
#[must_use]
pub fn glance(frame: &[u8]) -> (usize, bool) {
    static NAMES: LazyLock<[Finder<'_>; 3]> =
        LazyLock::new(|| [r#""token_ids":["#, r#""finish_reason":""#, r#""finish_reason":"abort""#].map(Finder::new));
    let [ids, finish, abort] = &*NAMES;
    let count = |at| frame.iter().skip(at).take_while(|byte| **byte != b']').filter(|byte| **byte == b',').count() + 1;
    (ids.find_iter(frame).map(count).sum(), finish.find(frame).is_some() && abort.find(frame).is_none())
}

/// The content of a JSON string; `None` for another value.
pub(super) fn unquote(json: &RawValue) -> Option<Cow<'_, str>> {
    #[derive(Deserialize)]
    struct Text<'a>(#[serde(borrow)] Cow<'a, str>);
    serde_json::from_str(json.get()).ok().map(|Text(text)| text)
}

/// The numbers of a JSON list of token ids; `None` for an item that is no such number.
pub(super) fn ids_in(list: &[u8]) -> impl Iterator<Item = Option<u32>> {
    let items = list.strip_prefix(b"[").and_then(|list| list.strip_suffix(b"]"));
    let mut rest = items.unwrap_or(b"?").trim_ascii();
    std::iter::from_fn(move || {
        rest.first()?;
        let (id, length) = short_id(rest).map(|(id, length)| (Some(id), length)).unwrap_or_else(|| {
            let item = rest.split(|byte| *byte == b',').next().unwrap_or_default();
            (str::from_utf8(item.trim_ascii()).ok().and_then(|item| item.parse().ok()), item.len())
        });
        rest = rest.get(length + 1..).unwrap_or_default();
        Some(id)
    })
}

/// Parses the number at the start of `text`, if it has at most seven digits and a comma follows. Returns its value and
/// its length. All digits are processed at once, because prompt ids make up most of a stream, and their varying lengths
/// defeat branch prediction.
#[inline(always)]
fn short_id(text: &[u8]) -> Option<(u32, usize)> {
    const EACH_BYTE: u64 = u64::MAX / 0xff;
    let digits = u64::from_le_bytes(*text.first_chunk()?) ^ (EACH_BYTE * u64::from(b'0'));
    let is_above_nine = (digits | digits.wrapping_add(EACH_BYTE * (0x7f - 9))) & (EACH_BYTE * 0x80);
    let length = is_above_nine.trailing_zeros() as usize / 8;
    if !(1..8).contains(&length) || text.get(length) != Some(&b',') {
        return None;
    }
    // Pad with leading zeros, then combine the digits into pairs, into groups of four, and into one number.
    let id = digits << (64 - 8 * length);
    let id = (id.wrapping_mul(10) + (id >> 8)) & 0x00ff_00ff_00ff_00ff;
    let id = (id.wrapping_mul(100) + (id >> 16)) & 0x0000_ffff_0000_ffff;
    Some((id.wrapping_mul(10_000).wrapping_add(id >> 32) as u32, length))
}

/// The position of a value in the line from which it was parsed.
pub(super) fn range_in(line: &[u8], value: &RawValue) -> Range<usize> {
    let start = value.get().as_ptr().addr().wrapping_sub(line.as_ptr().addr());
    start..start.saturating_add(value.get().len())
}

/// Replacements of values within the line of one event.
pub(super) struct Edits<'a> {
    line: &'a [u8],
    replacements: Vec<(Range<usize>, Cow<'static, str>)>,
}

impl<'a> Edits<'a> {
    pub(super) fn new(line: &'a [u8]) -> Self {
        Self { line, replacements: Vec::new() }
    }

    /// Replaces a value. It must have been parsed from this line, and may be replaced only once.
    pub(super) fn replace(&mut self, value: &RawValue, with: impl Into<Cow<'static, str>>) {
        self.replacements.push((range_in(self.line, value), with.into()));
    }

    /// Removes the member with this name and value. If it is not written in the usual way, its value becomes null.
    pub(super) fn remove(&mut self, name: &str, value: &RawValue) {
        let Range { start, end } = range_in(self.line, value);
        let before = self.line.get(..start).and_then(|it| it.strip_suffix(b"\":")?.strip_suffix(name.as_bytes()));
        match before.and_then(|before| before.strip_suffix(b",\"")) {
            Some(before) => self.replacements.push((before.len()..end, "".into())),
            None => self.replace(value, "null"),
        }
    }

    /// Appends the edited line.
    pub(super) fn write(mut self, out: &mut Vec<u8>) {
        self.replacements.sort_unstable_by_key(|(range, _)| range.start);
        let mut from = 0;
        for (range, text) in &self.replacements {
            out.extend_from_slice(self.line.get(from..range.start).unwrap_or_default());
            out.extend_from_slice(text.as_bytes());
            from = range.end;
        }
        out.extend_from_slice(self.line.get(from..).unwrap_or_default());
    }
}

/// The fields that all events of one response share, as JSON text.
#[derive(Clone, Debug)]
pub(super) struct Head {
    id: String,
    object: String,
    created: String,
    model: String,
}

impl Head {
    pub(super) fn of(event: &Event<'_>) -> Self {
        let text = |value: Option<&RawValue>| value.map_or("null", RawValue::get).to_owned();
        Self { id: text(event.id), object: text(event.object), created: text(event.created), model: text(event.model) }
    }

    /// Rewrites the `id` and `created` of another engine's event to match this response.
    pub(super) fn adopt(&self, event: &Event<'_>, edits: &mut Edits<'_>) {
        for (value, own) in [(event.id, &self.id), (event.created, &self.created)] {
            if let Some(value) = value {
                edits.replace(value, own.clone());
            }
        }
    }

    /// Converts a completion event into an event of this chat. Returns `None` if it is not a completion event.
    pub(super) fn as_chat(&self, event: &Event<'_>) -> Option<String> {
        let json = |value: Option<&'_ RawValue>| value.map_or("null".to_owned(), |value| value.get().to_owned());
        let usage = event.usage.map(|usage| format!(r#","usage":{usage}"#)).unwrap_or_default();
        let Some(choice) = event.choices.first() else { return Some(self.event(&format!(r#""choices":[]{usage}"#))) };
        let [finish, stop, ids, prompt] =
            [choice.finish_reason, choice.stop_reason, choice.token_ids, choice.prompt_token_ids].map(json);
        let choice = format!(
            r#"{{"index":0,"delta":{{"content":{}}},"logprobs":null,"finish_reason":{finish},"stop_reason":{stop},"token_ids":{ids}}}"#,
            choice.text?
        );
        Some(self.event(&format!(r#""choices":[{choice}]{usage},"prompt_token_ids":{prompt}"#)))
    }

    /// An event of this response with these further members.
    pub(super) fn event(&self, members: &str) -> String {
        let Self { id, object, created, model } = self;
        format!("data: {{\"id\":{id},\"object\":{object},\"created\":{created},\"model\":{model},{members}}}\n\n")
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn ids_are_read_as_the_json_parser_reads_them(items in prop::collection::vec(" ?(0|[1-9][0-9]{0,11}|-1|1\\.5|null)", 0..9)) {
            let expected = items.iter().map(|item| serde_json::from_str::<u32>(item).ok());
            let list = format!("[{}]", items.join(","));
            prop_assert!(ids_in(list.as_bytes()).eq(expected));
        }
    }
}
