//! A client's request. Only the top-level fields of its body are parsed, so that a long prompt is scanned once and
//! unknown fields pass through unchanged.

mod class;
mod extras;
mod legs;
mod length;
mod options;
mod outline;
mod parts;
mod pieces;
mod profile;
mod prompt;
mod rejection;
mod resume_plan;
mod rope;
mod route;
mod salt;
mod slice;
mod strings;

use std::borrow::Cow;
use std::fmt;
use std::hash::Hash;
use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use seam_engines::reserved::without_reserved_members;
use serde::de::{IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use super::BYTES_PER_TOKEN;
use super::cache::blocks;
use super::cache::prefix::salted;
pub(crate) use class::logged as logged_class;
pub use class::{Class, Targets};
pub(crate) use class::{is_strict, late_after_ms};
pub use extras::Extras;
pub use legs::{Additions, Leg};
use options::Options;
pub use outline::Outline;
pub use parts::Parts;
pub use pieces::Pieces;
pub use profile::{Lookup, RequestProfile, Unsplittable};
pub(super) use profile::{TOKEN_RATIOS, hash_of, key_of};
use prompt::Prompt;
pub use rejection::{RejectReason, Rejection};
pub use resume_plan::ResumePlan;
pub use route::Route;
pub use salt::{CACHE_SALT, ClientSalt};
pub use slice::SlicedPrompt;

/// The fields that are hashed into a prompt's blocks, together with its model. Engines share no cache between requests
/// that differ in one of them. Options of a chat template are included because they may change the very start of the
/// prompt.
const CACHE_FIELDS: [&str; 6] =
    ["extra_key", "lora_path", "chat_template", "chat_template_kwargs", "reasoning_effort", "mm_processor_kwargs"];
/// Fields that a client may change when it repeats a request, and that do not change what an engine computes.
const INCIDENTAL_FIELDS: [&str; 8] =
    [CACHE_SALT, "user", "metadata", "safety_identifier", "prompt_cache_key", "request_id", "stream", "stream_options"];
/// The limit on the members of an object that the gateway reads: the body, or one of its `NESTED_OPTIONS`.
const MAX_FIELDS: usize = 1_000;
const NESTED_OPTIONS: [&str; 2] = [SAMPLING_PARAMS, "stream_options"];
/// The gateway does not interpret a longer list, whose items would take many times the memory of their text.
const MAX_ITEMS: usize = 65_536;
const MAX_MODEL_BYTES: usize = 1_024;
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
/// The field that holds the options of a native route.
const SAMPLING_PARAMS: &str = "sampling_params";

/// The reason why a request body cannot be served.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadBody {
    /// The body is not a JSON object; holds the parser's error.
    #[error("the body is not a JSON object: {0}")]
    NotJson(String),
    /// The body has too many top-level fields.
    #[error("the body has {0} top-level fields, but the limit is {MAX_FIELDS}")]
    Many(usize),
    /// A required field is missing.
    #[error("the field `{0}` is missing")]
    Missing(&'static str),
    /// A field has an invalid value.
    #[error("{field}: found {found}, allowed {allowed}")]
    Field {
        /// The field's name.
        field: &'static str,
        /// The start of the field's value.
        found: String,
        /// The valid values.
        allowed: &'static str,
    },
    /// This field refers to state that only one engine has.
    #[error(
        "{0}: not supported, because a stored response exists on only one engine; send the whole conversation \
         in a foreground request"
    )]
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
    /// The summary of the request that the router bases its decisions on.
    pub demand: RequestProfile,
    /// The response includes prompt logprobs, in a form that can be copied from the prefill into the decode response.
    pub needs_prompt_logprobs: bool,
    /// The prompt is only text, so it can be replaced by its token ids. A prompt with media cannot, because an engine
    /// that gets token ids ignores the original prompt, including its media.
    is_only_tokens: bool,
    /// For the continuation of a chat: the JSON list of token ids that replaces its messages.
    chat_token_ids: Option<Bytes>,
    /// For a slice: the field `prompt` is the start of a longer list, so it lacks its closing bracket.
    has_open_prompt: bool,
    /// The stream may be resumed, so token ids are requested from engines that can return them.
    pub needs_token_ids: bool,
    /// The gateway may edit the stream, so it can ask the engine for usage counts.
    pub needs_usage: bool,
    /// The gateway must detect aborts, so that an aborted response does not reach the client looking complete.
    pub needs_abort_signs: bool,
}

