//! The mock engine's data-parallel ranks, prefix cache, further routes, and concurrent KV transfers.

use std::time::Duration;

use serde_json::{Value, json};

use crate::engines::{Connector, Engine, Kind, Options, Role, expected_text, expected_texts, options};
use crate::mesh::{CHAT, PLAIN, chat, plain, with};
use crate::support::common::until;
use crate::support::http::{Reply, get, json_request, open, post};

const RESPONSES: &str = "/v1/responses";
const TOKENS: &str = "/inference/v1/generate";

fn start(kind: Kind, role: Role, ranks: usize) -> Engine {
    Engine::start(Options { kind, role, ranks, prefix_cache: true, ..options() }).unwrap()
}

async fn send(engine: &Engine, path: &str, body: &Value) -> Reply {
    post(&engine.url(), path, body).await.unwrap()
}

async fn send_to_rank(engine: &Engine, rank: &str, path: &str, body: &Value) -> Reply {
    let mut request = json_request(path, body);
    request.headers_mut().insert("x-data-parallel-rank", rank.parse().unwrap());
    open(&engine.url(), request).await.unwrap().read_to_end().await.unwrap()
}

async fn read(engine: &Engine, path: &str) -> Reply {
    get(&engine.url(), path).await.unwrap()
}

fn last_rank(engine: &Engine) -> Option<usize> {
    engine.newest().pop().unwrap().rank
}

fn in_room(body: Value, prefill: &Engine, room: u64) -> Value {
    let port = prefill.address().port();
    with(body, &json!({"bootstrap_host": "127.0.0.1", "bootstrap_port": port, "bootstrap_room": room}))
}

#[tokio::test]
async fn the_rank_header_is_a_local_index_and_each_rank_has_its_own_cache() {
    let engine = Engine::start(Options { ranks: 2, first_rank: 4, prefix_cache: true, ..options() }).unwrap();
    let body = json!({"prompt": "x".repeat(400), "max_tokens": 2});
    for (rank, cached) in [("1", 0), ("1", 96), ("0", 0)] {
        let usage = &send_to_rank(&engine, rank, PLAIN, &body).await.json()["usage"];
        assert_eq!(usage["prompt_tokens_details"]["cached_tokens"], cached);
    }
    let counters = engine.counters();
    let counts: Vec<_> = counters.iter().map(|rank| (rank.requests, rank.prompt_tokens, rank.cached_tokens)).collect();
    assert_eq!(counts, [(1, 100, 0), (2, 200, 96)]);
    let metrics = read(&engine, "/metrics").await;
    for (name, rank, value) in [("hits", 4, 0), ("hits", 5, 96), ("queries", 5, 200)] {
        let line = format!("\nvllm:prefix_cache_{name}_total{{engine=\"{rank}\",model_name=\"tiny\"}} {value}.0\n");
        assert!(metrics.text().contains(&line), "{line}");
    }
    for (rank, status) in [("2", 400), ("4", 400), ("-1", 400), ("first", 200)] {
        assert_eq!(send_to_rank(&engine, rank, PLAIN, &body).await.status, status, "{rank}");
    }
    assert_eq!(
        send_to_rank(&engine, "9", RESPONSES, &json!({"input": "Why?"})).await.status,
        200,
        "this route ignores the rank header"
    );
}

#[tokio::test]
async fn without_the_header_idle_ranks_take_turns_and_a_loaded_one_is_avoided() {
    let engine = start(Kind::Vllm, Role::Both, 3);
    for rank in 0..3 {
        send(&engine, PLAIN, &plain(0)).await;
        assert_eq!(last_rank(&engine), Some(rank));
    }
    engine.set_rank_faults(1, |faults| faults.stall = true);
    let body = plain(0);
    let (stalled, ()) = tokio::join!(send_to_rank(&engine, "1", PLAIN, &body), async {
        until("rank 1 has received the request", async || engine.counters()[1].requests == 2).await;
        for _ in 0..6 {
            assert_eq!(send(&engine, PLAIN, &body).await.status, 200);
            assert_ne!(last_rank(&engine), Some(1));
        }
        engine.clear_faults();
    });
    assert_eq!(stalled.choice(0), expected_text(&body));
}

