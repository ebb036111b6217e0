//! Detects from a response that the engine aborted the request.
//!
//! An engine that is paused, put to sleep or stopped ends its responses early, with status 200. Chats and completions
//! report the abort in their finish reason. `/v1/messages` and `/v1/responses` have no such finish reason, so there the
//! abort has to be inferred from signs that differ between engines.

use std::ops::Range;
use std::sync::LazyLock;

use memchr::memmem::Finder;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::signals::Scanner;

/// The error text for an aborted request.
pub const ABORTED: &str = "the engine aborted the request";
/// How many characters at the end of a response's raw text are kept, for comparison with the text of its last token.
const MAX_TOKEN_CHARS: usize = 256;

/// How to recognize an aborted response from one kind of engine.
#[derive(Clone, Copy, Debug)]
pub struct AbortSigns {
    pub message: MessageSign,
    /// The request field that makes `/v1/responses` return the raw tokens too. It is set for engines whose aborts can
    /// be detected only from those tokens.
    pub raw_output_field: Option<&'static str>,
}

/// How an abort appears in a response from `/v1/messages`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageSign {
    /// The message has no stop reason.
    NoStopReason,
    /// An aborted message has the stop reason `end_turn`. This reveals the abort only if a tool call has begun, because
    /// a complete tool call ends with `tool_use`.
    EndOfTurnInCall,
}

/// What the end of a response says about an abort.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    Whole,
    Aborted,
    /// The result depends on the last token: the response was aborted if that token is ordinary text rather than a stop
    /// token.
    At(LastToken),
}

/// The last token of a response that claims to be complete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LastToken {
    pub id: u32,
    /// The end of the response's raw text.
    tail: String,
}

impl LastToken {
    /// Whether this token, which decodes to `text`, is ordinary output rather than a stop token. The engine leaves a
    /// stop token's text out of the response.
    pub fn is_ordinary(&self, text: &str) -> bool {
        text.ends_with(char::REPLACEMENT_CHARACTER) || !text.is_empty() && self.tail.ends_with(text)
    }
}

