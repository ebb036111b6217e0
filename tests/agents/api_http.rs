//! Tests of the HTTP API server: its error responses, its limits, and its agreement with the OpenAPI document. No agent
//! runs behind it, so a request that passes every check gets a 503.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use seam_config::ApiConfig;
use seam_daemon::api::{ApiServer, Limits, route_list, serve};
use seam_daemon::metrics::Metrics;
use seam_daemon::service::Service;
use seam_io::transport::mock::{FaultMode, Faults};
use seam_tools::client::{Client, ClientError};
use seam_types::api::Problem;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

async fn start(config: ApiConfig, limits: Limits) -> (ApiServer, Arc<Metrics>) {
    let config = ApiConfig { bind: "127.0.0.1:0".parse().unwrap(), ..config };
    let metrics = Arc::new(Metrics::new("reference", 16));
    let server = serve(&config, Service::closed(), Arc::clone(&metrics), limits).await.unwrap();
    (server, metrics)
}

async fn plain() -> ApiServer {
    start(ApiConfig::default(), Limits::default()).await.0
}

/// Sends raw bytes, and reads until the server closes or the response contains `until`.
async fn raw(address: SocketAddr, request: &str, until: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    let mut chunk = [0; 4096];
    while !String::from_utf8_lossy(&answer).contains(until) {
        match stream.read(&mut chunk).await {
            Ok(0) | Err(_) => break,
            Ok(count) => answer.extend_from_slice(&chunk[..count]),
        }
    }
    String::from_utf8(answer).unwrap()
}

async fn exchange(address: SocketAddr, method: &str, path: &str, headers: &str, body: &str) -> (u16, String, Value) {
    let length = if body.is_empty() { String::new() } else { format!("content-length: {}\r\n", body.len()) };
    let request = format!("{method} {path} HTTP/1.1\r\nhost: seam\r\nconnection: close\r\n{headers}{length}\r\n{body}");
    let answer = raw(address, &request, "\u{0}").await;
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or_else(|| panic!("{answer:?}"));
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    (status, head.to_ascii_lowercase(), serde_json::from_str(body).unwrap_or(Value::Null))
}

const JSON: &str = "content-type: application/json\r\n";

