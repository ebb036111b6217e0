//! Running a gateway in production: API keys, graceful shutdown and agent restarts.

use std::sync::atomic::{AtomicBool, Ordering};

use http_body_util::Full;
use hyper::{Method, Request};
use seam_types::api::{PathLine, Status};
use seam_types::model::PathState;
use serde_json::{Value, json};

use crate::engines::{Leg, Options, Role, expected_text, options};
use crate::mesh::{GATEWAY, Host, Mesh, PLAIN, end, plain};
use crate::support::common::until;
use crate::support::http::{get, json_request, open};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_keys_stop_at_the_gateway_and_engines_get_their_own() {
    let mut mesh = Mesh::new();
    let path = |name: &str| mesh.dir.path().join(name).display().to_string();
    let (clients, engines) = (path("clients"), path("engines"));
    std::fs::write(&clients, "ann: the-first-key-of-ann\r\n").unwrap();
    std::fs::write(&engines, "engine-key\n").unwrap();
    let options = Options { api_key: Some("engine-key".to_owned()), ..options() };
    let (more, gateway) = (format!("token_file = \"{engines}\"\n"), format!("{GATEWAY}token_file = \"{clients}\"\n"));
    let (one, other) = (mesh.engines.start(options.clone()), mesh.engines.start(options));
    let (p0, d0) = (mesh.beside("p0", "prefill", one, &more).await, mesh.beside("d0", "decode", other, &more).await);
    let (agent, client) = mesh.agent("g0", "router", &gateway).await;
    let gateway = Host { agent, engine: None, client };
    gateway.knows(2).await;
    let send_with_key = async |key: &str| {
        let mut request = json_request(PLAIN, &plain(1));
        request.headers_mut().insert("authorization", format!("Bearer {key}").parse().unwrap());
        open(&gateway.url(), request).await.unwrap().read_to_end().await.unwrap()
    };
    let reply = send_with_key("the-first-key-of-ann").await;
    assert_eq!((reply.status, reply.choice(0)), (200, expected_text(&plain(1))), "{}", reply.text());
    let id = reply.headers["x-request-id"].to_str().unwrap();
    assert_eq!(gateway.found(id).await.requests[0].client.as_deref(), Some("ann"));
    assert_eq!(p0.engine().newest()[0].headers["authorization"], "Bearer engine-key");
    for wrong in ["engine-key", "the-first-key-of-ann2", ""] {
        let reply = send_with_key(wrong).await;
        assert_eq!((reply.status, reply.json()["error"]["code"].as_str()), (401, Some("invalid_api_key")), "{wrong}");
    }
    assert_eq!(get(&gateway.url(), "/v1/models").await.unwrap().status, 401);
    assert_eq!(get(&gateway.url(), "/health").await.unwrap().status, 200);
    let status: Value = gateway.client.get("/v1/status").await.unwrap();
    assert!(!status.to_string().contains("engine-key"));
    end([gateway, p0, d0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn misconfigurations_appear_in_status_notes() {
    let mut mesh = Mesh::new();
    let locked = Options { api_key: Some("engine-key".to_owned()), ..options() };
    let engine = mesh.engines.start(options());
    // Simulates a firewall that allows the mesh port but blocks the probe port.
    let closed = "[[rails]]\nname = \"r0\"\nbackend = \"mock\"\nbind = \"127.0.0.1:0\"\n";
    let (p0, d0) = (
        mesh.beside("p0", "prefill", engine, &format!("{closed}faults.mode = \"stall\"\n")).await,
        mesh.host_with("d0", "decode", locked, closed).await,
    );
    let gateway = mesh.gateway().await;
    let notes = async |host: &Host| host.client.get::<Status>("/v1/status").await.unwrap().notes.join("\n");
    until("the status asks for the engine's key", async || notes(&d0).await.contains("engine.token_file")).await;
    until("the closed port is named", async || notes(&p0).await.contains("the mesh does: the port seems blocked"))
        .await;
    until("p0's paths are measured despite the blocked port", async || {
        let paths: Vec<PathLine> = p0.client.get("/v1/paths").await.unwrap();
        paths.iter().any(|line| line.health.state == PathState::Healthy && line.health.sample_count > 3)
    })
    .await;
    until("an unlisted model is left to the engine that hides its models, which asks for its key", async || {
        gateway.ask(PLAIN, &json!({"model": "other", "prompt": "a"})).await.status == 401
    })
    .await;
    end([gateway, p0, d0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cors_preflight_is_forwarded_to_an_engine() {
    let mut mesh = Mesh::new();
    let (d0, gateway) = (mesh.host("d0", "decode").await, mesh.gateway().await);
    gateway.knows(1).await;
    let preflight = async |url: &str| {
        let request = Request::builder().method(Method::OPTIONS).uri(PLAIN).header("origin", "http://page");
        open(url, request.body(Full::default()).unwrap()).await.unwrap().read_to_end().await.unwrap()
    };
    let (direct, passed) = (preflight(&d0.engine().url()).await, preflight(&gateway.url()).await);
    assert_eq!((passed.status, passed.body), (direct.status, direct.body));
    end([gateway, d0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_gateway_reports_it_while_still_serving() {
    let mut mesh = Mesh::new();
    let (p0, d0) = (mesh.host("p0", "prefill").await, mesh.host("d0", "decode").await);
    let more = format!("{}[metrics]\nbind = \"127.0.0.1:0\"\n", GATEWAY.replace("0s", "3s"));
    let (agent, client) = mesh.agent("g0", "router", &more).await;
    let gateway = Host { agent, engine: None, client };
    gateway.knows(2).await;
    let url = gateway.url();
    let metrics = format!("http://{}", gateway.agent.metrics_addr().unwrap());
    assert!(get(&metrics, "/metrics").await.unwrap().text().contains("seam_gateway_engines"));
    assert_eq!(get(&metrics, "/v1/status").await.unwrap().status, 404, "the metrics port does not serve the API");
    let served = async {
        until("/health reports the shutdown", async || {
            get(&url, "/health").await.is_ok_and(|reply| reply.status == 503)
        })
        .await;
        let body = plain(1);
        let reply = open(&url, json_request(PLAIN, &body)).await.unwrap().read_to_end().await.unwrap();
        assert_eq!((reply.status, reply.choice(0)), (200, expected_text(&body)), "{}", reply.text());
    };
    tokio::join!(gateway.agent.shutdown(), served);
    assert!(get(&url, "/health").await.is_err(), "the port is closed after the shutdown");
    end([p0, d0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drained_host_gets_no_requests_and_reports_remaining_work() {
    let mut mesh = Mesh::new();
    let (p0, p1) = (mesh.host("p0", "prefill").await, mesh.host("p1", "prefill").await);
    let (d0, gateway) = (mesh.host("d0", "decode").await, mesh.gateway().await);
    gateway.knows(3).await;
    p0.engine().set_faults(|faults| faults.extra_running = 1);
    until("p0 reports its running request", async || p0.busy().await == ["requests in its engine: 1"]).await;
    let done: Value = p0.client.post("/v1/drain", &json!({})).await.unwrap();
    assert_eq!(done["changed"], true);
    let before = async || p0.engine().legs(Leg::Prefill);
    until("the gateway stops routing to the draining host", async || {
        let asked = before().await;
        for number in 0..4 {
            assert_eq!(gateway.ask(PLAIN, &plain(number)).await.status, 200);
        }
        before().await == asked
    })
    .await;
    p0.engine().set_faults(|faults| faults.extra_running = 0);
    until("p0 has no work left", async || p0.busy().await.is_empty()).await;
    let _: Value = gateway.client.post("/v1/drain", &json!({})).await.unwrap();
    assert_eq!(get(&gateway.url(), "/health").await.unwrap().status, 503);
    assert_eq!(gateway.ask(PLAIN, &plain(9)).await.status, 200, "a draining gateway still serves requests");
    end([gateway, p0, p1, d0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agents_restart_beside_running_engines_and_no_request_fails() {
    const ROLES: [(&str, &str); 4] = [("p0", "prefill"), ("p1", "prefill"), ("d0", "decode"), ("d1", "decode")];
    let mut mesh = Mesh::new();
    let gateway = mesh.gateway().await;
    let mut hosts = Vec::new();
    for (name, role) in ROLES {
        hosts.push(mesh.host(name, role).await);
    }
    gateway.knows(4).await;
    let is_over = AtomicBool::new(false);
    let load = async |first: usize| {
        let mut number = first;
        while !is_over.load(Ordering::Relaxed) {
            let body = plain(number);
            let reply = gateway.ask(PLAIN, &body).await;
            assert_eq!(reply.status, 200, "{}", reply.text());
            assert_eq!(reply.choice(0), expected_text(&body));
            number += 10;
        }
        number / 10
    };
    let restarts = async {
        for (index, (name, role)) in ROLES.iter().enumerate() {
            let Host { agent, engine, .. } = hosts.remove(index);
            agent.shutdown().await;
            hosts.insert(index, mesh.beside(name, role, engine.unwrap(), "").await);
        }
        gateway.knows(4).await;
        let (agents, engines): (Vec<_>, Vec<_>) =
            hosts.drain(..).map(|host| (host.agent, host.engine.unwrap())).unzip();
        futures_util::future::join_all(agents.into_iter().map(seam_daemon::Agent::shutdown)).await;
        for ((name, role), engine) in ROLES.iter().zip(engines) {
            hosts.push(mesh.beside(name, role, engine, "").await);
        }
        gateway.knows(4).await;
        is_over.store(true, Ordering::Relaxed);
    };
    let (one, other, third, ()) = tokio::join!(load(0), load(1), load(2), restarts);
    assert!(one + other + third > 10, "requests were sent during the restarts");
    hosts.push(gateway);
    end(hosts).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_engine_without_a_connector_computes_its_prompts_itself() {
    let mut mesh = Mesh::new();
    let p0 = mesh.host("p0", "prefill").await;
    let without = Options { role: Role::Both, ..options() };
    let (d0, gateway) = (mesh.host_with("d0", "decode", without, "").await, mesh.gateway().await);
    gateway.knows(2).await;
    for number in 0..4 {
        assert_eq!(gateway.ask(PLAIN, &plain(number)).await.choice(0), expected_text(&plain(number)));
    }
    assert_eq!((p0.engine().legs(Leg::Prefill), d0.engine().legs(Leg::Aggregated)), (0, 4));
    let status: Status = d0.client.get("/v1/status").await.unwrap();
    assert!(status.notes.iter().any(|note| note.contains("--kv-transfer-config")), "{:?}", status.notes);
    end([gateway, p0, d0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_gateway_refuses_new_connections_while_streams_finish() {
    let mut mesh = Mesh::new();
    let (d0, gateway) = (mesh.host("d0", "decode").await, mesh.gateway().await);
    gateway.knows(1).await;
    let url = gateway.url();
    let long = json!({"model": "tiny", "prompt": "Once", "max_tokens": 2_000, "stream": true});
    let mut stream = open(&url, json_request(PLAIN, &long)).await.unwrap();
    assert!(stream.part().await.unwrap().is_some());
    let ends = async {
        until("new connections are refused", async || {
            tokio::net::TcpStream::connect(url.strip_prefix("http://").unwrap()).await.is_err()
        })
        .await;
        stream.read_to_end().await.unwrap()
    };
    let ((), rest) = tokio::join!(gateway.agent.shutdown(), ends);
    assert!(rest.text().ends_with("data: [DONE]\n\n"), "the stream ran to completion");
    d0.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_that_contains_a_key_is_never_shown_and_keeps_its_class() {
    let engine = crate::engines::Engine::start(crate::direct::aggregated()).unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "chat the-key-that-slipped the-key-that-works").unwrap();
    let keys = format!("gateway.token_file={}", file.path().display());
    let rule = "gateway.classes=[{ client = 'chat the-key-that-slipped', workload = 'batch' }]";
    let gateway = Host::pool_with(&[&engine.url()], &[&keys, rule]).await;
    let key = [("authorization", "Bearer the-key-that-works")];
    let served = gateway.record(&gateway.ask_with(&key, &plain(0)).await).await;
    assert_eq!(serde_json::json!([served.client, served.workload]), serde_json::json!(["line-1", "batch"]));
    let refused = gateway.record(&gateway.ask_with(&key, &Value::Null).await).await;
    assert_eq!(refused.client.as_deref(), Some("line-1"));
    let metrics = async || gateway.client.text("/metrics").await.unwrap();
    until("the client's usage is counted", async || metrics().await.contains("client=\"line-1\"")).await;
    assert!(!metrics().await.contains("the-key"));
    gateway.ends().await;
}
