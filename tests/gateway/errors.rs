//! Engine errors in all their forms: the client's response, and the effect on other requests.

use std::time::Duration;

use axum::body::Body;
use axum::response::IntoResponse as _;
use futures_util::{StreamExt as _, stream};
use seam_router::EngineRole::{Decode, Prefill};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::direct::{aggregated, serves};
use crate::engines::{Connector, Engines, Options, Role, options};
use crate::mesh::{Host, NO_CHECKS, PLAIN, chat, plain, with};
use crate::scripted::{self, Scripted, events};
use crate::support::common::until;
use crate::support::http::{json_request, open};

/// Three engines that fail a request as its `"fail"` field specifies.
async fn failing_pool() -> (Vec<Scripted>, Host) {
    let script = async |_, body: Value| {
        let fail = body.get("fail")?;
        Some(match fail["events"].as_array() {
            Some(list) => events(&Vec::from_iter(list.iter().map(|it| (it["type"].as_str().unwrap(), it.clone())))),
            None => scripted::json(fail["status"].as_u64()?.try_into().ok()?, &fail["body"]),
        })
    };
    let engines = futures_util::future::join_all((0..3).map(|_| Scripted::start(aggregated(), script))).await;
    let gateway = Host::pool(&Vec::from_iter(engines.iter().map(|engine| engine.url.as_str()))).await;
    (engines, gateway)
}

