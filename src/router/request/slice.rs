//! The bodies with which a long prompt is tokenized, and then computed in slices. `lifecycle/state/slices.rs` decides
//! when that is done.

use bytes::Bytes;

use super::{Additions, CACHE_SALT, Pieces, Request, Route};

/// The fields that select the weights and the prefix cache. A slice has no other field of its request.
const INHERITED_FIELDS: [&str; 4] = ["model", CACHE_SALT, "extra_key", "lora_path"];

/// A prompt's token ids, serialised once, so that all its slices share one buffer.
#[derive(Default)]
pub struct SlicedPrompt {
    /// The ids as a JSON list.
    json: Bytes,
    /// The offset in `json` at which each id ends.
    ends: Vec<u32>,
}

impl SlicedPrompt {
    pub fn new(token_ids: &[u32]) -> Self {
        let json = serde_json::to_vec(token_ids).unwrap_or_default();
        let mut ends = Vec::with_capacity(token_ids.len());
        if !token_ids.is_empty() {
            for (at, byte) in (0..).zip(&json) {
                if matches!(byte, b',' | b']') {
                    ends.push(at);
                }
            }
        }
        Self { json: json.into(), ends }
    }

    /// The list of the first `tokens` ids without its closing bracket; `None` unless that is some of the ids, but not
    /// all.
    fn open_prefix(&self, tokens: usize) -> Option<Bytes> {
        if tokens >= self.ends.len() {
            return None;
        }
        let end = *self.ends.get(tokens.checked_sub(1)?)?;
        Some(self.json.slice(..end as usize))
    }
}

impl Request {
    /// The prompt's token ids, if the client has sent it in that form.
    pub fn token_ids(&self) -> Option<Vec<u32>> {
        serde_json::from_slice(self.prompt()?.1).ok()
    }

    /// The body for the engine's route `/tokenize`. It has all fields of the request, because many of them can change
    /// what the chat template renders.
    pub fn tokenize_body(&self) -> Pieces {
        self.rewrite(|name| !name.starts_with("stream"), Additions::default()).finish()
    }

    /// A completion whose prompt is the first `tokens` of the request's prompt, and which fills the same prefix cache.
    /// Returns `None` if that would leave no token for the request itself.
    #[must_use]
    pub fn slice(&self, prompt: &SlicedPrompt, tokens: usize) -> Option<Self> {
        let prefix = prompt.open_prefix(tokens)?;
        let mut slice = Self::opaque(Route::Completions, Bytes::new());
        for field in &self.fields {
            if INHERITED_FIELDS.contains(&&*field.name) {
                slice.fields.push(field.clone());
            }
        }
        slice.has_open_prompt = true;
        Some(slice.with_field("prompt", prefix))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Buf as _;
    use serde_json::{Value, json};

    use super::*;
    use crate::Leg;

    fn parse(route: Route, body: &Value) -> Request {
        Request::parse(route, body.to_string().into()).unwrap()
    }

    fn chat_with(name: &str, value: Value) -> Request {
        parse(Route::Chat, &json!({"model": "m", "messages": [{"role": "user", "content": "a"}], name: value}))
    }

    #[test]
    fn a_slice_has_the_model_the_adapter_and_the_salt_and_asks_for_one_token() {
        let body = json!({
            "model": "m", "prompt": [4, 5, 6], "cache_salt": "s", "lora_path": "a", "stream": true, "max_tokens": 90,
            "response_format": {"type": "json_object"}, "kv_transfer_params": {"do_remote_decode": true}
        });
        let request = parse(Route::Completions, &body);
        let prompt = SlicedPrompt::new(&request.token_ids().unwrap());
        let slice = request.slice(&prompt, 2).unwrap().body(Leg::PrefillToCache, Additions::default()).joined();
        let expected = json!({
            "model": "m", "prompt": [4, 5], "cache_salt": "s", "lora_path": "a", "stream": false, "max_tokens": 1
        });
        assert_eq!(serde_json::from_slice::<Value>(&slice).unwrap(), expected);
    }

    #[test]
    fn slices_share_the_serialised_ids_and_send_exactly_their_prefix() {
        let ids = Vec::from_iter((0..5_000).map(|number| number * 37));
        let prompt = SlicedPrompt::new(&ids);
        let request = chat_with("temperature", json!(0));
        for tokens in [1, 2, 2_000, 4_999] {
            let mut body = request.slice(&prompt, tokens).unwrap().body(Leg::PrefillToCache, Additions::default());
            let list = serde_json::to_string(&ids[..tokens]).unwrap();
            assert_eq!(
                body.clone().joined(),
                format!(r#"{{"model":"m","prompt":{list},"stream":false,"max_tokens":1}}"#)
            );
            if tokens >= 2_000 {
                body.advance(body.chunk().len());
                assert_eq!(body.chunk().as_ptr(), prompt.json.as_ptr());
            }
        }
        for tokens in [0, 5_000, 5_001] {
            assert!(request.slice(&prompt, tokens).is_none(), "{tokens}");
        }
        assert!(request.slice(&SlicedPrompt::new(&[]), 1).is_none());
    }

    #[test]
    fn only_one_plain_prompt_of_a_chat_or_a_completion_is_sliced() {
        assert!(chat_with("temperature", json!(0)).demand.can_be_sliced);
        assert!(parse(Route::Completions, &json!({"prompt": [1, 2]})).demand.can_be_sliced);
        let image = json!([{"role": "user", "content": [{"type": "image_url", "image_url": {"url": "http://a/b"}}]}]);
        for request in [
            chat_with("messages", image),
            chat_with("prompt_logprobs", json!(1)),
            chat_with("n", json!(2)),
            chat_with("truncate_prompt_tokens", json!(9)),
            parse(Route::Completions, &json!({"prompt": ["a", "b"]})),
            parse(Route::Responses, &json!({"input": "a"})),
        ] {
            assert!(!request.demand.can_be_sliced, "{request:?}");
        }
    }
}
