//! Fuzzes client requests to a gateway, and engines' status pages.
#![allow(deprecated, reason = "the released functions are the public way to the parsers")]

use std::collections::BTreeMap;

use seam::engine::{sglang, vllm};
use seam::gateway::{Ask, Fleet, Join, Route, Span};
use seam::unstable::routing::{self, Additions, Leg, Request};
use serde_json::value::RawValue;

/// An accepted body yields legs that are valid JSON, and never lets a client refer to another client's KV.
pub fn run(data: &[u8]) {
    let Some((&choice, rest)) = data.split_first() else { return };
    match choice {
        0 => _ = vllm::figures(&String::from_utf8_lossy(rest)),
        1 => _ = vllm::models(rest, 0),
        6 => {
            let text = String::from_utf8_lossy(rest);
            _ = (vllm::facts(&text), vllm::version(rest), vllm::ranks(rest), Span::begin(Some(&text), (1, 1)));
            _ = (sglang::settings(rest), sglang::figures(rest, &text));
        }
        7 => [false, true].into_iter().for_each(|is_stream| joined(rest, is_stream)),
        8 => {
            let (mut fleet, node) = (Fleet::default(), "p".parse().expect("a name"));
            fleet.member(&node, &[]);
            fleet.hear(&node, &serde_json::from_slice(rest).unwrap_or_default());
            fleet.inherit(&node, &serde_json::from_slice::<Vec<_>>(rest).unwrap_or_default());
        }
        9 => {
            for route in [routing::Route::Generate, routing::Route::GenerateTokens] {
                let Ok(request) = Request::parse(route, rest.to_vec().into()) else { continue };
                for leg in [Leg::Prefill, Leg::Aggregated] {
                    let body = request.body(
                        leg,
                        Additions { rank: Some(("routed_dp_rank", 1)), ignores_stops: true, ..Additions::default() },
                    );
                    let fields: BTreeMap<String, Box<RawValue>> =
                        serde_json::from_slice(&body.joined()).expect("a leg is a JSON object");
                    assert_eq!(fields["routed_dp_rank"].get(), "1");
                }
            }
        }
        choice => {
            let route = Route::SPLIT[usize::from(choice) % Route::SPLIT.len()];
            let Ok(ask) = Ask::read(route, rest.to_vec().into()) else { return };
            // Parse only the top-level fields: the nesting below may exceed the depth limit of a JSON value.
            let object = |leg: &[u8]| {
                serde_json::from_slice::<BTreeMap<String, Box<RawValue>>>(leg).expect("a leg is a JSON object")
            };
            assert!(!object(&ask.alone()).contains_key("kv_transfer_params"));
            assert_eq!(object(&ask.room_leg("h", 1, 7))["bootstrap_room"].get(), "7");
            _ = ask.too_long(1);
            if let Some(Ok(part)) = ask.parts().map(|parts| parts.part(parts.count() - 1)) {
                assert!(part.whole.is_none() && !object(&part.alone()).contains_key("kv_transfer_params"));
            }
            for leg in [ask.prefill_leg(), ask.decode_leg("{\"x\":1}", None), ask.last_leg("{\"x\":1}", Some("[1]"))] {
                assert!(object(&leg).contains_key("kv_transfer_params"));
            }
            assert_eq!(object(&ask.decode_leg("{\"x\":1}", None))["kv_transfer_params"].get(), "{\"x\":1}");
        }
    }
}

/// Merging accepted complete responses yields valid JSON.
fn joined(answer: &[u8], is_stream: bool) {
    let mut join = Join::new(2, is_stream);
    if (0..2).all(|index| answer.chunks(7).all(|bytes| join.more(index, bytes).is_ok()) && join.end(index).is_ok()) {
        let all = join.finish();
        assert!(is_stream || serde_json::from_str::<&RawValue>(&all).is_ok());
    }
}

/// Bodies of each route, and pages as vLLM writes them.
pub fn seeds() -> Vec<Vec<u8>> {
    let figures: &[u8] = b"vllm:num_requests_running{engine=\"0\"} 2.0\nvllm:kv_cache_usage_perc{engine=\"0\"} 0.5\n";
    let bodies: [&[u8]; 3] = [
        b"{\"model\":\"m\",\"prompt\":\"a\",\"kv_transfer_params\":{\"y\":2},\"n\":1}",
        b"{\"messages\":[{\"role\":\"user\",\"content\":\"a\"}],\"max_tokens\":3,\"stream\":true,\"vllm_xargs\":{\"z\":1}}",
        b"{\"input\":\"a\",\"max_output_tokens\":3}",
    ];
    let mut seeds = crate::chosen(0, &[figures]);
    seeds.extend(crate::chosen(1, &[b"{\"object\":\"list\",\"data\":[{\"id\":\"m\",\"max_model_len\":9}]}"]));
    seeds.extend((2..6).flat_map(|route| crate::chosen(route, &bodies)));
    let parts = br#"{"tools":[{"a":1.5}],"messages":[{"content":[{"image_url":{"url":"http://h"}},
        {"source":{"type":"text","data":"\u00e9"}},{"input":{"b":[null]}}],"role":"user"}]}"#;
    seeds.extend((2..6).flat_map(|route| crate::chosen(route, &[parts])));
    seeds.extend(crate::chosen(5, &[br#"{"prompt":["a",[1]],"n":2,"seed":3}"#]));
    seeds.extend(crate::chosen(6, &[br#"{"disaggregation_mode":"decode","loads":[{"num_running_reqs":1}]}"#]));
    seeds.extend(crate::chosen(
        7,
        &[br#"{"choices":[{}],"usage":{"a":1}}"#, b"data: {\"usage\":{}}\n\ndata: [DONE]\n\n"],
    ));
    seeds.extend(crate::chosen(8, &[br#"{"sent":[["p",[1,2]]],"work":{"p":{"tokens":3}}}"#, b"[[1,64]]"]));
    seeds.extend(crate::chosen(9, &[br#"{"text":"a","token_ids":[1],"sampling_params":{"max_tokens":3}}"#]));
    seeds
}
