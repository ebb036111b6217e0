//! What a transcript does to the stream of a single engine.

use super::*;
use crate::response::resume::event::glance;

const DONE: &str = "data: [DONE]\n\n";

fn engine() -> Engine {
    Engine::new(tokens("One|\n\n|\"|你| two"))
}

fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap()
}

#[test]
fn without_a_fault_the_client_gets_the_bytes_of_a_direct_request() {
    let continuous = json!({"stream_options": {"include_usage": true, "continuous_usage_stats": true}});
    let reasoning = Engine { parser: Parser::ReadsPrompt, ..Engine::new(tokens("<think>|Let|想|</think>|Yes")) };
    for options in [json!({}), json!({"stop": ["STOP"]}), json!({"return_token_ids": true}), continuous] {
        for (route, engine) in
            [(Route::Chat, engine()), (Route::Completions, engine()), (Route::Chat, reasoning.clone())]
        {
            let direct = engine.stream(route, &request_body(route, &options));
            for frame_bytes in [1, 2, 7, 200, 100_000] {
                let mut stream = Stream { frame_bytes, ..Stream::start(route, &options, &engine) };
                stream.read_bytes(stream.unread.len());
                assert_eq!(text(&stream.received), text(&direct), "frames of {frame_bytes} bytes");
                assert!(stream.transcript.is_done());
            }
        }
    }
}

#[test]
fn comments_and_carriage_returns_pass_unchanged() {
    let route = Route::Chat;
    let options = json!({});
    let reframed = |bytes: &[u8]| text(bytes).replace("\n\n", "\r\n\r\n: ping\r\n\r\n").replace("data: ", "data:");
    let direct = reframed(&engine().stream(route, &request_body(route, &options)));
    for frame_bytes in [1, 3, 100_000] {
        let mut stream = Stream { frame_bytes, ..Stream::start(route, &options, &engine()) };
        stream.unread = reframed(&stream.unread).into_bytes();
        stream.read_bytes(stream.unread.len());
        assert_eq!(text(&stream.received), direct);
    }
}

#[test]
fn an_event_is_neither_passed_on_nor_counted_until_it_is_complete() {
    let mut stream = Stream::start(Route::Chat, &json!({}), &engine()).after_tokens(1);
    let received = stream.received.clone();
    stream.read_bytes(text(&stream.unread).find("\n\n").unwrap() + 1);
    assert_eq!((&stream.received, stream.transcript.output_tokens()), (&received, 1));
    stream.read_bytes(1);
    assert_eq!(stream.transcript.output_tokens(), 2);
}

#[test]
fn a_body_that_ends_early_is_a_failure_only_if_the_stream_has_token_ids() {
    let mut stream = Stream::start(Route::Chat, &json!({}), &engine()).after_tokens(1);
    assert_eq!(stream.transcript.clone().end(), Err("the stream ended before its last event"));
    stream.read_bytes(stream.unread.len());
    assert_eq!(stream.transcript.end(), Ok(Vec::new()));

    let mut unknown = new_transcript(Route::Chat, &json!({}));
    assert_eq!(unknown.relay(b"data: {}\n\ndata: rest", &mut Vec::new()), Ok(()));
    assert_eq!(unknown.end(), Ok(b"data: rest".to_vec()));
}

#[test]
fn an_abort_or_an_error_interrupts_the_stream_after_the_events_before_it() {
    const ERROR: &str = r#"{"error":{"message":"EngineCore died","code":500}}"#;
    const ABORT: &str = r#"{"choices":[{"delta":{"content":" six"},"finish_reason":"abort","token_ids":[7]}]}"#;
    let options = json!({});
    let aborted = Interruption::Aborted(format!("data: {ABORT}\n\n{DONE}").into());
    for (event, interruption) in [(ERROR, Interruption::Error(ERROR.into())), (ABORT, aborted)] {
        let mut stream = Stream::start(Route::Chat, &options, &engine());
        let before: String = text(&stream.unread).split_inclusive("\n\n").take(2).collect();
        let frame = format!("{before}data: {event}\n\n{DONE}");
        assert_eq!(stream.transcript.relay(frame.as_bytes(), &mut stream.received), Err(interruption));
        assert_eq!(Response::of(&stream.received).content, "One");
        assert_eq!(stream.move_to(&engine().peer()), Ok(()));
        assert_eq!(stream.finish(), unbroken(Route::Chat, &options, &engine()));
    }
}

