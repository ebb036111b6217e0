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
            socket.write_all(model.as_bytes()).await.unwrap();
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
    assert_eq!(call(Method::TRACE, "/v1/videos").await.status, 405);
    assert_eq!(call(Method::GET, "/v1/realtime").await.json()["error"]["code"], "not_a_websocket");
    gateway.ends().await;
}

/// Sends a handshake, and returns the connection and the head of the response.
async fn handshake(url: &str, query: &str, key: &str) -> (TcpStream, String) {
    let mut socket = TcpStream::connect(url.trim_start_matches("http://")).await.unwrap();
    let request = format!(
        "GET /v1/realtime{query} HTTP/1.1\r\nhost: gateway\r\nconnection: Upgrade\r\nupgrade: WebSocket\r\n\
         sec-websocket-key: nonce\r\nauthorization: Bearer {key}\r\n\r\n"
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
    let gateway = Host::pool_with(&servers.each_ref().map(|(url, _)| url.as_str()), &[&keys, "gateway.drain=1h"]).await;
    let (url, realtime) = (gateway.url(), &servers[2].0);
    let requests = async || gateway.engines().await.iter().find(|it| it.url == *realtime).unwrap().requests();
    assert!(handshake(&url, "?model=b", "another").await.1.starts_with("HTTP/1.1 401"));

    let (mut first, head) = handshake(&url, "?model=b", KEY).await;
    let has_headers = head.contains("upgrade: websocket") && head.contains("sec-websocket-accept: proof");
    assert!(head.starts_with("HTTP/1.1 101") && has_headers, "{head}");
    let (mut second, _) = handshake(&url, "?model=b", KEY).await;
    assert_eq!([first.read_u8().await.unwrap(), second.read_u8().await.unwrap()], [b'b'; 2]);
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