#[tokio::test(start_paused = true)]
async fn prefills_queue_on_their_rank_and_a_larger_batch_decodes_more_slowly() {
    let (zero, second) = (Duration::ZERO, Duration::from_secs(1));
    let virtual_seconds = async |options: Options, max_tokens: u32, ranks: [&str; 2]| {
        let engine = Engine::start(Options { ranks: 2, ..options }).unwrap();
        let (start, body) =
            (tokio::time::Instant::now(), json!({"prompt": "x".repeat(4_000), "max_tokens": max_tokens}));
        // A paused clock jumps to the first timer, so nothing may run before both requests have arrived.
        engine.set_faults(|faults| faults.sleep = true);
        let requests = futures_util::future::join_all(ranks.map(|rank| send_to_rank(&engine, rank, PLAIN, &body)));
        tokio::join!(requests, async {
            while engine.in_flight() < 2 {
                tokio::task::yield_now().await;
            }
            engine.clear_faults();
        });
        start.elapsed().as_secs()
    };
    let prefill = Options { prefill_time: second, token_time: zero, ..options() };
    assert_eq!(virtual_seconds(prefill.clone(), 1, ["0", "1"]).await, 1);
    assert_eq!(virtual_seconds(prefill, 1, ["0", "0"]).await, 2);
    let decode = Options { prefill_time: zero, token_time: second, batch_time: second, ..options() };
    assert_eq!(virtual_seconds(decode.clone(), 11, ["0", "1"]).await, 10);
    assert!((19..=20).contains(&virtual_seconds(decode, 11, ["0", "0"]).await));
}

#[tokio::test]
async fn responses_and_token_requests_can_be_split_and_nixl_needs_the_right_rank() {
    let (prefill, decode) = (start(Kind::Vllm, Role::Prefill, 2), start(Kind::Vllm, Role::Decode, 1));
    let offer = json!({"kv_transfer_params": {"do_remote_decode": true}});
    let params = async |path, body: &Value| {
        let reply = send_to_rank(&prefill, "1", path, &with(body.clone(), &offer)).await;
        json!({"kv_transfer_params": reply.json()["kv_transfer_params"]})
    };
    let body = json!({"input": "Why?", "max_output_tokens": 3});
    let reply = send(&decode, RESPONSES, &with(body.clone(), &params(RESPONSES, &body).await)).await.json();
    assert_eq!(reply["output"][0]["content"][0]["text"], expected_text(&body));
    let streamed = send(&decode, RESPONSES, &with(body.clone(), &json!({"stream": true}))).await;
    let events = streamed.text().lines().filter_map(|line| line.strip_prefix("data: "));
    let events: Vec<Value> = events.map(|event| serde_json::from_str(event).unwrap()).collect();
    assert_eq!(events.iter().filter_map(|event| event["delta"].as_str()).collect::<String>(), expected_text(&body));
    assert_eq!([&events[0]["type"], &events[4]["type"]], ["response.created", "response.completed"]);

    let body = json!({"token_ids": [1, 2, 3], "sampling_params": {"max_tokens": 3}});
    let reply = send(&decode, TOKENS, &with(body.clone(), &params(TOKENS, &body).await)).await.json();
    let ids: Vec<u32> = serde_json::from_value(reply["choices"][0]["token_ids"].clone()).unwrap();
    assert_eq!(ids.into_iter().flat_map(u32::to_le_bytes).collect::<Vec<_>>(), expected_text(&body).as_bytes());
    assert_eq!(prefill.kv().fetched, 2);

    let other_rank = params(TOKENS, &body).await.to_string().replace("_dp1\"", "_dp0\"");
    let reply = send(&decode, TOKENS, &with(body, &serde_json::from_str(&other_rank).unwrap())).await;
    assert!(reply.status == 500 && reply.text().contains("on prefill rank 1"), "{}", reply.text());
}

