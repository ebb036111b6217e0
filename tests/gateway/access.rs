//! What other Unix users and clients may see and do by default.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use hyper::Method;
use seam_config::source::ConfigSource;
use seam_engines::Secret;
use seam_router::EngineRole;
use serde_json::{Value, json};

use crate::direct::aggregated;
use crate::engines::{Engine, Kind, Options};
use crate::mesh::{Host, PLAIN, plain};
use crate::scripted::{self, Scripted};
use crate::support::common::until;
use crate::support::http::{call_with_key, get};

const KEY: &str = "a-key-0123456789";
const LISTS: [&str; 4] = ["/workers", "/workers/any", "/list_workers", "/get_loads"];
const ANOTHER_USER: u32 = 12_345;

/// Only root can give a socket to another user.
fn can_be_another_user() -> bool {
    let is_root = rustix::process::geteuid().is_root();
    if !is_root {
        println!("skipped: only root can act as another user");
    }
    is_root
}

/// Sends a request without a body from a socket of `user`, and returns the status and the whole response.
fn call(address: SocketAddr, user: Option<u32>, method_and_path: &str, headers: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(address).unwrap();
    if user.is_some() {
        std::os::unix::fs::fchown(&stream, user, None).unwrap();
    }
    let head = format!("{method_and_path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n{headers}\r\n");
    stream.write_all(head.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    (response[9..12].parse().unwrap(), response)
}

fn file_setting(key: &str, dir: &tempfile::TempDir, text: &str) -> String {
    let path = dir.path().join(key);
    std::fs::write(&path, text).unwrap();
    format!("{key}={}", path.display())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_token_another_user_reads_only_the_status_and_metrics_that_name_no_client() {
    if !can_be_another_user() {
        return;
    }
    let engine = Engine::start(aggregated()).unwrap();
    let gateway = Host::pool_with(&[&engine.url()], &["gateway.tenant_header=x-tenant"]).await;
    let api = gateway.agent.api_addr();
    assert_eq!(gateway.ask_with(&[("x-tenant", "acme")], &plain(0)).await.status, 200);
    until("the tenant's usage is counted", async || call(api, None, "GET /metrics", "").1.contains("acme")).await;

    let open = ["/", "/healthz", "/readyz", "/metrics", "/v1/status", "/v1/openapi.json"];
    for (method, path) in seam_daemon::api::route_list() {
        let line = format!("{} {}", method.to_uppercase(), path.replace(['{', '}'], ""));
        let (status, response) = call(api, Some(ANOTHER_USER), &line, "");
        assert_eq!(status, if open.contains(&path) { 200 } else { 403 }, "{line}");
        assert!(!response.contains("acme"), "{line}");
    }
    assert!(call(api, Some(ANOTHER_USER), "GET /metrics", "").1.contains("seam_gateway_requests_total"));
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_token_admits_any_user_to_the_api_and_to_the_lists() {
    if !can_be_another_user() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let gateway = Host::pool_with(&[], &[&file_setting("api.token_file", &dir, KEY)]).await;
    let bearer = format!("authorization: Bearer {KEY}\r\n");
    assert_eq!(call(gateway.agent.api_addr(), Some(ANOTHER_USER), "GET /v1/engines", &bearer).0, 200);
    assert_eq!(call(gateway.agent.api_addr(), None, "GET /v1/status", "").0, 401);
    assert_eq!(call(gateway.agent.gateway_addr().unwrap(), Some(ANOTHER_USER), "GET /workers", &bearer).0, 200);
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_gateways_own_user_sees_the_engines_and_their_load() {
    let info = json!({"disaggregation_mode": "null", "internal_states": [{"last_gen_throughput": 7}]});
    let script =
        move |path: String, _| std::future::ready((path == "/server_info").then(|| scripted::json(200, &info)));
    let engine = Scripted::start(Options { kind: Kind::Sglang, ..aggregated() }, script).await;
    let gateway = Host::pool(&[&engine.url]).await;
    let address = gateway.agent.gateway_addr().unwrap();
    let mut clients = vec![(None, "x-forwarded-for: 192.0.2.1\r\n"), (None, "origin: http://other.example\r\n")];
    if can_be_another_user() {
        clients.push((Some(ANOTHER_USER), ""));
    }
    for (user, headers) in clients {
        for path in LISTS {
            assert_eq!(call(address, user, &format!("GET {path}"), headers).0, 403, "{path} {headers}");
        }
        let (status, response) = call(address, user, "GET /server_info", headers);
        assert!(status == 200 && !response.contains("throughput"), "{response}");
        assert_eq!(call(address, user, "GET /v1/models", headers).0, 200);
    }
    assert!(call(address, None, "GET /workers", "").1.contains(&engine.url));
    assert!(call(address, None, "GET /server_info", "").1.contains("throughput"));
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn local_worker_changes_are_open_only_to_the_gateways_own_user() {
    let engine = Engine::start(aggregated()).unwrap();
    let gateway = Host::pool_with(&[], &["gateway.allow_local_worker_changes=true"]).await;
    let address = gateway.agent.gateway_addr().unwrap();
    let add = format!("POST /add_worker?url={}", engine.url());
    let mut clients = vec![(None, "x-forwarded-for: 192.0.2.1\r\n"), (None, "origin: http://other.example\r\n")];
    if can_be_another_user() {
        clients.push((Some(ANOTHER_USER), ""));
    }
    for (user, headers) in clients {
        for line in [&add, "POST /workers", "DELETE /workers/any", "POST /flush_cache", "GET /engine_metrics"] {
            assert_eq!(call(address, user, line, headers).0, 403, "{line} {headers}");
        }
    }
    assert_eq!(call(address, None, &add, "").0, 200);
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clients_key_does_not_list_the_engines() {
    let dir = tempfile::tempdir().unwrap();
    let gateway = Host::pool_with(&[], &[&file_setting("gateway.token_file", &dir, &format!("app {KEY}"))]).await;
    for path in LISTS {
        assert_eq!(call_with_key(&gateway.url(), Method::GET, path, KEY).await.unwrap().status, 403, "{path}");
        assert_eq!(get(&gateway.url(), path).await.unwrap().status, 401, "{path}");
    }
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_api_key_flag_guards_every_route_but_the_probes() {
    let engine = Engine::start(Options { api_key: Some(KEY.to_owned()), ..aggregated() }).unwrap();
    let mut source = ConfigSource::default();
    source.add_engine(&engine.url().parse().unwrap(), EngineRole::Both, None, None);
    source.set_engine_key(Secret(KEY.to_owned()));
    let gateway = Host::from_flags(source, &["gateway.allow_worker_changes=true"]).await;
    let url = gateway.url();
    let reads = LISTS.into_iter().chain(["/v1/models", "/version", "/engine_metrics"]).map(|path| (Method::GET, path));
    let posts = [PLAIN, "/workers", "/add_worker", "/remove_worker", "/flush_cache"].map(|path| (Method::POST, path));
    for (method, path) in reads.chain(posts).chain([(Method::DELETE, "/workers/any")]) {
        for (key, is_refused) in [("", true), ("another-key", true), (KEY, false)] {
            let status = call_with_key(&url, method.clone(), path, key).await.unwrap().status;
            assert_eq!(status == 401, is_refused, "{method} {path} with {key:?}: {status}");
        }
    }
    for path in ["/health", "/readiness", "/liveness"] {
        assert_eq!(get(&url, path).await.unwrap().status, 200, "{path}");
    }
    assert_eq!(gateway.ask_with(&[("x-api-key", KEY)], &plain(0)).await.status, 200);
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn generated_ids_show_neither_the_host_nor_a_count() {
    let gateway = Host::pool(&[]).await;
    let mut numbers = Vec::new();
    for _ in 0..20 {
        let reply = gateway.ask(PLAIN, &Value::Null).await;
        let digits = reply.headers["x-request-id"].to_str().unwrap().strip_prefix("seam-").unwrap();
        numbers.push(u64::from_str_radix(digits, 16).unwrap());
    }
    assert!(!numbers.is_sorted() && numbers.windows(2).all(|pair| pair[0].abs_diff(pair[1]) > 1_000), "{numbers:?}");
    gateway.ends().await;
}