impl Request {
    /// Parses a body.
    ///
    /// # Errors
    /// The body is not a JSON object, has no prompt, or has a field that the gateway cannot serve.
    pub fn parse(route: Route, body: Bytes) -> Result<Self, BadBody> {
        Self::parse_for(route, body, None)
    }

    /// Like [`parse`](Self::parse), but gives the request the cache salt of its client.
    pub fn parse_for(route: Route, body: Bytes, salt: Option<&ClientSalt>) -> Result<Self, BadBody> {
        let mut request = Self::parse_unsalted(route, body)?;
        if let Some(salt) = salt
            && route.fills_cache()
        {
            let own = request.text(CACHE_SALT).map(string).unwrap_or_default();
            let json = salt.to_json(&own);
            request = request.with_field(CACHE_SALT, json);
        }
        // The salt comes after the fingerprint, so that a request that crashes engines is recognised from any client.
        if let Some(salt) = request.text(CACHE_SALT).map(string) {
            let blocks = salted(&request.demand.blocks, &salt);
            request.demand.blocks = blocks;
        }
        Ok(request)
    }

    fn parse_unsalted(route: Route, mut body: Bytes) -> Result<Self, BadBody> {
        if body.starts_with(BYTE_ORDER_MARK) {
            // Engines also skip a byte order mark.
            body = body.slice(BYTE_ORDER_MARK.len()..);
        }
        let text = simdutf8::compat::from_utf8(&body)
            .map_err(|error| BadBody::NotJson(format!("it is not UTF-8: {error}")))?;
        let outline = Outline::of(text);
        let TopLevel(found, count) = outline.parse().map_err(|error| BadBody::NotJson(error.to_string()))?;
        if count > MAX_FIELDS {
            return Err(BadBody::Many(count));
        }
        let mut fields = Vec::with_capacity(found.len());
        let mut is_modified = false;
        for (name, value) in &found {
            let value = outline.original(value);
            check_nested_options(name, value)?;
            let filtered = without_reserved_members(name, value);
            is_modified |= filtered.is_some();
            let value = filtered.map_or_else(|| body.slice_ref(value.as_bytes()), Bytes::from);
            fields.push(Field { name: name.as_ref().into(), value });
        }
        // Engines take the last of repeated fields.
        let value = |name: &str| found.iter().rev().find(|(key, _)| key == name).map(|(_, it)| outline.original(it));
        let non_null = |name: &str| value(name).filter(|text| *text != "null");

        let has_embeddings = non_null(if route.is_native() { "input_embeds" } else { "prompt_embeds" }).is_some();
        let prompt_fields = route.prompt_fields().iter();
        let prompt = prompt_fields.clone().find_map(|name| Some((*name, non_null(name)?)));
        let (prompt_field, prompt) =
            match prompt.or_else(|| prompt_fields.clone().find_map(|it| Some((*it, value(it)?)))) {
                Some(prompt) => prompt,
                None if route.is_auxiliary() || has_embeddings => ("", "null"),
                None => return Err(BadBody::Missing(route.prompt_fields().first().unwrap_or(&""))),
            };
        let key = |name| Some(string(non_null(name)?)).filter(|it| !it.is_empty()).map(|it| key_of(it.as_bytes()));
        let previous_response = if route == Route::Responses { key("previous_response_id") } else { None };
        let model = non_null("model").filter(|text| *text != "\"\"").map(parse_model).transpose()?;
        let params = if route.is_native() { non_null(SAMPLING_PARAMS) } else { None };
        let options = Options { route, field: &non_null, params: params.map(members).unwrap_or_default() };
        let unsplittable = match route {
            Route::Auxiliary(_) => Some(Unsplittable::Route),
            _ if previous_response.is_some() => Some(Unsplittable::PreviousResponse),
            Route::Responses if non_null("background").is_some_and(|text| text != "false") => {
                Some(Unsplittable::Background)
            }
            _ if has_embeddings => Some(Unsplittable::Embeddings),
            Route::Completions | Route::Generate | Route::GenerateTokens if is_prompt_list(prompt) => {
                Some(Unsplittable::PromptList)
            }
            // A list of parameters belongs to a batch of prompts.
            _ if params.is_some_and(|params| params.starts_with('[')) => Some(Unsplittable::PromptList),
            _ => options.unsplittable(),
        };
        let features = options.features();
        let needs_prompt_logprobs = options.needs_prompt_logprobs();
        let priority = non_null("priority").and_then(|text| string(text).parse().ok()).unwrap_or(0);
        let mut demand = RequestProfile {
            model,
            priority,
            unsplittable,
            features,
            previous_response,
            ..RequestProfile::empty(route)
        };
        demand.lora_path = non_null("lora_path").and_then(first_name);
        let outline_of_prompt = outline.with_all_numbers();
        // Growing would copy the text, while reserved memory that stays untouched costs nothing.
        let mut text = Prompt::with_capacity(if route.is_auxiliary() { 0 } else { text.len() });
        // The end of the prompt, which no block covers.
        let mut rest = Bytes::new();
        // Estimate the prompt's size and hash its blocks only if the request generates output. An auxiliary request
        // needs no free KV cache, and gains nothing from being routed to a cached prefix.
        if !route.is_auxiliary() {
            let template = route.template_fields().iter().filter_map(|name| Some((*name, non_null(name)?)));
            template.chain([(prompt_field, prompt)]).for_each(|(name, json)| text.add(name, json, &outline_of_prompt));
            let caches = CACHE_FIELDS.map(|name| non_null(name).map_or(Cow::Borrowed(""), string));
            // The empty value is the cache salt, which `parse_for` applies afterwards.
            let model = [demand.model.as_deref().unwrap_or(""), ""].into_iter();
            let mut reader = text.text().reader();
            demand.blocks = blocks(model.chain(caches.iter().map(AsRef::as_ref)), &mut reader);
            rest = reader.copy_to_bytes(reader.remaining());
            demand.block_tokens = (text.text().len() as u64).div_ceil(BYTES_PER_TOKEN);
            demand.tokens = text.tokens();
            demand.is_text = text.is_text() && unsplittable.is_none();
            let limit = non_null("max_completion_tokens").or_else(|| non_null(route.limit_field()));
            let limit = limit.or_else(|| member(params?, route.limit_field()));
            demand.max_output_tokens = limit.and_then(|text| text.parse::<u32>().ok()).map(u64::from);
            demand.is_streamed = value("stream") == Some("true");
            demand.session = key("prompt_cache_key");
        }
        let has_urls = || prompt.contains("_url\"") && prompt.contains("\"http");
        demand.fetches_media = text.has_urls || non_null("image_data").is_some() || route.is_auxiliary() && has_urls();
        let is_hashed = |name: &str| {
            INCIDENTAL_FIELDS.contains(&name)
                || !route.is_auxiliary() && (name == prompt_field || route.template_fields().contains(&name))
        };
        let others = fields.iter().filter(|field| !is_hashed(&field.name));
        let others = others.map(|field| hash_of((&field.name, &field.value))).fold(0, u64::wrapping_add);
        demand.fingerprint = hash_of((route.path(), demand.blocks.last(), rest, others));
        let is_only_tokens = text.has_only_text() && non_null("return_prompt_text").is_none();
        demand.can_be_sliced = text.has_only_text() && demand.allows_slices(non_null);
        Ok(Self {
            fields,
            is_modified,
            demand,
            needs_prompt_logprobs,
            is_only_tokens,
            chat_token_ids: None,
            has_open_prompt: false,
            needs_token_ids: false,
            needs_usage: false,
            needs_abort_signs: false,
            body,
        })
    }

