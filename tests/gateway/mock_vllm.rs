//! Checks that the mock engine matches the observed behaviour of real vLLM with NIXL, which other tests rely on.

use std::sync::Arc;
use std::time::Duration;

use crate::engines::{Engine, Engines, Leg, Options, expected_text, expected_texts, options};
use crate::support::common::until;
use crate::support::http::{Reply, get, json_request, open, post};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

const CHAT: &str = "/v1/chat/completions";
const PLAIN: &str = "/v1/completions";

/// Starts a prefill and a decode engine.
fn two() -> (Engines, Arc<Engine>, Arc<Engine>) {
    let mocks = Engines::default();
    let prefill = mocks.start(options());
    let decode = mocks.start(options());
    (mocks, prefill, decode)
}

fn prompt(text: &str) -> Value {
    json!({"model": "tiny", "prompt": text, "max_tokens": 5})
}

fn with(body: &Value, more: Value) -> Value {
    let mut body = body.clone();
    body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    body
}

fn route(body: &Value) -> &'static str {
    if body["messages"].is_null() { PLAIN } else { CHAT }
}

async fn answered(engine: &Engine, body: &Value) -> Reply {
    timeout(Duration::from_secs(10), post(&engine.url(), route(body), body))
        .await
        .expect("the engine should respond")
        .unwrap()
}

/// Sends the prefill leg and returns the transfer parameters for the decode leg.
async fn prefilled(engine: &Engine, body: &Value) -> Value {
    let leg = with(body, json!({"max_tokens": 1, "kv_transfer_params": {"do_remote_decode": true}}));
    let reply = answered(engine, &leg).await;
    assert_eq!(reply.status, 200, "{}", reply.text());
    reply.json()["kv_transfer_params"].clone()
}

async fn decoded(engine: &Engine, body: &Value, object: &Value) -> Reply {
    answered(engine, &with(body, json!({"kv_transfer_params": object}))).await
}

async fn metric(engine: &Engine, name: &str) -> f64 {
    let text = get(&engine.url(), "/metrics").await.unwrap();
    let line = text.text().lines().find(|line| line.starts_with(name)).unwrap_or_else(|| panic!("{name}"));
    line.rsplit_once(' ').unwrap().1.parse().unwrap()
}

#[tokio::test]
async fn two_legs_give_the_text_that_one_engine_gives() {
    let (mocks, prefill, decode) = two();
    let chat = json!({
        "model": "tiny", "max_tokens": 7, "tools": [{"type": "function", "function": {"name": "f"}}],
        "messages": [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "Why?"}]
    });
    for body in [prompt("Once upon a time"), chat] {
        let expected = expected_text(&body);
        assert_eq!(expected.split_whitespace().count() as u64, body["max_tokens"].as_u64().unwrap());
        for engine in [&prefill, &decode] {
            let aggregated = answered(engine, &body).await;
            assert_eq!(
                (aggregated.choice(0), &aggregated.json()["kv_transfer_params"]),
                (expected.clone(), &Value::Null)
            );
        }
        for more in [json!({}), json!({"stream": true, "stream_options": {"include_usage": true}})] {
            let object = prefilled(&prefill, &body).await;
            assert_eq!((&object["do_remote_prefill"], mocks.kv().held), (&json!(true), 1));
            let reply = decoded(&decode, &with(&body, more), &object).await;
            assert_eq!((reply.status, reply.choice(0), mocks.kv().held), (200, expected.clone(), 0));
        }
    }
    assert_eq!((mocks.kv().fetched, mocks.kv().expired), (4, 0));
    assert_eq!([Leg::Prefill, Leg::Decode, Leg::Aggregated].map(|leg| prefill.legs(leg)), [4, 0, 2]);
    assert_eq!([Leg::Prefill, Leg::Decode, Leg::Aggregated].map(|leg| decode.legs(leg)), [0, 4, 2]);
    assert_eq!((prefill.requests(CHAT), decode.requests(PLAIN)), (3, 3));
    assert_eq!(decode.newest().last().unwrap().json()["kv_transfer_params"]["tp_size"], 1);
}

