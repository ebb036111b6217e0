//! How an engine's answer begins: whether another engine could still give it, and whether it comes to anything.

use std::sync::LazyLock;

use memchr::memmem::{Finder, FinderRev};
use serde::Deserialize;

/// An engine that is stopped or put to sleep ends its requests so, with status 200 and half a text.
pub(super) const ABORTED: &str = "the engine aborted the request";

pub(super) fn was_aborted(answer: &[u8]) -> bool {
    // Within a text its quotes would be escaped.
    static SAID: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new(r#""finish_reason":"abort""#));
    SAID.find(answer).is_some()
}

/// How many tokens a whole answer says that it has.
pub(super) fn tokens_made(answer: &[u8]) -> Option<u64> {
    static NAMES: LazyLock<[FinderRev<'_>; 2]> =
        LazyLock::new(|| ["\"completion_tokens\":", "\"output_tokens\":"].map(FinderRev::new));
    let rest =
        NAMES.iter().find_map(|name| answer.get(name.rfind(answer)? + name.needle().len()..))?.trim_ascii_start();
    let digits = rest.get(..rest.iter().position(|byte| !byte.is_ascii_digit())?)?;
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// What a stream has said so far.
#[derive(Debug, PartialEq)]
pub(super) enum Opening {
    /// Nothing that another engine could not say as well.
    Nothing,
    /// Something of the answer.
    Said,
    /// That it comes to nothing.
    Error(serde_json::Value),
}

/// Events that engines send before they have computed anything.
const NOTHING_YET: [&str; 5] = ["response.created", "response.queued", "response.in_progress", "message_start", "ping"];

/// What the beginning of a stream of events says; an event counts once its line has ended.
pub(super) fn opening(stream: &[u8]) -> Opening {
    #[derive(Deserialize)]
    struct Said {
        error: serde_json::Value,
    }
    let Some(end) = stream.iter().rposition(|byte| *byte == b'\n') else { return Opening::Nothing };
    let whole = stream.get(..end).unwrap_or_default();
    let mut event = "";
    for line in whole.split(|byte| *byte == b'\n') {
        let line = std::str::from_utf8(line).unwrap_or_default().trim_end_matches('\r');
        if line.is_empty() {
            event = "";
        }
        if let Some(name) = line.strip_prefix("event:") {
            event = name.trim();
        } else if let Some(data) = line.strip_prefix("data:") {
            // Most events are answers: only what has the word early is looked at.
            let is_error = event == "error" || data.get(..48).unwrap_or(data).contains("\"error\"");
            if let Some(Said { error }) = is_error.then(|| serde_json::from_str(data).ok()).flatten()
                && !error.is_null()
            {
                return Opening::Error(error);
            }
            if !NOTHING_YET.contains(&event) {
                return Opening::Said;
            }
        }
    }
    Opening::Nothing
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tokens_of_a_whole_answer_are_those_of_its_usage() {
        assert_eq!(tokens_made(br#"{"usage":{"prompt_tokens":9,"completion_tokens":24}}"#), Some(24));
        assert_eq!(tokens_made(br#"{"usage": {"output_tokens": 7}}"#), Some(7));
        assert_eq!(tokens_made(br#"{"text":"\"completion_tokens\":3 "}"#), None);
        assert_eq!(tokens_made(br#"{"usage":{"completion_tokens":2"#), None, "more digits may come");
    }

    #[test]
    fn a_stream_begins_with_its_first_word_and_an_error_is_none() {
        let of = |text: &str| opening(text.as_bytes());
        let error = serde_json::json!({"code": 400});
        for stream in [
            "data: {\"error\": {\"code\": 400}}\n\ndata: [DONE]\n\n",
            ": keep-alive\n\ndata: {\"error\": {\"code\": 400}}\r\n\r\n",
            "event: message_start\ndata: {}\n\nevent: error\ndata: {\"type\": \"error\", \"error\": {\"code\": 400}}\n\n",
        ] {
            assert_eq!(of(stream), Opening::Error(error.clone()), "{stream}");
        }
        for fine in [
            "data: {\"id\": \"an error\"}\n\n",
            "data: {\"error\": null, \"id\": 1}\n\n",
            "data: [DONE]\n\n",
            "event: response.created\ndata: {}\n\nevent: response.output_item.added\ndata: {}\n\n",
            "event: ping\ndata: {}\n\ndata: {\"id\": 1}\n\n",
        ] {
            assert_eq!(of(fine), Opening::Said, "{fine}");
        }
        for nothing in ["", ": keep-alive\n\n", "data: {\"id\"", "event: response.created\ndata: {}\n\n"] {
            assert_eq!(of(nothing), Opening::Nothing, "{nothing}");
        }
    }
}