    /// Adds what an auxiliary request carries outside a JSON body: its model, and an `identity` that distinguishes it
    /// from other requests.
    ///
    /// # Errors
    /// The name of the model is too long.
    pub fn add_context(&mut self, model: Option<&str>, identity: impl Hash) -> Result<(), BadBody> {
        if let Some(model) = model.filter(|model| !model.is_empty() && self.demand.model.is_none()) {
            self.demand.model = Some(parse_model(&serde_json::Value::from(model).to_string())?);
        }
        self.demand.fingerprint = hash_of((self.demand.fingerprint, identity));
        Ok(())
    }

    /// Routes the request to the engine that has stored the response with this id.
    pub fn refer_to_response(&mut self, id: &str) {
        self.demand.previous_response = Some(key_of(id.as_bytes()));
    }

    /// A request on an auxiliary route whose body is forwarded without being parsed.
    pub fn opaque(route: Route, body: Bytes) -> Self {
        let unsplittable = Some(Unsplittable::Route);
        let fingerprint = key_of(&body);
        Self {
            body,
            fields: Vec::new(),
            is_modified: false,
            demand: RequestProfile { unsplittable, fingerprint, ..RequestProfile::empty(route) },
            needs_prompt_logprobs: false,
            is_only_tokens: false,
            chat_token_ids: None,
            has_open_prompt: false,
            needs_token_ids: false,
            needs_usage: false,
            needs_abort_signs: false,
        }
    }

