//! Tests of which requests can be resumed, and of their continuations.

use super::*;

/// A streamed request with these options.
fn streamed(route: Route, options: &Value) -> Request {
    let mut body = json!({"model": "m", "stream": true});
    body[route.prompt_fields()[0]] = match route {
        Route::Chat | Route::Messages => json!([{"role": "user", "content": "a"}]),
        _ => json!("a"),
    };
    body.as_object_mut().unwrap().extend(options.as_object().unwrap().clone());
    parse(route, &body)
}

/// The continuation of a streamed request after a prompt of two tokens and an output of three.
fn continuation(route: Route, options: &Value) -> Request {
    streamed(route, options).resume_plan().unwrap().continuation(&[1, 2, 7, 8, 9], 3).unwrap()
}

#[test]
fn options_that_a_continuation_can_honor_are_resumable() {
    let tools = json!([{"type": "function", "function": {"name": "f"}}]);
    for (route, options) in [
        (Route::Chat, json!({"temperature": 1.2, "top_p": 0.9, "repetition_penalty": 1.1, "logit_bias": {"5": 9}})),
        (Route::Chat, json!({"tools": tools, "tool_choice": "auto", "response_format": {"type": "text"}})),
        (Route::Chat, json!({"logprobs": true, "top_logprobs": 5, "return_token_ids": true})),
        (Route::Chat, json!({"messages": [{"role": "user", "content": [{"type": "text", "text": "a"}]}]})),
        (Route::Chat, json!({"frequency_penalty": 0.0, "presence_penalty": "0", "bad_words": [], "vllm_xargs": {}})),
        (Route::Chat, json!({"seed": null, "response_format": null, "echo": false, "include_reasoning": true})),
        (Route::Chat, json!({"seed": 7, "temperature": 0})),
        (Route::Completions, json!({"seed": -1, "n": 1, "best_of": 1, "logprobs": null})),
        (Route::Completions, json!({"prompt": [1, 2, 3], "stop": "a", "max_tokens": "9", "min_tokens": 2.0})),
        (Route::Completions, json!({"stop": vec!["é".repeat(128); 64]})),
    ] {
        assert_eq!(streamed(route, &options).resume_plan().err(), None, "{options}");
    }
}

#[test]
fn a_request_whose_continuation_could_differ_is_not_resumable_and_says_why() {
    let image = json!([{"role": "user", "content": [{"type": "image_url", "image_url": {"url": "data:,"}}]}]);
    for (route, options, why) in [
        (Route::Responses, json!({}), "no token ids on its route"),
        (Route::Messages, json!({}), "no token ids on its route"),
        (Route::Generate, json!({}), "no token ids on its route"),
        (Route::Chat, json!({"messages": image}), "media"),
        (Route::Completions, json!({"response_format": {"type": "json_object"}}), "structured output"),
        (Route::Completions, json!({"structured_outputs": {"choice": ["a", "b"]}}), "structured output"),
        (Route::Completions, json!({"regex": "a+"}), "structured output"),
        (Route::Completions, json!({"guided_json": {"type": "object"}}), "structured output"),
        (Route::Chat, json!({"seed": 0}), "seed"),
        (Route::Chat, json!({"seed": 7, "temperature": 0.5}), "seed"),
        (Route::Chat, json!({"bad_words": ["very bad"]}), "checked against the output"),
        (Route::Chat, json!({"thinking_token_budget": 100}), "checked against the output"),
        (Route::Chat, json!({"vllm_xargs": {"mine": 1}}), "custom options"),
        (Route::Chat, json!({"include_reasoning": false}), "hides the tokens of its reasoning"),
        (Route::Chat, json!({"return_prompt_text": true}), "its prompt to be returned"),
        (Route::Completions, json!({"echo": true}), "its prompt to be returned"),
        (Route::Completions, json!({"prompt_logprobs": 0}), "logprobs of its prompt"),
        (Route::Completions, json!({"logprobs": 0}), "text offsets"),
        (Route::Completions, json!({"n": 2}), "several choices"),
        (Route::Completions, json!({"best_of": 2}), "several choices"),
        (Route::Completions, json!({"use_beam_search": true}), "beam search"),
        (Route::Completions, json!({"prompt": ["a", "b"]}), "list of prompts"),
        (Route::Completions, json!({"prompt_embeds": "AAAA"}), "embeddings"),
        (Route::Completions, json!({"max_tokens": -1}), "not whole numbers"),
        (Route::Completions, json!({"min_tokens": 1.5}), "not whole numbers"),
        (Route::Completions, json!({"stop": vec!["a"; 65]}), "stop strings"),
        (Route::Completions, json!({"stop": "a".repeat(129)}), "stop strings"),
    ] {
        let found = streamed(route, &options).resume_plan().err();
        assert!(found.is_some_and(|found| found.contains(why)), "{route:?} with {options}: {found:?}");
    }
}

