//! Request handling apart from the prompt: encodings, sizes, ids, classes and model names.

use std::io::Read as _;

use bytes::Bytes;
use flate2::Compression;
use flate2::read::GzEncoder;
use http_body_util::Full;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::direct::aggregated;
use crate::engines::{Engines, Kind, Options, expected_text};
use crate::mesh::{Host, NO_CHECKS, PLAIN, chat, plain, with};
use crate::scripted::{self, Scripted};
use crate::support::http::{json_request, open};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bodies_are_decompressed_within_the_limit_and_rejections_are_explained() {
    let engine = Engines::default().start(aggregated());
    let gateway = Host::pool_with(&[&engine.url()], &["gateway.max_body=64KiB"]).await;
    let large = with(plain(0), &json!({"user": "a".repeat(100_000)}));
    for (encoding, body, status) in [("GZIP", plain(0), 200), ("gzip", large, 413), ("zstd", plain(0), 415)] {
        let mut packed = Vec::new();
        GzEncoder::new(body.to_string().as_bytes(), Compression::fast()).read_to_end(&mut packed).unwrap();
        let mut request = json_request(PLAIN, &body).map(|_| Full::new(Bytes::from(packed)));
        request.headers_mut().insert("content-encoding", encoding.parse().unwrap());
        let reply = open(&gateway.url(), request).await.unwrap().read_to_end().await.unwrap();
        assert_eq!((reply.status, gateway.record(&reply).await.status), (status, status), "{}", reply.text());
        assert!(status != 200 || reply.choice(0) == expected_text(&body));
    }
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_sends_all_before_it_reads_gets_its_413() {
    let engine = Engines::default().start(aggregated());
    let gateway = Host::pool_with(&[&engine.url()], &["gateway.max_body=64KiB"]).await;
    let mut stream = TcpStream::connect(gateway.agent.gateway_addr().unwrap()).await.unwrap();
    let body = vec![b' '; 32 << 20];
    let head =
        format!("POST {PLAIN} HTTP/1.1\r\nhost: a\r\nconnection: close\r\ncontent-length: {}\r\n\r\n", body.len());
    stream.write_all(&[head.as_bytes(), &body].concat()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 413") && response.contains("gateway.max_body is 64KiB"), "{response}");
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_route_carries_the_priority_and_the_clients_id() {
    let script = async |_, body: Value| body.is_object().then(|| scripted::json(200, &json!({"id": "a"})));
    for kind in [Kind::Vllm, Kind::Sglang] {
        let engine = Scripted::start(Options { kind, ..aggregated() }, script).await;
        // The script cannot answer an output check.
        let gateway = Host::pool_with(&[&engine.url], &["engine.priority=true", NO_CHECKS]).await;
        for route in ["/v1/chat/completions", "/v1/messages", "/v1/embeddings"] {
            let mut request = json_request(route, &chat(0));
            request.headers_mut().insert("x-request-id", "order 66".parse().unwrap());
            request.headers_mut().insert("x-vllm-priority", "-9".parse().unwrap());
            assert_eq!(open(&gateway.url(), request).await.unwrap().status(), 200);
            let (head, body) = engine.posts().pop().unwrap();
            let header = |name| head.headers.get(name).map(|value| value.to_str().unwrap());
            assert!(header("x-request-id").unwrap().contains("order_66"));
            let has_rid = kind == Kind::Sglang && route == "/v1/chat/completions";
            assert_eq!(body["rid"].as_str(), header("x-request-id").filter(|_| has_rid));
            let expected = if kind == Kind::Vllm { (Some("30"), 30) } else { (None, 70) };
            assert_eq!((header("x-vllm-priority"), body["priority"].as_i64().unwrap()), expected, "{route}");
        }
        gateway.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_known_models_are_in_metrics_and_errors_have_the_form_of_their_route() {
    let script = async |_, body: Value| (body["model"] == "tuned").then(|| scripted::json(200, &json!({"id": "a"})));
    let engine = Scripted::start(aggregated(), script).await;
    let gateway = Host::pool_with(&[&engine.url], &["gateway.models=['large']"]).await;
    for (model, status) in [("tiny", 200), ("tuned", 200), ("large", 503), ("made-up", 404)] {
        let reply = gateway.ask(PLAIN, &with(plain(0), &json!({"model": model}))).await;
        assert_eq!((reply.status, reply.headers.contains_key("retry-after")), (status, status == 503), "{model}");
    }
    gateway.shows("seam_gateway_model_requests_total{model=\"large\",code=\"503\"} 1").await;
    gateway.shows("seam_gateway_model_waiting{model=\"tiny\"} 0").await;
    assert!(!gateway.client.text("/metrics").await.unwrap().contains("made-up"));
    for (body, kind) in
        [(json!({"model": "made-up", "messages": []}), "not_found_error"), (json!([]), "invalid_request_error")]
    {
        let error = gateway.ask("/v1/messages", &body).await.json();
        assert_eq!((error["type"].as_str(), error["error"]["type"].as_str()), (Some("error"), Some(kind)));
    }
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn uploads_that_only_announce_their_size_take_no_memory_from_others() {
    let engine = Engines::default().start(aggregated());
    let gateway = Host::pool(&[&engine.url()]).await;
    let head =
        format!("POST {PLAIN} HTTP/1.1\r\nhost: a\r\nexpect: 100-continue\r\ncontent-length: {}\r\n\r\n", 32 << 20);
    let mut stalled = Vec::new();
    // Together they announce more than the memory for all bodies.
    for _ in 0..130 {
        let (mut stream, mut status) =
            (TcpStream::connect(gateway.agent.gateway_addr().unwrap()).await.unwrap(), [0; 12]);
        stream.write_all(head.as_bytes()).await.unwrap();
        stream.read_exact(&mut status).await.unwrap();
        assert_eq!(&status, b"HTTP/1.1 100", "the gateway has begun to read the body");
        stream.write_all(b"{").await.unwrap();
        stalled.push(stream);
    }
    assert_eq!(gateway.ask(PLAIN, &plain(0)).await.status, 200);
    drop(stalled);
    gateway.ends().await;
}
