//! Departing agents: the effect on their engines, their addresses and every reference to them.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use seam_findings::Overview;
use seam_types::api::MemberLine;

use super::*;
use crate::engines::{Kind, Role, expected_text};
use crate::support::http::get;

async fn readiness(gateway: &Host) -> u16 {
    get(&gateway.url(), "/readiness").await.unwrap().status
}

async fn has_proven_orphan(gateway: &Host) -> bool {
    gateway.engines().await.iter().any(|engine| engine.detail.contains("still the same process"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_engine_serves_without_its_agent_until_its_process_is_replaced() {
    // Each of these exposes its process identity differently.
    for (kind, ranks, more) in [(Kind::Vllm, 1, ""), (Kind::Vllm, 2, ""), (Kind::Sglang, 1, "kind = \"sglang\"")] {
        let mut mesh = Mesh::new();
        let gateway = mesh.gateway().await;
        let engine = mesh.engines.start(Options { kind, ranks, role: Role::Both, ..options() });
        assert_eq!(post(&engine.url(), PLAIN, &plain(0)).await.unwrap().status, 200);
        let host = mesh.beside("d0", "decode", engine.clone(), more).await;
        gateway.knows(1).await;
        host.ends().await;
        until("the gateway has verified that the engine is still the same process", async || {
            has_proven_orphan(&gateway).await
        })
        .await;
        assert_eq!(gateway.ask(PLAIN, &plain(1)).await.choice(0), expected_text(&plain(1)));

        engine.restart().await.unwrap();
        until("the gateway has no engine", async || gateway.engines().await.is_empty()).await;
        let reply = gateway.ask(PLAIN, &plain(2)).await;
        assert_eq!((reply.status, readiness(&gateway).await), (503, 503), "{kind:?}: {}", reply.text());
        assert_eq!(engine.requests(PLAIN), 2);
        gateway.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_reuses_an_address_gets_neither_prompt_nor_key() {
    let mut mesh = Mesh::new();
    // The other server has the address from the start, and would get output checks while the agent vouches for it.
    let (gateway, key) = (mesh.gateway_with("g0", NO_CHECKS_TOML).await, mesh.dir.path().join("key"));
    std::fs::write(&key, "engine-key").unwrap();
    let engine = mesh.engines.start(Options { api_key: Some("engine-key".to_owned()), ..options() });
    // The gateway reaches another server with the same model at the address that the agent advertises.
    let other = mesh.engines.start(options());
    let (seen, keys) = (Arc::new(Mutex::new(Vec::new())), Arc::new(AtomicUsize::new(0)));
    let state = (seen.clone(), keys.clone(), other.url());
    let (address, _server) = listen(axum::Router::new().fallback(move |request: axum::extract::Request| {
        let (seen, keys, other) = state.clone();
        async move {
            let path = request.uri().path().to_owned();
            keys.fetch_add(usize::from(request.headers().contains_key("authorization")), Ordering::Relaxed);
            seen.lock().unwrap().push(path.clone());
            get(&other, &path).await.unwrap().body
        }
    }))
    .await;
    let more = format!("token_file = \"{}\"\nadvertise = \"http://{address}\"\n", key.display());
    let host = mesh.beside("d0", "decode", engine, &more).await;
    gateway.knows(1).await;
    host.ends().await;
    until("the gateway has checked the address", async || !seen.lock().unwrap().is_empty()).await;
    assert_eq!(gateway.ask(PLAIN, &plain(1)).await.status, 503);
    assert!(get(&gateway.url(), "/v1/models").await.unwrap().json()["data"][0].is_null());
    assert!(seen.lock().unwrap().iter().all(|path| path == "/metrics"), "{seen:?}");
    assert_eq!(keys.load(Ordering::Relaxed), 0);
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hosts_that_left_are_in_no_list_and_no_series() {
    let mut mesh = Mesh::new();
    let (gateway, p0) = (mesh.gateway().await, mesh.host("p0", "prefill").await);
    gateway.knows(1).await;
    for number in 0..3 {
        let pod = format!("pod-{number}");
        let host = mesh.host(&pod, "decode").await;
        until("the new host has a path and serves requests", async || {
            let reply = gateway.ask(PLAIN, &plain(number)).await;
            assert_eq!(reply.status, 200, "{}", reply.text());
            host.engine().requests(PLAIN) > 0 && p0.client.text("/metrics").await.unwrap().contains(&pod)
        })
        .await;
        host.ends().await;
    }
    for host in [&gateway, &p0] {
        until("no list or metric names the departed hosts", async || {
            let members: Vec<MemberLine> = host.client.get("/v1/members").await.unwrap();
            let overview: Overview = host.client.get("/v1/mesh").await.unwrap();
            let mut text = format!("{members:?} {:?} {:?}", overview.hosts, overview.findings);
            for path in ["/metrics", "/v1/status", "/v1/paths", "/v1/records"] {
                text += &host.client.text(path).await.unwrap();
            }
            !text.contains("pod-") && gateway.engines().await.len() == 1
        })
        .await;
        host.shows("seam_members{state=\"alive\"} 2").await;
        host.shows("seam_members{state=\"down\"} 0").await;
    }
    gateway.shows("seam_gateway_endpoints{state=\"down\"} 0").await;
    let overview: Overview = gateway.client.get("/v1/mesh").await.unwrap();
    assert!(overview.history.iter().any(|event| event.text == "pod-2 left"), "{:?}", overview.history);
    assert_eq!(readiness(&gateway).await, 200);
    p0.ends().await;
    until("the gateway is not ready", async || readiness(&gateway).await == 503).await;
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_for_a_model_without_engines_raises_demand_at_both_gateways() {
    let mut mesh = Mesh::new();
    let models = "models = [\"tiny\"]\n";
    let (g0, g1) = (mesh.gateway_with("g0", models).await, mesh.gateway_with("g1", models).await);
    const SERIES: &str = "seam_gateway_demand{model=\"tiny\",role=\"decode\"} ";
    g1.shows(&format!("{SERIES}0")).await;
    until("both report a demand", async || {
        assert_eq!(g0.ask(PLAIN, &plain(1)).await.status, 503);
        let pages = [g0.client.text("/metrics").await.unwrap(), g1.client.text("/metrics").await.unwrap()];
        let demand = |page: &str| page.lines().find_map(|line| line.strip_prefix(SERIES)?.parse::<f64>().ok());
        pages.iter().all(|page| demand(page) > Some(0.0))
    })
    .await;
    end([g0, g1]).await;
}