fn calls(engines: &[Scripted]) -> usize {
    engines.iter().map(|engine| engine.posts().len()).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn attempts_depend_on_the_cause_of_an_error_and_no_engine_is_ejected() {
    let error = |message: &str| json!({"error": {"message": message}});
    let anthropic = json!({"type": "error", "error": {"type": "invalid_request_error", "message": "too long"}});
    let failed = |code| json!({"type": "response.failed", "response": {"error": {"code": code, "message": "no"}}});
    let created = json!({"type": "response.created"});
    for (route, fail, status, expected_calls) in [
        ("/v1/chat/completions", json!({"status": 500, "body": error("no such picture")}), 500, 3),
        ("/v1/chat/completions", json!({"status": 429, "body": error("busy")}), 429, 3),
        ("/v1/messages", json!({"events": [{"type": "message_start"}, anthropic]}), 400, 1),
        // The engine has yet to show that it takes the field that the gateway adds, so it is asked again without.
        ("/v1/responses", json!({"events": [created, failed("invalid_prompt")]}), 400, 2),
        ("/v1/responses", json!({"events": [created, failed("server_error")]}), 500, 3),
        ("/v1/responses", json!({"status": 400, "body": error("500: handshake failed")}), 500, 3),
        ("/v1/responses", json!({"status": 200, "body": {"status": "failed", "error": {"message": "abort"}}}), 500, 3),
    ] {
        let (engines, gateway) = failing_pool().await;
        let reply = gateway.ask(route, &with(chat(0), &json!({"input": "a", "fail": fail}))).await;
        assert_eq!((reply.status, calls(&engines)), (status, expected_calls), "{fail}: {}", reply.text());
        assert!(reply.json()["error"]["message"].is_string(), "{}", reply.text());
        assert_eq!(reply.json()["type"] == "error", route == "/v1/messages");
        assert!(gateway.engines().await.iter().all(|engine| !engine.ranks[0].ejected), "{fail}");
        gateway.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_that_crashes_engines_reaches_three_however_often_it_is_sent() {
    let (engines, gateway) = failing_pool().await;
    let crash = json!({"status": 500, "body": {"error": {"message": "EngineCore encountered an issue."}}});
    let poison = with(plain(0), &json!({"fail": crash}));
    for status in [500, 422, 422] {
        assert_eq!((gateway.ask(PLAIN, &poison).await.status, calls(&engines)), (status, 3));
    }
    serves(&gateway, &plain(0)).await;
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_stream_gets_keep_alive_comments_and_then_any_error_as_an_event() {
    let (gate, opened) = watch::channel(true);
    let script = move |_, body: Value| {
        let mut opened = opened.clone();
        async move {
            body.get("stream")?;
            opened.wait_for(|is_open| *is_open).await.ok()?;
            body.get("fail").map(|_| scripted::json(400, &json!({"error": {"message": "no"}})))
        }
    };
    let engine = Scripted::start(aggregated(), script).await;
    let gateway = Host::pool_with(&[&engine.url], &["gateway.keep_alive=20ms"]).await;
    for (route, more, end) in [
        ("/v1/chat/completions", json!({}), "data: [DONE]\n\n"),
        (
            "/v1/chat/completions",
            json!({"fail": 1}),
            "\"message\":\"no\",\"type\":\"invalid_request_error\"}}\n\ndata: [DONE]\n\n",
        ),
        ("/v1/messages", json!({"fail": 1}), "\"type\":\"error\"}\n\n"),
    ] {
        gate.send_replace(false);
        let body = with(with(chat(0), &json!({"stream": true})), &more);
        let mut stream = open(&gateway.url(), json_request(route, &body)).await.unwrap();
        for _ in 0..2 {
            assert!(stream.part().await.unwrap().unwrap().starts_with(b": keep-alive\n"));
        }
        gate.send_replace(true);
        let reply = stream.read_to_end().await.unwrap();
        assert!(reply.status == 200 && reply.text().ends_with(end), "{}", reply.text());
        // OpenAI's Go SDK parses every event as JSON, also one that has only comments.
        assert!(reply.text().split_terminator("\n\n").all(|event| event.contains("data: ")), "{}", reply.text());
        if body.get("fail").is_some() {
            let ended = gateway.record(&reply).await.ended.unwrap();
            assert!(ended.contains("the client got status 200"), "{ended}");
        }
    }
    gate.send_replace(false);
    for (route, agent, start) in [
        (PLAIN, "Python/3.11 aiohttp/3.9", "\n"),
        ("/v1/responses", "codex_exec/0.173.0", "event: ping\n"),
        ("/v1/responses", "OpenAI/Python 2.0.0", ": keep-alive\n"),
        ("/v1/messages", "claude-cli/2.1.358 (external, cli)", "event: ping\n"),
    ] {
        let mut request = json_request(route, &with(chat(0), &json!({"stream": true, "prompt": "a", "input": "a"})));
        request.headers_mut().insert("user-agent", agent.parse().unwrap());
        let first = open(&gateway.url(), request).await.unwrap().part().await.unwrap().unwrap();
        assert!(first.starts_with(start.as_bytes()), "{agent}: {first:?}");
    }
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queued_stream_keeps_its_status() {
    let engine = Engines::default().start(aggregated());
    engine.set_faults(|faults| faults.extra_running = 4);
    let settings = ["gateway.keep_alive=20ms", "gateway.wait=300ms", "decode.max_sessions=4"];
    let gateway = Host::pool_with(&[&engine.url()], &settings).await;
    assert_eq!(gateway.ask(PLAIN, &with(plain(0), &json!({"stream": true}))).await.status, 503);
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mooncakes_prefill_leg_outlives_its_client_and_unwanted_kv_is_fetched() {
    let engines = Engines::default();
    let [prefill, decode] = [Role::Prefill, Role::Decode]
        .map(|role| engines.start(Options { role, connector: Connector::Mooncake, ..options() }));
    // The engines' counters of KV transfers would include output checks.
    let gateway =
        Host::direct(&[(&prefill, Prefill), (&decode, Decode)], &[NO_CHECKS, "engine.connector=mooncake"]).await;
    let invalid = with(plain(0), &json!({"stream_options": {"include_usage": true}}));
    assert_eq!(gateway.ask(PLAIN, &invalid).await.status, 400);
    until("the KV cache is fetched", async || (engines.kv().fetched, engines.kv().held) == (1, 0)).await;

    prefill.set_faults(|faults| faults.stall = true);
    let body = plain(1);
    tokio::select! {
        reply = gateway.ask(PLAIN, &body) => panic!("{reply:?}"),
        () = until("both legs have arrived", async || (prefill.in_flight(), decode.in_flight()) == (1, 1)) => {}
    }
    until("the client has left", async || gateway.unfinished("left").await == 1).await;
    assert_eq!((prefill.in_flight(), decode.in_flight()), (1, 1));
    prefill.clear_faults();
    until("the prefill leg has ended by itself", async || prefill.counters()[0].finished == 2).await;
    until("the decode leg has ended", async || decode.in_flight() == 0).await;
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_engine_that_never_answers_is_avoided_until_it_answers_a_check() {
    let engines = Engines::default();
    let (silent, healthy) = (engines.start(aggregated()), engines.start(aggregated()));
    let gateway = Host::pool_with(&[&silent.url(), &healthy.url()], &["engine.stuck_after=1h"]).await;
    silent.set_faults(|faults| faults.stall = true);
    let is_ejected = async || gateway.engines().await.iter().any(|engine| engine.ranks[0].ejected);
    let mut number = 0;
    until("the silent engine is ejected", async || {
        number += 1;
        let _ = tokio::time::timeout(Duration::from_secs(1), gateway.ask(PLAIN, &plain(number))).await;
        is_ejected().await
    })
    .await;
    for number in 0..4 {
        serves(&gateway, &chat(number)).await;
    }
    silent.clear_faults();
    until("the engine is no longer ejected", async || !is_ejected().await).await;
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sdks_are_told_not_to_retry_after_a_deadline_and_anthropics_gets_the_request_id() {
    let engine = Engines::default().start(aggregated());
    let gateway = Host::pool(&[&engine.url()]).await;
    let late = gateway.ask_with(&[("x-seam-deadline-ms", "0")], &plain(0)).await;
    assert_eq!((late.status, late.headers["x-should-retry"].as_bytes()), (504, &b"false"[..]));
    let reply = gateway.ask("/v1/messages", &chat(0)).await;
    assert_eq!(reply.headers["request-id"], reply.headers["x-request-id"]);
    gateway.ends().await;
}

/// The error of a response's body, or of its last event.
fn last_error(text: &str) -> Value {
    let body: Value = serde_json::from_str(text.rsplit("data: ").next().unwrap()).unwrap();
    assert_eq!(body["type"], "error", "{text}");
    body["error"].clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_engines_failure_on_the_messages_route_has_one_of_anthropics_types() {
    let error = json!({"type": "error", "error": {"type": "internal_error", "message": "the core died"}});
    for (fail, status, kind) in [
        (json!({"status": 500, "body": error}), 500, "api_error"),
        (json!({"status": 503, "body": error}), 503, "overloaded_error"),
        (json!({"events": [{"type": "message_start"}, error]}), 500, "api_error"),
        (json!({"events": [{"type": "content_block_delta"}, error]}), 200, "api_error"),
    ] {
        let (_engines, gateway) = failing_pool().await;
        let reply = gateway.ask("/v1/messages", &with(chat(0), &json!({"stream": true, "fail": fail}))).await;
        let expected = json!({"type": kind, "message": "the core died"});
        assert_eq!((reply.status, last_error(reply.text())), (status, expected), "{fail}");
        gateway.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broken_stream_ends_with_the_error_type_of_its_api() {
    for (route, kind) in [("/v1/messages", "api_error"), ("/v1/responses", "server_error")] {
        let (cut, is_cut) = watch::channel(false);
        let script = move |path: String, _| {
            let mut is_cut = is_cut.clone();
            let end = stream::once(async move {
                _ = is_cut.changed().await;
                Err("cut")
            });
            let body = Body::from_stream(stream::iter([Ok("event: delta\ndata: {}\n\n")]).chain(end));
            std::future::ready((path == route).then(|| ([("content-type", "text/event-stream")], body).into_response()))
        };
        let engine = Scripted::start(aggregated(), script).await;
        let gateway = Host::pool(&[&engine.url]).await;
        let body = with(chat(0), &json!({"stream": true, "input": "a"}));
        let mut response = open(&gateway.url(), json_request(route, &body)).await.unwrap();
        let mut received = Vec::new();
        while let Ok(part) = response.part().await {
            received.extend(part.expect("the stream must break, and not end"));
            cut.send_replace(true);
        }
        let error = last_error(&String::from_utf8(received).unwrap());
        assert_eq!([&error["type"], &error["code"]], [kind, "stream_broken"]);
        gateway.ends().await;
    }
}
