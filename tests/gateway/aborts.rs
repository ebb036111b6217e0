//! Responses that an engine cuts short with status 200, on the routes of coding agents.

use std::future::ready;

use axum::response::IntoResponse;
use serde_json::{Value, json};

use crate::direct::aggregated;
use crate::mesh::{Host, NO_CHECKS, chat, with};
use crate::scripted::{self, Scripted};
use crate::support::common::until;
use crate::support::http::{json_request, open};

const CHAT: &str = "/v1/chat/completions";
const MESSAGES: &str = "/v1/messages";
const RESPONSES: &str = "/v1/responses";
/// The mock's tokens are the bytes of their text.
const WORD: u32 = u32::from_le_bytes(*b" red");
const END: u32 = u32::from_le_bytes(*b"<|e>");

/// Answers as vLLM does. A request whose `user` is `abort` is aborted inside a tool call.
async fn engine() -> Scripted {
    let script = |path: String, body: Value| {
        let (is_aborted, is_stream) = (body["user"] == "abort", body["stream"] == true);
        let raw = json!([{"message": "a red", "tokens": [if is_aborted { WORD } else { END }]}]);
        let raw = (body["enable_response_messages"] == true).then_some(raw);
        let response = json!({"id": "r", "status": "completed", "output_messages": raw});
        let reason = (!is_aborted).then_some("tool_use");
        let chunk = |choice: Value| format!("data: {}\n\n", json!({"choices": [choice]}));
        ready(match (path.as_str(), is_stream) {
            (RESPONSES, false) => Some(scripted::json(200, &response)),
            (MESSAGES, false) => Some(scripted::json(200, &json!({"type": "message", "stop_reason": reason}))),
            (RESPONSES, true) => Some(scripted::events(&[
                ("response.function_call_arguments.delta", json!({"delta": "so far"})),
                ("response.output_item.done", json!({})),
                ("response.completed", json!({"response": response})),
            ])),
            (MESSAGES, true) => Some(scripted::events(&[
                ("content_block_delta", json!({"delta": "so far"})),
                ("content_block_stop", json!({})),
                ("message_delta", json!({"delta": {"stop_reason": reason}})),
                ("message_stop", json!({})),
            ])),
            (CHAT, true) => {
                let last = chunk(json!({"finish_reason": if is_aborted { "abort" } else { "tool_calls" }}));
                // So much that the client's response begins before the abort arrives.
                let call = chunk(json!({"delta": {"tool_calls": [{"arguments": "so far"}]}})).repeat(20_000);
                Some(([("content-type", "text/event-stream")], call + &last + "data: [DONE]\n\n").into_response())
            }
            _ => None,
        })
    };
    Scripted::start(aggregated(), script).await
}

fn request(user: &str, is_stream: bool) -> Value {
    with(chat(0), &json!({"input": "a", "user": user, "stream": is_stream}))
}

/// The body that the client gets, and whether its connection held.
async fn read(gateway: &Host, route: &str, body: &Value) -> (String, bool) {
    let (mut response, mut received) = (open(&gateway.url(), json_request(route, body)).await.unwrap(), Vec::new());
    let is_whole = loop {
        match response.part().await {
            Ok(Some(part)) => received.extend(part),
            end => break end.is_ok(),
        }
    };
    (String::from_utf8(received).unwrap(), is_whole)
}

async fn pool(engines: &[Scripted], settings: &[&str]) -> Host {
    let urls: Vec<&String> = engines.iter().map(|engine| &engine.url).collect();
    let urls: Vec<&str> = urls.into_iter().map(String::as_str).collect();
    let gateway = Host::pool_with(&urls, &[settings, &[NO_CHECKS]].concat()).await;
    until("all engines are known", async || gateway.engines().await.iter().all(|it| !it.ranks.is_empty())).await;
    gateway
}

const CLOSINGS: [(&str, &str); 3] = [(CHAT, "finish_reason"), (MESSAGES, "content_block_stop"), (RESPONSES, ".done")];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_engines_abort_ends_a_stream_with_an_error_and_its_retry_goes_elsewhere() {
    for (route, closing) in CLOSINGS {
        let engines = [engine().await, engine().await];
        let gateway = pool(&engines, &[]).await;
        let (text, is_whole) = read(&gateway, route, &request("abort", true)).await;
        assert!(!is_whole && text.contains("so far") && !text.contains(closing), "{route}");
        assert!(text.lines().rev().nth(1).unwrap().contains("the engine aborted the request"), "{route}");

        let (text, is_whole) = read(&gateway, route, &request("again", true)).await;
        assert!(is_whole && text.contains(closing) && !text.contains("tokens"), "{route}");
        let requests = |engine: &Scripted| engine.posts().iter().filter(|(head, _)| head.uri.path() == route).count();
        assert_eq!(engines.each_ref().map(requests), [1, 1], "{route}");
        gateway.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_abort_of_all_engines_or_with_a_trainers_settings_reaches_the_client() {
    for (count, settings) in [(1, &[][..]), (2, &["gateway.retries=0"]), (2, &["gateway.resume=off"])] {
        let engines = futures_util::future::join_all((0..count).map(|_| engine())).await;
        let gateway = pool(&engines, settings).await;
        for (route, closing) in CLOSINGS {
            let (text, is_whole) = read(&gateway, route, &request("abort", true)).await;
            assert!(is_whole && text.contains(closing) && !text.contains("error"), "{route} with {settings:?}");
        }
        gateway.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_abort_of_the_last_attempt_is_an_error_while_other_engines_serve() {
    let engines = [engine().await, engine().await, engine().await];
    let gateway = pool(&engines, &["gateway.retries=1"]).await;
    assert_eq!(gateway.ask(RESPONSES, &request("abort", false)).await.status, 502);
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_aborted_response_that_is_not_streamed_is_retried() {
    for route in [MESSAGES, RESPONSES] {
        let engines = [engine().await, engine().await];
        let gateway = pool(&engines, &[]).await;
        for (user, attempts) in [("whole", 1), ("abort", 2)] {
            let reply = gateway.ask(route, &request(user, false)).await;
            assert_eq!((reply.status, gateway.record(&reply).await.tries.len()), (200, attempts), "{route}");
            assert_eq!(reply.json()["output_messages"], Value::Null);
        }
        gateway.ends().await;
    }
}
