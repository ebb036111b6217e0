//! Where a stream is cut, and which continuations are accepted.

use super::*;

fn engine(script: &str) -> Engine {
    Engine::new(tokens(script))
}

fn parsing_engine(script: &str) -> Engine {
    Engine { parser: Parser::ReadsPrompt, ..engine(script) }
}

fn cut(tokens: usize, withheld: &str, overlap: &str) -> Result<Cut, &'static str> {
    Ok(Cut { tokens, withheld: withheld.to_owned(), overlap: overlap.to_owned(), text: None })
}

fn tools() -> Value {
    json!([{"type": "function", "function": {"name": "f"}}])
}

/// Checks that a move after any event leads to the unbroken response, and returns that response.
#[track_caller]
fn assert_moves_after_any_event(route: Route, options: &Value, engine: &Engine) -> Response {
    let mut stream = Stream::start(route, options, engine);
    let expected = unbroken(route, options, engine);
    while !stream.unread.is_empty() {
        stream.read_event();
        let mut moved = stream.clone();
        let count = stream.transcript.output_tokens();
        assert_eq!(moved.move_to(&engine.peer()), Ok(()), "{route:?} after {count} tokens");
        assert_eq!(moved.finish(), expected, "{route:?} after {count} tokens");
    }
    expected
}