#[tokio::test]
async fn bad_bodies_are_refused_with_the_field_and_position() {
    let server = plain().await;
    let cases = [
        (json!({"workload": "batch"}).to_string(), "kv_bytes", "missing field `kv_bytes`, line 1 column"),
        (r#"{"workload": "batch", "kv_byte": 1}"#.to_owned(), "kv_byte", "did you mean `kv_bytes`?"),
        (
            "{\"workload\": \"batch\",\n \"kv_bytes\": -1}".to_owned(),
            "kv_bytes",
            "invalid value: integer `-1`, expected u64, line 2 column",
        ),
        (
            r#"{"workload": "batch", "kv_bytes": 8.5}"#.to_owned(),
            "kv_bytes",
            "kv_bytes: found 8.5, allowed a whole number, line 1 column",
        ),
        (r#"{"kv_bytes": 8.0, "workload": "a b"}"#.to_owned(), "workload", "workload \"a b\" is not allowed"),
        (r#"{"workload": "a b", "kv_bytes": 1}"#.to_owned(), "workload", "workload \"a b\" is not allowed"),
        (r#"{"workload": "batch", "kv_bytes": 1, "exclude": ["d0", 7]}"#.to_owned(), "exclude[1]", "expected"),
        ("{\"workload\": ".to_owned(), "workload", "EOF while parsing"),
    ];
    for (body, field, detail) in cases {
        let (status, head, problem) = exchange(server.address(), "POST", "/v1/route", JSON, &body).await;
        assert_eq!(status, 400, "{body}");
        assert!(head.contains("content-type: application/problem+json"), "{head}");
        let problem: Problem = serde_json::from_value(problem).unwrap();
        assert!(problem.detail.contains(detail), "{detail} in {problem:?}");
        assert_eq!(problem.field.as_deref(), Some(field), "{problem:?}");
        assert_eq!(problem.kind, "/problems/bad-input");
    }
    let too_many = json!({"workload": "batch", "kv_bytes": 1, "exclude": vec!["d0"; 1001]}).to_string();
    let (status, _, problem) = exchange(server.address(), "POST", "/v1/route", JSON, &too_many).await;
    assert_eq!((status, &problem["field"]), (400, &json!("exclude")));
    let (status, _, problem) = exchange(server.address(), "POST", "/v1/route?a=1&candidates=few", JSON, "{}").await;
    assert_eq!((status, &problem["detail"]), (400, &json!("candidates: found \"few\", allowed true or false")));
    server.shutdown().await;
}

#[tokio::test]
async fn every_call_returns_problem_details_when_the_agent_is_gone() {
    let server = plain().await;
    for (method, path, body) in [
        ("POST", "/v1/route", r#"{"workload": "batch", "kv_bytes": 1}"#),
        ("POST", "/v1/transfers", r#"{"lease": "d0.1.2", "blocks": [{"offset": 0, "bytes": 1}]}"#),
        ("POST", "/v1/route", r#"{"workload": "batch", "kv_bytes": 1e9, "transfer_budget_ms": 5.0}"#),
        (
            "POST",
            "/v1/transfers",
            r#"{"lease": "d0.1.2", "blocks": [{"offset": 0.0, "bytes": 1.0}], "chunk": {"index": 0.0, "final": true}}"#,
        ),
        ("PUT", "/v1/capacity", r#"{"active_sessions": 1.0, "kv_bytes_free": 2.0}"#),
        ("POST", "/v1/leases/d0.1.2/renew", r#"{"ttl_ms": 5.0}"#),
        ("POST", "/v1/samples", "[]"),
        ("PUT", "/v1/capacity", r#"{"active_sessions": 1}"#),
        ("POST", "/v1/leases/d0.1.2/renew", r#"{"ttl_ms": 5}"#),
        ("POST", "/v1/leases/d0.1.2/renew", ""),
        ("DELETE", "/v1/leases/d0.1.2", ""),
        ("DELETE", "/v1/leases/d0%2E1.2", ""),
        ("DELETE", "/v1/requests/r%2F1", ""),
        ("GET", "/v1/decisions?class=batch&outcome=admitted&since=1&limit=5", ""),
        ("GET", "/v1/decisions/p0.1.2", ""),
        ("POST", "/v1/drain", ""),
        ("DELETE", "/v1/drain", ""),
        ("GET", "/v1/status", ""),
        ("GET", "/readyz", ""),
    ] {
        let headers = if body.is_empty() { "" } else { JSON };
        let (status, head, problem) = exchange(server.address(), method, path, headers, body).await;
        assert_eq!(status, 503, "{method} {path}: {problem}");
        assert!(head.contains("retry-after: 1"), "{head}");
        assert_eq!(problem["status"], 503);
    }
    assert_eq!(exchange(server.address(), "GET", "/healthz", "", "").await.0, 200);
    server.shutdown().await;
}

#[tokio::test]
async fn wrong_paths_methods_types_and_queries_are_named() {
    let server = plain().await;
    let address = server.address();
    let (status, _, problem) = exchange(address, "GET", "/v2/route", "", "").await;
    assert_eq!((status, &problem["type"]), (404, &json!("/problems/not-found")));
    let (status, head, problem) = exchange(address, "GET", "/v1/route", "", "").await;
    assert_eq!((status, &problem["type"]), (405, &json!("/problems/wrong-method")));
    assert!(head.contains("allow: post"), "{head}");
    let (status, _, problem) = exchange(address, "POST", "/v1/route", "content-type: text/plain\r\n", "{}").await;
    assert_eq!((status, &problem["type"]), (415, &json!("/problems/wrong-type")));
    let (status, _, problem) = exchange(address, "POST", "/v1/leases/d0.1.2/renew", "", "x").await;
    assert_eq!(status, 415, "{problem}");
    let (status, _, problem) = exchange(address, "GET", "/v1/decisions?klass=batch", "", "").await;
    assert_eq!((status, &problem["field"]), (400, &json!("klass")));
    assert!(problem["detail"].as_str().unwrap().contains("did you mean `class`?"), "{problem}");
    let (status, _, problem) = exchange(address, "GET", "/v1/decisions?limit=0", "", "").await;
    assert_eq!((status, &problem["field"]), (400, &json!("limit")));
    let (status, _, problem) = exchange(address, "GET", "/v1/decisions?since=soon", "", "").await;
    assert_eq!((status, &problem["field"]), (400, &json!("since")));
    let (status, _, problem) = exchange(address, "DELETE", "/v1/leases/nonsense", "", "").await;
    assert_eq!((status, &problem["field"]), (400, &json!("lease")));
    let origin = "origin: http://evil.example\r\n";
    assert_eq!(exchange(address, "POST", "/v1/drain", origin, "").await.0, 403);
    server.shutdown().await;
}

#[tokio::test]
async fn a_body_past_its_limit_is_refused_without_being_read() {
    let limits = Limits { large_body_bytes: 2000, body_bytes: 1000, samples: 3, ..Limits::default() };
    let (server, _) = start(ApiConfig::default(), limits).await;
    // The body is declared but never sent, so a response proves that it was not read.
    let head = "POST /v1/route HTTP/1.1\r\nhost: seam\r\ncontent-type: application/json\r\n";
    let answer = raw(server.address(), &format!("{head}content-length: 100000000\r\n\r\n"), "\u{0}").await;
    assert!(answer.starts_with("HTTP/1.1 413"), "{answer}");
    assert!(answer.contains("found 100000000 bytes, allowed at most 1000 bytes"), "{answer}");
    // A chunked body is cut off once it passes the limit.
    let chunk = format!("800\r\n{}\r\n", "x".repeat(0x800));
    let answer = raw(server.address(), &format!("{head}transfer-encoding: chunked\r\n\r\n{chunk}"), "\u{0}").await;
    assert!(answer.starts_with("HTTP/1.1 413"), "{answer}");

    let sample = json!({"destination": "d0", "duration_ms": 1.0, "bytes": 1, "outcome": "ok"});
    let (status, _, problem) =
        exchange(server.address(), "POST", "/v1/samples", JSON, &json!(vec![sample; 4]).to_string()).await;
    assert_eq!((status, &problem["field"]), (400, &json!("samples")));
    server.shutdown().await;
}

#[tokio::test]
async fn a_client_that_sends_its_body_too_slowly_is_cut_off() {
    let limits = Limits { body_timeout: Duration::from_millis(50), ..Limits::default() };
    let (server, _) = start(ApiConfig::default(), limits).await;
    let head = "POST /v1/route HTTP/1.1\r\nhost: seam\r\ncontent-type: application/json\r\ncontent-length: 10\r\n\r\n{";
    let answer = raw(server.address(), head, "\u{0}").await;
    assert!(answer.starts_with("HTTP/1.1 408"), "{answer}");
    server.shutdown().await;
}

#[tokio::test]
async fn a_client_that_never_finishes_its_head_is_cut_off() {
    let limits = Limits { head_timeout: Duration::from_millis(50), ..Limits::default() };
    let (server, _) = start(ApiConfig::default(), limits).await;
    let answer = raw(server.address(), "GET /healthz HTTP/1.1\r\nx-slow: ", "\u{0}").await;
    assert!(!answer.contains("200 OK"), "{answer}");
    server.shutdown().await;
}

#[tokio::test]
async fn an_idle_connection_outlives_the_pools_of_clients() {
    let server = plain().await;
    let mut stream = TcpStream::connect(server.address()).await.unwrap();
    let mut check_health = async || {
        stream.write_all(b"GET /healthz HTTP/1.1\r\nhost: seam\r\n\r\n").await.unwrap();
        let mut answer = Vec::new();
        while !answer.ends_with(b"ok\n") {
            assert_ne!(stream.read_buf(&mut answer).await.unwrap(), 0, "the server closed the connection");
        }
    };
    check_health().await;
    tokio::time::pause();
    tokio::time::sleep(Duration::from_secs(120)).await;
    tokio::time::resume();
    check_health().await;
    server.shutdown().await;
}

#[tokio::test]
async fn concurrent_requests_and_connections_are_bounded_and_counted() {
    let limits = Limits { requests: 1, connections: 2, ..Limits::default() };
    let (server, metrics) = start(ApiConfig::default(), limits).await;
    // A request that is waiting for its body holds the only permit.
    let mut holder = TcpStream::connect(server.address()).await.unwrap();
    let head = "POST /v1/route HTTP/1.1\r\nhost: seam\r\ncontent-type: application/json\r\n\
                content-length: 10\r\nexpect: 100-continue\r\n\r\n";
    holder.write_all(head.as_bytes()).await.unwrap();
    let mut interim = [0; 25];
    holder.read_exact(&mut interim).await.unwrap();
    assert!(interim.starts_with(b"HTTP/1.1 100"));
    let (status, head, problem) = exchange(server.address(), "GET", "/v1/status", "", "").await;
    assert_eq!((status, &problem["type"]), (503, &json!("/problems/overloaded")));
    assert!(head.contains("retry-after: 1"));
    assert_eq!(exchange(server.address(), "GET", "/healthz", "", "").await.0, 200);

    let _second = TcpStream::connect(server.address()).await.unwrap();
    let third = raw(server.address(), "GET /healthz HTTP/1.1\r\nhost: seam\r\n\r\n", "\u{0}").await;
    assert_eq!(third, "", "a connection past the limit is closed");
    let text = metrics.render();
    assert!(text.contains("seam_queue_dropped_total{queue=\"api_requests\"} 1"), "{text}");
    assert!(text.contains("seam_queue_dropped_total{queue=\"api_connections\"} 1"), "{text}");
    drop(holder);
    server.shutdown().await;
}

#[tokio::test]
async fn connections_without_a_request_are_closed_when_few_places_are_left() {
    let (server, _) = start(ApiConfig::default(), Limits { connections: 16, ..Limits::default() }).await;
    let mut busy = TcpStream::connect(server.address()).await.unwrap();
    let head = "POST /v1/route HTTP/1.1\r\nhost: seam\r\ncontent-type: application/json\r\n\
                content-length: 2\r\nexpect: 100-continue\r\n\r\n";
    busy.write_all(head.as_bytes()).await.unwrap();
    busy.read_exact(&mut [0; 25]).await.unwrap();
    let mut idle = Vec::new();
    for sent in ["", "GET /hea", "GET /healthz HTTP/1.1\r\nhost: seam\r\n\r\n"].repeat(5) {
        let mut connection = TcpStream::connect(server.address()).await.unwrap();
        connection.write_all(sent.as_bytes()).await.unwrap();
        idle.push(connection);
    }
    for mut connection in idle {
        // Returns when the server has closed it.
        let _ = connection.read_to_end(&mut Vec::new()).await;
    }
    assert_eq!(exchange(server.address(), "GET", "/healthz", "", "").await.0, 200);
    let mut response = String::new();
    busy.write_all(b"{}").await.unwrap();
    busy.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 4") && response.contains("connection: close"), "{response}");
    server.shutdown().await;
}

#[tokio::test]
async fn a_token_is_needed_where_one_is_configured() {
    let folder = tempfile::tempdir().unwrap();
    let token_file = folder.path().join("token");
    std::fs::write(&token_file, "correct-horse-battery\n").unwrap();
    let config = ApiConfig { token_file: Some(token_file), ..ApiConfig::default() };
    let (server, _) = start(config, Limits::default()).await;
    let url = format!("http://{}", server.address());
    for token in [None, Some("correct-horse-batterz")] {
        let error = Client::new(&url, token).unwrap().get::<Value>("/v1/status").await.unwrap_err();
        assert_eq!(error.status(), Some(401), "{error}");
    }
    for (method, path) in route_list().into_iter().filter(|(_, path)| !matches!(*path, "/" | "/healthz" | "/readyz")) {
        let (method, path) = (method.to_uppercase(), path.replace(['{', '}'], ""));
        let page = "authorization: Bearer correct-horse-battery\r\norigin: http://page.test\r\n";
        for (headers, status) in [("", 401), (page, 403)] {
            assert_eq!(exchange(server.address(), &method, &path, headers, "").await.0, status, "{method} {path}");
        }
    }
    assert_eq!(Client::new(&url, None).unwrap().text("/healthz").await.unwrap(), "ok\n");
    let right = Client::new(&url, Some("correct-horse-battery")).unwrap();
    assert_eq!(right.get::<Value>("/v1/status").await.unwrap_err().status(), Some(503));
    assert!(right.get::<Value>("/v1/openapi.json").await.is_ok());
    server.shutdown().await;

    let short = folder.path().join("short");
    std::fs::write(&short, "abc").unwrap();
    let config = ApiConfig { token_file: Some(short), bind: "127.0.0.1:0".parse().unwrap(), ..ApiConfig::default() };
    let metrics = Arc::new(Metrics::new("reference", 1));
    let error = serve(&config, Service::closed(), metrics, Limits::default()).await.err().unwrap().to_string();
    assert!(error.contains("api.token_file") && error.contains("at least 16"), "{error}");
}

#[tokio::test]
async fn the_client_reaches_a_unix_socket_and_says_what_it_could_not_reach() {
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("api.sock");
    let config = ApiConfig { socket: Some(socket.clone()), ..ApiConfig::default() };
    let (server, _) = start(config.clone(), Limits::default()).await;
    let url = format!("unix://{}", socket.display());
    let client = Client::new(&url, None).unwrap();
    // The second call goes over the connection of the first.
    for _ in 0..2 {
        assert_eq!(client.text("/healthz").await.unwrap(), "ok\n");
    }
    server.shutdown().await;
    assert!(!socket.exists());
    let error = client.text("/healthz").await.unwrap_err();
    assert!(matches!(error, ClientError::Unreachable { .. }), "{error}");
    assert!(error.to_string().contains("GET unix://"), "{error}");

    // A socket file left by a killed agent is replaced.
    drop(std::os::unix::net::UnixListener::bind(&socket).unwrap());
    let (server, _) = start(config, Limits::default()).await;
    assert_eq!(client.text("/healthz").await.unwrap(), "ok\n");
    server.shutdown().await;
}

#[tokio::test]
async fn https_is_served_when_a_certificate_is_configured() {
    let folder = tempfile::tempdir().unwrap();
    let made = rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()]).unwrap();
    let (cert, key) = (folder.path().join("cert.pem"), folder.path().join("key.pem"));
    std::fs::write(&cert, made.cert.pem()).unwrap();
    std::fs::write(&key, made.signing_key.serialize_pem()).unwrap();
    let tls = Some(seam_config::ApiTls { cert: cert.clone(), key });
    let (server, _) = start(ApiConfig { tls, ..ApiConfig::default() }, Limits::default()).await;

    let url = format!("https://{}", server.address());
    assert_eq!(Client::with_ca(&url, None, Some(&cert)).unwrap().text("/healthz").await.unwrap(), "ok\n");
    server.shutdown().await;
}

fn document() -> Value {
    serde_json::from_str(&std::fs::read_to_string("docs/openapi.json").unwrap()).unwrap()
}

#[test]
fn the_document_lists_exactly_the_routes_of_the_server() {
    let document = document();
    let mut documented = BTreeSet::new();
    for (path, methods) in document["paths"].as_object().unwrap() {
        for method in methods.as_object().unwrap().keys() {
            documented.insert((method.clone(), path.clone()));
        }
    }
    let served: BTreeSet<_> =
        route_list().into_iter().map(|(method, path)| (method.to_owned(), path.to_owned())).collect();
    assert_eq!(documented, served);
}

#[test]
fn every_reference_of_the_document_resolves() {
    fn walk(value: &Value, document: &Value, seen: &mut usize) {
        match value {
            Value::Object(map) => {
                if let Some(reference) = map.get("$ref") {
                    let pointer = reference.as_str().unwrap().trim_start_matches('#');
                    assert!(document.pointer(pointer).is_some(), "{pointer}");
                    *seen += 1;
                }
                map.values().for_each(|value| walk(value, document, seen));
            }
            Value::Array(items) => items.iter().for_each(|value| walk(value, document, seen)),
            _ => {}
        }
    }
    let (document, mut seen) = (document(), 0);
    walk(&document, &document, &mut seen);
    assert!(seen > 50);
}

#[tokio::test]
async fn the_bodies_in_the_document_have_the_fields_of_the_server() {
    let document = document();
    let server = plain().await;
    let address = server.address();
    for (method, path) in [
        ("post", "/v1/route"),
        ("post", "/v1/transfers"),
        ("post", "/v1/samples"),
        ("post", "/v1/orders"),
        ("post", "/v1/evacuations"),
        ("put", "/v1/capacity"),
        ("post", "/v1/leases/{id}/renew"),
    ] {
        let schema = &document["paths"][path][method]["requestBody"]["content"]["application/json"]["schema"];
        let list = schema["type"] == "array";
        let reference = if list { &schema["items"]["$ref"] } else { &schema["$ref"] };
        let schema = document.pointer(reference.as_str().unwrap().trim_start_matches('#')).unwrap();
        let mut documented: Vec<_> = schema["properties"].as_object().unwrap().keys().cloned().collect();
        documented.sort();

        let body = if list { r#"[{"zzz": 1}]"# } else { r#"{"zzz": 1}"# };
        let url = path.replace("{id}", "d0.1.2");
        let (_, _, problem) = exchange(address, &method.to_uppercase(), &url, JSON, body).await;
        let detail = problem["detail"].as_str().unwrap();
        let known = detail.split_once("(known: ").unwrap().1.split_once(')').unwrap().0;
        let mut served: Vec<_> = known.split(", ").map(str::to_owned).collect();
        served.sort();
        assert_eq!(documented, served, "{path}");
    }
    let mut faults: Vec<_> =
        document["components"]["schemas"]["Faults"]["properties"].as_object().unwrap().keys().collect();
    faults.retain(|name| *name != "rail");
    let full = Faults { bandwidth_gbps: Some(1.0), ..Faults::new(FaultMode::Collapse) };
    let Value::Object(fields) = serde_json::to_value(full).unwrap() else { panic!() };
    assert_eq!(faults, fields.keys().collect::<Vec<_>>());
    server.shutdown().await;
}

#[test]
fn response_types_match_the_openapi_document() {
    let mut document = document();
    let lease = json!({"id": "d0.1.2", "kv_bytes": 1, "extents": [{"offset": 0, "bytes": 65536}], "ttl_ms": 5});
    let path = json!({"source": "p0", "destination": "d0", "rail": "r0", "backend": "quic"});
    let health = json!({"state": "healthy", "gfs": 0.1, "p99_latency_ms": 1.0, "jitter_ms": 0.1,
        "mean_drop_rate": 0.0, "sample_count": 3});
    fn round_trip<T: serde::de::DeserializeOwned + serde::Serialize>(value: Value) -> Value {
        serde_json::to_value(serde_json::from_value::<T>(value).unwrap()).unwrap()
    }
    use seam_types::api;
    let answers = [
        ("Done", round_trip::<api::Done>(json!({"changed": true, "detail": "x"}))),
        (
            "Problem",
            round_trip::<Problem>(json!({"type": "x", "title": "x", "status": 400, "detail": "x", "field": "x"})),
        ),
        ("SampleVerdict", round_trip::<api::SampleVerdict>(json!({"accepted": false, "reason": "late"}))),
        (
            "Arrival",
            round_trip::<api::Arrival>(json!({"lease": "d0.1.2", "request_id": "r", "source": "p0", "bytes": 1,
            "extents": [{"offset": 0, "bytes": 65536}], "hash": "00"})),
        ),
        (
            "TransferReport",
            round_trip::<api::TransferReport>(json!({"id": "d0.1.2", "request_id": "r",
            "result": "delivered", "attempts": [{"decision": "p0.1.1", "path": path, "lease": "d0.1.2",
            "result": "failed", "error": "x", "elapsed_ms": 1.0}], "lease": lease, "bytes": 1, "hash": "00",
            "elapsed_ms": 1.0})),
        ),
        (
            "Status",
            round_trip::<api::Status>(json!({"node": "p0", "cluster": "c", "generation": 1, "roles": ["decode"],
            "pool": "a", "version": "0", "profile": "reference", "mover": "seam", "config_hash": "0",
            "uptime_ms": 1, "draining": false, "ready": true, "gateway_unready": "drained",
            "mesh_addr": "x", "arena": ["/x", 1],
            "members_alive": 1, "paths": [["healthy", 1]], "decisions": 1, "leases_granted": 1, "leases_held": 1})),
        ),
        (
            "MemberLine",
            round_trip::<api::MemberLine>(json!({"node": "p0", "generation": 1, "state": "alive",
            "mesh_addr": "x", "roles": ["decode"], "pool": null, "sessions": [1, 2], "kv_bytes_free": 1,
            "draining": false, "engine": {"state": "up", "url": "http://h:1", "detail": "", "models": ["m"],
            "requests": 1}})),
        ),
        (
            "PathLine",
            round_trip::<api::PathLine>(json!({"path": path, "pool": "a", "health": health, "doubt": "stale",
            "evidence": "own", "age_ms": 1})),
        ),
        (
            "LeaseLine",
            round_trip::<api::LeaseLine>(json!({"id": "d0.1.2", "state": "granted", "holder": "p0",
            "request_id": "r", "kv_bytes": 1, "extents": [], "expires_in_ms": null})),
        ),
    ];
    for (name, answer) in answers {
        document["$ref"] = json!(format!("#/components/schemas/{name}"));
        let validator = jsonschema::validator_for(&document).unwrap();
        let errors: Vec<_> = validator.iter_errors(&answer).map(|error| error.to_string()).collect();
        assert!(errors.is_empty(), "{name}: {errors:?}");
        let documented: BTreeSet<_> =
            document["components"]["schemas"][name]["properties"].as_object().unwrap().keys().collect();
        assert_eq!(documented, answer.as_object().unwrap().keys().collect(), "{name}");
    }
}
