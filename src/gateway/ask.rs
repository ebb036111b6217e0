//! What a client asks for, read from the bytes of its request: their outermost fields alone, so that a long
//! prompt costs one look and what is unknown passes as it came.

mod legs;
mod length;
mod parts;

use std::borrow::Cow;
use std::fmt;
use std::sync::LazyLock;

use bytes::Bytes;
use memchr::memmem::{self, Finder};
use memchr::{memchr, memchr_iter};
use serde::de::{IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use super::outline::Outline;
use super::prefix::{Blocks, blocks};
use super::{BYTES_PER_TOKEN, Route};
pub use legs::Errand;
pub use parts::Parts;

/// A picture or a sound is in a message itself, as a `data:` URL or in a field `data` of its own.
static PART: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new("\"data"));
/// Or it is somewhere else.
static URL: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new("_url\""));
/// A field `data` with so many characters holds one.
const LONG_DATA: usize = 1_024;
/// Tokens of a picture, about: vision models make some hundreds to some thousands of one.
const PART_TOKENS: u64 = 1_000;
/// Outermost fields.
const MAX_FIELDS: usize = 1_000;
/// Bytes of a model's name.
const MAX_MODEL: usize = 1_024;
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// A body that cannot be served, and why.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadBody {
    /// It is no JSON object.
    #[error("the body is not a JSON object: {0}")]
    NotJson(String),
    /// It has more fields than any request.
    #[error("the body has {0} fields, allowed at most {MAX_FIELDS}")]
    Many(usize),
    /// A field that every request has is not there.
    #[error("the field `{0}` is missing")]
    Missing(&'static str),
    /// A field has a value of another kind.
    #[error("{field}: found {found}, allowed {allowed}")]
    Field {
        /// Which.
        field: &'static str,
        /// The beginning of what it has.
        found: String,
        /// What it may have.
        allowed: &'static str,
    },
    /// It goes on from something that only one engine has.
    #[error("{0}: what an engine has stored is not known to others; send the whole conversation")]
    Stored(&'static str),
}

impl BadBody {
    /// The field at fault, where one is.
    #[must_use]
    pub fn field(&self) -> Option<&'static str> {
        match self {
            Self::NotJson(_) | Self::Many(_) => None,
            Self::Missing(field) | Self::Field { field, .. } | Self::Stored(field) => Some(field),
        }
    }
}

/// One outermost field: its name, and its value in JSON.
#[derive(Clone, Debug)]
struct Field {
    name: Box<str>,
    value: Bytes,
}

/// A request, read once and kept for every try.
#[derive(Clone, Debug)]
pub struct Ask {
    body: Bytes,
    fields: Vec<Field>,
    /// The fields are no longer those of the body.
    is_changed: bool,
    /// What it calls.
    pub route: Route,
    /// The model that it names.
    pub model: Option<String>,
    /// Tokens of its prompt, about.
    pub tokens: u64,
    /// Those of them that a template puts before the prompt.
    before: u64,
    /// Why one KV cannot serve all of it, if so.
    pub whole: Option<&'static str>,
    /// The engine fetches pictures or the like before it begins.
    pub fetches: bool,
    /// What a prefix cache knows its prompt by.
    pub blocks: Blocks,
}

