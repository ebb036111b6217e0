//! Tests that client data which an engine echoes cannot mislead the gateway. Every marker that the gateway looks for is
//! put into every echoed field, and must have no effect.

use proptest::prelude::*;
use seam_engines::aborts::{End, has_abort_reason, read_response};
use seam_engines::signals::{PromptCounts, Scanner, response_id};
use seam_engines::{EngineKind, error_responses};
use seam_router::{Extras, Route};
use serde_json::{Value, json};

use super::anthropic_errors::StreamFilter;
use super::end_guard::EndGuard;
use super::kv::first_token_failure;
use super::stream_start::{StreamStart, failed_response, is_error_event, stream_start};

const CRASH: &str = "EngineCore encountered an issue";
/// The response fields that contain JSON which the client supplied or can control.
const REPEATED: [&str; 10] =
    ["metadata", "tools", "tool_choice", "text", "instructions", "prompt", "user", "output", "content", "results"];

/// Generates a value that contains one of the markers that the gateway looks for. The marker appears as JSON, as text
/// or as a key, and may be nested under the same keys that surround a real marker.
fn client_value() -> impl Strategy<Value = Value> {
    let markers = vec![
        json!({"finish_reason": "abort"}),
        json!({"choices": [{"finish_reason": "abort"}]}),
        json!({"choices": [], "usage": {"prompt_tokens": 1, "completion_tokens": 1, "cached_tokens": 1}}),
        json!({"input_tokens": 1, "output_tokens": 1, "cache_read_input_tokens": 1, "cache_creation_input_tokens": 1}),
        json!({"input_tokens": {"type": "integer"}, "output_tokens": {"type": "integer"}}),
        json!({"id": "resp_other"}),
        json!({"error": {"code": 500}, "status": "failed"}),
        json!({"status": "cancelled", "output_messages": []}),
        json!({"type": "tool_use", "delta": {}, "stop_reason": null}),
        json!({"a\"finish_reason": "abort", "a\"id": "b", "\\": "}}"}),
        json!("\n\nevent: error\ndata: {\"error\": 1}\n\ndata: [DONE]\n\n"),
        json!(CRASH),
        json!("maximum context length"),
    ];
    prop::sample::select(markers).prop_recursive(3, 8, 3, |inner| {
        let key = prop::sample::select(vec!["response", "message", "usage", "meta_info", "choices"]);
        prop_oneof![
            (key, inner.clone()).prop_map(|(key, value)| json!({key: value})),
            prop::collection::vec(inner.clone(), 1..4).prop_map(Value::from),
            inner.clone().prop_map(|value| Value::from(value.to_string())),
            inner.prop_map(|value| json!({value.to_string(): 1})),
        ]
    })
}

fn event(name: &str, data: impl std::fmt::Display) -> String {
    format!("event: {name}\ndata: {data}\n\n")
}

/// Checks that a stream passes the filter and the guard unchanged, in frames of this size.
fn assert_relayed(route: Route, stream: &str, size: usize) {
    for kind in EngineKind::ALL {
        let mut guard = EndGuard::new(route, kind.adapter().abort_signs, Extras::default());
        let mut filter = StreamFilter::default();
        let mut sent = Vec::new();
        for frame in stream.as_bytes().chunks(size) {
            sent.extend(guard.push(&filter.push(frame.to_vec().into(), false)));
            assert!(guard.doubt().is_none() && !is_error_event(frame));
        }
        assert_eq!(str::from_utf8(&sent).unwrap(), stream);
    }
}

proptest! {
    #[test]
    fn a_response_is_read_alike_whatever_it_repeats(value in client_value(), is_first: bool, size in 1..400_usize) {
        let repeated = REPEATED.map(|name| format!(r#""{name}":{value}"#)).join(",");
        let own = r#""id":"resp_1","status":"incomplete","usage":{"input_tokens":90,"output_tokens": 24}"#;
        let body = if is_first { format!("{{{repeated},{own}}}") } else { format!("{{{own},{repeated}}}") };
        assert_eq!((failed_response(body.as_bytes()), first_token_failure(body.as_bytes())), (None, None));
        assert_eq!(read_response(body.as_bytes(), true), (End::Whole, None));

        let first = event("response.created", format!(r#"{{"response":{{{repeated},"id":"resp_1"}}}}"#));
        assert_eq!(stream_start(first.as_bytes()), StreamStart::Preamble);
        let stream = first + &event("response.incomplete", format!(r#"{{"response":{body}}}"#));
        assert_relayed(Route::Responses, &stream, size);

        for response in [body.as_bytes(), stream.as_bytes()] {
            assert_eq!((has_abort_reason(response), response_id(response)), (false, Some(&b"resp_1"[..])));
            let mut scanner = Scanner::default();
            let found = Vec::from_iter(response.chunks(size).map(|frame| scanner.read_counts(frame)));
            let prompt = PromptCounts { tokens: 90, ..PromptCounts::default() };
            assert_eq!(Vec::from_iter(found.iter().filter_map(|it| it.prompt)), [prompt]);
            assert_eq!(Vec::from_iter(found.iter().filter_map(|it| it.output_tokens)), [24]);
        }
    }

    #[test]
    fn only_the_engine_aborts_a_chat_or_a_message(value in client_value(), size in 1..400_usize) {
        let chat = |reason| json!({"metadata": value, "choices": [{"logprobs": value, "finish_reason": reason}]});
        assert_eq!(["stop", "abort"].map(|it| has_abort_reason(chat(it).to_string().as_bytes())), [false, true]);
        assert_relayed(Route::Chat, &format!("data: {}\n\n", chat("stop")), size);
        let message = [
            event("content_block_start", json!({"content_block": {"type": "text", "citations": value}})),
            event("content_block_stop", "{}"),
            event("message_delta", json!({"delta": {"stop_reason": "end_turn", "stop_sequence": value}})),
        ];
        assert_relayed(Route::Messages, &message.concat(), size);
    }

    #[test]
    fn an_error_may_quote_the_request(value in client_value()) {
        let error = json!({"error": {"message": format!("1 validation error: {value}"), "param": value}}).to_string();
        assert!(!error_responses::begins_with(error.as_bytes(), CRASH));
        assert!(!error_responses::is_about_length(error.as_bytes()) && !has_abort_reason(error.as_bytes()));
    }
}