#[tokio::test]
async fn decode_accepts_the_token_ids_from_the_prefill_leg() {
    let (mocks, prefill, decode) = two();
    let chat = json!({"model": "tiny", "max_tokens": 3, "messages": [{"role": "user", "content": "Why?"}]});
    let leg_fields =
        json!({"max_tokens": 1, "return_token_ids": true, "kv_transfer_params": {"do_remote_decode": true}});
    let leg = answered(&prefill, &with(&chat, leg_fields)).await.json();
    let object = with(&leg["kv_transfer_params"], json!({"prompt_token_ids": leg["prompt_token_ids"]}));
    let otherwise_rendered = with(&chat, json!({"chat_template_kwargs": {"enable_thinking": false}}));
    assert_eq!(decoded(&decode, &otherwise_rendered, &object).await.choice(0), expected_text(&chat));

    let object = prefilled(&prefill, &chat).await;
    let refused = decoded(&decode, &with(&chat, json!({"model": "else"})), &object).await;
    assert_eq!((refused.status, mocks.kv().held), (404, 0), "a rejected decode leg releases its KV");
}

#[tokio::test]
async fn output_depends_on_the_whole_prompt_and_resumes_after_a_partial_response() {
    let body = prompt("Once upon a time");
    let others = [
        prompt("Once upon a tide"),
        with(&body, json!({"model": "other"})),
        json!({"messages": [{"role": "user", "content": "Once upon a time"}], "model": "tiny", "max_tokens": 5}),
        json!({"messages": [{"role": "user", "content": "Once upon a time"}], "model": "tiny", "max_tokens": 5, "tools": [1]}),
    ];
    let texts: std::collections::BTreeSet<String> = others.iter().chain([&body]).map(expected_text).collect();
    assert_eq!(texts.len(), 5, "{texts:?}");
    let full_text = expected_text(&body);
    let (begin, rest) = full_text.split_at(8);
    let more = with(&prompt(&format!("Once upon a time{begin}")), json!({"max_tokens": 3}));
    assert_eq!(expected_text(&more), rest);
}

#[tokio::test]
async fn a_decode_engine_crashes_on_the_same_inputs_as_a_real_one() {
    let (_mocks, prefill, decode) = two();
    let body = prompt("A long prompt that needs more than one token");
    let shorter = prefilled(&prefill, &prompt("A")).await;
    let mut blockless = prefilled(&prefill, &body).await;
    blockless.as_object_mut().unwrap().remove("remote_block_ids");
    for (object, stream) in [(&shorter, false), (&blockless, false), (&blockless, true)] {
        let reply = decoded(&decode, &with(&body, json!({"stream": stream})), object).await;
        let error = if stream { reply.events().remove(0) } else { reply.json() };
        assert_eq!((reply.status, &error["error"]["code"]), (if stream { 200 } else { 500 }, &json!(500)));
        assert!(!decode.is_alive());
        assert!(get(&decode.url(), "/health").await.is_err(), "the port refuses connections");
        decode.restart().await.unwrap();
        assert_eq!(get(&decode.url(), "/health").await.unwrap().status, 200);
    }

    let mut nameless = prefilled(&prefill, &body).await;
    nameless.as_object_mut().unwrap().remove("remote_engine_id");
    let request = with(&body, json!({"kv_transfer_params": nameless}));
    let url = decode.url();
    assert!(timeout(Duration::from_millis(100), post(&url, PLAIN, &request)).await.is_err());
    timeout(Duration::from_secs(10), decode.exited()).await.expect("the engine should exit on disconnect");
}

