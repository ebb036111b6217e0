//! The bodies with which a long prompt is tokenized, and then computed in slices. `lifecycle/state/slices.rs` decides
//! when that is done.

use bytes::Bytes;

use super::{Additions, CACHE_SALT, Pieces, Request, Route};

/// The fields that select the weights and the prefix cache. A slice has no other field of its request.
const INHERITED_FIELDS: [&str; 4] = ["model", CACHE_SALT, "extra_key", "lora_path"];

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

    /// A completion whose prompt is these first tokens of the request's prompt, and which fills the same prefix cache.
    #[must_use]
    pub fn slice(&self, token_ids: &[u32]) -> Self {
        let mut slice = Self::opaque(Route::Completions, Bytes::new());
        for field in &self.fields {
            if INHERITED_FIELDS.contains(&&*field.name) {
                slice.fields.push(field.clone());
            }
        }
        slice.with_field("prompt", serde_json::to_vec(token_ids).unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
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
        let ids = request.token_ids().unwrap();
        let slice = request.slice(&ids[..2]).body(Leg::PrefillToCache, Additions::default()).joined();
        let expected = json!({
            "model": "m", "prompt": [4, 5], "cache_salt": "s", "lora_path": "a", "stream": false, "max_tokens": 1
        });
        assert_eq!(serde_json::from_slice::<Value>(&slice).unwrap(), expected);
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
