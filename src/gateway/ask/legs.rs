//! The bodies that engines get: the client's own, without what is the gateway's, and with what each leg needs.

use std::borrow::Cow;

use bytes::Bytes;

use super::{Ask, Field, Top};
use crate::engine::connector::{LegFields, is_reserved_field, sglang};
use crate::gateway::Pieces;

/// A field with fields of its own, some of which vLLM takes for outermost ones.
const EXTRA: &str = "vllm_xargs";
/// What a leg that computes one token says in its own way, or not at all.
const NOT_IN_A_TOKEN: [&str; 7] = [
    "stream",
    "stream_options",
    "max_tokens",
    "max_completion_tokens",
    "max_output_tokens",
    "min_tokens",
    "return_token_ids",
];

/// Bytes from which a value is shared with the client's body: a shorter one is quicker copied.
const SHARED_FROM: usize = 4_096;

/// What an engine is sent a request for.
#[derive(Clone, Copy, Debug)]
pub enum Errand<'a> {
    /// To compute the prompt for another engine.
    Prefill,
    /// To go on from there.
    Decode {
        /// What the first leg answered, as it came.
        parameters: &'a str,
        /// The prompt's, so that both legs have the same whatever their templates do.
        tokens: Option<&'a str>,
    },
    /// To leave the prompt's KV in a cache which it shares with others.
    Caching,
    /// To meet the other engine, as both of SGLang's do.
    Room {
        /// Where they meet.
        host: &'a str,
        /// At which port.
        port: u16,
        /// In which room, 1 to 2^63 − 1.
        room: u64,
    },
    /// To make one token, with these `kv_transfer_params`.
    OneToken(&'a str),
    /// To do all of it.
    Alone,
}

impl Ask {
    /// The same with an outermost field set to this JSON value.
    #[must_use]
    pub fn with_field(mut self, name: &str, value: impl Into<Bytes>) -> Self {
        self.fields.retain(|field| &*field.name != name);
        self.fields.push(Field { name: name.into(), value: value.into() });
        Self { is_changed: true, ..self }
    }

