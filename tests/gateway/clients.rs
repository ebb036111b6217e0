//! Misbehaving clients must not affect other clients.

use std::time::Duration;

use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::engines::{Options, expected_text, options};
use crate::mesh::{Host, Mesh, PLAIN, end, plain};
use crate::support::common::until;
use crate::support::http::{json_request, open};

/// Sends raw bytes to the gateway and returns its response, read until the connection closes.
async fn exchange(gateway: &Host, head: &str, body: &[u8]) -> String {
    let mut stream = TcpStream::connect(gateway.agent.gateway_addr().unwrap()).await.unwrap();
    stream.write_all(head.as_bytes()).await.unwrap();
    let (mut reads, mut writes) = stream.split();
    let mut answer = Vec::new();
    // The gateway may reject the request and close before the write completes; the response is still readable.
    let sends = async { _ = writes.write_all(body).await };
    let receives = async { _ = reads.read_to_end(&mut answer).await };
    timeout(Duration::from_secs(30), async { tokio::join!(sends, receives) })
        .await
        .expect("the gateway should close the connection");
    String::from_utf8_lossy(&answer).into_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_or_malformed_requests_are_rejected_without_affecting_others() {
    let mut mesh = Mesh::new();
    let (d0, gateway) = (mesh.host("d0", "decode").await, mesh.gateway().await);
    gateway.knows(1).await;
    let post = format!("POST {PLAIN} HTTP/1.1\r\nhost: g\r\ncontent-type: application/json\r\nconnection: close\r\n");
    let mut held = TcpStream::connect(gateway.agent.gateway_addr().unwrap()).await.unwrap();
    held.write_all(&post.as_bytes()[..40]).await.unwrap();

    let large = exchange(&gateway, &format!("{post}content-length: 100000000\r\n\r\n"), &[b' '; 1 << 20]).await;
    assert!(large.starts_with("HTTP/1.1 413") && large.contains("body_too_large"), "{large}");
    let chunk = [b"100000\r\n".as_slice(), &[b' '; 1 << 20], b"\r\n"].concat();
    let endless = exchange(&gateway, &format!("{post}transfer-encoding: chunked\r\n\r\n"), &chunk.repeat(40)).await;
    assert!(endless.is_empty() || endless.starts_with("HTTP/1.1 413"), "{endless}");
    let many: String = (0..2_000).map(|number| format!("x-{number}: y\r\n")).collect();
    let headers = exchange(&gateway, &format!("{post}{many}\r\n"), b"").await;
    assert!(headers.starts_with("HTTP/1.1 431"), "{headers}");
    let long = exchange(&gateway, &format!("{post}x: {}\r\n\r\n", "y".repeat(1 << 20)), b"").await;
    assert!(long.is_empty() || long.starts_with("HTTP/1.1 431"), "{long}");
    let garbage = exchange(&gateway, "\u{16}\u{3}\u{1} not HTTP at all\r\n\r\n", b"").await;
    assert!(garbage.starts_with("HTTP/1.1 400"), "{garbage}");

    assert_eq!(gateway.ask(PLAIN, &plain(1)).await.choice(0), expected_text(&plain(1)));
    held.write_all(&post.as_bytes()[40..]).await.unwrap();
    let body = plain(2).to_string();
    held.write_all(format!("content-length: {}\r\n\r\n{body}", body.len()).as_bytes()).await.unwrap();
    let mut answer = String::new();
    held.read_to_string(&mut answer).await.unwrap();
    assert!(answer.starts_with("HTTP/1.1 200"), "the slow client is served too: {answer}");
    end([gateway, d0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stalled_reader_blocks_only_its_own_response() {
    let mut mesh = Mesh::new();
    // Every event repeats both names, so long ones make many bytes of few tokens.
    let model = "m".repeat(200);
    let (name, models) = (Some("d".repeat(200)), vec!["tiny".to_owned(), model.clone()]);
    let options = Options { name, models, kv_tokens: 1 << 20, token_time: Duration::ZERO, ..options() };
    let d0 = mesh.host_with("d0", "decode", options, "").await;
    let gateway = mesh.gateway().await;
    gateway.knows(1).await;
    // Far more bytes than the socket buffers can hold.
    let long = json!({"model": model, "prompt": "Once", "max_tokens": 70_000, "stream": true});
    let mut slow = open(&gateway.url(), json_request(PLAIN, &long)).await.unwrap();
    let first = slow.part().await.unwrap().unwrap();
    let sample_tokens = async || {
        let text = d0.engine().counters()[0].output_tokens;
        tokio::time::sleep(Duration::from_millis(300)).await;
        (text, d0.engine().counters()[0].output_tokens)
    };
    until("the engine waits for its reader", async || {
        let (before, after) = sample_tokens().await;
        before == after
    })
    .await;
    assert!(
        d0.engine().counters()[0].output_tokens < 70_000,
        "the gateway passes the client's backpressure on to the engine"
    );
    for number in 0..8 {
        assert_eq!(gateway.ask(PLAIN, &plain(number)).await.choice(0), expected_text(&plain(number)));
    }
    let rest = slow.read_to_end().await.unwrap();
    assert!(rest.text().ends_with("data: [DONE]\n\n"));
    assert!(first.len() + rest.body.len() > 20_000_000);
    end([gateway, d0]).await;
}