/// Whether a chat or completion, or some of its events, has the finish reason of an abort.
pub fn has_abort_reason(response: &[u8]) -> bool {
    static FINDER: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new(r#""finish_reason":"abort""#));
    FINDER.find(response).is_some() && Scanner::default().read(response).is_aborted
}

impl MessageSign {
    /// Whether `json` shows this sign of an abort. `json` is either a whole message that was not streamed, or a
    /// stream's `message_delta` event. `has_call` says whether the stream has begun a tool call.
    pub fn is_in(self, json: &[u8], has_call: bool) -> bool {
        #[derive(Deserialize)]
        struct Message {
            r#type: Option<String>,
            stop_reason: Option<String>,
            delta: Option<Box<Message>>,
        }
        let stop_reason = match serde_json::from_slice(json) {
            Ok(Message { delta: Some(delta), .. }) => delta.stop_reason,
            Ok(Message { r#type: Some(kind), stop_reason, .. }) if kind == "message" => stop_reason,
            _ => return false,
        };
        match self {
            Self::NoStopReason => stop_reason.is_none(),
            Self::EndOfTurnInCall => has_call && stop_reason.is_some_and(|reason| reason == "end_turn"),
        }
    }
}

/// A response of `/v1/responses`, or a stream's last event, which contains it.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Response<'a> {
    status: Option<&'a str>,
    #[serde(borrow)]
    input_messages: Option<&'a RawValue>,
    #[serde(borrow)]
    output_messages: Option<&'a RawValue>,
    #[serde(borrow)]
    response: Option<Box<Response<'a>>>,
}

/// Checks a `/v1/responses` body, or the last event of its stream, for an abort. `has_raw_output` is set if the gateway
/// requested the raw tokens. In that case, the function also returns the JSON with those tokens removed.
pub fn read_response(json: &[u8], has_raw_output: bool) -> (End, Option<Vec<u8>>) {
    let mut response: Response<'_> = serde_json::from_slice(json).unwrap_or_default();
    let Response { status, input_messages, output_messages, .. } = response.response.take().map_or(response, |it| *it);
    let end = match (status, output_messages) {
        (Some("cancelled"), _) => End::Aborted,
        (Some("completed"), Some(output)) if has_raw_output => end_of(output),
        _ => End::Whole,
    };
    let position = |value: &RawValue| {
        let start = value.get().as_ptr().addr() - json.as_ptr().addr();
        start..start + value.get().len()
    };
    let mut raw: Vec<Range<usize>> = input_messages.into_iter().chain(output_messages).map(position).collect();
    raw.sort_unstable_by_key(|range| range.start);
    let without_raw = (has_raw_output && !raw.is_empty()).then(|| {
        let mut kept = Vec::new();
        let mut from = 0;
        for range in raw {
            kept.extend_from_slice(json.get(std::mem::replace(&mut from, range.end)..range.start).unwrap_or_default());
            kept.extend_from_slice(b"null");
        }
        kept.extend_from_slice(json.get(from..).unwrap_or_default());
        kept
    });
    (end, without_raw)
}

fn end_of(output_messages: &RawValue) -> End {
    #[derive(Deserialize)]
    struct Output {
        message: String,
        tokens: Vec<u32>,
    }
    // Treat the response as complete if parsing fails. That happens for gpt-oss, whose messages have another format.
    // Aborts of that model are detected by the response's status instead.
    let Ok(mut outputs) = serde_json::from_str::<Vec<Output>>(output_messages.get()) else { return End::Whole };
    match outputs.pop().and_then(|Output { message, tokens }| Some((message, *tokens.last()?))) {
        Some((mut text, id)) => {
            let start = text.char_indices().rev().nth(MAX_TOKEN_CHARS).map_or(0, |(at, _)| at);
            End::At(LastToken { id, tail: text.split_off(start) })
        }
        None => End::Aborted,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn each_engine_has_its_sign_of_an_aborted_message() {
        let event = |reason: Value| json!({"type": "message_delta", "delta": {"stop_reason": reason}});
        let call = json!([{"type": "tool_use", "input": {"stop_reason": "none"}}]);
        for (message, has_call, expected) in [
            (event(Value::Null), false, [true, false]),
            (event(json!("end_turn")), false, [false, false]),
            (event(json!("end_turn")), true, [false, true]),
            (event(json!("max_tokens")), true, [false, false]),
            (json!({"type": "message", "content": call}), false, [true, false]),
            (json!({"type": "message", "stop_reason": "tool_use"}), false, [false, false]),
            (json!({"type": "error"}), false, [false, false]),
        ] {
            let signs = [MessageSign::NoStopReason, MessageSign::EndOfTurnInCall];
            assert_eq!(signs.map(|sign| sign.is_in(message.to_string().as_bytes(), has_call)), expected, "{message}");
        }
    }

    #[test]
    fn a_response_is_judged_by_its_raw_tokens_and_loses_them() {
        let response = |status: &str, input: Value, output: Value| json!({"status": status, "input_messages": input, "output_messages": output, "usage": {}});
        let raw = json!([{"message": "a é", "tokens": [5, 7]}]);
        let last = End::At(LastToken { id: 7, tail: "a é".to_owned() });
        for (status, output, expected) in [
            ("completed", &raw, last),
            ("incomplete", &raw, End::Whole),
            ("completed", &json!([]), End::Aborted),
            ("completed", &json!([{"role": "assistant"}]), End::Whole),
            ("cancelled", &json!([{"role": "assistant"}]), End::Aborted),
        ] {
            let sent = response(status, raw.clone(), output.clone());
            let seen = response(status, Value::Null, Value::Null);
            for (sent, seen) in [(json!({"response": sent}), json!({"response": seen})), (sent, seen)] {
                let found = read_response(sent.to_string().as_bytes(), true);
                assert_eq!(found, (expected.clone(), Some(seen.to_string().into_bytes())), "{sent}");
            }
        }
        let clients_own = response("completed", raw.clone(), raw).to_string();
        assert_eq!(read_response(clients_own.as_bytes(), false), (End::Whole, None));
    }

    #[test]
    fn only_a_token_that_is_part_of_the_text_is_ordinary() {
        let last = LastToken { id: 7, tail: "It stays red".to_owned() };
        assert_eq!([" red", "\u{fffd}", "<|im_end|>", ""].map(|it| last.is_ordinary(it)), [true, true, false, false]);
    }
}
