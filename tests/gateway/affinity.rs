//! Engine affinity and exclusion: prefix caches, sessions, stored responses and context lengths.

use std::sync::Arc;

use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};
use seam_router::EngineRole::{Both, Decode, Prefill};
use seam_router::{NotSplit, ServingMode};
use serde_json::{Value, json};

use crate::direct::{aggregated, serves};
use crate::engines::{Engine, Engines, Leg, Options, options};
use crate::mesh::{CHAT, Host, NO_CHECKS, PLAIN, listen, long, plain, with};

fn served(engines: &[Arc<Engine>; 2]) -> [u64; 2] {
    engines.each_ref().map(|engine| engine.legs(Leg::Aggregated))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_kind_of_session_key_keeps_its_requests_on_one_engine() {
    let pool = [(); 2].map(|()| Engines::default().start(aggregated()));
    let gateway = Host::direct(&[(&pool[0], Both), (&pool[1], Both)], &[]).await;
    let body = json!({"model": "tiny", "prompt": "hello", "max_tokens": 1});
    for (headers, body) in [
        (&[("x-session-id", "a")][..], body.clone()),
        (&[("x-smg-routing-key", "b")], body.clone()),
        (&[("x-claude-code-session-id", "d")], body.clone()),
        (&[("x-session-affinity", "e")], body.clone()),
        (&[("session-id", "f")], body.clone()),
        (&[], with(body.clone(), &json!({"prompt_cache_key": "c"}))),
    ] {
        let before = served(&pool);
        for _ in 0..4 {
            assert_eq!(gateway.ask_with(headers, &body).await.status, 200);
        }
        let after = served(&pool);
        assert_eq!((after[0] - before[0]).max(after[1] - before[1]), 4, "{headers:?}");
    }
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_later_turn_needs_no_prefill_leg_unless_a_threshold_is_set_or_the_cache_is_off() {
    for (prefix_cache, settings, expected) in [
        (true, &[][..], (Some(ServingMode::Local), Some(NotSplit::Short))),
        (true, &["gateway.local_below_tokens=256"], (Some(ServingMode::Split), None)),
        (false, &[], (Some(ServingMode::Split), None)),
    ] {
        let engines = Engines::default();
        let [p0, d0] = [(); 2].map(|()| engines.start(Options { prefix_cache, ..options() }));
        let gateway = Host::direct(&[(&p0, Prefill), (&d0, Decode)], settings).await;
        let mut messages = vec![json!({"role": "user", "content": long(1).repeat(4)})];
        serves(&gateway, &json!({"model": "tiny", "messages": messages, "max_tokens": 2})).await;
        messages.extend(["assistant", "user"].map(|role| json!({"role": role, "content": "and then"})));
        let reply = gateway.ask(CHAT, &json!({"model": "tiny", "messages": messages, "max_tokens": 2})).await;
        let record = gateway.record(&reply).await;
        assert_eq!((reply.status, (record.way, record.why)), (200, expected), "{record:?}");
        gateway.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prompt_size_estimates_follow_the_engines_token_count() {
    let engine = Engines::default().start(aggregated());
    let gateway = Host::direct(&[(&engine, Both)], &[]).await;
    let body = with(plain(1), &json!({"prompt": "a ".repeat(2_000)}));
    let first = gateway.ask(PLAIN, &body).await;
    let second = gateway.ask(PLAIN, &body).await;
    let counted = first.json()["usage"]["prompt_tokens"].as_u64().unwrap();
    assert_eq!(gateway.record(&first).await.tokens, 1_000);
    assert!(gateway.record(&second).await.tokens.abs_diff(counted) <= 1, "{counted}");
    gateway.ends().await;
}

/// An engine that serves `route` with `respond` and reports a context length of `max_model_len`.
async fn scripted(
    max_model_len: u64,
    route: &str,
    respond: impl Fn(Value) -> (StatusCode, Json<Value>) + Clone + Send + Sync + 'static,
) -> (String, impl Drop) {
    let models = json!({"data": [{"id": "tiny", "max_model_len": max_model_len}]});
    let router = Router::new()
        .route("/health", get(async || ""))
        .route("/metrics", get(async || "vllm:num_requests_running 0\n"))
        .route("/v1/models", get(move || std::future::ready(Json(models.clone()))))
        .route(route, post(move |Json(body)| std::future::ready(respond(body))));
    let (address, task) = listen(router).await;
    (format!("http://{address}"), task)
}

fn error(status: StatusCode, message: &str) -> (StatusCode, Json<Value>) {
    (status, Json(json!({"error": {"message": message}})))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prompt_that_an_engine_finds_too_long_goes_to_a_longer_one() {
    // This engine's tokenizer has a token for each letter, so the gateway's estimate is far too low.
    let with_context = |limit: u64| {
        scripted(limit, PLAIN, move |body| match body["prompt"].as_str().unwrap().len() as u64 {
            0 => error(StatusCode::BAD_REQUEST, &format!("the prompt is empty, says {limit}")),
            length if length > limit => error(StatusCode::BAD_REQUEST, &format!("maximum context length is {limit}")),
            _ => (StatusCode::OK, Json(json!({"limit": limit}))),
        })
    };
    let (short, longer) = (with_context(1_000).await, with_context(2_000).await);
    // Scripted engines cannot answer an output check.
    let gateway = Host::pool_with(&[&short.0, &longer.0], &[NO_CHECKS]).await;
    let ask = async |prompt: String| gateway.ask(PLAIN, &json!({"model": "tiny", "prompt": prompt})).await;
    for letter in ["a", "b", "c"] {
        assert_eq!(ask(letter.repeat(1_500)).await.json()["limit"], 2_000);
    }
    let refused = ask("d".repeat(3_000)).await;
    assert_eq!((refused.status, refused.text().contains("is 2000")), (400, true), "{}", refused.text());
    for _ in 0..2 {
        let reply = ask(String::new()).await;
        assert_eq!((reply.status, gateway.record(&reply).await.tries.len()), (400, 1), "another 400 is not retried");
    }
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stored_response_is_continued_on_its_engine_by_any_gateway() {
    const RESPONSES: &str = "/v1/responses";
    let storing = |id: &'static str| {
        scripted(1_000, RESPONSES, move |body| match body["previous_response_id"].as_str() {
            Some(previous) if previous != id => error(StatusCode::NOT_FOUND, "no such response"),
            _ => (StatusCode::OK, Json(json!({"id": id}))),
        })
    };
    let (one, other) = (storing("resp_1").await, storing("resp_2").await);
    let (gateway, second) = (Host::pool(&[&one.0, &other.0]).await, Host::pool(&[&one.0, &other.0]).await);
    let turn = |previous: &Value| json!({"model": "tiny", "input": "go on", "previous_response_id": previous});
    let id = gateway.ask(RESPONSES, &turn(&Value::Null)).await.json()["id"].clone();
    for _ in 0..3 {
        let reply = gateway.ask(RESPONSES, &turn(&id)).await;
        assert_eq!((&reply.json()["id"], gateway.record(&reply).await.tries.len()), (&id, 1));
    }
    for id in ["resp_1", "resp_2"] {
        assert_eq!(second.ask(RESPONSES, &turn(&id.into())).await.json()["id"], id);
    }
    let unknown = gateway.ask(RESPONSES, &turn(&"resp_3".into())).await;
    assert_eq!((unknown.status, unknown.text().contains("no such response")), (404, true));
    crate::mesh::end([gateway, second]).await;
}