#[test]
fn a_moved_stream_has_one_id_one_role_one_usage_and_no_token_ids() {
    let options = json!({});
    let first = engine("One| two| six");
    let mut stream = Stream::start(Route::Chat, &options, &first).after_tokens(2);
    assert_eq!(stream.move_to(&first.peer()), Ok(()));
    let expected = Response {
        heads: BTreeSet::from([r#""cmpl-1" "chat.completion.chunk" 1 "m""#.to_owned()]),
        roles: 1,
        content: "One two six".to_owned(),
        finish_reasons: vec!["stop".to_owned()],
        final_usages: vec![json!({"prompt_tokens": 8, "completion_tokens": 4, "total_tokens": 12})],
        prompt_tokens: BTreeSet::from([8]),
        is_done: true,
        ..Response::default()
    };
    assert_eq!(stream.finish(), expected);
}

#[test]
fn the_tokens_of_half_a_character_are_generated_again() {
    let options = json!({});
    let engine = engine("a|你|b");
    for route in ROUTES {
        let cuts = [1, 2, 3, 4].map(|count| Stream::start(route, &options, &engine).after_tokens(count).find_cut());
        assert_eq!(cuts, [cut(1, "", ""), cut(1, "", ""), cut(1, "", ""), cut(4, "", "")]);
        for tokens_per_event in 1..=3 {
            let engine = Engine { tokens_per_event, ..engine.clone() };
            assert_eq!(assert_moves_after_any_event(route, &options, &engine).content, "a你b");
        }
    }
}

#[test]
fn withheld_text_that_repeats_the_clients_last_text_is_not_lost() {
    let character = "你".as_bytes();
    let script = vec![token(b" "), token(&[b' ', character[0]]), token(&character[1..]), token(b"b")];
    let engine = Engine { tokens_per_event: 2, ..Engine::new(script) };
    assert_eq!(assert_moves_after_any_event(Route::Completions, &json!({}), &engine).content, "  你b");
}

#[test]
fn a_stop_string_across_the_cut_still_ends_the_response() {
    let engine = engine("One| two| ST|OP| six");
    for (includes_stop, overlap, content) in [(false, "", "One two "), (true, " ST", "One two STOP")] {
        let options = json!({"stop": ["STOP"], "include_stop_str_in_output": includes_stop});
        for route in ROUTES {
            assert_eq!(Stream::start(route, &options, &engine).after_tokens(3).find_cut(), cut(2, "", overlap));
            assert_eq!(assert_moves_after_any_event(route, &options, &engine).content, content);
        }
    }
}

#[test]
fn the_gateway_sends_the_lagging_text_unless_a_parser_could_change_it() {
    let engine = engine("One| two| six");
    let cut_with = |options: Value| Stream::start(Route::Chat, &options, &engine).after_tokens(2).find_cut();
    assert_eq!(cut_with(json!({"stop": ["STOP"]})), cut(2, "two", ""));
    assert_eq!(cut_with(json!({"stop": ["STOP"], "tools": tools()})), cut(1, "", " "));
}

#[test]
fn a_cut_is_found_when_each_lagging_character_has_several_tokens() {
    let options = json!({"stop": ["Observation:"], "tools": tools()});
    assert_moves_after_any_event(Route::Chat, &options, &parsing_engine("今天天气很好我们去公园散步吧"));
}

#[test]
fn the_limits_on_tokens_count_those_of_both_engines() {
    for (options, script, content, finish_reason) in [
        (json!({"max_tokens": 3}), "a|b|c|d", "abc", "length"),
        (json!({"min_tokens": 5}), "a|b", "ab!!!", "stop"),
        (json!({"min_tokens": 4, "stop": ["."]}), "a|b|c|.|d|.|e", "abc.d", "stop"),
    ] {
        for route in ROUTES {
            let response = assert_moves_after_any_event(route, &options, &engine(script));
            assert_eq!([response.content, response.finish_reasons.concat()], [content, finish_reason]);
        }
    }
}

#[test]
fn there_is_no_cut_while_all_recent_tokens_may_begin_a_stop_string() {
    let engine = Engine::new([tokens("One"), tokens("-").repeat(30)].concat());
    let stream = Stream::start(Route::Completions, &json!({"stop": ["->"]}), &engine);
    assert_eq!(stream.clone().after_tokens(5).find_cut(), cut(1, "", "---"));
    assert_eq!(stream.after_tokens(30).find_cut(), Err(NO_CUT));
}

#[test]
fn there_is_no_cut_if_the_tokenizer_gives_other_text_than_the_client_has() {
    let stream = Stream::start(Route::Chat, &json!({}), &engine("One| two| six")).after_tokens(2);
    let Ok(Some(Search::Tokens(mut search))) = stream.transcript.search(false) else { panic!("the client has text") };
    assert_eq!(search.advance("Eins zwei"), Some(Err(NO_CUT)));
}

#[test]
fn nothing_of_an_engine_that_ignores_the_token_ids_is_accepted() {
    let options = json!({});
    let first = engine("One| two| six");
    for route in ROUTES {
        let mut stream = Stream::start(route, &options, &first).after_tokens(2);
        let ignoring = Engine { ignores_token_ids: true, ..first.peer() };
        assert_eq!(stream.move_to(&ignoring), Err(NotResumed::Mismatch(Mismatch::Prompt)));
        assert_eq!(stream.move_to(&first.peer()), Ok(()));
        assert_eq!(stream.finish(), unbroken(route, &options, &first));
    }
}

#[test]
fn a_continuation_without_the_prompts_token_ids_is_not_accepted() {
    let options = json!({});
    let engine = engine("One| two| six");
    let stream = Stream::start(Route::Chat, &options, &engine).after_tokens(2);
    for events in [engine.stream(Route::Chat, &request_body(Route::Chat, &options)), b"data: [DONE]\n\n".to_vec()] {
        let (mut transcript, mut out) = stream.transcript.continuation(&Cut::after(2));
        assert_eq!(transcript.relay(&events, &mut out), Err(Interruption::Mismatch(Mismatch::Prompt)));
        assert!(out.is_empty() && !transcript.is_verified());
    }
}

#[test]
fn a_sampled_continuation_must_begin_with_the_text_that_the_client_has() {
    let options = json!({"stop": ["STOP"], "include_stop_str_in_output": true});
    for route in ROUTES {
        let mut stream = Stream::start(route, &options, &engine("One| two| ST|OP")).after_tokens(3);
        for script in ["One| two| six", "One| two| S|O", "One| two| S", "One| two"] {
            assert_eq!(stream.move_to(&engine(script).peer()), Err(NotResumed::Mismatch(Mismatch::Text)), "{script}");
        }
        assert_eq!(stream.move_to(&engine("One| two| S|TAR").peer()), Ok(()));
        assert_eq!(stream.finish().content, "One two STAR");
    }
}

#[test]
fn a_stream_moves_before_within_and_after_its_reasoning() {
    let engine = parsing_engine("<think>|Let| me|想|</think>|Yes|,| it| is");
    for options in [json!({}), json!({"stop": ["STOP"]})] {
        let response = assert_moves_after_any_event(Route::Chat, &options, &engine);
        assert_eq!([response.reasoning, response.content], ["Let me想", "Yes, it is"]);
    }
}

#[test]
fn a_cut_at_the_end_of_the_reasoning_needs_an_overlap() {
    let engine = parsing_engine("<think>|Let| me|</think>|Yes");
    let mut stream = Stream::start(Route::Chat, &json!({}), &engine).after_tokens(4);
    assert_eq!([stream.search(false), stream.search(true)], [cut(3, "", ""), cut(2, "", " me")]);
    assert_eq!(stream.continue_on(&engine.peer(), false), Err(NotResumed::Mismatch(Mismatch::Channel)));
    assert_eq!(stream.continue_on(&engine.peer(), true), Ok(()));
    assert_eq!(stream.finish(), unbroken(Route::Chat, &json!({}), &engine));
}

#[test]
fn a_continuation_may_end_the_reasoning_and_begin_the_content_in_one_event() {
    let engine = Engine { tokens_per_event: 2, ..parsing_engine("<think>|Let| me| see|</think>|Yes|.") };
    assert_moves_after_any_event(Route::Chat, &json!({}), &engine);
}

#[test]
fn a_parser_that_restarts_is_detected_within_the_reasoning_and_harmless_after() {
    let options = json!({});
    let first = parsing_engine("<think>|Let| me| see|</think>|Yes|,| it| is");
    let restarting = Engine { parser: Parser::Restarts, ..first.peer() };
    let mut stream = Stream::start(Route::Chat, &options, &first).after_tokens(3);
    assert_eq!(stream.move_to(&restarting), Err(NotResumed::Mismatch(Mismatch::Channel)));
    let mut stream = stream.after_tokens(6);
    assert_eq!(stream.move_to(&restarting), Ok(()));
    assert_eq!(stream.finish(), unbroken(Route::Chat, &options, &first));
}

#[test]
fn a_parser_that_restarts_is_detected_even_if_its_first_token_has_no_text() {
    for (options, script, count) in [
        (json!({}), "<think>|Let| me|想|</think>|Yes", 3),
        (json!({"stop": ["STOP"]}), "<think>|Let| me| se|e| it|</think>|Yes", 4),
    ] {
        let first = parsing_engine(script);
        let mut stream = Stream::start(Route::Chat, &options, &first).after_tokens(count);
        let result = stream.move_to(&Engine { parser: Parser::Restarts, ..first.peer() });
        assert_eq!(result, Err(NotResumed::Mismatch(Mismatch::Channel)), "{script}");
    }
}

#[test]
fn a_parser_that_swallows_the_continuations_text_is_detected() {
    let mut stream = Stream::start(Route::Chat, &json!({}), &parsing_engine("One| two")).after_tokens(1);
    let silent = Engine { script: [tokens("One"), tokens("</think>").repeat(20)].concat(), ..parsing_engine("One") };
    assert_eq!(stream.move_to(&silent), Err(NotResumed::Mismatch(Mismatch::Parser)));
}

#[test]
fn a_stream_moves_until_its_tool_call_begins() {
    let options = json!({"tools": tools()});
    let engine = parsing_engine(r#"Let| me|<tool_call>|{"a"|:1}"#);
    let expected = unbroken(Route::Chat, &options, &engine);
    assert_eq!([expected.tool_arguments.as_str(), expected.finish_reasons[0].as_str()], [r#"{"a":1}"#, "tool_calls"]);
    for count in 1..=5 {
        let mut stream = Stream::start(Route::Chat, &options, &engine).after_tokens(count);
        let result = if count <= 3 { Ok(()) } else { Err(NotResumed::Refused("a tool call has begun")) };
        assert_eq!(stream.move_to(&engine.peer()), result, "after {count} tokens");
        assert!(count <= 3 || stream.transcript.memory() == 0, "the token ids are freed");
        assert_eq!(stream.finish(), expected, "after {count} tokens");
    }
}

#[test]
fn a_client_that_asks_for_token_ids_or_logprobs_gets_each_token_once() {
    let engine = engine("a|你|b");
    for (route, options) in [
        (Route::Chat, json!({"return_token_ids": true})),
        (Route::Completions, json!({"return_token_ids": true})),
        (Route::Chat, json!({"logprobs": true})),
    ] {
        let expected = unbroken(route, &options, &engine);
        assert_eq!(expected.token_ids.len() + expected.logprobs.len(), 6);
        for count in 1..=5 {
            let mut stream = Stream::start(route, &options, &engine).after_tokens(count);
            let has_half_character = matches!(count, 2 | 3);
            let result = if has_half_character { Err(NotResumed::Refused(NO_CUT)) } else { Ok(()) };
            assert_eq!(stream.move_to(&engine.peer()), result, "{options} after {count} tokens");
            assert_eq!(stream.finish(), expected, "{options} after {count} tokens");
        }
    }
}

#[test]
fn continuous_usage_counts_on_across_a_move() {
    let options = json!({"stream_options": {"include_usage": true, "continuous_usage_stats": true}});
    let engine = engine("a|b|c");
    let mut stream = Stream::start(Route::Completions, &options, &engine).after_tokens(2);
    assert_eq!(stream.move_to(&engine.peer()), Ok(()));
    stream.read_bytes(stream.unread.len());
    assert_eq!(stream.received, engine.stream(Route::Completions, &request_body(Route::Completions, &options)));
}

#[test]
fn the_output_of_the_first_engine_does_not_count_as_cached_prompt() {
    let engine = engine("a|b|c|d");
    let mut stream = Stream { frame_bytes: 1, ..Stream::start(Route::Chat, &json!({}), &engine) }.after_tokens(3);
    assert_eq!(stream.move_to(&engine.peer()), Ok(()));
    let usage = |prompt: u64, output: u64| {
        json!({"prompt_tokens": prompt, "completion_tokens": output, "total_tokens": 13,
            "prompt_tokens_details": {"cached_tokens": prompt}})
    };
    let event = json!({"choices": [], "usage": usage(11, 2)});
    let mut out = Vec::new();
    assert_eq!(stream.transcript.relay(format!("data: {event}\n\n").as_bytes(), &mut out), Ok(()));
    assert_eq!(Response::of(&out).final_usages, [usage(8, 5)]);
}

#[test]
fn raw_text_that_ends_with_a_control_token_is_not_passed_on() {
    let stream = Stream::start(Route::Chat, &json!({}), &engine("One| two| six")).after_tokens(2);
    let (mut transcript, mut out) = stream.transcript.continuation(&Cut::after(2));
    let choice = json!({"delta": {"content": " six<|return|>"}, "token_ids": [1, 2], "finish_reason": "stop"});
    let event = format!("data: {}\n\n", json!({"choices": [choice], "prompt_token_ids": transcript.ids()}));
    assert_eq!(transcript.relay(event.as_bytes(), &mut out), Err(Interruption::Mismatch(Mismatch::Parser)));
}

#[test]
fn a_plain_chat_continues_as_a_completion() {
    let first = parsing_engine("<think>|Hm|</think>|One| two| six| ten");
    for options in [json!({}), json!({"max_tokens": null, "stop": [" ten"], "logprobs": false})] {
        let reasoning = Stream::start(Route::Chat, &options, &first).after_tokens(2);
        let mut stream = reasoning.clone().after_tokens(5);
        assert_eq!([&reasoning, &stream].map(|it| it.transcript.is_plain_chat()), [false, true]);
        let cut = stream.find_cut().unwrap();
        let (mut transcript, events) = stream.transcript.continuation(&cut);
        transcript.convert_from_text();
        let request = stream.plan.continuation_as_text(&transcript.ids(), cut.tokens, 500).unwrap();
        stream.received.extend(events);
        stream.unread = call(&first.peer(), &request);
        stream.transcript = transcript;
        assert_eq!(stream.finish(), unbroken(Route::Chat, &options, &first), "{options}");
    }
}
