//! Forms, queries, WebSockets, and the routes of `gateway.forward`.

use std::future::ready;

use axum::Router;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use hyper::{Method, StatusCode};
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_util::task::AbortOnDropHandle;

use crate::direct::aggregated;
use crate::engines::{Kind, Options};
use crate::mesh::{Host, listen};
use crate::scripted::{self, Scripted};
use crate::support::common::until;
use crate::support::http::{call_with_key, json_request, open};

const KEY: &str = "a-key-of-the-gateway";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upload_goes_to_the_model_that_its_form_names() {
    const ROUTE: &str = "/v1/audio/transcriptions";
    let start = async |name: &'static str| {
        let options = Options { kind: Kind::Sglang, models: vec![name.to_owned()], ..aggregated() };
        Scripted::start(options, move |path, _| ready((path == ROUTE).then(|| name.into_response()))).await
    };
    let (large, tiny) = (start("large").await, start("tiny").await);
    let gateway = Host::pool(&[&large.url, &tiny.url]).await;
    for name in ["large", "large", "tiny", "tiny"] {
        let form = format!("--b\r\nContent-Disposition: form-data; name=\"model\"\r\n\r\n{name}\r\n--b--\r\n");
        let mut request = json_request(ROUTE, &json!({})).map(|_| form.into());
        request.headers_mut().insert("content-type", "multipart/form-data; boundary=b".parse().unwrap());
        assert_eq!(open(&gateway.url(), request).await.unwrap().read_to_end().await.unwrap().text(), name);
    }
    gateway.ends().await;
}

