//! Tool calls and structured output, with and without holding them back.

use super::*;
use crate::request::Extras;
use crate::response::resume::transcript::STRUCTURED;

const CALL: &str = r#"<think>|Let| me|</think>|One| two|<tool_call>|{"a"|:1,|"b"|:2}"#;
const ONLY_CALL: &str = r#"<think>|Let| me|</think>|<tool_call>|{"a"|:1}"#;
const JSON: &str = r#"<think>|Let| me| see|</think>|{"a"|:1,|"b"|:2}"#;

fn engine(script: &str) -> Engine {
    Engine { parser: Parser::ReadsPrompt, ..Engine::new(tokens(script)) }
}

fn with_tools(mut options: Value) -> Value {
    options["tools"] = json!([{"type": "function", "function": {"name": "f"}}]);
    options
}

fn structured() -> Value {
    json!({"response_format": {"type": "json_object"}})
}

fn holding(options: &Value, engine: &Engine) -> Stream {
    let stream = Stream::start(Route::Chat, options, engine);
    Stream { transcript: stream.transcript.clone().with(Extras::default(), true), ..stream }
}

#[test]
fn a_held_stream_moves_after_any_event_with_the_right_usage_and_limit() {
    for (script, options) in [
        (CALL, with_tools(json!({}))),
        (CALL, with_tools(json!({"max_tokens": 9}))),
        (CALL, with_tools(json!({"stop": ["ST"]}))),
        (ONLY_CALL, with_tools(json!({"tool_choice": "required"}))),
        (JSON, structured()),
        (r#"{"a"|:1}"#, structured()),
    ] {
        for tokens_per_event in 1..=3 {
            let engine = Engine { tokens_per_event, ..engine(script) };
            let mut stream = holding(&options, &engine);
            let expected = unbroken(Route::Chat, &options, &engine);
            while !stream.unread.is_empty() {
                stream.read_event();
                let case =
                    format!("{script} with {options}, {tokens_per_event}, at {}", stream.transcript.output_tokens());
                let mut moved = stream.clone();
                assert_eq!(moved.move_to(&engine.peer()), Ok(()), "{case}");
                assert_eq!(moved.finish(), expected, "{case}");
            }
            assert_eq!(stream.received, engine.stream(Route::Chat, &request_body(Route::Chat, &options)));
        }
    }
}

#[test]
fn the_client_gets_nothing_of_a_call_that_is_generated_again() {
    let options = with_tools(json!({}));
    let mut stream = holding(&options, &engine(CALL)).after_tokens(9);
    let seen = Response::of(&stream.received);
    assert_eq!([seen.content, seen.tool_arguments], ["One two", ""]);
    assert_eq!(stream.move_to(&engine(&CALL.replace("\"a\"", "\"z\"")).peer()), Ok(()));
    assert_eq!(stream.finish().tool_arguments, r#"{"z":1,"b":2}"#);
}

#[test]
fn held_events_flow_once_the_stream_cannot_move() {
    let options = with_tools(json!({}));
    let engine = engine(CALL);
    let mut stream = holding(&options, &engine).after_tokens(8);
    assert!(stream.transcript.held_bytes() > Some(0));
    stream.transcript.give_up("it is too long");
    stream.read_event();
    assert_eq!((Response::of(&stream.received).tool_arguments.as_str(), stream.transcript.memory()), (r#"{"a":1,"#, 0));
    assert_eq!(stream.finish(), unbroken(Route::Chat, &options, &engine));
}

#[test]
fn without_holding_structured_output_moves_only_during_its_reasoning() {
    let options = structured();
    let engine = engine(JSON);
    for count in 1..=8 {
        let mut stream = Stream::start(Route::Chat, &options, &engine).after_tokens(count);
        let result = if count <= 5 { Ok(()) } else { Err(NotResumed::Refused(STRUCTURED)) };
        assert_eq!(stream.move_to(&engine.peer()), result, "after {count} tokens");
        assert_eq!(stream.finish(), unbroken(Route::Chat, &options, &engine), "after {count} tokens");
    }
}

#[test]
fn a_parser_may_be_silent_for_long_only_before_a_tool_call() {
    let swallowed = Err(NotResumed::Mismatch(Mismatch::Parser));
    for (rest, expected) in [("<tool_call>|{}", Ok(())), ("two", swallowed.clone()), ("</think>", swallowed)] {
        let mut stream = holding(&with_tools(json!({})), &engine("One| two")).after_tokens(1);
        let script = [tokens("One"), tokens("</think>").repeat(40), tokens(rest)].concat();
        assert_eq!(stream.move_to(&Engine { script, ..engine("One") }), expected, "{rest}");
    }
}

#[test]
fn an_overflow_within_an_event_loses_no_byte() {
    for end in ["\n\n", "\r\n\r\n"] {
        let events = format!("data: {{\"id\":\"{}\"}}{end}data: [DONE]{end}", "a".repeat(5_000));
        for (at, size) in (5_010..events.len()).flat_map(|at| [(at, 1), (at, 100)]) {
            let mut transcript = holding(&json!({}), &engine(CALL)).transcript;
            let mut sent = Vec::new();
            let (before, after) = events.as_bytes().split_at(at);
            transcript.relay(before, &mut sent).unwrap();
            transcript.overflow("memory is short", &mut sent);
            assert!(transcript.buffered_bytes() < 20);
            after.chunks(size).for_each(|frame| transcript.relay(frame, &mut sent).unwrap());
            assert!(sent == events.as_bytes() && transcript.is_done(), "{at}, {size}");
        }
    }
}
