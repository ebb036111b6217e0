use seam_engines::EngineKind;
use seam_engines::connector::LegFields;
use serde_json::{Value, json};

use super::*;

fn parse(route: Route, body: &Value) -> Request {
    Request::parse(route, body.to_string().into()).unwrap()
}

fn bytes(request: &Request, leg: Leg<'_>) -> Bytes {
    request.body(leg, Additions::default()).joined()
}

fn body_of(request: &Request, leg: Leg<'_>) -> Value {
    serde_json::from_slice(&bytes(request, leg)).unwrap()
}

#[test]
fn both_legs_have_the_same_prompt_and_their_own_output_limits() {
    let body = json!({"model": "m", "messages": [{"role": "user", "content": "hé \"there\""}], "stream": true,
        "stream_options": {"include_usage": true}, "max_completion_tokens": 9, "min_tokens": 3, "new_field": [1]});
    let request = parse(Route::Chat, &body);
    let prefill = json!({"model": "m", "messages": body["messages"], "new_field": [1], "stream": false,
        "max_tokens": 1, "max_completion_tokens": 1, "kv_transfer_params": {"do_remote_decode": true},
        "return_token_ids": true});
    assert_eq!(body_of(&request, Leg::Prefill), prefill);
    let mut decode = body.clone();
    let parameters = r#"{"remote_port": 1}"#;
    decode["kv_transfer_params"] = json!({"remote_port": 1, "prompt_token_ids": [5, 6]});
    assert_eq!(body_of(&request, Leg::Decode { parameters, tokens: Some(&"[5, 6]".into()) }), decode);
    let discard = body_of(&request, Leg::Discard { parameters, tokens: None });
    assert_eq!((&discard["max_tokens"], &discard["kv_transfer_params"]), (&json!(1), &json!({"remote_port": 1})));
    assert_eq!(bytes(&request, Leg::Aggregated), request.body);
}

#[test]
fn a_long_prompt_is_shared_with_each_leg_without_a_copy() {
    let long = "word ".repeat(2_000);
    let body = json!({"a": 1, "prompt": long, "suffix": long, "z": 2});
    let request = parse(Route::Completions, &body);
    for leg in [Leg::Prefill, Leg::Decode { parameters: "{}", tokens: None }] {
        let pieces = request.body(leg, Additions::default());
        let mut slices = [std::io::IoSlice::new(&[]); 3];
        assert_eq!(bytes::Buf::chunks_vectored(&pieces, &mut slices), 3);
        assert_eq!(slices[1].as_ptr_range(), request.value("prompt").unwrap().as_ptr_range());
        let sent: Value = serde_json::from_slice(&pieces.joined()).unwrap();
        assert!(["a", "prompt", "suffix", "z"].iter().all(|field| sent[field] == body[field]), "{leg:?}");
    }

    // The longest field may be one that is left out, or the last that is kept.
    let request = parse(Route::Completions, &json!({"prompt": "p", "rid": long}));
    assert_eq!(body_of(&request, Leg::Aggregated), json!({"prompt": "p"}));
    let request = parse(Route::Completions, &json!({"prompt": long, "rid": "r"}));
    assert_eq!(body_of(&request, Leg::Aggregated), json!({"prompt": long}));
}

