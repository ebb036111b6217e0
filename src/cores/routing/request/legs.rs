//! Builds the bodies that engines receive: the client's body without reserved fields, plus the fields of each leg.

use std::io::Write as _;

use bytes::Bytes;

use super::{Extras, Field, Request, SAMPLING_PARAMS, TopLevel};
use crate::cores::routing::{Pieces, Route};
use crate::engines::connector::LegFields;
use crate::engines::reserved::is_reserved_field;

/// Fields that a leg for one output token sets itself, or must not have.
const OUTPUT_FIELDS: [&str; 7] = [
    "stream",
    "stream_options",
    "max_tokens",
    "max_completion_tokens",
    "max_output_tokens",
    "min_tokens",
    "return_token_ids",
];
/// Fields by which the first token could end the response. An engine then offers no KV cache.
const STOP_FIELDS: [&str; 4] = ["ignore_eos", "stop", "stop_token_ids", "stop_sequences"];
/// A value of at least this size is shared with the client's body. A shorter one is faster to copy.
const MIN_SHARED_BYTES: usize = 4_096;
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
        tokens: Option<&'a str>,
    },
    /// Fetch an abandoned KV cache, because only a fetch frees it on the prefill engine.
    Discard {
        /// As for `Decode`.
        parameters: &'a str,
        /// As for `Decode`.
        tokens: Option<&'a str>,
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
    /// Disables stop conditions, so that a one-token leg always ends by its token limit.
    pub ignores_stops: bool,
    /// Asks for the token ids of the prompt and of each event.
    pub returns_token_ids: bool,
    /// What else the response is to have.
    pub extras: Extras,
}

impl Request {
    /// Sets a top-level field to a JSON value.
    #[must_use]
    pub(crate) fn with_field(mut self, name: &str, value: impl Into<Bytes>) -> Self {
        self.fields.retain(|field| &*field.name != name);
        self.fields.push(Field { name: name.into(), value: value.into() });
        Self { is_modified: true, ..self }
    }

