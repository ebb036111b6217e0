//! Extracts the token usage and the id from a response. The body is searched, not parsed: a field name cannot match
//! inside a JSON string, where its quotes would be escaped.

use std::sync::LazyLock;

use memchr::memmem::{self, Finder};
use serde::{Deserialize, Serialize};

use super::Route;
use super::demand::key_of;

/// An engine's own count of a prompt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// The total prompt tokens.
    pub prompt_tokens: u64,
    /// The tokens that came from the prefix cache. vLLM reports them only with `--enable-prompt-tokens-details`.
    pub cached_tokens: Option<u64>,
}

impl Usage {
    /// The usage in a response or in one frame of a stream, if it has one.
    pub(crate) fn find(route: Route, body: &[u8]) -> Option<Self> {
        static PROMPT: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new("\"prompt_tokens\":"));
        static INPUT: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new("\"input_tokens\":"));
        let name = if matches!(route, Route::Messages | Route::Responses) { &INPUT } else { &PROMPT };
        let rest = body.get(name.find(body)? + name.needle().len()..)?;
        let tokens = number(rest)?;
        let field = |name: &str| number(rest.get(memmem::find(rest, name.as_bytes())? + name.len()..)?);
        let usage = match route {
            // Anthropic's `input_tokens` leaves out the cached ones.
            Route::Messages => {
                let cached_tokens = field("\"cache_read_input_tokens\":");
                let written = field("\"cache_creation_input_tokens\":").unwrap_or(0);
                Self { prompt_tokens: tokens + cached_tokens.unwrap_or(0) + written, cached_tokens }
            }
            // On this route vLLM always sends `cached_tokens`, but fills it in only with
            // `--enable-prompt-tokens-details`. So the value cannot be trusted.
            Route::Responses => Self { prompt_tokens: tokens, cached_tokens: None },
            _ => Self { prompt_tokens: tokens, cached_tokens: field("\"cached_tokens\":") },
        };
        (usage.prompt_tokens > 0).then_some(usage)
    }
}

/// The hash of the response id at the start of a `/v1/responses` body.
pub(crate) fn response_key(start: &[u8]) -> Option<u64> {
    const NAME: &[u8] = b"\"id\":";
    let id = start.get(memmem::find(start, NAME)? + NAME.len()..)?.trim_ascii_start().strip_prefix(b"\"")?;
    Some(key_of(id.get(..memchr::memchr(b'"', id)?)?))
}

/// The number at the start of `text`; `None` if it reaches the end of `text`, where it may have been cut off.
fn number(text: &[u8]) -> Option<u64> {
    let text = text.trim_ascii_start();
    let digits = text.get(..text.iter().position(|byte| !byte.is_ascii_digit())?)?;
    std::str::from_utf8(digits).ok()?.parse::<u32>().ok().map(u64::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_route_has_its_own_fields() {
        let find =
            |route, text: &str| Usage::find(route, text.as_bytes()).map(|it| (it.prompt_tokens, it.cached_tokens));
        let chat = r#"{"usage":{"prompt_tokens":90,"prompt_tokens_details":{"cached_tokens": 64}}}"#;
        assert_eq!(find(Route::Chat, chat), Some((90, Some(64))));
        assert_eq!(
            find(Route::Chat, r#"{"usage":{"prompt_tokens":90,"prompt_tokens_details":null}}"#),
            Some((90, None))
        );
        let messages = r#"{"usage":{"input_tokens":26,"cache_read_input_tokens":64}}"#;
        assert_eq!(find(Route::Messages, messages), Some((90, Some(64))));
        assert_eq!(find(Route::Responses, r#"{"usage":{"input_tokens":9,"x":{"cached_tokens":0}}}"#), Some((9, None)));
        for none in [r#"{"text":"\"prompt_tokens\":3 "}"#, r#"{"prompt_tokens":2"#, r#"{"prompt_tokens":0}"#, ""] {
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