#[test]
fn reserved_fields_are_removed_however_they_are_spelled() {
    let body = r#"{"prompt":"a","kv_transfer_params":{"x":1},"\u006bv_transfer_params":{"y":1},"request_id":"r"}"#;
    let request = Request::parse(Route::Completions, body.into()).unwrap();
    assert_eq!(bytes(&request, Leg::Aggregated), r#"{"prompt":"a"}"#);
    let decode =
        String::from_utf8(bytes(&request, Leg::Decode { parameters: r#"{"z":1}"#, tokens: None }).to_vec()).unwrap();
    assert_eq!(decode, r#"{"prompt":"a","kv_transfer_params":{"z":1}}"#);
    let nested = r#"{"prompt":"a","vllm_xargs":{"kv_transfer_params":"{}","mine":1}}"#;
    let nested = Request::parse(Route::Completions, nested.into()).unwrap();
    assert_eq!(bytes(&nested, Leg::Aggregated), r#"{"prompt":"a","vllm_xargs":{"mine":1}}"#);
    let only = Request::parse(Route::Completions, r#"{"prompt":"a"}"#.into()).unwrap();
    assert_eq!(only.rewrite(|_| false, Additions::default()).finish().joined(), "{}");
}

#[test]
fn a_request_that_needs_more_than_one_kv_cache_is_unsplittable() {
    let unsplittable = |body: Value| parse(Route::Completions, &body).demand.unsplittable;
    assert_eq!(unsplittable(json!({"prompt": "a", "n": 1})), None);
    assert_eq!(unsplittable(json!({"prompt": ["a"]})), None);
    assert_eq!(unsplittable(json!({"prompt": [1, 2, 3]})), None);
    assert_eq!(unsplittable(json!({"prompt": ["a", "b"]})), Some(Unsplittable::PromptList));
    assert_eq!(unsplittable(json!({"prompt": [[1], [2]]})), Some(Unsplittable::PromptList));
    assert_eq!(unsplittable(json!({"prompt": "a", "n": 2})), Some(Unsplittable::SeveralChoices));
    assert_eq!(unsplittable(json!({"prompt": "a", "beam_width": 2})), Some(Unsplittable::BeamSearch));
    assert_eq!(unsplittable(json!({"prompt_embeds": "AAAA"})), Some(Unsplittable::Embeddings));
    assert_eq!(unsplittable(json!({"prompt": "a", "prompt_embeds": "AAAA"})), Some(Unsplittable::Embeddings));
    assert_eq!(unsplittable(json!({"prompt": "a", "n": "1", "best_of": null, "use_beam_search": "False"})), None);
    for several in [json!("2"), json!(" 2 "), json!(2.0), json!("2e0"), json!([2])] {
        assert_eq!(unsplittable(json!({"prompt": "a", "n": several})), Some(Unsplittable::SeveralChoices), "{several}");
    }
    assert_eq!(parse(Route::Completions, &json!({"prompt": vec![7; 300]})).demand.tokens, 300);
    assert_eq!(parse(Route::Completions, &json!({"prompt": "a".repeat(398)})).demand.tokens, 100);
}

#[test]
fn a_long_body_is_parsed_and_rejected_like_a_short_one() {
    let words = "say \"é\"\n".repeat(1_000);
    let request = parse(Route::Completions, &json!({"prompt": [words, words], "model": "m".repeat(100), "n": 1}));
    assert_eq!(
        (request.demand.unsplittable, request.demand.model.unwrap().len()),
        (Some(Unsplittable::PromptList), 100)
    );
    assert_eq!(parse(Route::Completions, &json!({"prompt": vec![100; 3_000]})).demand.tokens, 3_000);
    let refused = |end: &[u8]| {
        let body = [br#"{"prompt":""#, &[b'a'; 2_000][..], end].concat();
        Request::parse(Route::Completions, body.into()).unwrap_err().to_string()
    };
    assert!(refused(b"\n\"}").contains("control character"));
    assert!(refused(b"\" 1}").ends_with("at line 1 column 2014"));
    assert!(refused(b"\xe9\"}").contains("it is not UTF-8"));
}

#[test]
fn an_inline_image_does_not_count_by_its_size() {
    let picture = format!("data:image/png;base64,{}", "A".repeat(4_000_000));
    let content =
        json!([{"type": "image_url", "image_url": {"url": picture}}, {"type": "text", "text": "a".repeat(400)}]);
    let tokens = parse(Route::Chat, &json!({"messages": [{"role": "user", "content": content}]})).demand.tokens;
    assert!((1_100..1_150).contains(&tokens), "{tokens}");
}

#[test]
fn data_fields_count_as_media_but_the_word_data_does_not() {
    let long = "A".repeat(1_000_000);
    let tokens = |content: Value| {
        parse(Route::Messages, &json!({"messages": [{"role": "user", "content": content}]})).demand.tokens
    };
    let picture = json!([{"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": long}}]);
    assert!((1_000..1_100).contains(&tokens(picture)));
    let pretty = format!("{{\"messages\": [{{\"content\": [{{\"input_audio\": {{\"data\" : \n \"{long}\"}}}}]}}]}}");
    assert!((1_000..1_100).contains(&Request::parse(Route::Chat, pretty.into()).unwrap().demand.tokens));
    let words = tokens(json!("the \"data\" in the \"database\", \"data: x".repeat(100)));
    assert!(words > 800, "{words}");
}

#[test]
fn template_fields_count_as_part_of_the_prompt() {
    let request = |tools: &str, system: &str, user: &str| {
        let messages = json!([{"role": "user", "content": user.repeat(4_000)}]);
        let body =
            json!({"tools": [{"name": tools.repeat(4_000)}], "system": system.repeat(4_000), "messages": messages});
        parse(Route::Messages, &body).demand
    };
    let first = request("t", "s", "u");
    let shared =
        |other: RequestProfile| first.blocks.iter().zip(&*other.blocks).take_while(|(one, other)| one == other).count();
    assert_eq!((first.tokens, first.blocks.len()), (3_007, 46));
    assert_eq!([request("t", "s", "x"), request("t", "x", "u"), request("x", "s", "u")].map(shared), [31, 15, 0]);
}

#[test]
fn requests_that_an_engine_caches_separately_share_no_block() {
    let first_block =
        |field: &str| parse(Route::Completions, &json!({"prompt": "a".repeat(300), field: "x"})).demand.blocks[0];
    assert_eq!(first_block("user"), first_block("seed"));
    for field in CACHE_FIELDS.into_iter().chain(["model"]) {
        assert_ne!(first_block(field), first_block("user"), "{field}");
    }
}

#[test]
fn each_route_has_its_limit_on_output_tokens() {
    for (route, body, limit) in [
        (Route::Chat, json!({"messages": [], "max_tokens": 5, "max_completion_tokens": 9}), Some(9)),
        (Route::Chat, json!({"messages": [], "max_tokens": -1}), None),
        (Route::Responses, json!({"input": "a", "max_output_tokens": 9}), Some(9)),
        (Route::Generate, json!({"text": "a", "sampling_params": {"max_new_tokens": 9}}), Some(9)),
    ] {
        assert_eq!(parse(route, &body).demand.max_output_tokens, limit, "{body}");
    }
}

#[test]
fn only_tools_that_the_engine_runs_are_unsplittable() {
    let tools = |kind: &str| json!({"input": "a", "tools": [{"type": "function"}, {"type": kind}]});
    let is_split = |kind| parse(Route::Responses, &tools(kind)).demand.unsplittable.is_none();
    assert_eq!(["code_interpreter", "web_search_preview", "mcp"].map(is_split), [false; 3]);
    assert_eq!(["function", "custom", "namespace", "local_shell"].map(is_split), [true; 4]);
}

#[test]
fn features_are_found_however_their_values_are_written() {
    use seam_engines::Feature::*;
    for (route, options, expected) in [
        (Route::Completions, json!({"echo": true, "logprobs": 0}), Some(PromptLogprobs)),
        (Route::Completions, json!({"echo": "yes", "logprobs": "1"}), Some(PromptLogprobs)),
        (Route::Completions, json!({"prompt_logprobs": 0}), Some(PromptLogprobs)),
        (Route::Chat, json!({"echo": 1}), Some(PromptLogprobs)),
        (Route::Completions, json!({"echo": true, "logprobs": null, "prompt_logprobs": null}), None),
        (Route::Completions, json!({"echo": "False", "logprobs": 128, "best_of": 1}), None),
        (Route::Completions, json!({"logprobs": "200"}), Some(ManyLogprobs)),
        (Route::Chat, json!({"logprobs": true, "top_logprobs": 129.0}), Some(ManyLogprobs)),
        (Route::Generate, json!({"top_logprobs_num": [129]}), Some(ManyLogprobs)),
        (Route::Generate, json!({"return_logprob": true, "logprob_start_len": 0}), Some(PromptLogprobs)),
        (Route::Generate, json!({"return_logprob": true, "logprob_start_len": -1}), Some(NativeRoute)),
        (Route::Chat, json!({"return_hidden_states": true}), Some(PromptOutputs)),
        (Route::Completions, json!({"use_beam_search": "Yes"}), Some(BeamSearch)),
        (Route::Chat, json!({"tool_choice": "required"}), Some(RequiredTool)),
        (Route::Chat, json!({"tool_choice": {"type": "function", "function": {"name": "tool"}}}), None),
        (Route::Messages, json!({"tool_choice": {"type": "any"}}), Some(RequiredTool)),
        (Route::Messages, json!({"tool_choice": {"name": "now", "type": "tool"}}), Some(NamedTool)),
        (Route::Messages, json!({"thinking": {"type": "enabled", "budget_tokens": 1024}}), Some(ThinkingBudget)),
    ] {
        let mut body = options.clone();
        body[route.prompt_fields()[0]] = "a".into();
        assert_eq!(parse(route, &body).demand.features.first(), expected, "{options}");
    }
}

#[test]
fn token_ids_are_forwarded_only_for_text() {
    let forwards = |part: Value, more: Option<&str>| {
        let mut body = json!({"messages": [{"role": "user", "content": [{"type": "text", "text": "a"}, part]}]});
        more.into_iter().for_each(|name| body[name] = true.into());
        let decode =
            body_of(&parse(Route::Chat, &body), Leg::Decode { parameters: r#"{"z":1}"#, tokens: Some(&"[7]".into()) });
        decode["kv_transfer_params"].get("prompt_token_ids").is_some()
    };
    assert!(forwards(json!({"type": "text", "text": "image_url"}), None));
    assert!(!forwards(json!("b"), Some("return_prompt_text")));
    for medium in [
        json!({"type": "image_url", "image_url": {"url": "data:,"}}),
        json!({"image_url": null, "uuid": "cached"}),
        json!({"audio_embeds": "AAAA"}),
        json!({"type": "hologram", "data": "AAAA"}),
    ] {
        assert!(!forwards(medium.clone(), None), "{medium}");
    }
}

#[test]
fn no_token_ends_a_prefill_leg_early() {
    let request =
        parse(Route::Completions, &json!({"prompt": "a", "stop": ["x"], "stop_token_ids": [1], "ignore_eos": false}));
    let body = request.body(Leg::PrefillToCache, Additions { ignores_stops: true, ..Additions::default() }).joined();
    assert_eq!(body, r#"{"prompt":"a","stream":false,"max_tokens":1,"ignore_eos":true}"#);
}

#[test]
fn a_repeated_request_keeps_its_fingerprint_and_a_changed_one_does_not() {
    let of = |body: String| Request::parse(Route::Completions, body.into()).unwrap().demand.fingerprint;
    let text = "a".repeat(300);
    let first = of(format!(r#"{{"prompt":"{text}","top_k":1}}"#));
    assert_eq!(first, of(format!(r#"{{"top_k": 1, "user": "u", "stream": true, "prompt": "{text}"}}"#)));
    for (prompt, top_k) in [(format!("{text}b"), 1), (format!("b{}", &text[1..]), 1), (text.clone(), 2)] {
        assert_ne!(first, of(format!(r#"{{"prompt":"{prompt}","top_k":{top_k}}}"#)));
    }
}

#[test]
fn each_route_has_its_own_limit_field_and_restrictions() {
    let responses = parse(Route::Responses, &json!({"input": "a", "max_output_tokens": 9, "model": "m"}));
    assert_eq!(body_of(&responses, Leg::Prefill)["max_output_tokens"], 1);
    assert_eq!(body_of(&responses, Leg::Prefill)["return_token_ids"], Value::Null);
    let messages = parse(Route::Messages, &json!({"messages": [], "max_tokens": 9, "system": "s"}));
    assert_eq!(body_of(&messages, Leg::Prefill)["max_tokens"], 1);
    let continued = parse(Route::Responses, &json!({"input": "a", "previous_response_id": "r"})).demand;
    assert_eq!(continued.unsplittable, Some(Unsplittable::PreviousResponse));
    let background = json!({"input": "a", "background": true}).to_string();
    let background = Request::parse(Route::Responses, background.into()).unwrap();
    assert_eq!(background.demand.unsplittable, Some(Unsplittable::Background));
    let embeddings = parse(Route::Auxiliary("/v1/embeddings"), &json!({"input": "a", "model": "m"}));
    assert!(embeddings.demand.unsplittable.is_some() && embeddings.demand.model.as_deref() == Some("m"));
}

#[test]
fn an_invalid_body_is_rejected_with_the_reason() {
    let error = |body: &'static str| Request::parse(Route::Chat, body.into()).unwrap_err().to_string();
    assert!(error("").starts_with("the body is not a JSON object: EOF"), "{}", error(""));
    assert!(error("[1]").contains("expected an object"), "{}", error("[1]"));
    assert_eq!(error(r#"{"model": "m"}"#), "the field `messages` is missing");
    assert_eq!(error(r#"{"messages": [], "model": 7}"#), "model: found 7, allowed a model name of at most 1024 bytes");
}

#[test]
fn each_choice_of_each_prompt_is_a_part_with_its_own_seed() {
    let parts = parse(Route::Completions, &json!({"prompt": ["a", "b"], "n": "2", "seed": 7, "x": 1})).parts().unwrap();
    let bodies: Vec<Value> =
        (0..parts.count()).map(|index| body_of(&parts.part(index).unwrap(), Leg::Aggregated)).collect();
    let body = |(prompt, seed)| json!({"prompt": prompt, "n": 1, "seed": seed, "x": 1});
    assert_eq!(bodies, [("a", 7), ("a", 8), ("b", 7), ("b", 8)].map(body));
    let tokens = parse(Route::Completions, &json!({"prompt": [1, 2, 3], "n": 2.0, "seed": -1})).parts().unwrap();
    assert_eq!(body_of(&tokens.part(1).unwrap(), Leg::Aggregated), json!({"prompt": [1, 2, 3], "n": 1, "seed": -1}));
    for body in [
        json!({"prompt": "a"}),
        json!({"prompt": "a", "n": 2, "beam_width": 2}),
        json!({"prompt": "a", "n": 2.5}),
        json!({"prompt": "a", "n": 5_000}),
        json!({"prompt": ["a", "b"], "n": 0}),
        json!({"prompt": ["a", ["b", "c"]]}),
        json!({"prompt": ["a", [1, 2]]}),
    ] {
        assert!(parse(Route::Completions, &body).parts().is_none(), "{body}");
    }
}

#[test]
fn each_prompt_of_a_native_batch_gets_its_own_options() {
    let params = json!([{"n": 2, "top_k": 1}, {"n": 2, "top_k": 2}]);
    let body =
        json!({"text": ["a", "b"], "sampling_params": params, "lora_path": ["x", null], "token_ids_logprob": [5, 6]});
    let parts = parse(Route::Generate, &body).parts().unwrap();
    let bodies = Vec::from_iter((0..parts.count()).map(|index| body_of(&parts.part(index).unwrap(), Leg::Aggregated)));
    let expected = [("a", 1, Some("x")), ("a", 1, Some("x")), ("b", 2, None), ("b", 2, None)].map(|(text, top_k, lora)| {
        json!({"text": text, "sampling_params": {"top_k": top_k}, "lora_path": lora, "token_ids_logprob": [5, 6]})
    });
    assert_eq!(bodies, expected);
    for body in [
        json!({"text": ["a", "b"], "sampling_params": [{}]}),
        json!({"text": ["a", "b"], "sampling_params": [{"n": 1}, {"n": 2}]}),
        json!({"text": ["a", "b"], "image_data": ["x", "y"]}),
    ] {
        assert!(parse(Route::Generate, &body).parts().is_none(), "{body}");
    }
}

#[test]
fn a_message_with_very_many_fields_keeps_all_its_text() {
    let body = format!(r#"{{"messages":[{{{}"role":"user"}}]}}"#, r#""b":"12","a":"34","#.repeat(5_000));
    assert!(Request::parse(Route::Chat, body.into()).unwrap().demand.tokens >= 5_000);
}

#[test]
fn options_with_too_many_members_are_refused() {
    let body = format!(r#"{{"text":"a","sampling_params":{{{}"n":2}}}}"#, r#""b":1,"#.repeat(1_000));
    let error = Request::parse(Route::Generate, body.into()).unwrap_err();
    assert_eq!(error.to_string(), "sampling_params: found 1001 members, allowed at most 1000");
}

#[test]
fn additions_replace_the_clients_priority_and_rank() {
    let request = parse(Route::Completions, &json!({"prompt": "a", "priority": -9, "routed_dp_rank": 7}));
    assert_eq!(body_of(&request, Leg::Aggregated), json!({"prompt": "a", "priority": -9}));
    let additions = Additions { priority: Some(30), rank: Some(("routed_dp_rank", 1)), ..Additions::default() };
    let body = request.body(Leg::Aggregated, additions).joined();
    assert_eq!(body, r#"{"prompt":"a","priority":30,"routed_dp_rank":1}"#);
}

#[test]
fn the_legs_of_generate_get_the_connectors_fields_in_place_of_the_clients() {
    let body = json!({"text": "a", "stream": true, "sampling_params": {"max_new_tokens": 9, "top_k": 2}});
    let mut forged = body.clone();
    (forged["bootstrap_room"], forged["rid"]) = (json!(1), json!("r"));
    let request = parse(Route::Generate, &forged);
    assert_eq!(body_of(&request, Leg::Aggregated), body);
    let room = || r#""bootstrap_room":7"#.to_owned();
    let mut whole = body;
    whole["bootstrap_room"] = json!(7);
    assert_eq!(body_of(&request, Leg::Concurrent(&LegFields::Unlimited(room()))), whole);
    let one_token = json!({"text": "a", "stream": false, "sampling_params": {"max_new_tokens": 1, "top_k": 2},
        "bootstrap_room": 7});
    assert_eq!(body_of(&request, Leg::Concurrent(&LegFields::OneToken(room()))), one_token);
}

#[test]
fn the_prefill_leg_of_generate_tokens_is_limited_inside_sampling_params() {
    let options = json!({"max_tokens": 9, "min_tokens": 3, "top_k": 2});
    let mut body = json!({"token_ids": [5, 6], "stream": true, "sampling_params": options});
    let request = parse(Route::GenerateTokens, &body);
    let prefill = json!({"token_ids": [5, 6], "stream": false, "sampling_params": {"max_tokens": 1, "top_k": 2},
        "kv_transfer_params": {"do_remote_decode": true}});
    assert_eq!(body_of(&request, Leg::Prefill), prefill);
    body["kv_transfer_params"] = json!({"remote_port": 1});
    assert_eq!(body_of(&request, Leg::Decode { parameters: r#"{"remote_port":1}"#, tokens: None }), body);

    for body in [json!({"token_ids": [5]}), json!({"token_ids": [5], "sampling_params": {"max_tokens": 9}})] {
        let prefill = body_of(&parse(Route::GenerateTokens, &body), Leg::Prefill);
        assert_eq!(prefill["sampling_params"], json!({"max_tokens": 1}), "{body}");
    }
}

#[test]
fn native_routes_have_their_own_prompt_fields_and_options() {
    for (body, tokens, unsplittable) in [
        (json!({"text": "a".repeat(398)}), 100, None),
        (json!({"text": null, "input_ids": vec![7; 300]}), 300, None),
        (json!({"text": "a", "sampling_params": {"n": 1}}), 1, None),
        (json!({"text": "a", "sampling_params": {"n": 2}}), 1, Some(Unsplittable::SeveralChoices)),
        (json!({"text": "a", "sampling_params": [{}]}), 1, Some(Unsplittable::PromptList)),
        (json!({"text": ["a", "b"]}), 1, Some(Unsplittable::PromptList)),
        (json!({"input_embeds": [[0.5]]}), 0, Some(Unsplittable::Embeddings)),
    ] {
        let demand = parse(Route::Generate, &body).demand;
        assert_eq!((demand.tokens, demand.unsplittable), (tokens, unsplittable), "{body}");
    }
    assert_eq!(parse(Route::GenerateTokens, &json!({"token_ids": vec![7; 300]})).demand.tokens, 300);
    for (route, field) in [(Route::Generate, "text"), (Route::GenerateTokens, "token_ids")] {
        assert_eq!(Request::parse(route, r#"{"prompt": "a"}"#.into()).unwrap_err(), BadBody::Missing(field));
    }
}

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