#[tokio::test]
async fn a_decode_leg_that_is_cancelled_before_its_fetch_frees_the_kv() {
    let (prefill, decode) = (start(Kind::Vllm, Role::Prefill, 1), start(Kind::Vllm, Role::Decode, 1));
    let leg = send(&prefill, PLAIN, &with(plain(0), &json!({"kv_transfer_params": {"do_remote_decode": true}}))).await;
    let body = with(plain(0), &json!({"kv_transfer_params": leg.json()["kv_transfer_params"]}));
    decode.set_faults(|faults| faults.sleep = true);
    tokio::select! {
        reply = send(&decode, PLAIN, &body) => panic!("{reply:?}"),
        () = until("the leg waits", async || decode.counters()[0].requests == 1) => assert_eq!(prefill.kv().held, 1),
    }
    until("the KV is freed", async || prefill.kv().held == 0).await;
    assert_eq!((prefill.kv().released, prefill.kv().expired), (1, 0));
}

#[tokio::test]
async fn vllm_without_a_connector_ignores_transfer_parameters() {
    let engine = start(Kind::Vllm, Role::Both, 1);
    for params in [json!({"do_remote_decode": true}), json!({"do_remote_prefill": true})] {
        let reply = send(&engine, PLAIN, &with(plain(0), &json!({"kv_transfer_params": params}))).await;
        assert_eq!((reply.choice(0), &reply.json()["kv_transfer_params"]), (expected_text(&plain(0)), &Value::Null));
    }
    assert!(!read(&engine, "/metrics").await.text().contains("nixl"));
}

#[tokio::test]
async fn mooncakes_decode_leg_must_name_the_rank_that_prefills() {
    let start = |role| Engine::start(Options { role, connector: Connector::Mooncake, ranks: 2, ..options() }).unwrap();
    let (prefill, decode) = (start(Role::Prefill), start(Role::Decode));
    let ranks = read(&prefill, "/query").await.json();
    for (id, named, status) in [("a", "1", 200), ("b", "0", 500), ("a", "1", 500)] {
        let first = with(chat(0), &json!({"kv_transfer_params": {"do_remote_decode": true, "transfer_id": id}}));
        let params = json!({"do_remote_prefill": true, "transfer_id": id,
            "remote_engine_id": ranks[named]["engine_id"], "remote_bootstrap_addr": prefill.url()});
        let second = with(chat(0), &json!({"kv_transfer_params": params}));
        let (reply, _) = tokio::join!(send(&decode, CHAT, &second), send_to_rank(&prefill, "1", CHAT, &first));
        assert_eq!(reply.status, status, "{}", reply.text());
        assert!(status != 200 || reply.choice(0) == expected_text(&chat(0)));
    }
}

