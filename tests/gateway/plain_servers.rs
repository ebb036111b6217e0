//! Servers that are neither a current vLLM nor a current SGLang, or whose status routes are hidden.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::response::IntoResponse as _;
use seam_engines::State;
use serde_json::{Value, json};

use crate::direct::{aggregated, serves};
use crate::engines::{Engines, Kind, Options};
use crate::mesh::{Host, Mesh, PLAIN, end, plain, with};
use crate::scripted::{self, Scripted};
use crate::support::common::until;

/// A server with these GET routes, which generates like the mock engine.
async fn server(routes: Value) -> Scripted {
    let script = move |path: String, body: Value| {
        let status = if routes.get(&path).is_some() { 200 } else { 404 };
        ready(body.is_null().then(|| scripted::json(status, &routes[&path])))
    };
    Scripted::start(aggregated(), script).await
}

fn list(owner: &str) -> Value {
    json!({"object": "list", "data": [{"id": "tiny", "owned_by": owner}]})
}

async fn kinds(gateway: &Host) -> Vec<(String, State)> {
    gateway.engines().await.into_iter().map(|engine| (engine.kind, engine.state)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_lists_its_models_is_served_and_gets_the_clients_body_unchanged() {
    for server in [
        server(json!({"/v1/models": list("library")})).await,
        server(json!({"/v1/models": list("llamacpp"), "/health": {"status": "ok"}})).await,
        server(json!({"/v1/models": list("tensorrt_llm"), "/version": {"version": "1.2.0"}, "/metrics": []})).await,
        Scripted::behind_ingress(aggregated(), 403).await,
        Scripted::behind_ingress(aggregated(), 503).await,
    ] {
        let gateway = Host::pool(&[&server.url]).await;
        assert_eq!(kinds(&gateway).await, [("openai".to_owned(), State::Up)]);
        assert_eq!(gateway.engines().await[0].detail, "");
        let body = with(plain(0), &json!({"stream": true}));
        serves(&gateway, &body).await;
        assert_eq!(Vec::from_iter(server.posts().into_iter().map(|(_, sent)| sent)), [body]);
        gateway.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_web_server_and_a_gateway_are_not_engines() {
    let pages = Scripted::start(aggregated(), async |_, _| Some("<html>".into_response())).await;
    let engine = Engines::default().start(Options { kind: Kind::Sglang, ..aggregated() });
    let inner = Host::pool(&[&engine.url()]).await;
    for (url, problem) in [(pages.url.clone(), "wrong URL"), (inner.url(), "a Seam gateway")] {
        let gateway = Host::pool(&[&url]).await;
        let found = gateway.engines().await.remove(0);
        assert!(found.state == State::Dead && found.detail.contains(problem), "{found:?}");
        gateway.ends().await;
    }
    inner.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plain_servers_get_prefix_affinity_and_retries() {
    let servers =
        [Scripted::behind_ingress(aggregated(), 404).await, Scripted::behind_ingress(aggregated(), 404).await];
    let gateway = Host::pool(&[&servers[0].url, &servers[1].url]).await;
    for _ in 0..4 {
        serves(&gateway, &plain(0)).await;
    }
    let used = servers.iter().find(|server| server.posts().len() == 4).expect("one server got all four");
    used.engine.set_faults(|faults| faults.error_status = Some(500));
    serves(&gateway, &plain(0)).await;
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_gateway_times_the_streams_of_a_plain_server() {
    let engine = Engines::default().start(aggregated());
    let gateway = Host::pool_with(&[&engine.url()], &["engine.kind=openai"]).await;
    let body = with(plain(0), &json!({"stream": true, "max_tokens": 20}));
    until("the engine has a token time", async || {
        serves(&gateway, &body).await;
        gateway.engines().await[0].ranks[0].token_time_ms.is_some()
    })
    .await;
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn detection_keeps_trying_and_never_demotes() {
    let is_hidden = Arc::new(AtomicBool::new(true));
    let hides = is_hidden.clone();
    let script = move |path: String, _| {
        ready((hides.load(Ordering::Relaxed) && !path.starts_with("/v1/")).then(|| scripted::json(404, &Value::Null)))
    };
    let server = Scripted::start(aggregated(), script).await;
    let gateway = Host::pool(&[&server.url]).await;
    let is = async |kind: &str, state| kinds(&gateway).await == [(kind.to_owned(), state)];
    assert!(is("openai", State::Up).await);
    is_hidden.store(false, Ordering::Relaxed);
    until("the engine is recognized", async || is("vllm", State::Up).await).await;

    server.engine.set_faults(|faults| faults.loading = true);
    until("the engine is down", async || is("vllm", State::Dead).await).await;
    is_hidden.store(true, Ordering::Relaxed);
    server.engine.clear_faults();
    until("the engine is up with its kind", async || is("vllm", State::Up).await).await;
    serves(&gateway, &plain(0)).await;
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_configured_kind_needs_only_the_model_list() {
    let server = Scripted::behind_ingress(aggregated(), 404).await;
    for kind in ["openai", "vllm", "sglang"] {
        let gateway = Host::pool_with(&[&server.url], &[&format!("engine.kind={kind}")]).await;
        assert_eq!(kinds(&gateway).await, [(kind.to_owned(), State::Up)]);
        serves(&gateway, &plain(0)).await;
        gateway.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_reports_a_plain_server() {
    let (mut mesh, server) = (Mesh::new(), Scripted::behind_ingress(aggregated(), 404).await);
    let section = format!("[engine]\nkind = \"openai\"\nurl = \"{}\"\n", server.url);
    let (agent, client) = mesh.agent("d0", "decode", &section).await;
    let gateway = mesh.gateway().await;
    gateway.knows(1).await;
    assert_eq!(kinds(&gateway).await, [("openai".to_owned(), State::Up)]);
    serves(&gateway, &plain(0)).await;
    end([gateway, Host { agent, engine: None, client }]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_engines_are_served_with_a_warning() {
    let sglang = json!({"version": "0.4.6", "disaggregation_mode": "null"});
    for (routes, warning) in [
        (json!({"/v1/models": list("sglang"), "/get_server_info": sglang}), "sglang 0.4.6 is older"),
        (json!({"/v1/models": list("vllm"), "/health": "", "/version": {"version": "0.6.3"}}), "vllm 0.6.3 is older"),
    ] {
        let server = server(routes).await;
        let gateway = Host::pool(&[&server.url]).await;
        let found = gateway.engines().await.remove(0);
        assert!(found.detail.starts_with(warning), "{found:?}");
        assert_eq!(gateway.ask(PLAIN, &plain(0)).await.status, 200);
        gateway.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_healthy_server_without_a_model_list_is_served() {
    let (healthy, other) = (server(json!({"/health": ""})).await, server(json!({})).await);
    for setting in ["gateway.models=[]", "gateway.models=['tiny']", "engine.kind=openai", "engine.kind=vllm"] {
        let gateway = Host::pool_with(&[&healthy.url, &other.url], &[setting]).await;
        serves(&gateway, &plain(0)).await;
        for engine in gateway.engines().await {
            assert_eq!(engine.state == State::Up, engine.url == healthy.url, "{setting}: {engine:?}");
        }
        gateway.ends().await;
    }
}
