use serde_json::{Value, json};

use super::*;

fn read(route: Route, body: &Value) -> Ask {
    Ask::read(route, body.to_string().into()).unwrap()
}

fn value(body: &Bytes) -> Value {
    serde_json::from_slice(body).unwrap()
}

#[test]
fn both_legs_say_the_same_prompt_and_each_its_own_end() {
    let body = json!({"model": "m", "messages": [{"role": "user", "content": "hé \"there\""}], "stream": true,
        "stream_options": {"include_usage": true}, "max_completion_tokens": 9, "min_tokens": 3, "new_field": [1]});
    let ask = read(Route::Chat, &body);
    let prefill = json!({"model": "m", "messages": body["messages"], "new_field": [1], "stream": false,
        "max_tokens": 1, "max_completion_tokens": 1, "kv_transfer_params": {"do_remote_decode": true},
        "return_token_ids": true});
    assert_eq!(value(&ask.prefill_leg()), prefill);
    let mut decode = body.clone();
    decode["kv_transfer_params"] = json!({"remote_port": 1, "prompt_token_ids": [5, 6]});
    assert_eq!(value(&ask.decode_leg(r#"{"remote_port": 1}"#, Some("[5, 6]"))), decode);
    let last = value(&ask.last_leg(r#"{"remote_port": 1}"#, None));
    assert_eq!((&last["max_tokens"], &last["kv_transfer_params"]), (&json!(1), &json!({"remote_port": 1})));
    assert_eq!(ask.alone(), ask.body, "as it came");
}

#[test]
fn a_long_prompt_goes_to_both_engines_without_a_copy_and_with_all_around_it() {
    let long = "word ".repeat(2_000);
    let body = json!({"a": 1, "prompt": long, "suffix": long, "z": 2});
    let ask = read(Route::Completions, &body);
    for errand in [Errand::Prefill, Errand::Decode { parameters: "{}", tokens: None }] {
        let pieces = ask.body(errand);
        let mut slices = [std::io::IoSlice::new(&[]); 3];
        assert_eq!(bytes::Buf::chunks_vectored(&pieces, &mut slices), 3);
        assert_eq!(slices[1].as_ptr_range(), ask.value("prompt").unwrap().as_ptr_range());
        let sent = value(&pieces.joined());
        assert!(["a", "prompt", "suffix", "z"].iter().all(|field| sent[field] == body[field]), "{errand:?}");
    }

    // The longest field may be one that is left out, or the last that is kept.
    let ask = read(Route::Completions, &json!({"prompt": "p", "rid": long}));
    assert_eq!(value(&ask.alone()), json!({"prompt": "p"}));
    let ask = read(Route::Completions, &json!({"prompt": long, "rid": "r"}));
    assert_eq!(value(&ask.alone()), json!({"prompt": long}));
}

#[test]
fn what_is_the_gateways_own_never_passes_however_it_is_written() {
    let body = r#"{"prompt":"a","kv_transfer_params":{"x":1},"\u006bv_transfer_params":{"y":1},"request_id":"r"}"#;
    let ask = Ask::read(Route::Completions, body.into()).unwrap();
    assert_eq!(ask.alone(), r#"{"prompt":"a"}"#);
    let decode = String::from_utf8(ask.decode_leg(r#"{"z":1}"#, None).to_vec()).unwrap();
    assert_eq!(decode, r#"{"prompt":"a","kv_transfer_params":{"z":1}}"#);
    let nested = r#"{"prompt":"a","vllm_xargs":{"kv_transfer_params":"{}","mine":1}}"#;
    let nested = Ask::read(Route::Completions, nested.into()).unwrap();
    assert_eq!(nested.alone(), r#"{"prompt":"a","vllm_xargs":{"mine":1}}"#);
    let only = Ask::read(Route::Completions, r#"{"prompt":"a"}"#.into()).unwrap();
    assert_eq!(only.with(|_| false, &[]).joined(), "{}");
}

#[test]
fn what_needs_more_than_one_kv_is_whole() {
    let whole = |body: Value| read(Route::Completions, &body).whole;
    assert_eq!(whole(json!({"prompt": "a", "n": 1})), None);
    assert_eq!(whole(json!({"prompt": ["a"]})), None);
    assert_eq!(whole(json!({"prompt": [1, 2, 3]})), None);
    assert_eq!(whole(json!({"prompt": ["a", "b"]})), Some("it has a list of prompts"));
    assert_eq!(whole(json!({"prompt": [[1], [2]]})), Some("it has a list of prompts"));
    assert_eq!(whole(json!({"prompt": "a", "n": 2})), Some("it asks for several answers"));
    assert_eq!(whole(json!({"prompt": "a", "use_beam_search": true})), Some("it asks for a beam search"));
    assert_eq!(whole(json!({"prompt_embeds": "AAAA"})), Some("its prompt is no text"));
    assert_eq!(whole(json!({"prompt": "a", "prompt_embeds": "AAAA"})), Some("its prompt is no text"));
    assert_eq!(whole(json!({"prompt": "a", "n": "1", "best_of": null, "use_beam_search": "False"})), None);
    for several in [json!("2"), json!(" 2 "), json!(2.0), json!("2e0"), json!([2])] {
        assert_eq!(whole(json!({"prompt": "a", "n": several})), Some("it asks for several answers"), "{several}");
    }
    for on in [json!("true"), json!("Yes"), json!(1)] {
        assert_eq!(whole(json!({"prompt": "a", "use_beam_search": on})), Some("it asks for a beam search"), "{on}");
    }
    assert_eq!(read(Route::Completions, &json!({"prompt": vec![7; 300]})).tokens, 300);
    assert_eq!(read(Route::Completions, &json!({"prompt": "a".repeat(398)})).tokens, 100);
}

#[test]
fn a_long_body_is_read_and_refused_as_a_short_one_is() {
    let words = "say \"é\"\n".repeat(1_000);
    let ask = read(Route::Completions, &json!({"prompt": [words, words], "model": "m".repeat(100), "n": 1}));
    assert_eq!((ask.whole, ask.model.unwrap().len()), (Some("it has a list of prompts"), 100));
    assert_eq!(read(Route::Completions, &json!({"prompt": vec![100; 3_000]})).tokens, 3_000);
    let refused = |end: &[u8]| {
        let body = [br#"{"prompt":""#, &[b'a'; 2_000][..], end].concat();
        Ask::read(Route::Completions, body.into()).unwrap_err().to_string()
    };
    assert!(refused(b"\n\"}").contains("control character"));
    assert!(refused(b"\" 1}").ends_with("at line 1 column 2014"));
    assert!(refused(b"\xe9\"}").contains("it is not UTF-8"));
}

#[test]
fn a_picture_does_not_count_by_its_bytes() {
    let picture = format!("data:image/png;base64,{}", "A".repeat(4_000_000));
    let content =
        json!([{"type": "image_url", "image_url": {"url": picture}}, {"type": "text", "text": "a".repeat(400)}]);
    let tokens = read(Route::Chat, &json!({"messages": [{"role": "user", "content": content}]})).tokens;
    assert!((1_100..1_150).contains(&tokens), "{tokens}");
}

#[test]
fn pictures_and_sounds_in_fields_of_their_own_count_as_parts_and_words_do_not() {
    let long = "A".repeat(1_000_000);
    let tokens =
        |content: Value| read(Route::Messages, &json!({"messages": [{"role": "user", "content": content}]})).tokens;
    let picture = json!([{"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": long}}]);
    assert!((1_000..1_100).contains(&tokens(picture)));
    let pretty = format!("{{\"messages\": [{{\"content\": [{{\"input_audio\": {{\"data\" : \n \"{long}\"}}}}]}}]}}");
    assert!((1_000..1_100).contains(&Ask::read(Route::Chat, pretty.into()).unwrap().tokens));
    let words = tokens(json!("the \"data\" in the \"database\", \"data: x".repeat(100)));
    assert!(words > 800, "{words}");
}

#[test]
fn what_stands_before_a_prompt_counts_with_it() {
    let ask = read(Route::Messages, &json!({"system": "s".repeat(4_000), "messages": [], "model": "m"}));
    assert_eq!((ask.tokens, ask.cached(0), ask.cached(64)), (1_000, 0, 1_000));
}

#[test]
fn whose_first_token_says_too_little_is_whole() {
    let whole = |route, body: Value| read(route, &body).whole.is_some();
    let tools = |kind: &str| json!({"input": "a", "tools": [{"type": "function"}, {"type": kind}]});
    assert!(whole(Route::Responses, tools("code_interpreter")) && !whole(Route::Responses, tools("function")));
    let choice = |choice: Value| json!({"messages": [], "tool_choice": choice});
    assert!(whole(Route::Messages, choice(json!({"type": "tool", "name": "now"}))));
    assert!(!whole(Route::Messages, choice(json!({"type": "any"}))));
}

#[test]
fn each_route_bounds_its_answer_in_its_own_word() {
    let responses = read(Route::Responses, &json!({"input": "a", "max_output_tokens": 9, "model": "m"}));
    assert_eq!(value(&responses.prefill_leg())["max_output_tokens"], 1);
    assert_eq!(value(&responses.prefill_leg())["return_token_ids"], Value::Null);
    let messages = read(Route::Messages, &json!({"messages": [], "max_tokens": 9, "system": "s"}));
    assert_eq!(value(&messages.prefill_leg())["max_tokens"], 1);
    let stored = json!({"input": "a", "previous_response_id": "r"}).to_string();
    let error = Ask::read(Route::Responses, stored.into()).unwrap_err();
    assert_eq!(error.field(), Some("previous_response_id"));
    let embeddings = read(Route::Whole("/v1/embeddings"), &json!({"input": "a", "model": "m"}));
    assert!(embeddings.whole.is_some() && embeddings.model.as_deref() == Some("m"));
}

#[test]
fn a_body_that_cannot_be_served_says_why() {
    let error = |body: &'static str| Ask::read(Route::Chat, body.into()).unwrap_err().to_string();
    assert!(error("").starts_with("the body is not a JSON object: EOF"), "{}", error(""));
    assert!(error("[1]").contains("expected an object"), "{}", error("[1]"));
    assert_eq!(error(r#"{"model": "m"}"#), "the field `messages` is missing");
    assert_eq!(
        error(r#"{"messages": [], "model": 7}"#),
        "model: found 7, allowed the name of a model, as text of at most 1024 bytes"
    );
}

#[test]
fn each_choice_of_each_prompt_is_a_part_with_a_seed_of_its_own() {
    let parts = read(Route::Completions, &json!({"prompt": ["a", "b"], "n": "2", "seed": 7, "x": 1})).parts().unwrap();
    let bodies: Vec<Value> = (0..parts.count()).map(|index| value(&parts.part(index).unwrap().alone())).collect();
    let body = |(prompt, seed)| json!({"prompt": prompt, "n": 1, "seed": seed, "x": 1});
    assert_eq!(bodies, [("a", 7), ("a", 8), ("b", 7), ("b", 8)].map(body));
    let tokens = read(Route::Completions, &json!({"prompt": [1, 2, 3], "n": 2.0, "seed": -1})).parts().unwrap();
    assert_eq!(value(&tokens.part(1).unwrap().alone()), json!({"prompt": [1, 2, 3], "n": 1, "seed": -1}));
    for body in [
        json!({"prompt": "a"}),
        json!({"prompt": "a", "n": 2, "use_beam_search": true}),
        json!({"prompt": "a", "n": 2, "best_of": 4}),
        json!({"prompt": "a", "n": 2.5}),
        json!({"prompt": "a", "n": 5_000}),
        json!({"prompt": ["a", "b"], "n": 0}),
        json!({"prompt": ["a", ["b", "c"]]}),
    ] {
        assert!(read(Route::Completions, &body).parts().is_none(), "{body}");
    }
}
