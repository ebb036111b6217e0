//! Extracts a response's token usage and id, in the form that the router's inputs need.

use seam_engines::signals::{PromptCounts, response_id};
use serde::{Deserialize, Serialize};

use crate::request::{Route, key_of};

/// An engine's own count of a prompt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// The total prompt tokens.
    pub prompt_tokens: u64,
    /// The tokens that came from the prefix cache. vLLM reports them only with `--enable-prompt-tokens-details`.
    pub cached_tokens: Option<u64>,
}

impl Usage {
    pub fn of(route: Route, counts: PromptCounts) -> Self {
        let tokens = u64::from(counts.tokens);
        match route {
            Route::Messages => {
                let cached_tokens = counts.cache_read.map(u64::from);
                let prompt_tokens = tokens + cached_tokens.unwrap_or(0) + u64::from(counts.cache_written);
                Self { prompt_tokens, cached_tokens }
            }
            // Ignore `cached_tokens` on this route. vLLM always sends the field, but fills it in only with
            // `--enable-prompt-tokens-details`.
            Route::Responses => Self { prompt_tokens: tokens, cached_tokens: None },
            _ => Self { prompt_tokens: tokens, cached_tokens: counts.cached.map(u64::from) },
        }
    }
}

/// The hash of the response id at the start of a `/v1/responses` body.
pub fn response_key(start: &[u8]) -> Option<u64> {
    response_id(start).map(key_of)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_route_has_its_own_fields() {
        let find = |route, text: &str| {
            PromptCounts::find(text.as_bytes())
                .map(|it| Usage::of(route, it))
                .map(|it| (it.prompt_tokens, it.cached_tokens))
        };
        let chat = r#"{"usage":{"prompt_tokens":90,"prompt_tokens_details":{"cached_tokens": 64}}}"#;
        assert_eq!(find(Route::Chat, chat), Some((90, Some(64))));
        assert_eq!(
            find(Route::Chat, r#"{"usage":{"prompt_tokens":90,"prompt_tokens_details":null}}"#),
            Some((90, None))
        );
        let messages = r#"{"usage":{"input_tokens":26,"cache_read_input_tokens":64}}"#;
        assert_eq!(find(Route::Messages, messages), Some((90, Some(64))));
        assert_eq!(find(Route::Responses, r#"{"usage":{"input_tokens":9,"x":{"cached_tokens":0}}}"#), Some((9, None)));
        for none in [
            r#"{"text":"\"prompt_tokens\":3 "}"#,
            r#"{"usage":{"prompt_tokens":2"#,
            r#"{"usage":{"prompt_tokens":0}}"#,
            "",
        ] {
            assert_eq!(find(Route::Completions, none), None, "{none}");
        }
    }

    #[test]
    fn the_first_id_is_that_of_the_response() {
        let stream =
            "event: response.created\ndata: {\"response\": {\"id\": \"resp_1\", \"output\": [{\"id\": \"m\"}]}}";
        assert_eq!(response_key(stream.as_bytes()), Some(key_of(b"resp_1")));
        assert_eq!(response_key(br#"{"id":"resp_"#), None);
    }
}