#[tokio::test]
async fn sglangs_room_selects_the_prefill_rank_unless_both_legs_name_another() {
    let (prefill, decode) = (start(Kind::Sglang, Role::Prefill, 4), start(Kind::Sglang, Role::Decode, 2));
    let legs = async |room, first: Value, second: Value| {
        let [first, second] = [first, second].map(|more| with(in_room(plain(0), &prefill, room), &more));
        tokio::join!(send(&prefill, PLAIN, &first), send(&decode, PLAIN, &second))
    };
    let (first, second) = legs(6, json!({}), json!({"routed_dp_rank": 1})).await;
    assert_eq!((&first.json()["usage"]["completion_tokens"], second.choice(0)), (&json!(1), expected_text(&plain(0))));
    assert_eq!((last_rank(&prefill), last_rank(&decode)), (Some(2), Some(1)));
    assert_eq!(second.json()["system_fingerprint"], format!("{}>{}", prefill.name(), decode.name()));

    let pinned = json!({"routed_dp_rank": 2, "disagg_prefill_dp_rank": 2});
    let (_, second) = legs(7, pinned.clone(), json!({"disagg_prefill_dp_rank": 2})).await;
    assert_eq!(second.json()["usage"]["prompt_tokens_details"]["cached_tokens"], 432, "{}", second.text());
    for (room, first) in [(8, pinned), (6, json!({}))] {
        let (first, second) = legs(room, first, json!({})).await;
        assert_eq!(
            (first.status, second.status),
            (500, 500),
            "a wrong rank or a reused room fails both legs: {}",
            second.text()
        );
    }
    for (more, status) in [
        (json!({"routed_dp_rank": 2}), 500),
        (json!({"routed_dp_rank": 4}), 400),
        (json!({"bootstrap_room": null}), 400),
        (json!({"n": 2}), 400),
    ] {
        assert_eq!(send(&prefill, PLAIN, &with(in_room(plain(0), &prefill, 9), &more)).await.status, status, "{more}");
    }
    let reply = send(&decode, PLAIN, &with(plain(0), &json!({"stream": true}))).await;
    assert_eq!((reply.status, &reply.events()[0]["error"]["code"]), (200, &json!(400)));
    assert_eq!((prefill.kv().fetched, prefill.kv().held), (2, 0));
}

#[tokio::test]
async fn legs_in_different_rooms_both_fail_at_the_timeout() {
    let kv_timeout = Some(Duration::from_millis(50));
    let prefill = Engine::start(Options { kind: Kind::Sglang, role: Role::Prefill, kv_timeout, ..options() }).unwrap();
    let decode = start(Kind::Sglang, Role::Decode, 1);
    let [first, second] = [1, 2].map(|room| in_room(plain(0), &prefill, room));
    let (first, second) = tokio::join!(send(&prefill, PLAIN, &first), send(&decode, PLAIN, &second));
    assert_eq!((first.status, second.status), (500, 500));
}

#[tokio::test]
async fn only_sglangs_prefill_leg_has_the_prompts_logprobs_and_too_many_crash_it() {
    let [prefill, decode, both] = [Role::Prefill, Role::Decode, Role::Both].map(|role| start(Kind::Sglang, role, 1));
    let body = json!({"prompt": "one two six ", "max_tokens": 2, "echo": true, "logprobs": 128, "rid": "mine"});
    let aggregated = send(&both, PLAIN, &body).await.json();
    let tokens = |answer: &Value| answer["choices"][0]["logprobs"]["tokens"].as_array().unwrap().clone();
    let expected = tokens(&aggregated);
    assert_eq!((&aggregated["id"], &expected[0], expected.len()), (&json!("mine"), &json!("one "), 5));

    let leg = in_room(body.clone(), &prefill, 1);
    let (first, second) = tokio::join!(send(&prefill, PLAIN, &leg), send(&decode, PLAIN, &leg));
    assert_eq!(tokens(&first.json()), expected[..4]);
    assert_eq!(tokens(&second.json()), expected[3..]);
    assert_eq!(second.json()["choices"][0]["text"], aggregated["choices"][0]["text"]);

    let too_many = with(body, &json!({"logprobs": 129}));
    assert_eq!(send(&both, PLAIN, &too_many).await.status, 200);
    assert_eq!(send(&prefill, PLAIN, &in_room(too_many, &prefill, 2)).await.status, 500);
    assert!(get(&prefill.url(), "/health").await.is_err());
}

