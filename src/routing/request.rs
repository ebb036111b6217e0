//! A client's request. Only the top-level fields of its body are parsed, so that a long prompt is scanned once and
//! unknown fields pass through unchanged.

mod legs;
mod length;
mod parts;

use std::borrow::Cow;
use std::fmt;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use memchr::memmem::{self, Finder};
use memchr::{memchr, memchr_iter};
use serde::de::{IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use super::outline::Outline;
use super::prefix::{Blocks, blocks};
use super::{BYTES_PER_TOKEN, Demand, Route, Unsplittable};
pub use legs::{Additions, Leg};
pub(crate) use parts::Parts;

/// Finds media inside a message: a `data:` URL, or a field `data`.
static INLINE_MEDIA: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new("\"data"));
/// Finds fields such as `image_url`.
static MEDIA_URL: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new("_url\""));
/// A field `data` with at least this many characters is taken for media.
const MIN_MEDIA_BYTES: usize = 1_024;
/// The estimate for one image or sound. Vision models use some hundreds to some thousands of tokens.
const MEDIA_TOKENS: u64 = 1_000;
const MAX_FIELDS: usize = 1_000;
const MAX_MODEL_BYTES: usize = 1_024;
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
/// Holds the options of a native route.
const SAMPLING_PARAMS: &str = "sampling_params";

/// Why a request body cannot be served.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadBody {
    /// It is not a JSON object; with the parser's error.
    #[error("the body is not a JSON object: {0}")]
    NotJson(String),
    /// It has too many top-level fields.
    #[error("the body has {0} fields, allowed at most {MAX_FIELDS}")]
    Many(usize),
    /// A required field is missing.
    #[error("the field `{0}` is missing")]
    Missing(&'static str),
    /// A field has an invalid value.
    #[error("{field}: found {found}, allowed {allowed}")]
    Field {
        /// The field's name.
        field: &'static str,
        /// The start of its value.
        found: String,
        /// The valid values.
        allowed: &'static str,
    },
    /// This field refers to state that only one engine has.
    #[error("{0}: responses stored by one engine are unknown to the others; send the whole conversation")]
    Stored(&'static str),
}

impl BadBody {
    /// The field at fault, if one is.
    #[must_use]
    pub fn field(&self) -> Option<&'static str> {
        match self {
            Self::NotJson(_) | Self::Many(_) => None,
            Self::Missing(field) | Self::Field { field, .. } | Self::Stored(field) => Some(field),
        }
    }
}

/// A top-level field, with its value as JSON text.
#[derive(Clone, Debug)]
struct Field {
    name: Box<str>,
    value: Bytes,
}

/// A request, parsed once and kept for all its attempts.
#[derive(Clone, Debug)]
pub struct Request {
    body: Bytes,
    fields: Vec<Field>,
    /// `fields` differ from `body`.
    is_modified: bool,
    /// What the router needs to know.
    pub demand: Demand,
    /// The engine downloads media before it counts the request as running.
    pub fetches_media: bool,
}

