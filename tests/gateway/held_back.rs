//! What the gateway reads in a response or holds back from it must not change, silence or stall that response.

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::body::Body;
use axum::response::IntoResponse;
use futures_util::{StreamExt as _, stream};
use seam_config::source::ConfigSource;
use seam_router::EngineRole;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::direct::aggregated;
use crate::engines::{Engine, Engines, Leg, Options, expected_texts, options};
use crate::mesh::{CHAT, Host, PLAIN, chat, plain, with};
use crate::scripted::{self, Scripted};
use crate::support::common::wait_timeout;
use crate::support::http::{json_request, open};

const MESSAGES: &str = "/v1/messages";
const RESPONSES: &str = "/v1/responses";
const STREAM: &str = "text/event-stream";
const HOLD: &str = "gateway.hold_tool_calls=true";
const NO_MEMORY: &str = "gateway.max_buffered=1KiB";

fn request(is_streamed: bool) -> Value {
    with(chat(0), &json!({"input": "a", "stream": is_streamed, "user": "scripted"}))
}

fn chunk(delta: &Value) -> String {
    format!(
        "data: {}\n\n",
        json!({"id": "a", "prompt_token_ids": [1], "choices": [{"delta": delta, "token_ids": [2]}]})
    )
}

fn named(name: &str, text: &str) -> String {
    format!("event: {name}\ndata: {}\n\n", json!({"text": text}))
}