#[tokio::test]
async fn sglang_has_its_native_route_and_reports_each_rank() {
    let engine = start(Kind::Sglang, Role::Both, 2);
    for prompt in [json!({"text": "Once"}), json!({"input_ids": [1, 2]})] {
        let body = with(prompt, &json!({"sampling_params": {"max_new_tokens": 3}}));
        let reply = send(&engine, "/generate", &body).await.json();
        assert_eq!(reply["text"], expected_text(&body));
        assert_eq!(reply["meta_info"]["finish_reason"], json!({"type": "length", "length": 3}));
        let events = send(&engine, "/generate", &with(body, &json!({"stream": true}))).await.events();
        assert_eq!((events.len(), &events[2]["text"]), (3, &reply["text"]), "each event has all text so far");
    }
    let batch = json!({"text": ["a", "b"]});
    assert_eq!(send(&engine, "/generate", &batch).await.json()[1]["text"], expected_texts(&batch)[1]);

    engine.set_rank_faults(1, |faults| faults.extra_running = 3);
    let loads = read(&engine, "/v1/loads").await.json();
    let running: Vec<_> = loads["loads"].as_array().unwrap().iter().map(|rank| &rank["num_running_reqs"]).collect();
    assert_eq!(running, [0, 3]);
    let metrics = read(&engine, "/metrics").await;
    let is_rank_1 = |line: &&str| line.starts_with("sglang:num_running_reqs{dp_rank=\"1\"");
    assert!(metrics.text().lines().find(is_rank_1).unwrap().ends_with(" 3.0"));
    assert_eq!(read(&engine, "/server_info").await.json()["dp_size"], 2);
    engine.set_faults(|faults| faults.sleep = true);
    assert_eq!((read(&engine, "/ready").await.status, read(&engine, "/health").await.status), (503, 200));
}

#[tokio::test(start_paused = true)]
async fn a_prefill_stalls_the_batch_whatever_the_stream_interval() {
    for stream_interval in [1, 1_000] {
        let (prefill_time, token_time) = (Duration::from_secs(1), Duration::from_millis(100));
        let engine = Engine::start(Options { prefill_time, token_time, stream_interval, ..options() }).unwrap();
        // The first request decodes for 10 s. The second is prefilled for 20 s meanwhile, during which a step takes
        // 1.124 s.
        let bodies =
            [json!({"prompt": "x", "max_tokens": 101}), json!({"prompt": "y".repeat(80_000), "max_tokens": 1})];
        let start = tokio::time::Instant::now();
        // A paused clock jumps to the first timer, so yield until the engine has produced this many tokens.
        let send_after = async |output_tokens: u64, body: &Value| {
            while engine.counters()[0].output_tokens < output_tokens {
                tokio::time::advance(Duration::from_micros(10)).await;
            }
            send(&engine, PLAIN, body).await
        };
        tokio::join!(send_after(0, &bodies[0]), send_after(1, &bodies[1]), async {
            while engine.counters()[0].requests < 2 {
                tokio::task::yield_now().await;
            }
        });
        let seconds = start.elapsed().as_secs();
        assert!((27..=29).contains(&seconds), "{seconds} s at interval {stream_interval}");
    }
}

#[tokio::test]
async fn tokens_are_counted_before_their_stream_event_is_complete() {
    let token_time = Duration::from_secs(1) / 10;
    let engine = Engine::start(Options { token_time, stream_interval: 1_000, ..options() }).unwrap();
    let body = json!({"prompt": "x", "max_tokens": 1_000});
    tokio::select! {
        reply = send(&engine, PLAIN, &body) => panic!("{reply:?}"),
        () = until("tokens are counted", async || engine.counters()[0].output_tokens > 1) => {}
    }
}

#[tokio::test]
async fn fetches_over_a_slow_link_take_longer_and_queue() {
    let prefill = start(Kind::Vllm, Role::Prefill, 1);
    let fetch_latency = Duration::from_millis(1);
    let decode = Engine::start(Options { role: Role::Decode, fetch_latency, ..options() }).unwrap();
    decode.set_faults(|faults| _ = faults.slow_link.insert(prefill.name().to_owned(), 100.0));
    let split = async |body: Value| {
        let leg = with(body.clone(), &json!({"kv_transfer_params": {"do_remote_decode": true}}));
        let params = json!({"kv_transfer_params": send(&prefill, PLAIN, &leg).await.json()["kv_transfer_params"]});
        assert_eq!(send(&decode, PLAIN, &with(body.clone(), &params)).await.choice(0), expected_text(&body));
    };
    let began = std::time::Instant::now();
    tokio::join!(split(plain(0)), split(plain(1)), split(plain(2)));
    assert!(began.elapsed() >= Duration::from_millis(300), "{:?}", began.elapsed());
}