/// A plain server for one model, which answers other requests with their method and target. If it `is_realtime`, a
/// WebSocket gets the model's name and then an echo.
async fn server(model: &'static str, is_realtime: bool) -> (String, AbortOnDropHandle<()>) {
    let realtime = move |mut request: Request| async move {
        if !is_realtime {
            return StatusCode::FORBIDDEN.into_response();
        }
        assert!(request.headers()["upgrade"] == "websocket" && !request.headers().contains_key("authorization"));
        tokio::spawn(async move {
            let mut socket = TokioIo::new(hyper::upgrade::on(&mut request).await.unwrap());
            socket.write_all(&text_frame(model)).await.unwrap();
            let (mut from, mut to) = tokio::io::split(socket);
            _ = tokio::io::copy(&mut from, &mut to).await;
        });
        let headers = [("connection", "upgrade"), ("upgrade", "websocket"), ("sec-websocket-accept", "proof")];
        (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
    };
    let echo = async |request: Request| -> Response {
        match request.uri().path() {
            "/v1/completions" | "/v1/chat/completions" => StatusCode::NOT_FOUND.into_response(),
            _ => format!("{} {}", request.method(), request.uri()).into_response(),
        }
    };
    let models = move || ready(scripted::json(200, &json!({"data": [{"id": model}]})));
    let router = Router::new().route("/v1/models", get(models)).route("/v1/realtime", get(realtime)).fallback(echo);
    let (address, task) = listen(router).await;
    (format!("http://{address}"), task)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listed_routes_are_forwarded_and_administrative_ones_only_by_their_exact_path() {
    let (url, _server) = server("m", false).await;
    let gateway = Host::pool_with(&[&url], &["gateway.forward=['/v1/*', '/wake_up']"]).await;
    let call = async |method, target: &str| call_with_key(&gateway.url(), method, target, "").await.unwrap();
    for (method, target) in [
        (Method::GET, "/v1/audio/voices"),
        (Method::POST, "/v1/audio/voices"),
        (Method::DELETE, "/v1/videos/video_1?a=b%20c"),
        (Method::POST, "/wake_up"),
    ] {
        assert_eq!(call(method.clone(), target).await.text(), format!("{method} {target}"));
    }
    assert_eq!(call(Method::GET, "/v1/videos?api_base=x&limit=1").await.text(), "GET /v1/videos?limit=1");
    for target in ["/sleep", "/v1/load_lora_adapter", "/v1/../sleep", "/v1/%2e%2e/sleep", "/v1/%6coad_%6cora_%61dapter"]
    {
        assert_eq!(call(Method::POST, target).await.json()["error"]["code"], "unknown_url", "{target}");
    }
    for (target, reason) in [("/v1/videos/cache", "`cache` marks"), ("/v1/a%20b", "an escape")] {
        let text = call(Method::GET, target).await.text().to_owned();
        assert!(text.contains("/v1/* in gateway.forward leaves it closed") && text.contains(reason), "{text}");
    }
    assert_eq!(call(Method::GET, &format!("/v1/videos?{}", "a".repeat(65_510))).await.status, 414);
    assert_eq!(call(Method::TRACE, "/v1/videos").await.status, 405);
    assert_eq!(call(Method::GET, "/v1/realtime").await.json()["error"]["code"], "not_a_websocket");
    gateway.ends().await;
}

/// Sends a handshake, and returns the connection and the head of the response.
async fn handshake(url: &str, query: &str, key: &str) -> (TcpStream, String) {
    let mut socket = TcpStream::connect(url.trim_start_matches("http://")).await.unwrap();
    let key = if key.is_empty() { String::new() } else { format!("authorization: Bearer {key}\r\n") };
    let request = format!(
        "GET /v1/realtime{query} HTTP/1.1\r\nhost: gateway\r\nconnection: Upgrade\r\nupgrade: WebSocket\r\n\
         sec-websocket-key: nonce\r\n{key}\r\n"
    );
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(socket.read_u8().await.unwrap().into());
    }
    (socket, head)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_websocket_needs_a_key_finds_its_model_counts_as_load_and_outlasts_a_stop() {
    let servers = [server("a", true).await, server("b", false).await, server("b", true).await];
    let keys = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&keys, format!("client {KEY}")).unwrap();
    let keys = format!("gateway.token_file={}", keys.path().display());
    let gateway = Host::pool_with(&servers.each_ref().map(|(url, _)| url.as_str()), &[&keys]).await;
    let (url, realtime) = (gateway.url(), &servers[2].0);
    let requests = async || gateway.engines().await.iter().find(|it| it.url == *realtime).unwrap().requests();
    assert!(handshake(&url, "?model=b", "another").await.1.starts_with("HTTP/1.1 401"));

    let (mut first, head) = handshake(&url, "?model=b", KEY).await;
    let has_headers = head.contains("upgrade: websocket") && head.contains("sec-websocket-accept: proof");
    assert!(head.starts_with("HTTP/1.1 101") && has_headers, "{head}");
    let (mut second, _) = handshake(&url, "?model=b", KEY).await;
    assert_reads(&mut first, &text_frame("b")).await;
    assert_reads(&mut second, &text_frame("b")).await;
    assert_eq!(requests().await, 2);
    drop(second);
    until("the closed socket is no load", async || requests().await == 1).await;

    let client = async {
        let address = url.trim_start_matches("http://");
        until("the gateway has stopped listening", async || TcpStream::connect(address).await.is_err()).await;
        first.write_u8(7).await.unwrap();
        assert_eq!(first.read_u8().await.unwrap(), 7);
        drop(first);
    };
    tokio::join!(gateway.agent.shutdown(), client);
}

fn text_frame(text: &str) -> Vec<u8> {
    [&[0x81, text.len() as u8], text.as_bytes()].concat()
}

fn close_frame(code: u16) -> Vec<u8> {
    [[0x88, 2], code.to_be_bytes()].concat()
}

async fn assert_reads(socket: &mut TcpStream, expected: &[u8]) {
    let mut read = vec![0; expected.len()];
    socket.read_exact(&mut read).await.unwrap();
    assert_eq!(read, expected);
}

/// A server that accepts each WebSocket, sends these frames, and drops the connection.
async fn closing_server(model: &'static str, frames: Vec<u8>) -> (String, AbortOnDropHandle<()>) {
    let realtime = move |request: Request| async move {
        tokio::spawn(async move { TokioIo::new(hyper::upgrade::on(request).await.unwrap()).write_all(&frames).await });
        (StatusCode::SWITCHING_PROTOCOLS, [("connection", "upgrade"), ("upgrade", "websocket")])
    };
    let models = move || ready(scripted::json(200, &json!({"data": [{"id": model}]})));
    let (address, task) =
        listen(Router::new().route("/v1/models", get(models)).route("/v1/realtime", get(realtime))).await;
    (format!("http://{address}"), task)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_websocket_that_is_accepted_and_then_refused_goes_elsewhere_and_is_told_of_a_stop() {
    let refusal = [text_frame(r#"{"type":"error"}"#), close_frame(1000)].concat();
    let (text, speech) = (closing_server("text", refusal.clone()).await, server("speech", true).await);
    let gateway = Host::pool_with(&[&text.0, &speech.0], &["gateway.drain=0s"]).await;
    let mut sockets = Vec::new();
    for _ in 0..4 {
        let (mut socket, _) = handshake(&gateway.url(), "", "").await;
        assert_reads(&mut socket, &text_frame("speech")).await;
        sockets.push(socket);
    }
    let (mut refused, head) = handshake(&gateway.url(), "?model=text", "").await;
    assert!(head.starts_with("HTTP/1.1 101"), "{head}");
    assert_reads(&mut refused, &refusal).await;
    let metrics = gateway.client.text("/metrics").await.unwrap();
    assert!(metrics.contains(r#"seam_gateway_requests_total{workload="interactive",code="503""#), "{metrics}");
    gateway.agent.shutdown().await;
    assert_reads(&mut sockets[0], &close_frame(1001)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_websocket_is_broken_only_if_its_engine_sends_no_close_frame() {
    for (end, code, broken) in [(close_frame(1000), 1000, 0), (Vec::new(), 1011, 1)] {
        let (url, _server) = closing_server("m", [text_frame("hello"), end].concat()).await;
        let gateway = Host::pool(&[&url]).await;
        let mut received = Vec::new();
        handshake(&gateway.url(), "", "").await.0.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, [text_frame("hello"), close_frame(code)].concat());
        assert_eq!(gateway.unfinished("broken").await, broken);
        gateway.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_entry_for_all_engines_reaches_each_of_its_model_and_hides_no_failure() {
    const ROUTE: &str = "/v1/audio/voices";
    let mut engines = Vec::new();
    for (model, status) in [("a", 404), ("a", 200), ("a", 200), ("b", 500)] {
        let script = move |path, _| ready((path == ROUTE).then(|| scripted::json(status, &json!({}))));
        engines.push(Scripted::start(Options { models: vec![model.to_owned()], ..aggregated() }, script).await);
    }
    let setting = format!("gateway.forward=['/v1/videos', {{path = '{ROUTE}', all_engines = true}}]");
    let gateway = Host::pool_with(&Vec::from_iter(engines.iter().map(|it| it.url.as_str())), &[&setting]).await;
    for (body, status, reached) in [(json!({"model": "a"}), 200, [1, 1, 1, 0]), (json!({"name": "v"}), 500, [1; 4])] {
        assert_eq!(gateway.ask(ROUTE, &body).await.status, status);
        let count = |engine: &Scripted| engine.posts().iter().filter(|(_, sent)| *sent == body).count();
        assert_eq!(Vec::from_iter(engines.iter().map(count)), reached);
    }
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn thousands_of_adapters_are_listed_and_the_engines_status_names_the_limit() {
    let mut entries = vec![json!({"id": "m"})];
    entries.extend((1..=10_000).map(|number| json!({"id": format!("a{number}"), "parent": "m"})));
    let list = json!({"data": entries}).to_string();
    let (address, _server) = listen(Router::new().route("/v1/models", get(move || ready(list.clone())))).await;
    let gateway = Host::pool_with(&[&format!("http://{address}")], &[]).await;
    let call = async |target: &str| call_with_key(&gateway.url(), Method::GET, target, "").await.unwrap();
    assert_eq!(call("/v1/models").await.json()["data"].as_array().unwrap().len(), 10_000);
    assert_eq!(call("/v1/models/a9999").await.json()["parent"], "m");
    assert_eq!(call("/v1/models/a10000").await.status, 404);
    let detail = gateway.engines().await[0].detail.clone();
    assert!(detail.contains("it lists 10001 models and adapters, but Seam reads only the first 10000"), "{detail}");
    gateway.ends().await;
}
