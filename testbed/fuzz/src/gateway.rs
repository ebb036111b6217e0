//! Fuzzes client requests to a gateway, and engines' status pages and streams.

use std::collections::BTreeMap;

use seam_engines::adapter::{Responses, Settings};
use seam_engines::connector::LegFields;
use seam_engines::{Connector, EngineKind, parse_models};
use seam_router::{Additions, Cut, Input, Leg, Request, ResponseMerger, Route, Router, Search, Span, Transcript};
use seam_types::core::{Core, Mono, Now};
use serde_json::value::RawValue;

const SPLIT_ROUTES: [Route; 4] = [Route::Chat, Route::Completions, Route::Responses, Route::Messages];
const ROOM: &str = r#""bootstrap_room":7"#;

/// An accepted body yields legs that are valid JSON, and never lets a client refer to another client's KV.
pub fn run(data: &[u8]) {
    let Some((&choice, rest)) = data.split_first() else { return };
    match choice {
        0 | 6 => read_status(rest),
        1 => _ = parse_models(rest, 0),
        7 => {
            joined(rest, false);
            joined(rest, true);
        }
        8 => hear_peer(rest),
        9 => {
            for route in [Route::Generate, Route::GenerateTokens] {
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
        10 => resumed(Route::Chat, rest),
        11 => resumed(Route::Completions, rest),
        choice => split(SPLIT_ROUTES[usize::from(choice) % SPLIT_ROUTES.len()], rest),
    }
}

/// Gives every adapter the same page on all its routes.
fn read_status(page: &[u8]) {
    for kind in EngineKind::ALL {
        let adapter = kind.adapter();
        let mut responses = Responses::default();
        for route in [adapter.detect_routes, adapter.settings_routes, adapter.load_routes].concat() {
            responses.by_route.push((route, Ok(page.to_vec().into())));
        }
        let mut settings = Settings::default();
        _ = (adapter.detect)(&responses);
        _ = (adapter.read_settings)(&responses, &mut settings);
        _ = (adapter.read_load)(&responses, &mut settings);
    }
    if let Some(directory) = Connector::Mooncake.protocol().rank_directory {
        _ = (directory.parse)(page);
    }
    _ = Span::begin(Some(&String::from_utf8_lossy(page)), (1, 1));
}

fn hear_peer(message: &[u8]) {
    let mut router = Router::new(1);
    let now = Now { mono: Mono(0), wall_ms: 0 };
    let name = "p".parse().expect("a name");
    let update = serde_json::from_slice(message).unwrap_or_default();
    let prefixes = serde_json::from_slice(message).unwrap_or_default();
    router.step(now, Input::Peer("g".parse().expect("a name"), update), &mut Vec::new());
    router.step(now, Input::PeerPrefixes(name, 0, prefixes), &mut Vec::new());
}

/// The top-level fields of a leg's body. The nesting below them may exceed the depth limit of a JSON value.
fn fields_of(request: &Request, leg: Leg<'_>) -> BTreeMap<String, Box<RawValue>> {
    serde_json::from_slice(&request.body(leg, Additions::default()).joined()).expect("a leg is a JSON object")
}

fn split(route: Route, body: &[u8]) {
    const TRANSFER: &str = "kv_transfer_params";
    let Ok(request) = Request::parse(route, body.to_vec().into()) else { return };
    assert!(!fields_of(&request, Leg::Aggregated).contains_key(TRANSFER));
    let room = LegFields::Unlimited(ROOM.to_owned());
    assert_eq!(fields_of(&request, Leg::Concurrent(&room))["bootstrap_room"].get(), "7");
    _ = request.reject_if_longer_than(1);
    if let Some(parts) = request.parts()
        && let Ok(part) = parts.part(parts.count() - 1)
    {
        assert!(!fields_of(&part, Leg::Aggregated).contains_key(TRANSFER));
    }
    let parameters = "{\"x\":1}";
    assert!(fields_of(&request, Leg::Prefill).contains_key(TRANSFER));
    assert!(fields_of(&request, Leg::Discard { parameters, tokens: Some(&"[1]".into()) }).contains_key(TRANSFER));
    assert_eq!(fields_of(&request, Leg::Decode { parameters, tokens: None })[TRANSFER].get(), parameters);
}

/// Merging accepted complete responses yields valid JSON.
fn joined(answer: &[u8], is_stream: bool) {
    let mut join = ResponseMerger::new(2, is_stream);
    if (0..2).all(|index| answer.chunks(7).all(|bytes| join.more(index, bytes).is_ok()) && join.end(index).is_ok()) {
        let all = join.finish().concat();
        assert!(is_stream || serde_json::from_str::<&RawValue>(&all).is_ok());
    }
}

/// A stream that moves any number of times yields continuations that are valid JSON. `data` has parts that end with a
/// zero byte: the client's body, and then for each engine its stream and the text of its last tokens.
fn resumed(route: Route, data: &[u8]) {
    let mut parts = data.split(|byte| *byte == 0);
    let Ok(request) = Request::parse(route, parts.next().unwrap_or_default().to_vec().into()) else { return };
    let Ok(plan) = request.resume_plan() else { return };
    let mut transcript = plan.transcript(Some(EngineKind::Vllm)).expect("vLLM streams token ids on this route");
    transcript = transcript.with(seam_router::Extras::default(), data.len().is_multiple_of(2));
    while let Some(stream) = parts.next() {
        relay(&mut transcript, stream);
        _ = (transcript.end(), transcript.closing_events(), seam_router::glance(stream));
        let text = String::from_utf8_lossy(parts.next().unwrap_or_default());
        let Some(cut) = find_cut(&transcript, &text) else { return };
        assert!(cut.tokens <= transcript.output_tokens());
        transcript = transcript.continuation(&cut).0;
        let Ok(continuation) = plan.continuation(&transcript.ids(), cut.tokens) else { return };
        for leg in [Leg::Prefill, Leg::PrefillToCache, Leg::Aggregated] {
            let body = continuation.body(leg, Additions::default()).joined();
            serde_json::from_slice::<BTreeMap<String, Box<RawValue>>>(&body).expect("a leg is a JSON object");
        }
    }
}

/// What the client gets does not depend on the frames in which the stream arrives, apart from last blank lines.
fn relay(transcript: &mut Transcript, stream: &[u8]) {
    let (mut in_frames, mut out, mut out_in_frames) = (transcript.clone(), Vec::new(), Vec::new());
    let result = transcript.relay(stream, &mut out);
    assert_eq!(stream.chunks(7).try_for_each(|frame| in_frames.relay(frame, &mut out_in_frames)), result);
    assert_eq!((out.trim_ascii_end(), transcript.ids()), (out_in_frames.trim_ascii_end(), in_frames.ids()));
}

/// Runs the search for a cut with a tokenizer whose tokens are one character each. A leading `!` asks for an overlap.
fn find_cut(transcript: &Transcript, text: &str) -> Option<Cut> {
    let Some(search) = transcript.search(text.starts_with('!')).ok()? else { return Some(Cut::default()) };
    let Search::Tokens(mut search) = search else { unreachable!("vLLM streams token ids") };
    let mut text = text.to_owned();
    loop {
        if let Some(cut) = search.advance(&text) {
            return cut.ok();
        }
        text.pop();
    }
}

/// Bodies of each route, and pages and streams as vLLM writes them.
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
    let chat = [
        r#"{"messages":[],"stop":["bc"],"stream_options":{"include_usage":true}}"#,
        r#"data: {"id":"a","created":1,"choices":[{"delta":{"role":"assistant"}}],"prompt_token_ids":[1]}

data: {"id":"a","choices":[{"delta":{"reasoning":"ab"},"token_ids":[2,3,4]}]}

"#,
        "!pabb",
        r#"data: {"id":"b","created":2,"choices":[{"delta":{"role":"assistant"}}],"prompt_token_ids":[1,2]}

data: {"id":"b","choices":[{"delta":{"reasoning":"bb","reasoning_content":"bb"},"token_ids":[3,4]}]}

data: {"choices":[{"delta":{"content":"x","tool_calls":[]},"finish_reason":"stop","token_ids":[5]}]}

data: {"choices":[],"usage":{"prompt_tokens":2,"completion_tokens":3}}

data: [DONE]

"#,
    ];
    let completion = [
        r#"{"prompt":"p","stop":"xy","max_tokens":9,"min_tokens":5}"#,
        "data: {\"choices\":[{\"text\":\"a\",\"prompt_token_ids\":[1],\"token_ids\":[2,3]}]}\r\n\r\n: ping\r\n\r\n",
        "pab",
        "data: {\"choices\":[{\"text\":\"c\",\"prompt_token_ids\":[1,2,3],\"token_ids\":[4,5]}]}\n\n",
        "pabcd",
        "data: {\"error\":{\"code\":500}}\n\n",
    ];
    seeds.extend(crate::chosen(10, &[chat.join("\0").as_bytes()]));
    seeds.extend(crate::chosen(11, &[completion.join("\0").as_bytes()]));
    seeds
}