impl Ask {
    /// Reads a body.
    ///
    /// # Errors
    /// It is no JSON object, or lacks its prompt.
    pub fn read(route: Route, mut body: Bytes) -> Result<Self, BadBody> {
        if body.starts_with(BYTE_ORDER_MARK) {
            // Engines skip it too.
            body = body.slice(BYTE_ORDER_MARK.len()..);
        }
        let text = std::str::from_utf8(&body).map_err(|error| BadBody::NotJson(format!("it is not UTF-8: {error}")))?;
        let outline = Outline::of(text);
        let Top(found) = outline.read().map_err(|error| BadBody::NotJson(error.to_string()))?;
        if found.len() > MAX_FIELDS {
            return Err(BadBody::Many(found.len()));
        }
        let place = |value: &RawValue| body.slice_ref(outline.whole(value).as_bytes());
        let fields: Vec<Field> =
            found.iter().map(|(name, value)| Field { name: name.as_ref().into(), value: place(value) }).collect();
        // Of a field that is there twice the engine takes the last.
        let value = |name: &str| found.iter().rev().find(|(found, _)| found == name).map(|(_, it)| outline.whole(it));

        let has_embeds = value("prompt_embeds").is_some_and(|embeds| embeds != "null");
        let (field, before) = route.prompt();
        let prompt = match value(field) {
            Some(prompt) => prompt,
            None if route.is_whole() || has_embeds => "",
            None => return Err(BadBody::Missing(field)),
        };
        for stored in ["previous_response_id", "background"] {
            if route == Route::Responses && !matches!(value(stored), None | Some("null" | "false")) {
                return Err(BadBody::Stored(stored));
            }
        }
        let model = match value("model") {
            None | Some("null" | "\"\"") => None,
            Some(text) => match serde_json::from_str::<String>(text) {
                Ok(model) if model.len() <= MAX_MODEL => Some(model),
                _ => {
                    let found = text.chars().take(40).collect();
                    let allowed = "the name of a model, as text of at most 1024 bytes";
                    return Err(BadBody::Field { field: "model", found, allowed });
                }
            },
        };
        let prompts = match route {
            Route::Completions => Prompts::of(prompt),
            _ => Prompts::One(tokens_of(prompt)),
        };
        // Engines take numbers and truths as words too: whatever is not surely one answer is several.
        let word = |name: &str| value(name).map_or("null", |text| text.trim_matches('"').trim());
        let is_more = |name: &str| word(name) != "null" && !word(name).parse::<f64>().is_ok_and(|n| n <= 1.0);
        let is_on = |name: &str| {
            !["null", "false", "0", "no", "off", "f", "n"].iter().any(|off| word(name).eq_ignore_ascii_case(off))
        };
        let whole = match prompts {
            _ if route.is_whole() => Some("it is of a kind that one engine serves"),
            _ if route == Route::Responses && value("tools").is_some_and(calls_tools_itself) => {
                Some("the engine calls tools of its own, and begins anew after each")
            }
            _ if route == Route::Messages && value("tool_choice").is_some_and(|choice| choice.contains("\"tool\"")) => {
                Some("its first token is half of a tool's call")
            }
            _ if has_embeds => Some("its prompt is no text"),
            Prompts::Many(_) => Some("it has a list of prompts"),
            Prompts::One(_) if is_more("n") || is_more("best_of") => Some("it asks for several answers"),
            Prompts::One(_) if is_on("use_beam_search") => Some("it asks for a beam search"),
            Prompts::One(_) => None,
        };
        let (Prompts::One(tokens) | Prompts::Many(tokens)) = prompts;
        let fetches = URL.find(prompt.as_bytes()).is_some() && memmem::find(prompt.as_bytes(), b"\"http").is_some();
        // With another beginning nothing of a cached prompt is the same.
        let before = before.iter().map(|name| value(name).unwrap_or(""));
        let texts: Vec<&str> = std::iter::once(model.as_deref().unwrap_or("")).chain(before).collect();
        let blocks = blocks(&texts, prompt.as_bytes());
        let before = texts.iter().skip(1).map(|text| text.len() as u64 / BYTES_PER_TOKEN).sum();
        // What takes no place for an answer needs none to be free.
        let tokens = if route.is_whole() { 0 } else { tokens + before };
        Ok(Self { fields, is_changed: false, route, model, tokens, before, whole, fetches, blocks, body })
    }

    /// A request whose body is passed on as it is, whatever it holds: one of a [`Route::Whole`].
    #[must_use]
    pub fn opaque(route: Route, body: Bytes) -> Self {
        let whole = Some("it is of a kind that one engine serves");
        Self {
            body,
            fields: Vec::new(),
            is_changed: false,
            route,
            model: None,
            tokens: 0,
            before: 0,
            whole,
            fetches: false,
            blocks: Blocks::default(),
        }
    }