    /// Whether fields can be added to the body.
    pub fn is_json(&self) -> bool {
        !self.fields.is_empty()
    }

    /// The size of the body in bytes.
    pub fn len(&self) -> usize {
        self.body.len() + self.chat_token_ids.as_ref().map_or(0, Bytes::len)
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The content of a top-level field that is not null.
    pub fn string_field(&self, name: &str) -> Option<String> {
        self.text(name).filter(|json| *json != "null").map(|json| string(json).into_owned())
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

fn check_nested_options(name: &str, json: &str) -> Result<(), BadBody> {
    if json.len() > MAX_FIELDS
        && let Some(field) = NESTED_OPTIONS.into_iter().find(|field| *field == name)
        && let Ok(TopLevel(_, count)) = serde_json::from_str(json)
        && count > MAX_FIELDS
    {
        return Err(BadBody::Field { field, found: format!("{count} members"), allowed: "at most 1000" });
    }
    Ok(())
}

/// The items of a JSON list; `None` for another value, or for more than `MAX_ITEMS`.
fn list<'a, T: Deserialize<'a>>(json: &'a str) -> Option<Vec<T>> {
    // Counting takes no memory.
    if json.len() > MAX_ITEMS && Outline::of(json).with_all_numbers().parse::<Vec<IgnoredAny>>().ok()?.len() > MAX_ITEMS
    {
        return None;
    }
    serde_json::from_str(json).ok()
}

fn parse_model(text: &str) -> Result<Arc<str>, BadBody> {
    let model = serde_json::from_str::<Text<'_>>(text).ok().filter(|Text(model)| model.len() <= MAX_MODEL_BYTES);
    model.map(|Text(model)| model.into()).ok_or_else(|| BadBody::Field {
        field: "model",
        found: text.chars().take(40).collect(),
        allowed: "a model name of at most 1024 bytes",
    })
}

/// The first name in a field that holds either a single name or a list with one name per prompt.
fn first_name(json: &str) -> Option<Arc<str>> {
    let Text(name) = match serde_json::from_str(json) {
        Ok(name) => name,
        Err(_) => list::<Option<Text<'_>>>(json)?.into_iter().flatten().next()?,
    };
    (name.len() <= MAX_MODEL_BYTES).then(|| name.into())
}

/// The content of a JSON string, or the JSON text of another value.
fn string(json: &str) -> Cow<'_, str> {
    serde_json::from_str(json).map_or(json.into(), |Text(text)| text)
}

/// A member of a JSON object, as JSON text.
fn member<'a>(object: &'a str, name: &str) -> Option<&'a str> {
    members(object).iter().rev().find(|(key, _)| key == name).map(|(_, value)| value.get())
}

/// The members of a JSON object; none for another value.
fn members(object: &str) -> Vec<(Cow<'_, str>, &RawValue)> {
    serde_json::from_str(object).map_or_else(|_| Vec::new(), |TopLevel(members, _)| members)
}

/// Whether a field that takes text, token ids or a list of either has several prompts.
fn is_prompt_list(prompt: &str) -> bool {
    prompt.strip_prefix('[').is_some_and(|items| items.trim_start().starts_with(['"', '[']))
        && Outline::of(prompt).parse::<Vec<IgnoredAny>>().is_ok_and(|items| items.len() > 1)
}

/// A JSON string, borrowed unless it has escapes.
#[derive(Deserialize)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

/// The first `MAX_FIELDS` fields of a JSON object, in order and with their names unescaped, and the number of all.
struct TopLevel<'a>(Vec<(Cow<'a, str>, &'a RawValue)>, usize);

impl<'de: 'a, 'a> Deserialize<'de> for TopLevel<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Fields;
        impl<'de> Visitor<'de> for Fields {
            type Value = TopLevel<'de>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<M: MapAccess<'de>>(self, mut map: M) -> Result<Self::Value, M::Error> {
                let mut fields = Vec::with_capacity(8);
                let mut count = 0;
                while let Some((Text(name), value)) = map.next_entry()? {
                    count += 1;
                    if count <= MAX_FIELDS {
                        fields.push((name, value));
                    }
                }
                Ok(TopLevel(fields, count))
            }
        }
        deserializer.deserialize_map(Fields)
    }
}

#[cfg(test)]
mod tests;