impl Request {
    /// Parses a body.
    ///
    /// # Errors
    /// It is not a JSON object, or has no prompt.
    pub fn parse(route: Route, mut body: Bytes) -> Result<Self, BadBody> {
        if body.starts_with(BYTE_ORDER_MARK) {
            // Engines skip it too.
            body = body.slice(BYTE_ORDER_MARK.len()..);
        }
        let text = std::str::from_utf8(&body).map_err(|error| BadBody::NotJson(format!("it is not UTF-8: {error}")))?;
        let outline = Outline::of(text);
        let TopLevel(found) = outline.parse().map_err(|error| BadBody::NotJson(error.to_string()))?;
        if found.len() > MAX_FIELDS {
            return Err(BadBody::Many(found.len()));
        }
        let shared = |value: &RawValue| body.slice_ref(outline.original(value).as_bytes());
        let fields: Vec<Field> =
            found.iter().map(|(name, value)| Field { name: name.as_ref().into(), value: shared(value) }).collect();
        // Engines take the last of repeated fields.
        let value = |name: &str| found.iter().rev().find(|(key, _)| key == name).map(|(_, it)| outline.original(it));
        let non_null = |name: &str| value(name).filter(|text| *text != "null");

        let has_embeddings = non_null(if route.is_native() { "input_embeds" } else { "prompt_embeds" }).is_some();
        let prompt_fields = route.prompt_fields().iter();
        let prompt = prompt_fields.clone().find_map(|name| non_null(name));
        let prompt = match prompt.or_else(|| prompt_fields.clone().find_map(|name| value(name))) {
            Some(prompt) => prompt,
            None if route.is_auxiliary() || has_embeddings => "",
            None => return Err(BadBody::Missing(route.prompt_fields().first().unwrap_or(&""))),
        };
        for stored in ["previous_response_id", "background"] {
            if route == Route::Responses && !matches!(value(stored), None | Some("null" | "false")) {
                return Err(BadBody::Stored(stored));
            }
        }
        let model = non_null("model").filter(|text| *text != "\"\"").map(parse_model).transpose()?;
        let prompts = match route {
            Route::Completions | Route::Generate | Route::GenerateTokens => Prompts::of(prompt),
            _ => Prompts::One(message_tokens(prompt)),
        };
        let (Prompts::One(tokens) | Prompts::Many(tokens)) = prompts;
        let unsplittable = match (route, prompts) {
            (Route::Auxiliary(_), _) => Some(Unsplittable::Route),
            (Route::Responses, _) if value("tools").is_some_and(has_built_in_tools) => Some(Unsplittable::BuiltInTools),
            (Route::Messages, _) if value("tool_choice").is_some_and(|choice| choice.contains("\"tool\"")) => {
                Some(Unsplittable::ForcedTool)
            }
            _ if has_embeddings => Some(Unsplittable::Embeddings),
            (_, Prompts::Many(_)) => Some(Unsplittable::PromptList),
            (Route::Generate | Route::GenerateTokens, _) => non_null(SAMPLING_PARAMS).and_then(unsplittable_params),
            _ => unsplittable_options(value),
        };
        let fetches_media = non_null("image_data").is_some()
            || MEDIA_URL.find(prompt.as_bytes()).is_some() && memmem::find(prompt.as_bytes(), b"\"http").is_some();
        // A cached prompt is of use only after the same model and template fields.
        let template = route.template_fields().iter().map(|name| value(name).unwrap_or(""));
        let blocks = blocks(std::iter::once(model.as_deref().unwrap_or("")).chain(template.clone()), prompt.as_bytes());
        let template_tokens = template.map(|text| text.len() as u64 / BYTES_PER_TOKEN).sum();
        // A request that generates nothing needs no free KV cache.
        let tokens = if route.is_auxiliary() { 0 } else { tokens + template_tokens };
        let demand = Demand { route, model, tokens, template_tokens, unsplittable, blocks };
        Ok(Self { fields, is_modified: false, demand, fetches_media, body })
    }

    /// A request on an auxiliary route whose body is forwarded without being parsed.
    pub(crate) fn opaque(route: Route, body: Bytes) -> Self {
        let unsplittable = Some(Unsplittable::Route);
        let demand =
            Demand { route, model: None, tokens: 0, template_tokens: 0, unsplittable, blocks: Blocks::default() };
        Self { body, fields: Vec::new(), is_modified: false, demand, fetches_media: false }
    }

    /// The size of its body in bytes.
    pub(crate) fn len(&self) -> usize {
        self.body.len()
    }

    /// A top-level field as JSON text. Engines take the last of repeated fields.
    fn value(&self, name: &str) -> Option<&Bytes> {
        self.fields.iter().rev().find(|field| &*field.name == name).map(|field| &field.value)
    }

    /// The field that has the prompt, and its value.
    fn prompt(&self) -> Option<(&'static str, &Bytes)> {
        let with_value = |name: &&'static str| Some((*name, self.value(name).filter(|value| *value != "null")?));
        self.demand.route.prompt_fields().iter().find_map(with_value)
    }
}

fn parse_model(text: &str) -> Result<Arc<str>, BadBody> {
    let model = serde_json::from_str::<Text<'_>>(text).ok().filter(|Text(model)| model.len() <= MAX_MODEL_BYTES);
    model.map(|Text(model)| model.into()).ok_or_else(|| BadBody::Field {
        field: "model",
        found: text.chars().take(40).collect(),
        allowed: "the name of a model, as text of at most 1024 bytes",
    })
}