    /// The same without its bytes, for a request that no engine will be sent again.
    pub(super) fn hollow(&self) -> Self {
        Self { tokens: self.tokens, whole: self.whole, ..Self::opaque(self.route, Bytes::new()) }
    }

    /// How many of its tokens an engine has that has so many of the prompt's own.
    pub(super) fn cached(&self, prompt_tokens: u64) -> u64 {
        if prompt_tokens == 0 { 0 } else { (prompt_tokens + self.before).min(self.tokens) }
    }

    /// An outermost field as it was written. Of one that is there twice engines take the last.
    fn value(&self, name: &str) -> Option<&Bytes> {
        self.fields.iter().rev().find(|field| &*field.name == name).map(|field| &field.value)
    }
}

/// Tokens of messages, about. A picture or a sound that comes with them counts as one does that an engine has
/// looked at, and not by its bytes.
fn tokens_of(messages: &str) -> u64 {
    let (mut text, mut parts, mut rest) = (messages.len(), 0, messages.as_bytes());
    while let Some(after) = PART.find(rest).and_then(|at| rest.get(at + PART.needle().len()..)) {
        let (value, least) = match after.first() {
            Some(b':') => (after, 0),
            Some(b'"') => {
                let value = after.iter().skip(1).position(|byte| !matches!(byte, b':' | b' ' | b'\n' | b'\r' | b'\t'));
                let value = value.and_then(|at| after.get(at + 1..)).and_then(|value| value.strip_prefix(b"\""));
                (value.unwrap_or_default(), LONG_DATA)
            }
            _ => (&[][..], usize::MAX),
        };
        let end = memchr(b'"', value).unwrap_or(value.len());
        if end >= least {
            text -= end;
            parts += 1;
        }
        rest = if value.is_empty() { after } else { value.get(end..).unwrap_or_default() };
    }
    text as u64 / BYTES_PER_TOKEN + parts * PART_TOKENS
}

/// Whether tools are among these that an engine calls, rather than its client.
fn calls_tools_itself(tools: &str) -> bool {
    #[derive(Deserialize)]
    struct Tool<'a> {
        #[serde(borrow, default, rename = "type")]
        kind: Cow<'a, str>,
    }
    if matches!(tools, "null" | "[]") {
        return false;
    }
    serde_json::from_str::<Vec<Tool<'_>>>(tools).map_or(true, |tools| tools.iter().any(|tool| tool.kind != "function"))
}

/// What the field `prompt` holds, with the tokens of all of it.
enum Prompts {
    One(u64),
    Many(u64),
}

impl Prompts {
    fn of(prompt: &str) -> Self {
        let by_length = prompt.len() as u64 / BYTES_PER_TOKEN;
        match prompt.strip_prefix('[').and_then(|items| items.trim_start().chars().next()) {
            None | Some(']') => Self::One(by_length),
            Some('"' | '[') => match Outline::of(prompt).read::<Vec<IgnoredAny>>() {
                Ok(items) if items.len() > 1 => Self::Many(by_length),
                _ => Self::One(by_length),
            },
            // Numbers of tokens.
            Some(_) => Self::One(memchr_iter(b',', prompt.as_bytes()).count() as u64 + 1),
        }
    }
}

/// The outermost fields of a JSON object, escapes in their names undone.
struct Top<'a>(Vec<(Cow<'a, str>, &'a RawValue)>);

impl<'de: 'a, 'a> Deserialize<'de> for Top<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct Name<'a>(#[serde(borrow)] Cow<'a, str>);

        struct Fields;
        impl<'de> Visitor<'de> for Fields {
            type Value = Vec<(Cow<'de, str>, &'de RawValue)>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<M: MapAccess<'de>>(self, mut map: M) -> Result<Self::Value, M::Error> {
                let mut fields = Vec::with_capacity(8);
                while let Some((Name(name), value)) = map.next_entry()? {
                    fields.push((name, value));
                }
                Ok(fields)
            }
        }
        deserializer.deserialize_map(Fields).map(Top)
    }
}

#[cfg(test)]
mod tests;
