//! Builds the bodies that engines receive: the client's body without reserved fields, plus the fields of each leg.

use std::borrow::Cow;
use std::io::Write as _;

use bytes::Bytes;
use seam_engines::connector::LegFields;
use seam_engines::reserved::is_reserved_field;

use super::extras::Extras;
use super::pieces::{ObjectBuilder, Pieces};
use super::route::Route;
use super::{CACHE_SALT, Field, Request, SAMPLING_PARAMS, TopLevel};

/// The fields that are removed from a leg that generates only one token. Such a leg either sets them itself, or must
/// not have them.
const OUTPUT_FIELDS: [&str; 7] = [
    "stream",
    "stream_options",
    "max_tokens",
    "max_completion_tokens",
    "max_output_tokens",
    "min_tokens",
    "return_token_ids",
];
/// Fields that can be left out of a prefill leg so that its first token does not stop the response. If the response
/// stopped there, the engine would offer no KV cache.
const STOP_FIELDS: [&str; 4] = ["ignore_eos", "stop", "stop_token_ids", "stop_sequences"];
const PARAMETERS: &str = r#""kv_transfer_params":"#;
/// The start of transfer parameters that replace a chat's messages with token ids.
const TOKEN_IDS: &str = r#"{"prompt_token_ids":"#;

/// The part of a request that one engine is asked to perform.
#[derive(Clone, Copy, Debug)]
pub enum Leg<'a> {
    /// Compute the prompt, and return where a decode engine finds its KV cache.
    Prefill,
    /// Compute the prompt into a cache that is shared with decode engines.
    PrefillToCache,
    /// Generate the response from a prefill engine's KV cache.
    Decode {
        /// The `kv_transfer_params` of the prefill response, unchanged.
        parameters: &'a str,
        /// The prompt's token ids, so that both legs agree even if their templates differ.
        tokens: Option<&'a Bytes>,
    },
    /// Fetch an abandoned KV cache, because only a fetch frees it on the prefill engine.
    Discard {
        /// As for `Decode`.
        parameters: &'a str,
        /// As for `Decode`.
        tokens: Option<&'a Bytes>,
    },
    /// One of the two concurrent legs that a connector built.
    Concurrent(&'a LegFields),
    /// Both prefill and decode.
    Aggregated,
}

/// Fields that depend on the endpoint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Additions<'a> {
    /// Replaces the client's `priority`.
    pub priority: Option<u8>,
    /// The field that selects a rank, and its value.
    pub rank: Option<(&'static str, u32)>,
    /// The field with the id that the engine logs, and its value.
    pub request_id: Option<(&'static str, &'a str)>,
    /// Added to the transfer parameters of both sequential legs.
    pub transfer_id: Option<&'a str>,
    /// Disables stop conditions, so that a one-token leg always ends by its token limit.
    pub ignores_stops: bool,
    /// Asks for the token ids of the prompt and of each event.
    pub returns_token_ids: bool,
    /// Leaves out the cache salt, because the engine rejects that field.
    pub drops_salt: bool,
    /// The extra data to request in the response.
    pub extras: Extras,
}

impl Request {
    /// Sets a top-level field to a JSON value.
    #[must_use]
    pub fn with_field(mut self, name: &str, value: impl Into<Bytes>) -> Self {
        self.fields.retain(|field| &*field.name != name);
        self.fields.push(Field { name: name.into(), value: value.into() });
        Self { is_modified: true, ..self }
    }