#[tokio::test]
async fn reading_the_wrong_kv_gives_wrong_text_with_status_200() {
    let (mocks, prefill, decode) = two();
    let body = prompt("Once upon a time");
    let right = expected_text(&body);
    let object = prefilled(&prefill, &body).await;
    assert_eq!(decoded(&decode, &body, &object).await.choice(0), right);
    let again = decoded(&decode, &body, &object).await;
    assert_eq!((again.status, again.choice(0)), (200, right.to_uppercase()));
    let other = prefilled(&prefill, &prompt("Once upon a tide")).await;
    assert_ne!(decoded(&decode, &body, &other).await.choice(0), right);

    let several = with(&body, json!({"n": 2}));
    let object = prefilled(&prefill, &body).await;
    let reply = decoded(&decode, &several, &object).await;
    assert_eq!((reply.choice(0), reply.choice(1)), (right.clone(), right.to_uppercase()));
    let list = with(&body, json!({"prompt": ["one", "two"]}));
    let object = prefilled(&prefill, &list).await;
    assert_eq!(mocks.kv().held, 2, "two prompts hold two KV entries, but share one kv_transfer_params");
    let reply = decoded(&decode, &list, &object).await;
    let [one, two] = <[String; 2]>::try_from(expected_texts(&list)).unwrap();
    assert_eq!((reply.choice(0), reply.choice(1), mocks.kv().held), (one, two.to_uppercase(), 1));

    for unread in [json!(null), json!({}), json!({"remote_engine_id": "x"})] {
        assert_eq!(decoded(&decode, &body, &unread).await.choice(0), right);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prefill_engine_that_dies_during_a_fetch_never_causes_wrong_text() {
    let (_mocks, prefill, decode) = two();
    let body = prompt("Once upon a time");
    // The delay moves the kill across the fetch, which runs on another thread. The assertion holds for any delay.
    // Tokio's timers are too coarse for steps of 10 µs.
    for delay in (0..3_000).step_by(10).map(Duration::from_micros) {
        let offer = prefilled(&prefill, &body).await;
        let (decode, leg) = (Arc::clone(&decode), body.clone());
        let decoding = tokio::spawn(async move { decoded(&decode, &leg, &offer).await });
        std::thread::sleep(delay);
        prefill.restart().await.unwrap();
        let reply = decoding.await.unwrap();
        assert!(reply.status == 500 || reply.choice(0) == expected_text(&body), "{}", reply.text());
    }
}

#[tokio::test]
async fn unfetched_kv_occupies_the_prefill_cache_until_it_expires() {
    let mocks = Engines::default();
    let prefill = mocks.start(Options { kv_tokens: 64, ..options() });
    let text = "x".repeat(40 * 4);
    let stream = json!({"stream": true, "max_tokens": 1, "kv_transfer_params": {"do_remote_decode": true}});
    let reply = answered(&prefill, &with(&prompt(&text), stream)).await;
    assert!(!reply.text().contains("kv_transfer_params"), "{}", reply.text());
    assert_eq!((mocks.kv().held, metric(&prefill, "vllm:kv_cache_usage_perc").await), (1, 0.75));
    let url = prefill.url();
    let waits = tokio::spawn(async move { post(&url, PLAIN, &prompt(&text)).await.unwrap().status });
    until("the second request is queued", async || metric(&prefill, "vllm:num_requests_waiting").await > 0.0).await;
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(30)).await;
    tokio::time::resume();
    assert_eq!(waits.await.unwrap(), 200);
    assert_eq!((mocks.kv().held, mocks.kv().expired, mocks.kv().fetched), (0, 1, 0));
}

#[tokio::test]
async fn choices_and_prompts_have_a_text_each() {
    let engine = Engine::start(options()).unwrap();
    let lists = [json!(["one", "two"]), json!([[1, 2], [3, 4]]), json!([1, 2, 3]), json!(["one"])];
    for (list, prompts) in lists.into_iter().zip([2, 2, 1, 1]) {
        for stream in [false, true] {
            let body = with(&prompt(""), json!({"prompt": list, "n": 2, "stream": stream}));
            let (reply, expected) = (answered(&engine, &body).await, expected_texts(&body));
            assert_eq!(expected.len(), prompts * 2);
            let texts: Vec<String> = (0..expected.len()).map(|index| reply.choice(index)).collect();
            assert_eq!((texts, reply.choice(expected.len())), (expected, String::new()));
        }
    }
}

#[tokio::test]
async fn requests_that_real_engines_reject_are_rejected() {
    let engine = Engine::start(options()).unwrap();
    let cases = [
        (json!({"model": "else"}), 404),
        (json!({"stream_options": {"include_usage": true}}), 400),
        (json!({"max_tokens": 1, "min_tokens": 2}), 400),
        (json!({"n": 2, "temperature": 0}), 400),
        (json!({"max_tokens": u64::MAX}), 400),
        (json!({"prompt": []}), 400),
    ];
    for (more, status) in cases {
        let reply = answered(&engine, &with(&prompt("x"), more)).await;
        assert_eq!((reply.status, &reply.json()["error"]["code"]), (status, &json!(status)), "{}", reply.text());
    }
    assert_eq!(get(&engine.url(), "/v1/other").await.unwrap().status, 404);
}

#[tokio::test]
async fn metrics_have_the_names_and_the_form_of_vllm() {
    let (_mocks, prefill, decode) = two();
    let body = prompt(&"x".repeat(400));
    let object = prefilled(&prefill, &body).await;
    decoded(&decode, &body, &object).await;
    decode.set_faults(|faults| (faults.extra_running, faults.extra_waiting) = (3, 4));
    let text = get(&decode.url(), "/metrics").await.unwrap();
    let labels = "{engine=\"0\",model_name=\"tiny\"}";
    for (name, value) in [
        ("num_requests_running", "3.0"),
        ("num_requests_waiting", "4.0"),
        ("kv_cache_usage_perc", "0.0"),
        ("prompt_tokens_total", "100.0"),
        ("generation_tokens_total", "5.0"),
        ("inter_token_latency_seconds_count", "4.0"),
        ("nixl_bytes_transferred_sum", "3.6864e+06"),
        ("external_prefix_cache_hits_total", "100.0"),
        ("external_prefix_cache_queries_total", "100.0"),
    ] {
        let line = format!("\nvllm:{name}{labels} {value}\n");
        assert!(text.text().contains(&line), "{line}{}", text.text());
    }
    for part in ["block_size=\"16\"", "num_gpu_blocks=\"4096\"", "kv_cache_size_tokens=\"65536\""] {
        let config = text.text().lines().find(|line| line.starts_with("vllm:cache_config_info{")).unwrap();
        assert!(config.contains(part) && config.ends_with("} 1.0"), "{config}");
    }
    let started = metric(&decode, "process_start_time_seconds").await;
    decode.restart().await.unwrap();
    assert!(metric(&decode, "process_start_time_seconds").await > started);
    assert_eq!(metric(&decode, "vllm:prompt_tokens_total").await, 0.0);
}

#[tokio::test]
async fn an_engine_can_be_killed_and_made_to_hang_refuse_stall_and_sleep() {
    let (_mocks, prefill, decode) = two();
    let body = prompt("Once upon a time");
    let health = async || get(&prefill.url(), "/health").await.unwrap().status;
    let silent = async |route: &str| timeout(Duration::from_millis(100), get(&prefill.url(), route)).await.is_err();

    prefill.set_faults(|faults| faults.error_status = Some(503));
    let reply = answered(&prefill, &body).await;
    assert_eq!((reply.status, &reply.json()["error"]["code"], health().await), (503, &json!(503), 200));
    prefill.set_faults(|faults| faults.error_status = None);
    prefill.set_faults(|faults| faults.unhealthy = true);
    assert_eq!((health().await, answered(&prefill, &body).await.status), (503, 200));
    prefill.set_faults(|faults| faults.unhealthy = false);
    prefill.set_faults(|faults| faults.hang = true);
    assert!(silent("/health").await && silent("/metrics").await);
    prefill.set_faults(|faults| faults.hang = false);

    // First a sleeping engine, then a stuck one.
    let sleeps = async |asleep, series: &str| {
        if asleep {
            prefill.set_faults(|faults| faults.sleep = true)
        } else {
            prefill.set_faults(|faults| faults.stall = true)
        }
        let tokens = metric(&prefill, "vllm:prompt_tokens_total").await;
        let request = answered(&prefill, &body);
        let watched = async {
            until(series, async || metric(&prefill, series).await > 0.0).await;
            assert_eq!((health().await, metric(&prefill, "vllm:prompt_tokens_total").await), (200, tokens));
            let awake =
                metric(&prefill, "vllm:engine_sleep_state{engine=\"0\",model_name=\"tiny\",sleep_state=\"awake\"}");
            assert_eq!(awake.await, if asleep { 0.0 } else { 1.0 });
            prefill.set_faults(|faults| faults.sleep = false);
            prefill.set_faults(|faults| faults.stall = false);
        };
        let (reply, ()) = tokio::join!(request, watched);
        assert_eq!(reply.choice(0), expected_text(&body));
    };
    sleeps(true, "vllm:num_requests_waiting").await;
    sleeps(false, "vllm:num_requests_running").await;

    let object = prefilled(&prefill, &body).await;
    let long = with(&body, json!({"stream": true, "max_tokens": 10_000}));
    let mut stream = open(&prefill.url(), json_request(PLAIN, &long)).await.unwrap();
    assert!(stream.part().await.unwrap().is_some());
    assert_eq!(prefill.connections(), 1);
    prefill.kill().await;
    assert_eq!(prefill.connections(), 0);
    while let Ok(part) = stream.part().await {
        assert!(part.is_some(), "a broken stream ends in an error, not a normal end of body");
    }
    assert!(get(&prefill.url(), "/health").await.is_err());
    let reply = decoded(&decode, &body, &object).await;
    assert_eq!((reply.status, decode.is_alive()), (500, true), "the KV was lost when the prefill engine was killed");
    prefill.restart().await.unwrap();
    assert_eq!((health().await, answered(&prefill, &body).await.status), (200, 200));
}

#[tokio::test]
async fn a_client_disconnect_aborts_its_request() {
    let engine = Engine::start(options()).unwrap();
    for stream in [true, false] {
        let long = with(&prompt("x"), json!({"stream": stream, "max_tokens": 60_000}));
        let url = engine.url();
        let request =
            tokio::spawn(async move { open(&url, json_request(PLAIN, &long)).await.unwrap().read_to_end().await });
        until("the request is running", async || metric(&engine, "vllm:num_requests_running").await > 0.0).await;
        request.abort();
        until("the request is aborted", async || metric(&engine, "vllm:num_requests_running").await == 0.0).await;
        assert_eq!(metric(&engine, "vllm:kv_cache_usage_perc").await, 0.0);
    }
}

#[tokio::test(start_paused = true)]
async fn engine_timing_follows_a_pausable_clock() {
    let mocks = Engines::default();
    let [prefill_time, token_time] = [40, 1].map(Duration::from_secs);
    let options = Options { prefill_time, token_time, prefix_cache: true, ..options() };
    let (first, second) = (mocks.start(options.clone()), mocks.start(options));
    let body = prompt(&"x".repeat(2_000));
    let took = async |engine: &Engine, body: &Value| {
        let start = Instant::now();
        let reply = post(&engine.url(), PLAIN, body).await.unwrap();
        assert_eq!(reply.choice(0), expected_text(body));
        start.elapsed().as_secs_f64().round()
    };
    assert_eq!(took(&first, &body).await, 24.0);
    assert_eq!(took(&first, &body).await, 4.0, "all but the last block is cached");
    second.set_faults(|faults| faults.slow = 2.0);
    assert_eq!(took(&second, &body).await, 48.0);
    let object = prefilled(&first, &body).await;
    assert_eq!(object["remote_prefill_cached_tokens"], 496);
    assert_eq!(took(&second, &with(&body, json!({"kv_transfer_params": object}))).await, 10.0);
}

#[tokio::test]
async fn an_engine_closes_idle_connections_and_stops_when_dropped() {
    let keep_alive = Some(Duration::from_millis(50));
    let engine = Engine::start(Options { keep_alive, ..options() }).unwrap();
    let mut idle = TcpStream::connect(engine.address()).await.unwrap();
    assert_eq!(
        timeout(Duration::from_secs(10), idle.read(&mut [0]))
            .await
            .expect("the engine should close the connection")
            .unwrap(),
        0
    );
    let url = engine.url();
    drop(engine);
    until("the port refuses connections", async || get(&url, "/health").await.is_err()).await;
}
