//! One span for each request.

use axum::routing::post;
use axum::{Json, Router};
use serde_json::Value;

use crate::mesh::{Mesh, end, listen, plain};
use crate::support::common::until;

const TRACE: &str = "0123456789abcdef0123456789abcdef";
const PARENT: &str = "00000000000000a1";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_span_links_client_and_engine_only_if_tracing_is_configured() {
    let (sender, mut exports) = tokio::sync::mpsc::channel(8);
    let handler = post(|Json(export): Json<Value>| async move { sender.send(export).await.unwrap() });
    let (collector, _task) = listen(Router::new().route("/v1/traces", handler)).await;
    let mut mesh = Mesh::new();
    let (p0, d0) = (mesh.host("p0", "prefill").await, mesh.host("d0", "decode").await);
    let off = mesh.gateway().await;
    let on = mesh.gateway_with("g1", &format!("local = false\notlp = 'http://{collector}/v1/traces'")).await;
    let misconfigured = mesh.gateway_with("g2", &format!("otlp = 'http://{collector}/other'")).await;
    tokio::join!(off.knows(2), on.knows(2), misconfigured.knows(2));
    let traceparent = format!("00-{TRACE}-{PARENT}-01");
    let headers = [("traceparent", &*traceparent)];
    let passed_on = || d0.engine().newest().pop().unwrap().headers["traceparent"].clone();
    off.ask_with(&headers, &plain(0)).await;
    assert_eq!(passed_on(), traceparent);

    let attempt = on.record(&on.ask_with(&headers, &plain(1)).await).await.tries.pop().unwrap();
    until("a span is exported", async || !exports.is_empty()).await;
    let span = &exports.try_recv().unwrap()["resourceSpans"][0]["scopeSpans"][0]["spans"][0];
    assert_eq!([&span["traceId"], &span["parentSpanId"]], [TRACE, PARENT]);
    assert_eq!(passed_on(), format!("00-{TRACE}-{}-01", span["spanId"].as_str().unwrap()));
    let value_of = |key: &str| {
        let attribute = span["attributes"].as_array().unwrap().iter().find(|attribute| attribute["key"] == key);
        attribute.unwrap()["value"]["stringValue"].as_str().unwrap()
    };
    assert_eq!(
        ["seam.prefill", "seam.decode", "seam.decision"].map(value_of),
        ["p0", "d0", &attempt.decision.unwrap().to_string()]
    );
    assert!(value_of("seam.reason").starts_with("admitted"));

    assert_eq!(misconfigured.ask_with(&[], &plain(2)).await.status, 200);
    misconfigured.shows("seam_queue_dropped_total{queue=\"gateway_spans\"} 1").await;
    end([off, on, misconfigured, p0, d0]).await;
}
