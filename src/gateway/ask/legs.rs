//! The bodies that engines get: the client's own, without what is the gateway's, and with what each leg needs.

use std::borrow::Cow;

use bytes::Bytes;

use super::{Ask, Field, Top};

/// Fields that say where KV is, name a request inside an engine, or choose a part of it. They are the
/// gateway's alone: a wrong one ends an engine, or brings another request's text.
const OURS: [&str; 10] = [
    "kv_transfer_params",
    "ec_transfer_params",
    "request_id",
    "rid",
    "bootstrap_host",
    "bootstrap_port",
    "bootstrap_room",
    "routed_dp_rank",
    "data_parallel_rank",
    "disagg_prefill_dp_rank",
];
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

impl Ask {
    /// The same with an outermost field set to this JSON value.
    #[must_use]
    pub fn with_field(mut self, name: &str, value: impl Into<Bytes>) -> Self {
        self.fields.retain(|field| &*field.name != name);
        self.fields.push(Field { name: name.into(), value: value.into() });
        Self { is_changed: true, ..self }
    }

    /// The body for an engine that computes the prompt for another one.
    #[must_use]
    pub fn prefill_leg(&self) -> Bytes {
        let tokens = if self.route.tells_tokens() { r#","return_token_ids":true"# } else { "" };
        self.one_token_with(r#","kv_transfer_params":{"do_remote_decode":true}"#, tokens)
    }

    /// The body for the engine that goes on from there. `parameters` is what the first leg answered, as it came,
    /// and `tokens` the prompt's, so that both legs have the same whatever their templates do.
    #[must_use]
    pub fn decode_leg(&self, parameters: &str, tokens: Option<&str>) -> Bytes {
        let [begin, tokens, comma, rest] = with_tokens(parameters, tokens);
        self.with(|_| true, &[r#""kv_transfer_params":"#, begin, tokens, comma, rest])
    }

    /// The body for an engine that is to fetch the KV for nobody, so that it is not held in vain.
    #[must_use]
    pub fn last_leg(&self, parameters: &str, tokens: Option<&str>) -> Bytes {
        self.one_token(&with_tokens(parameters, tokens).concat())
    }

    /// The body for an engine that leaves the prompt's KV in a cache which it shares with others.
    #[must_use]
    pub fn caching_leg(&self) -> Bytes {
        self.one_token_with("", "")
    }

    /// The body for both engines of SGLang, which meet in a `room` (1 to 2^63 − 1) at this host and port.
    #[must_use]
    pub fn room_leg(&self, host: &str, port: u16, room: u64) -> Bytes {
        let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
        let host = serde_json::Value::from(host);
        self.with(|_| true, &[&format!(r#""bootstrap_host":{host},"bootstrap_port":{port},"bootstrap_room":{room}"#)])
    }

    /// The body for an engine that does all of it.
    #[must_use]
    pub fn alone(&self) -> Bytes {
        let is_ours = |field: &Field| OURS.contains(&&*field.name) || &*field.name == EXTRA;
        if self.is_changed || self.fields.iter().any(is_ours) { self.with(|_| true, &[]) } else { self.body.clone() }
    }

    /// The body that asks for one token, with these `kv_transfer_params`.
    #[must_use]
    pub fn one_token(&self, parameters: &str) -> Bytes {
        self.one_token_with(r#","kv_transfer_params":"#, parameters)
    }

    fn one_token_with(&self, more: &str, last: &str) -> Bytes {
        let capped = if self.value("max_completion_tokens").is_some() { r#","max_completion_tokens":1"# } else { "" };
        let more = [r#""stream":false,""#, self.route.limit(), r#"":1"#, capped, more, last];
        self.with(|name| !NOT_IN_A_TOKEN.contains(&name), &more)
    }

    /// The client's fields that are `kept`, but for those that are the gateway's, and then the pieces of `more`.
    pub(super) fn with(&self, kept: impl Fn(&str) -> bool, more: &[&str]) -> Bytes {
        let bytes: usize = self.fields.iter().map(|field| field.name.len() + field.value.len() + 4).sum();
        let mut body = Vec::with_capacity(bytes + more.iter().map(|piece| piece.len()).sum::<usize>() + 2);
        body.push(b'{');
        for field in self.fields.iter().filter(|field| !OURS.contains(&&*field.name) && kept(&field.name)) {
            // A name that was read can be written.
            if serde_json::to_writer(&mut body, &field.name).is_ok() {
                body.push(b':');
                match &*field.name {
                    EXTRA => body.extend_from_slice(&harmless(&field.value)),
                    _ => body.extend_from_slice(&field.value),
                }
                body.push(b',');
            }
        }
        if more.is_empty() && body.len() > 1 {
            body.pop();
        }
        more.iter().for_each(|piece| body.extend_from_slice(piece.as_bytes()));
        body.push(b'}');
        body.into()
    }
}

/// An object without the fields that are the gateway's.
fn harmless(object: &[u8]) -> Cow<'_, [u8]> {
    let Ok(Top(fields)) = serde_json::from_slice(object) else { return Cow::Borrowed(object) };
    if !fields.iter().any(|(name, _)| OURS.contains(&&**name)) {
        return Cow::Borrowed(object);
    }
    let kept = fields.iter().filter(|(name, _)| !OURS.contains(&&**name));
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