#[tokio::test]
async fn vllm_tokenizes_and_renders_a_prompt_as_it_would_for_generation() {
    let engine = start(Kind::Vllm, Role::Both, 1);
    for (path, body, pointer) in [(CHAT, chat(0), "/token_ids"), (PLAIN, plain(0), "/0/token_ids")] {
        let tokenized = send(&engine, "/tokenize", &body).await.json();
        let rendered = send(&engine, &format!("{path}/render"), &body).await.json();
        assert_eq!(rendered.pointer(pointer), Some(&tokenized["tokens"]));
        let body = with(body, &json!({"stream": false}));
        assert_eq!(send(&engine, path, &body).await.json()["usage"]["prompt_tokens"], tokenized["count"]);
    }
    assert_eq!(send(&engine, "/tokenize", &json!({})).await.status, 400);
    assert_eq!(send(&engine, "/tokenize", &json!({"model": "other", "prompt": "a"})).await.status, 404);
}

#[tokio::test]
async fn each_engine_reports_its_load_and_empties_its_cache_on_its_own_routes() {
    let body = json!({"prompt": "x".repeat(400), "max_tokens": 2});
    for (kind, reset, load, pointer) in [
        (Kind::Vllm, "/reset_prefix_cache", "/load", "/server_load"),
        (Kind::Sglang, "/flush_cache", "/get_load", "/0/num_reqs"),
    ] {
        let engine = start(kind, Role::Both, 1);
        assert_eq!(read(&engine, load).await.json().pointer(pointer), Some(&json!(0)));
        send(&engine, PLAIN, &body).await;
        assert_eq!(send(&engine, reset, &json!({})).await.status, 200);
        for cached in [0, 96] {
            let usage = &send(&engine, PLAIN, &body).await.json()["usage"];
            assert_eq!(usage["prompt_tokens_details"]["cached_tokens"], cached);
        }
    }
}

#[tokio::test]
async fn transfer_faults_hit_one_rank_at_either_end_and_show_in_the_metrics() {
    for end in 0..2 {
        let engines = [Role::Prefill, Role::Decode].map(|role| start(Kind::Vllm, role, 2));
        let [prefill, decode] = &engines;
        let split = async |rank: &str, body: Value| {
            let leg = with(body.clone(), &json!({"kv_transfer_params": {"do_remote_decode": true}}));
            let held = send_to_rank(prefill, rank, PLAIN, &leg).await.json();
            let params = json!({"kv_transfer_params": held["kv_transfer_params"]});
            send_to_rank(decode, rank, PLAIN, &with(body, &params)).await.status
        };
        engines[end].set_rank_faults(1, |faults| {
            faults.transfers.stall_share = 1.0;
            faults.transfers.stall_ms = 200;
        });
        assert_eq!([split("0", plain(0)).await, split("1", plain(1)).await], [200, 200]);
        engines[end].set_rank_faults(1, |faults| faults.transfers.fail_share = 1.0);
        assert_eq!([split("0", plain(2)).await, split("1", plain(3)).await], [200, 500]);
        let page = read(decode, "/metrics").await;
        for name in ["vllm:nixl_xfer_time_seconds_sum", "vllm:nixl_num_failed_transfers_total"] {
            let values =
                page.text().lines().filter(|line| line.starts_with(name)).filter_map(|line| line.rsplit(' ').next());
            assert_eq!(Vec::from_iter(values.map(|it| it.parse::<f64>().unwrap() >= 0.2)), [false, true], "{name}");
        }
    }
}