#[test]
fn an_option_whose_text_looks_like_false_or_empty_is_still_an_obstacle() {
    for options in [
        json!({"bad_words": ["no"]}),
        json!({"guided_choice": ["0"]}),
        json!({"regex": "[n]"}),
        json!({"json_schema": "{}"}),
    ] {
        assert!(streamed(Route::Completions, &options).resume_plan().is_err(), "{options}");
    }
}

#[test]
fn each_part_of_a_request_for_several_choices_is_resumable() {
    let parts = streamed(Route::Chat, &json!({"n": 2})).parts().unwrap();
    assert_eq!(parts.part(1).unwrap().resume_plan().err(), None);
}

#[test]
fn a_chat_with_a_grammar_can_move_only_until_its_content_begins() {
    for options in [
        json!({"response_format": {"type": "json_object"}}),
        json!({"structured_outputs": {"choice": ["a", "b"]}}),
        json!({"tool_choice": "required"}),
        json!({"tool_choice": {"type": "function", "function": {"name": "f"}}}),
    ] {
        let mut transcript =
            streamed(Route::Chat, &options).resume_plan().unwrap().transcript(Some(EngineKind::Vllm)).unwrap();
        let can_move = ["reasoning", "content"].map(|field| {
            let event = json!({"prompt_token_ids": [1], "choices": [{"delta": {field: "a"}, "token_ids": [2]}]});
            transcript.relay(format!("data: {event}\n\n").as_bytes(), &mut Vec::new()).unwrap();
            transcript.obstacle().is_none()
        });
        assert_eq!(can_move, [true, false], "{options}");
    }
}

#[test]
fn the_kind_of_engine_decides_which_streams_move_without_a_change() {
    let can_move = |route: Route, mut options: Value, kind: Option<EngineKind>| {
        options.as_object_mut().unwrap().entry("max_tokens").or_insert(9.into());
        let Ok(mut transcript) = streamed(route, &options).resume_plan().unwrap().transcript(kind) else {
            return false;
        };
        transcript.relay(b"data: {\"prompt_token_ids\":[1]}\n\n", &mut Vec::new()).unwrap();
        transcript.obstacle().is_none() && !transcript.is_changed_by_move()
    };
    for (route, options, expected) in [
        (Route::Chat, json!({"frequency_penalty": 0.0}), [true, false, false]),
        (Route::Chat, json!({"max_tokens": null}), [false; 3]),
        (Route::Chat, json!({"max_tokens": null, "max_completion_tokens": 9}), [true, false, false]),
        (Route::Completions, json!({"max_tokens": null}), [false; 3]),
        (Route::Chat, json!({"logprobs": true}), [true, false, false]),
        (Route::Chat, json!({"frequency_penalty": 0.5}), [false; 3]),
        (Route::Completions, json!({"presence_penalty": "-1"}), [false; 3]),
        (Route::Completions, json!({"repetition_penalty": 1.0}), [true, true, false]),
        (Route::Completions, json!({"repetition_penalty": 1.1}), [true, false, false]),
    ] {
        let kinds = [Some(EngineKind::Vllm), Some(EngineKind::Sglang), None];
        assert_eq!(kinds.map(|kind| can_move(route, options.clone(), kind)), expected, "{route:?} with {options}");
    }
}

#[test]
fn every_leg_of_a_chats_continuation_has_the_token_ids() {
    let options = json!({"max_completion_tokens": 9, "min_tokens": 5, "top_k": 2, "truncate_prompt_tokens": 2,
        "kv_transfer_params": {"prompt_token_ids": [4]}});
    let request = continuation(Route::Chat, &options);
    // Returns the transfer parameters of a leg, apart from the ids.
    let parameters_of = |leg: Leg<'_>, mut expected: Value| {
        let mut body = body_of(&request, leg);
        let mut parameters = body.as_object_mut().unwrap().remove("kv_transfer_params").unwrap();
        let ids = parameters.as_object_mut().unwrap().remove("prompt_token_ids");
        assert_eq!(ids, Some(json!([1, 2, 7, 8, 9])), "{leg:?}");
        expected["messages"] = json!([{"role": "user", "content": "(continued)"}]);
        assert_eq!(body, expected, "{leg:?}");
        parameters
    };
    let generating = json!({"model": "m", "top_k": 2, "stream": true, "max_tokens": 6, "min_tokens": 2});
    let one_token = json!({"model": "m", "top_k": 2, "stream": false, "max_tokens": 1});
    assert_eq!(parameters_of(Leg::Aggregated, generating.clone()), json!({}));
    assert_eq!(parameters_of(Leg::PrefillToCache, one_token.clone()), json!({}));

    // NIXL's decode leg has the ids that its prefill leg returned.
    let mut prefill = one_token.clone();
    prefill["return_token_ids"] = json!(true);
    assert_eq!(parameters_of(Leg::Prefill, prefill), json!({"do_remote_decode": true}));
    let ids = "[1,2,7,8,9]".into();
    let parameters = r#"{"remote_port":1}"#;
    let tokens = Some(&ids);
    assert_eq!(parameters_of(Leg::Decode { parameters, tokens }, generating.clone()), json!({"remote_port": 1}));
    assert_eq!(parameters_of(Leg::Discard { parameters, tokens }, one_token.clone()), json!({"remote_port": 1}));

    let mooncake = r#""kv_transfer_params":{"transfer_id":"t"}"#;
    let offer = LegFields::OneToken(mooncake.to_owned());
    let fetch = LegFields::Unlimited(mooncake.to_owned());
    assert_eq!(parameters_of(Leg::Concurrent(&offer), one_token), json!({"transfer_id": "t"}));
    assert_eq!(parameters_of(Leg::Concurrent(&fetch), generating), json!({"transfer_id": "t"}));
}