    /// The body of one leg.
    #[must_use]
    pub fn body(&self, leg: Leg<'_>, additions: Additions<'_>) -> Pieces {
        let own_ids = self.chat_token_ids.as_ref();
        let mut body = match leg {
            Leg::Aggregated if self.is_unchanged_by(additions) => return self.body.clone().into(),
            Leg::Aggregated | Leg::Decode { .. } | Leg::Concurrent(LegFields::Unlimited(_)) => {
                self.rewrite(|_| true, additions)
            }
            Leg::Prefill | Leg::PrefillToCache | Leg::Discard { .. } | Leg::Concurrent(LegFields::OneToken(_)) => {
                self.one_token(additions)
            }
        };
        match leg {
            Leg::Prefill => {
                let parameters = with_transfer_id(r#"{"do_remote_decode":true}"#, additions.transfer_id);
                push_parameters(&mut body, &parameters, own_ids);
                if self.forwards_token_ids() {
                    body.push(&[r#""return_token_ids":true,"#]);
                }
            }
            Leg::Decode { parameters, tokens } | Leg::Discard { parameters, tokens } => {
                let parameters = with_transfer_id(parameters, additions.transfer_id);
                let ids = if self.is_only_tokens { tokens.or(own_ids) } else { own_ids };
                push_parameters(&mut body, &parameters, ids);
            }
            Leg::Concurrent(LegFields::Unlimited(fields) | LegFields::OneToken(fields)) => {
                match fields.strip_prefix(PARAMETERS) {
                    Some(parameters) => push_parameters(&mut body, parameters, own_ids),
                    None => body.push(&[fields, ","]),
                }
            }
            Leg::Aggregated | Leg::PrefillToCache => {
                if let Some(ids) = own_ids {
                    body.push(&[PARAMETERS, TOKEN_IDS]);
                    body.push_value(ids);
                    body.push(&["},"]);
                }
            }
        }
        body.finish()
    }

    /// Whether an aggregated leg can be the client's own body.
    fn is_unchanged_by(&self, additions: Additions<'_>) -> bool {
        !self.is_modified
            && self.chat_token_ids.is_none()
            && Additions { ignores_stops: false, transfer_id: None, ..additions } == Additions::default()
            && !self.fields.iter().any(|field| is_reserved_field(&field.name))
    }

    fn forwards_token_ids(&self) -> bool {
        self.is_only_tokens && self.demand.route.forwards_token_ids()
    }

    /// The request limited to one output token.
    fn one_token(&self, additions: Additions<'_>) -> ObjectBuilder {
        let limit = self.demand.route.limit_field();
        let is_limit = |name: &str| {
            name == limit || OUTPUT_FIELDS.contains(&name) || additions.ignores_stops && STOP_FIELDS.contains(&name)
        };
        let has_eos_field = additions.ignores_stops && self.demand.route != Route::Messages;
        let one = if has_eos_field { r#"":1,"ignore_eos":true"# } else { r#"":1"# };
        if self.demand.route.is_native() {
            let options = self.value(SAMPLING_PARAMS).and_then(|params| members_without(params, is_limit));
            let options = options.unwrap_or_default();
            let comma = if options.is_empty() { "" } else { "," };
            let mut body = self.rewrite(|name| name != SAMPLING_PARAMS && !is_limit(name), additions);
            body.push(&[r#""stream":false,""#, SAMPLING_PARAMS, r#"":{"#, &options, comma, "\"", limit, one, "},"]);
            return body;
        }
        let capped = if self.value("max_completion_tokens").is_some() { r#","max_completion_tokens":1"# } else { "" };
        let mut body = self.rewrite(|name| !is_limit(name), additions);
        body.push(&[r#""stream":false,""#, limit, one, capped, ","]);
        body
    }

    /// The client's fields that `keep` accepts and that are not reserved, and then `additions`.
    pub(super) fn rewrite(&self, keep: impl Fn(&str) -> bool, additions: Additions<'_>) -> ObjectBuilder {
        let mut body = ObjectBuilder::new();
        for Field { name, value } in &self.fields {
            let is_replaced = additions.priority.is_some() && &**name == "priority"
                || additions.returns_token_ids && &**name == "return_token_ids"
                || additions.drops_salt && &**name == CACHE_SALT
                || additions.extras.field() == Some(name);
            if is_replaced || is_reserved_field(name) || !keep(name) {
                continue;
            }
            // Writing to a vector cannot fail.
            let _ = serde_json::to_writer(&mut body.text, name);
            body.push(&[":"]);
            body.push_value(value);
            if self.has_open_prompt && &**name == "prompt" {
                body.push(&["]"]);
            }
            body.push(&[","]);
        }
        let priority = additions.priority.map(|priority| ("priority", priority.into()));
        for (name, value) in priority.into_iter().chain(additions.rank) {
            let _ = write!(body.text, r#""{name}":{value},"#);
        }
        if additions.returns_token_ids {
            body.push(&[r#""return_token_ids":true,"#]);
        }
        if let Some(name) = additions.extras.field() {
            let _ = write!(body.text, r#""{name}":{},"#, self.value_for(additions.extras));
        }
        if let Some((name, id)) = additions.request_id {
            let _ = write!(body.text, r#""{name}":{},"#, serde_json::Value::from(id));
        }
        body
    }
}

/// The members of a JSON object, without its braces and without those that `drop` names. `None` for other values,
/// and for an object with too many members.
pub(super) fn members_without(object: &[u8], drop: impl Fn(&str) -> bool) -> Option<String> {
    let TopLevel(fields, count) = serde_json::from_slice(object).ok()?;
    if count > fields.len() {
        return None;
    }
    let kept = fields.iter().filter(|(name, _)| !drop(name));
    let kept = kept.filter_map(|(name, value)| Some(format!("{}:{}", serde_json::to_string(name).ok()?, value.get())));
    Some(kept.collect::<Vec<_>>().join(","))
}

fn with_transfer_id<'a>(parameters: &'a str, id: Option<&str>) -> Cow<'a, str> {
    let Some(id) = id else { return parameters.into() };
    match members_without(parameters.as_bytes(), |name| name == "transfer_id") {
        Some(members) if !members.is_empty() => {
            format!(r#"{{{members},"transfer_id":{}}}"#, serde_json::Value::from(id)).into()
        }
        Some(_) | None => parameters.into(),
    }
}

/// Appends the transfer parameters, with the prompt's token ids as their first member.
fn push_parameters(body: &mut ObjectBuilder, parameters: &str, tokens: Option<&Bytes>) {
    match (parameters.trim_start().strip_prefix('{'), tokens) {
        (Some(rest), Some(tokens)) if !rest.trim_start().starts_with('}') => {
            body.push(&[PARAMETERS, TOKEN_IDS]);
            body.push_value(tokens);
            body.push(&[",", rest, ","]);
        }
        _ => body.push(&[PARAMETERS, parameters, ","]),
    }
}