/// Has an engine send these frames and then nothing more, and waits until the client has got `expected`.
async fn assert_received(route: &str, kind: &'static str, frames: Vec<String>, settings: &[&str], expected: &str) {
    let script = move |_, body: Value| {
        let frames = stream::iter(frames.clone()).map(Ok::<_, Infallible>).chain(stream::pending());
        let response = ([("content-type", kind)], Body::from_stream(frames)).into_response();
        ready((body["user"] == "scripted").then_some(response))
    };
    let engine = Scripted::start(aggregated(), script).await;
    let gateway = Host::pool_with(&[&engine.url], &[&["gateway.keep_alive=1h"], settings].concat()).await;
    let mut received = String::new();
    let read = async {
        let mut response = open(&gateway.url(), json_request(route, &request(kind == STREAM))).await.unwrap();
        while !received.contains(expected) {
            received.push_str(str::from_utf8(&response.part().await.unwrap().unwrap()).unwrap());
        }
    };
    assert!(tokio::time::timeout(wait_timeout(), read).await.is_ok(), "{route}: no {expected:?} in {received:.500}");
    if settings.contains(&NO_MEMORY) {
        gateway.shows(r#"seam_queue_dropped_total{queue="gateway_held_events"} 1"#).await;
    }
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_client_gets_something_for_whatever_is_dropped_or_held() {
    let (text, call) = (chunk(&json!({"content": "a"})), chunk(&json!({"tool_calls": [{"index": 0}]})));
    for (route, frames, expected) in [
        (CHAT, vec![": the engine's keep-alive\n\n".to_owned()], ": keep-alive\n"),
        (MESSAGES, vec![named("message_start", ""), named("ping", "")], "event: ping"),
        (RESPONSES, vec![named("response.created", ""), named("ping", "")], ": keep-alive\n"),
        (CHAT, vec![text.clone(), chunk(&json!({}))], r#""delta":{}"#),
        (CHAT, vec![text, call], r#""delta":{}"#),
        (MESSAGES, vec![named("content_block_delta", ""), named("content_block_stop", "")], "event: ping"),
        (
            RESPONSES,
            vec![named("response.output_text.delta", ""), named("response.output_text.done", "")],
            ": keep-alive\n",
        ),
    ] {
        assert_received(route, STREAM, frames, &[HOLD], expected).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whatever_is_held_flows_beyond_the_limit() {
    let (text, large) = (chunk(&json!({"content": "a"})), "x".repeat(20_000) + "the end...");
    let calls = large.as_bytes().chunks(100).map(|it| chunk(&json!({"tool_calls": [str::from_utf8(it).unwrap()]})));
    for (route, kind, frames) in [
        (CHAT, "application/json", vec![large.clone()]),
        (CHAT, STREAM, vec![text.clone(), format!("data: {large}")]),
        (CHAT, STREAM, [text].into_iter().chain(calls).collect()),
        (RESPONSES, STREAM, vec![named("response.output_text.delta", ""), named("response.output_text.done", &large)]),
    ] {
        assert_received(route, kind, frames, &[HOLD, NO_MEMORY], "the end").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_added_to_an_event_that_is_cut_off_beyond_the_limit() {
    let script = |_, body: Value| {
        let text = chunk(&json!({"content": "a"})) + "data: " + &"x".repeat(20_000);
        ready((body["user"] == "scripted").then(|| ([("content-type", STREAM)], text).into_response()))
    };
    let engine = Scripted::start(aggregated(), script).await;
    let gateway = Host::pool_with(&[&engine.url], &[NO_MEMORY]).await;
    let mut response = open(&gateway.url(), json_request(CHAT, &request(true))).await.unwrap();
    let mut received = String::new();
    while let Ok(part) = response.part().await {
        received.push_str(str::from_utf8(&part.expect("the response must not look complete")).unwrap());
    }
    assert!(received.ends_with('x'), "{}", received.replace("xx", ""));
    gateway.ends().await;
}

fn instant_long_answers() -> Options {
    Options { output_tokens: 200, ..options().scale_time(0.0) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_engine_serves_the_choices_that_there_is_no_memory_to_merge_if_it_may() {
    for may_aggregate in [true, false] {
        let engines = Engines::default();
        let [prefill, decode] = [(); 2].map(|()| engines.start(instant_long_answers()));
        let settings = [NO_MEMORY, &format!("gateway.local={may_aggregate}")];
        let gateway = Host::direct(&[(&prefill, EngineRole::Prefill), (&decode, EngineRole::Decode)], &settings).await;
        let body = with(plain(0), &json!({"n": 24, "max_tokens": 200}));
        let reply = gateway.ask(PLAIN, &body).await;
        assert_eq!(Vec::from_iter((0..24).map(|index| reply.choice(index))), expected_texts(&body));
        assert_eq!((decode.legs(Leg::Decode) > 0, decode.legs(Leg::Aggregated) > 0), (true, may_aggregate));
        gateway.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_one_request_at_a_time_merges_beyond_the_memory_limit() {
    // The last choice of each request is held up, while the others fill the buffer.
    let release = CancellationToken::new();
    let held = release.clone();
    let legs = Arc::new([AtomicUsize::new(0), AtomicUsize::new(0)]);
    let script = move |_, body: Value| {
        let user = ["one", "other"].iter().position(|user| body["user"] == *user);
        let is_held = user.is_some_and(|user| legs[user].fetch_add(1, Ordering::Relaxed) == 23);
        let held = held.clone();
        async move {
            if is_held {
                held.cancelled().await;
            }
            None
        }
    };
    let prefill = Engine::start(instant_long_answers()).unwrap();
    let decode = Scripted::start(instant_long_answers(), script).await;
    let mut source = ConfigSource::default();
    source.add_engine(&prefill.url().parse().unwrap(), EngineRole::Prefill, None, None);
    source.add_engine(&decode.url.parse().unwrap(), EngineRole::Decode, None, None);
    let gateway = Host::from_flags(source, &[NO_MEMORY, "gateway.local=false"]).await;
    gateway.await_idle().await;

    let ask = async |user: &str| {
        let reply = gateway.ask(PLAIN, &with(plain(0), &json!({"n": 24, "max_tokens": 200, "user": user}))).await;
        release.cancel();
        (reply.status, reply.text().contains("responses_full"))
    };
    let mut replies = <[_; 2]>::from(tokio::join!(ask("one"), ask("other")));
    replies.sort_unstable();
    assert_eq!(replies, [(200, false), (503, true)]);
    assert_eq!(ask("later").await, (200, false));
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_metadata_is_no_abort() {
    let script = |path: String, body: Value| {
        let event = json!({"response": {"metadata": body["metadata"], "status": "completed"}});
        let events =
            ["response.created", "response.output_text.delta", "response.completed"].map(|it| (it, event.clone()));
        ready((path == RESPONSES).then(|| scripted::events(&events)))
    };
    let engine = Scripted::start(aggregated(), script).await;
    let gateway = Host::pool(&[&engine.url]).await;
    let reply = gateway.ask(RESPONSES, &with(request(true), &json!({"metadata": {"finish_reason": "abort"}}))).await;
    assert!(reply.text().contains("response.completed"), "{}", reply.text());
    assert_eq!((reply.status, engine.posts().len(), gateway.unfinished("broken").await), (200, 1, 0));
    gateway.ends().await;
}
