//! Engines that reject a field that the gateway adds.

use std::future::ready;

use serde_json::{Value, json};

use crate::direct::{aggregated, serves};
use crate::mesh::{Host, NO_CHECKS, PLAIN, plain, with};
use crate::scripted::{self, Scripted};

/// An engine that responds with this error to every request that has `field`.
async fn strict(field: &'static str, status: u16, error: Value) -> Scripted {
    Scripted::start(aggregated(), move |_, body: Value| ready(body.get(field).map(|_| scripted::json(status, &error))))
        .await
}

fn streamed(number: usize) -> Value {
    with(plain(number), &json!({"stream": true}))
}

fn has_field(engine: &Scripted, field: &str) -> Vec<bool> {
    engine.posts().iter().map(|(_, body)| body.get(field).is_some()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rejected_field_is_left_out_from_then_on() {
    for (field, status, error) in [
        ("return_token_ids", 400, json!({"error": {"message": "extra_forbidden: return_token_ids"}})),
        ("return_token_ids", 422, json!({"detail": [{"loc": ["body", "return_token_ids"]}]})),
        ("return_token_ids", 400, json!("invalid request")),
        ("priority", 400, json!({"error": {"message": "Priority scheduling is not enabled."}})),
    ] {
        let engine = strict(field, status, error).await;
        // An output check would meet the rejection before any client does.
        let gateway = Host::pool_with(&[&engine.url], &[NO_CHECKS, "engine.priority=true"]).await;
        for number in 0..2 {
            serves(&gateway, &streamed(number)).await;
        }
        assert_eq!(has_field(&engine, field), [true, false, false], "{field}, {status}");
        gateway.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clients_own_error_reaches_it_and_turns_no_field_off() {
    let engine = strict("typo", 400, json!({"error": {"message": "unknown field: typo"}})).await;
    let gateway = Host::pool(&[&engine.url]).await;
    for number in 0..2 {
        let reply = gateway.ask(PLAIN, &with(streamed(number), &json!({"typo": 1}))).await;
        assert!(reply.status == 400 && reply.text().contains("typo"), "{}", reply.text());
        serves(&gateway, &streamed(number)).await;
    }
    let sent = has_field(&engine, "return_token_ids");
    assert_eq!(sent, [true, false, true, true, true], "once the engine has taken the field, nothing is sent twice");
    gateway.ends().await;
}