    /// The body of one leg.
    #[must_use]
    pub fn body(&self, leg: Leg<'_>, additions: Additions<'_>) -> Pieces {
        let (all, own_ids) = (|_: &str| true, self.chat_token_ids.as_deref());
        match leg {
            Leg::Prefill => {
                let token_ids = if self.forwards_token_ids() { r#","return_token_ids":true"# } else { "" };
                let [start, tokens, comma, rest] = with_token_ids(r#"{"do_remote_decode":true}"#, own_ids);
                self.one_token(additions, &[",", PARAMETERS, start, tokens, comma, rest, token_ids])
            }
            Leg::PrefillToCache => match own_ids {
                Some(ids) => self.one_token(additions, &[",", PARAMETERS, TOKEN_IDS, ids, "}"]),
                None => self.one_token(additions, &[]),
            },
            Leg::Decode { parameters, tokens } => {
                let [start, tokens, comma, rest] =
                    with_token_ids(parameters, tokens.filter(|_| self.is_only_tokens).or(own_ids));
                self.rewrite(all, additions, &[&[PARAMETERS, start, tokens, comma, rest]])
            }
            Leg::Discard { parameters, tokens } => {
                let [start, tokens, comma, rest] =
                    with_token_ids(parameters, tokens.filter(|_| self.is_only_tokens).or(own_ids));
                self.one_token(additions, &[",", PARAMETERS, start, tokens, comma, rest])
            }
            Leg::Concurrent(LegFields::Unlimited(fields)) => {
                self.rewrite(all, additions, &[&fields_with_token_ids(fields, own_ids)])
            }
            Leg::Concurrent(LegFields::OneToken(fields)) => {
                let [name, start, tokens, comma, rest] = fields_with_token_ids(fields, own_ids);
                self.one_token(additions, &[",", name, start, tokens, comma, rest])
            }
            Leg::Aggregated => {
                if let Some(ids) = own_ids {
                    return self.rewrite(all, additions, &[&[PARAMETERS, TOKEN_IDS, ids, "}"]]);
                }
                let is_filtered = |field: &Field| is_reserved_field(&field.name);
                let has_additions = Additions { ignores_stops: false, ..additions } != Additions::default();
                if self.is_modified || has_additions || self.fields.iter().any(is_filtered) {
                    return self.rewrite(all, additions, &[]);
                }
                self.body.clone().into()
            }
        }
    }

    fn forwards_token_ids(&self) -> bool {
        self.is_only_tokens && self.demand.route.forwards_token_ids()
    }

    /// The request limited to one output token. `more` is JSON text that starts with a comma.
    fn one_token(&self, additions: Additions<'_>, more: &[&str]) -> Pieces {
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
            let own = [r#""stream":false,""#, SAMPLING_PARAMS, r#"":{"#, &options, comma, "\"", limit, one, "}"];
            return self.rewrite(|name| name != SAMPLING_PARAMS && !is_limit(name), additions, &[&own, more]);
        }
        let capped = if self.value("max_completion_tokens").is_some() { r#","max_completion_tokens":1"# } else { "" };
        let own = [r#""stream":false,""#, limit, one, capped];
        self.rewrite(|name| !is_limit(name), additions, &[&own, more])
    }

    /// The client's fields that `keep` accepts and that are not reserved, then `additions`, then the JSON text `more`.
    pub(super) fn rewrite(&self, keep: impl Fn(&str) -> bool, additions: Additions<'_>, more: &[&[&str]]) -> Pieces {
        const ADDITIONS_BYTES: usize = 96;
        let more = more.iter().copied().flatten();
        let longest = self.fields.iter().map(|field| field.value.len()).max().filter(|len| *len >= MIN_SHARED_BYTES);
        let bytes: usize = self.fields.iter().map(|field| field.name.len() + field.value.len() + 4).sum();
        let added: usize = more.clone().map(|piece| piece.len()).sum();
        let (mut body, mut shared) = (Vec::with_capacity(bytes - longest.unwrap_or(0) + added + ADDITIONS_BYTES), None);
        body.push(b'{');
        for Field { name, value } in &self.fields {
            let is_replaced = additions.priority.is_some() && &**name == "priority"
                || additions.returns_token_ids && &**name == "return_token_ids"
                || additions.extras.field() == Some(name);
            if is_replaced || is_reserved_field(name) || !keep(name) || serde_json::to_writer(&mut body, name).is_err()
            {
                continue;
            }
            body.push(b':');
            if shared.is_none() && longest == Some(value.len()) {
                shared = Some((body.len(), value.clone()));
            } else {
                body.extend_from_slice(value);
            }
            body.push(b',');
        }
        let priority = additions.priority.map(|priority| ("priority", priority.into()));
        for (name, value) in priority.into_iter().chain(additions.rank) {
            // Writing to a vector cannot fail.
            let _ = write!(body, r#""{name}":{value},"#);
        }
        if additions.returns_token_ids {
            body.extend_from_slice(br#""return_token_ids":true,"#);
        }
        if let Some(name) = additions.extras.field() {
            let _ = write!(body, r#""{name}":{},"#, self.value_for(additions.extras));
        }
        if let Some((name, id)) = additions.request_id {
            let _ = write!(body, r#""{name}":{},"#, serde_json::Value::from(id));
        }
        if added == 0 && body.len() > 1 {
            body.pop();
        }
        more.for_each(|piece| body.extend_from_slice(piece.as_bytes()));
        body.push(b'}');
        match shared {
            Some((at, value)) => Pieces::around(body.into(), at, value),
            None => body.into(),
        }
    }
}

/// The members of a JSON object, without its braces and without those that `drop` names. `None` for other values.
pub(super) fn members_without(object: &[u8], drop: impl Fn(&str) -> bool) -> Option<String> {
    let TopLevel(fields) = serde_json::from_slice(object).ok()?;
    let kept = fields.iter().filter(|(name, _)| !drop(name));
    let kept = kept.filter_map(|(name, value)| Some(format!("{}:{}", serde_json::to_string(name).ok()?, value.get())));
    Some(kept.collect::<Vec<_>>().join(","))
}

/// The transfer parameters with the prompt's token ids as their first member, in pieces.
fn with_token_ids<'a>(parameters: &'a str, tokens: Option<&'a str>) -> [&'a str; 4] {
    match (parameters.trim_start().strip_prefix('{'), tokens) {
        (Some(rest), Some(tokens)) if !rest.trim_start().starts_with('}') => [TOKEN_IDS, tokens, ",", rest],
        _ => [parameters, "", "", ""],
    }
}

/// A connector's fields for one leg, with the token ids added to its transfer parameters if it has those.
fn fields_with_token_ids<'a>(fields: &'a str, tokens: Option<&'a str>) -> [&'a str; 5] {
    let Some(parameters) = fields.strip_prefix(PARAMETERS) else { return [fields, "", "", "", ""] };
    let [start, tokens, comma, rest] = with_token_ids(parameters, tokens);
    [PARAMETERS, start, tokens, comma, rest]
}