#[test]
fn every_leg_of_a_completions_continuation_has_the_token_ids_as_its_prompt() {
    let request = continuation(Route::Completions, &json!({"max_tokens": 9, "suffix": "s", "rid": "r"}));
    let transfer = || r#""kv_transfer_params":{"z":1}"#.to_owned();
    let offer = LegFields::OneToken(transfer());
    let fetch = LegFields::Unlimited(transfer());
    let room = LegFields::Unlimited(r#""bootstrap_room":7"#.to_owned());
    let parameters = json!({"kv_transfer_params": {"z": 1}});
    let prefill = json!({"kv_transfer_params": {"do_remote_decode": true}, "return_token_ids": true});
    for (leg, max_tokens, mut expected) in [
        (Leg::Aggregated, 6, json!({})),
        (Leg::PrefillToCache, 1, json!({})),
        (Leg::Prefill, 1, prefill),
        (Leg::Decode { parameters: r#"{"z":1}"#, tokens: None }, 6, parameters.clone()),
        (Leg::Concurrent(&offer), 1, parameters.clone()),
        (Leg::Concurrent(&fetch), 6, parameters),
        (Leg::Concurrent(&room), 6, json!({"bootstrap_room": 7})),
    ] {
        (expected["model"], expected["prompt"]) = (json!("m"), json!([1, 2, 7, 8, 9]));
        (expected["max_tokens"], expected["stream"]) = (json!(max_tokens), json!(max_tokens > 1));
        assert_eq!(body_of(&request, leg), expected, "{leg:?}");
    }
}

#[test]
fn a_continuations_limits_are_reduced_by_the_output_so_far() {
    for (route, options, expected) in [
        (Route::Chat, json!({}), json!([null, null])),
        (Route::Chat, json!({"max_tokens": 5, "max_completion_tokens": 9, "min_tokens": 4}), json!([6, 1])),
        (Route::Chat, json!({"max_tokens": "5", "min_tokens": 3}), json!([2, null])),
        (Route::Completions, json!({"max_tokens": 5, "max_completion_tokens": 9}), json!([2, null])),
        (Route::Completions, json!({}), json!([13, null])),
    ] {
        let request = continuation(route, &options);
        let body = body_of(&request, Leg::Aggregated);
        assert_eq!(json!([body["max_tokens"], body["min_tokens"]]), expected, "{options}");
        assert_eq!(body.get("max_completion_tokens"), None, "{options}");
        assert_eq!(request.demand.max_output_tokens, body["max_tokens"].as_u64(), "{options}");
    }
    let unlimited = streamed(Route::Completions, &json!({})).resume_plan().unwrap();
    assert_eq!([15, 16].map(|tokens| unlimited.remaining_tokens(tokens)), [Some(1), None]);
}

#[test]
fn a_plan_keeps_the_prompts_hashes_but_not_its_text() {
    let request = streamed(Route::Completions, &json!({"prompt": "a".repeat(40_000)}));
    let plan = request.resume_plan().unwrap();
    assert!(plan.memory() < 2_000, "{} bytes", plan.memory());
    let demand_after = |output: usize| plan.continuation(&vec![7; 8_000 + output], output).unwrap().demand;
    let original = &request.demand;
    let first = demand_after(2_000);
    let second = demand_after(4_000);
    assert_eq!((second.tokens, second.is_text, second.fingerprint), (12_000, false, original.fingerprint));
    for (earlier, tokens) in [(original, 8_000), (&first, 10_000)] {
        assert!(second.blocks.starts_with(&earlier.blocks));
        let cached = second.tokens_of_blocks(earlier.blocks.len());
        assert!((tokens - 300..=tokens).contains(&cached), "the hashes of {tokens} tokens count as {cached}");
    }
}

#[test]
fn the_gateways_request_for_token_ids_replaces_the_clients() {
    let request = parse(Route::Completions, &json!({"prompt": "a", "return_token_ids": false}));
    let body = request.body(Leg::Aggregated, Additions { returns_token_ids: true, ..Additions::default() }).joined();
    assert_eq!(body, r#"{"prompt":"a","return_token_ids":true}"#);
}