/// Engines also accept numbers and booleans as strings, so whatever is not certainly one choice counts as several.
fn unsplittable_options<'a>(option: impl Fn(&str) -> Option<&'a str>) -> Option<Unsplittable> {
    const OFF: [&str; 7] = ["null", "false", "0", "no", "off", "f", "n"];
    let unquoted = |name: &str| option(name).map_or("null", |text| text.trim_matches('"').trim());
    let is_several = |name: &str| unquoted(name) != "null" && !unquoted(name).parse::<f64>().is_ok_and(|n| n <= 1.0);
    if is_several("n") || is_several("best_of") {
        return Some(Unsplittable::SeveralChoices);
    }
    let beam_search = unquoted("use_beam_search");
    (!OFF.iter().any(|off| beam_search.eq_ignore_ascii_case(off))).then_some(Unsplittable::BeamSearch)
}

/// A list of parameters belongs to a batch of prompts. Engines reject other values themselves.
fn unsplittable_params(params: &str) -> Option<Unsplittable> {
    let Ok(TopLevel(options)) = serde_json::from_str(params) else {
        return params.starts_with('[').then_some(Unsplittable::PromptList);
    };
    unsplittable_options(|name| options.iter().rev().find(|(key, _)| key == name).map(|(_, value)| value.get()))
}

/// Estimates the tokens of messages. Inline media count as [`MEDIA_TOKENS`] each, not by their size.
fn message_tokens(messages: &str) -> u64 {
    let (mut text_bytes, mut media, mut rest) = (messages.len(), 0, messages.as_bytes());
    while let Some(after) = INLINE_MEDIA.find(rest).and_then(|at| rest.get(at + INLINE_MEDIA.needle().len()..)) {
        let (value, min_bytes) = match after.first() {
            Some(b':') => (after, 0),
            Some(b'"') => {
                let value = after.iter().skip(1).position(|byte| !matches!(byte, b':' | b' ' | b'\n' | b'\r' | b'\t'));
                let value = value.and_then(|at| after.get(at + 1..)).and_then(|value| value.strip_prefix(b"\""));
                (value.unwrap_or_default(), MIN_MEDIA_BYTES)
            }
            _ => (&[][..], usize::MAX),
        };
        let end = memchr(b'"', value).unwrap_or(value.len());
        if end >= min_bytes {
            text_bytes -= end;
            media += 1;
        }
        rest = if value.is_empty() { after } else { value.get(end..).unwrap_or_default() };
    }
    text_bytes as u64 / BYTES_PER_TOKEN + media * MEDIA_TOKENS
}

/// Whether the engine, rather than the client, runs any of these tools.
fn has_built_in_tools(tools: &str) -> bool {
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

/// The content of a field that takes text, token ids or a list of either; with the estimated tokens of all of it.
#[derive(Clone, Copy)]
enum Prompts {
    One(u64),
    Many(u64),
}

impl Prompts {
    fn of(prompt: &str) -> Self {
        let by_length = prompt.len() as u64 / BYTES_PER_TOKEN;
        match prompt.strip_prefix('[').and_then(|items| items.trim_start().chars().next()) {
            None | Some(']') => Self::One(by_length),
            Some('"' | '[') => match Outline::of(prompt).parse::<Vec<IgnoredAny>>() {
                Ok(items) if items.len() > 1 => Self::Many(by_length),
                _ => Self::One(by_length),
            },
            // Token ids.
            Some(_) => Self::One(memchr_iter(b',', prompt.as_bytes()).count() as u64 + 1),
        }
    }
}

/// A JSON string, borrowed unless it has escapes.
#[derive(Deserialize)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

/// The fields of a JSON object, in order, with their names unescaped.
struct TopLevel<'a>(Vec<(Cow<'a, str>, &'a RawValue)>);

impl<'de: 'a, 'a> Deserialize<'de> for TopLevel<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Fields;
        impl<'de> Visitor<'de> for Fields {
            type Value = Vec<(Cow<'de, str>, &'de RawValue)>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<M: MapAccess<'de>>(self, mut map: M) -> Result<Self::Value, M::Error> {
                let mut fields = Vec::with_capacity(8);
                while let Some((Text(name), value)) = map.next_entry()? {
                    fields.push((name, value));
                }
                Ok(fields)
            }
        }
        deserializer.deserialize_map(Fields).map(TopLevel)
    }
}

#[cfg(test)]
mod tests;