    /// The body for an engine.
    #[must_use]
    pub fn body(&self, errand: Errand<'_>) -> Pieces {
        match errand {
            Errand::Prefill => {
                let tokens = if self.route.tells_tokens() { r#","return_token_ids":true"# } else { "" };
                self.one_token_with(r#","kv_transfer_params":{"do_remote_decode":true}"#, tokens)
            }
            Errand::Decode { parameters, tokens } => {
                let [begin, tokens, comma, rest] = with_tokens(parameters, tokens);
                self.with(|_| true, &[r#""kv_transfer_params":"#, begin, tokens, comma, rest])
            }
            Errand::Caching => self.one_token_with("", ""),
            Errand::Room { host, port, room } => {
                self.body_with(&LegFields::Whole(sglang::bootstrap_fields(host, port, room)))
            }
            Errand::OneToken(parameters) => self.one_token_with(r#","kv_transfer_params":"#, parameters),
            Errand::Alone => {
                let is_ours = |field: &Field| is_reserved_field(&field.name) || &*field.name == EXTRA;
                let is_as_it_came = !self.is_changed && !self.fields.iter().any(is_ours);
                if is_as_it_came { self.body.clone().into() } else { self.with(|_| true, &[]) }
            }
        }
    }

    /// The body of a leg to which a connector adds these fields.
    pub(crate) fn body_with(&self, fields: &LegFields) -> Pieces {
        match fields {
            LegFields::Whole(fields) => self.with(|_| true, &[fields]),
            LegFields::OneToken(fields) => self.one_token_with(",", fields),
        }
    }

    /// The body for [`Errand::Prefill`], in one piece.
    #[must_use]
    pub fn prefill_leg(&self) -> Bytes {
        self.body(Errand::Prefill).joined()
    }

    /// The body for [`Errand::Decode`], in one piece.
    #[must_use]
    pub fn decode_leg(&self, parameters: &str, tokens: Option<&str>) -> Bytes {
        self.body(Errand::Decode { parameters, tokens }).joined()
    }

    /// The body for an engine that is to fetch the KV for nobody, so that it is not held in vain.
    #[must_use]
    pub fn last_leg(&self, parameters: &str, tokens: Option<&str>) -> Bytes {
        self.one_token(&with_tokens(parameters, tokens).concat())
    }

    /// The body for [`Errand::Caching`], in one piece.
    #[must_use]
    pub fn caching_leg(&self) -> Bytes {
        self.body(Errand::Caching).joined()
    }

    /// The body for [`Errand::Room`], in one piece.
    #[must_use]
    pub fn room_leg(&self, host: &str, port: u16, room: u64) -> Bytes {
        self.body(Errand::Room { host, port, room }).joined()
    }

    /// The body for [`Errand::Alone`], in one piece.
    #[must_use]
    pub fn alone(&self) -> Bytes {
        self.body(Errand::Alone).joined()
    }

    /// The body for [`Errand::OneToken`], in one piece.
    #[must_use]
    pub fn one_token(&self, parameters: &str) -> Bytes {
        self.body(Errand::OneToken(parameters)).joined()
    }

    fn one_token_with(&self, more: &str, last: &str) -> Pieces {
        let capped = if self.value("max_completion_tokens").is_some() { r#","max_completion_tokens":1"# } else { "" };
        let more = [r#""stream":false,""#, self.route.limit(), r#"":1"#, capped, more, last];
        self.with(|name| !NOT_IN_A_TOKEN.contains(&name), &more)
    }

    /// The client's fields that are `kept`, but for those that are the gateway's, and then the pieces of `more`.
    pub(super) fn with(&self, kept: impl Fn(&str) -> bool, more: &[&str]) -> Pieces {
        let longest = self.fields.iter().map(|field| field.value.len()).max().filter(|bytes| *bytes >= SHARED_FROM);
        let bytes: usize = self.fields.iter().map(|field| field.name.len() + field.value.len() + 4).sum();
        let added: usize = more.iter().map(|piece| piece.len()).sum();
        let (mut body, mut shared) = (Vec::with_capacity(bytes - longest.unwrap_or(0) + added + 2), None);
        body.push(b'{');
        for Field { name, value } in &self.fields {
            // A name that was read can be written.
            if is_reserved_field(name) || !kept(name) || serde_json::to_writer(&mut body, name).is_err() {
                continue;
            }
            body.push(b':');
            if &**name == EXTRA {
                body.extend_from_slice(&harmless(value));
            } else if shared.is_none() && longest == Some(value.len()) {
                shared = Some((body.len(), value.clone()));
            } else {
                body.extend_from_slice(value);
            }
            body.push(b',');
        }
        if more.is_empty() && body.len() > 1 {
            body.pop();
        }
        more.iter().for_each(|piece| body.extend_from_slice(piece.as_bytes()));
        body.push(b'}');
        match shared {
            Some((at, value)) => Pieces::around(body.into(), at, value),
            None => body.into(),
        }
    }
}

/// An object without the fields that are the gateway's.
fn harmless(object: &[u8]) -> Cow<'_, [u8]> {
    let Ok(Top(fields)) = serde_json::from_slice(object) else { return Cow::Borrowed(object) };
    if !fields.iter().any(|(name, _)| is_reserved_field(name)) {
        return Cow::Borrowed(object);
    }
    let kept = fields.iter().filter(|(name, _)| !is_reserved_field(name));
    let kept = kept.filter_map(|(name, value)| Some(format!("{}:{}", serde_json::to_string(name).ok()?, value.get())));
    Cow::Owned(format!("{{{}}}", kept.collect::<Vec<_>>().join(",")).into_bytes())
}

/// What a prefill engine handed over, and the prompt's tokens in it, in pieces.
fn with_tokens<'a>(parameters: &'a str, tokens: Option<&'a str>) -> [&'a str; 4] {
    match (parameters.trim_start().strip_prefix('{'), tokens) {
        (Some(rest), Some(tokens)) if !rest.trim_start().starts_with('}') => {
            [r#"{"prompt_token_ids":"#, tokens, ",", rest]
        }
        _ => [parameters, "", "", ""],
    }
}