#[test]
fn the_gateway_closes_a_stream_that_breaks_after_its_last_token() {
    let mut stream = Stream::start(Route::Completions, &json!({"max_tokens": 2}), &engine()).after_tokens(1);
    assert_eq!(stream.transcript.closing_events(), None);
    stream.read_event();
    let closing = stream.transcript.closing_events().unwrap();
    assert_eq!(Response::of(closing.as_bytes()), Response::of(&stream.unread), "the usage and [DONE]");
    stream.read_event();
    assert_eq!(stream.transcript.closing_events().as_deref(), Some(DONE));

    let without_usage = json!({"max_tokens": 2, "stream_options": null});
    let stream = Stream::start(Route::Chat, &without_usage, &engine()).after_tokens(2);
    assert_eq!(stream.transcript.closing_events().as_deref(), Some(DONE));
}

#[test]
fn a_stream_without_token_ids_is_passed_on_but_cannot_move() {
    for route in ROUTES {
        let options = json!({});
        let mut out = Vec::new();
        let mut transcript = new_transcript(route, &options);
        let events = engine().stream(route, &request_body(route, &options));
        assert_eq!(transcript.relay(&events, &mut out), Ok(()));
        assert_eq!(text(&out), text(&events));
        assert_eq!(transcript.search(false).err(), Some(NO_IDS));
    }
}

#[test]
fn after_an_unknown_event_the_token_ids_are_freed_and_still_hidden() {
    let options = json!({});
    let mut out = Vec::new();
    let mut stream = Stream::start(Route::Chat, &options, &engine()).after_tokens(1);
    assert_eq!(stream.transcript.relay(b"data: keep-alive\n\n", &mut out), Ok(()));
    assert_eq!(text(&out), "data: keep-alive\n\n");
    let stream = stream.after_tokens(3);
    assert_eq!(stream.find_cut(), Err("the stream has an event of an unknown form"));
    assert_eq!(stream.transcript.memory(), 0);
    assert_eq!(stream.finish(), unbroken(Route::Chat, &options, &engine()));
}

#[test]
fn compacted_token_ids_take_four_bytes_each_and_at_most_four_kilobytes_more() {
    let event = |prompt: Value, ids: Vec<u32>| {
        format!("data: {}\n\n", json!({"choices": [{"text": "a", "prompt_token_ids": prompt, "token_ids": ids}]}))
    };
    let relay = |transcript: &mut Transcript, event: &str| {
        transcript.relay(event.as_bytes(), &mut Vec::new()).unwrap();
        transcript.compact();
        let bytes = transcript.memory();
        let count = transcript.ids().len();
        assert!((4 * count..=4 * count + 4_096).contains(&bytes), "{bytes} bytes for {count} tokens");
    };
    let three_tokens = event(Value::Null, vec![7; 3]);
    let mut transcript = new_transcript(Route::Completions, &json!({}));
    relay(&mut transcript, &event(json!(vec![7; 9_000]), vec![7]));
    (0..1_000).for_each(|_| relay(&mut transcript, &three_tokens));

    let (mut transcript, _) = transcript.continuation(&Cut::after(3_000));
    relay(&mut transcript, &event(json!(vec![7; 12_000]), vec![7]));
    (0..1_000).for_each(|_| relay(&mut transcript, &three_tokens));
    assert_eq!(transcript.ids().len(), 15_001);
}

#[test]
fn a_prompt_whose_ids_are_sent_twice_is_recorded_once() {
    let event =
        br#"data: {"choices":[{"text":"a","prompt_token_ids":[1,2],"token_ids":[3]}],"prompt_token_ids":[1,2]}"#;
    let mut transcript = new_transcript(Route::Completions, &json!({}));
    transcript.relay(&[&event[..], b"\n\n"].concat(), &mut Vec::new()).unwrap();
    assert_eq!((transcript.prompt_tokens(), &*transcript.ids()), (2, &[1, 2, 3][..]));
}

#[test]
fn a_list_of_ids_without_an_end_breaks_the_stream() {
    let mut transcript = new_transcript(Route::Chat, &json!({}));
    let mebibyte = vec![b'1'; 1 << 20];
    transcript.relay(br#"data: {"prompt_token_ids":["#, &mut Vec::new()).unwrap();
    (0..64).for_each(|_| transcript.relay(&mebibyte, &mut Vec::new()).unwrap());
    assert_eq!(transcript.relay(b"1", &mut Vec::new()), Err(Interruption::TooLarge));
}

#[test]
fn a_glance_counts_the_output_tokens_and_sees_the_end() {
    for route in ROUTES {
        let events = call(&Engine { tokens_per_event: 3, ..engine() }, &parse(route, &json!({})));
        assert_eq!(glance(&events), (8, true));
    }
    assert_eq!(glance(br#"data: {"choices":[{"finish_reason":null,"token_ids":[5,6]}]}"#), (2, false));
    assert_eq!(glance(br#"data: {"choices":[{"finish_reason":"abort"}]}"#), (0, false));
}
