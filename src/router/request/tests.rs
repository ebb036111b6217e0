mod resuming;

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
