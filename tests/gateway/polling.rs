//! How often engines are polled, and by whom.

use axum::Router;
use axum::http::{StatusCode, Uri};
use seam_engines::State;

use crate::direct::{aggregated, serves};
use crate::engines::Engines;
use crate::mesh::{Host, Mesh, end, listen, plain};
use crate::support::common::until;
use crate::support::http::get;

async fn has_state(gateway: &Host, state: State) {
    until(state.as_str(), async || gateway.engines().await.first().is_some_and(|engine| engine.state == state)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_gateway_of_a_mesh_polls_for_all_and_the_others_take_over() {
    let mut mesh = Mesh::new();
    let engine = mesh.engines.start(aggregated());
    let listed = format!("[[engines]]\nurl = '{}'\n", engine.url());
    let mut gateways = Vec::new();
    for name in ["g0", "g1", "g2"] {
        gateways.push(mesh.gateway_with(name, &listed).await);
    }
    // A change of load reaches all three gateways, and would take a poll of each if they did not share.
    let mut running = 0;
    until("one poll serves all gateways", async || {
        running += 1;
        let before = engine.requests("/metrics");
        engine.set_faults(|faults| faults.extra_running = running);
        for gateway in &gateways {
            until("the load is known", async || gateway.engines().await[0].requests() == running).await;
        }
        engine.requests("/metrics") - before == 1
    })
    .await;
    engine.kill().await;
    has_state(&gateways[2], State::Dead).await;
    engine.restart().await.unwrap();
    has_state(&gateways[2], State::Up).await;
    gateways.remove(0).ends().await;
    engine.set_faults(|faults| faults.extra_running = 77);
    until("another gateway polls", async || gateways[1].engines().await[0].requests() == 77).await;
    serves(&gateways[1], &plain(0)).await;
    end(gateways).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_gateway_of_a_mesh_finds_an_engine_stuck() {
    let mut mesh = Mesh::new();
    let engine = mesh.engines.start(aggregated());
    let listed = format!("[[engines]]\nurl = '{}'\nstuck_after = '2s'\n", engine.url());
    let gateways = vec![mesh.gateway_with("g0", &listed).await, mesh.gateway_with("g1", &listed).await];
    has_state(&gateways[1], State::Up).await;
    engine.set_faults(|faults| (faults.stall, faults.extra_running) = (true, 1));
    for gateway in &gateways {
        has_state(gateway, State::Stuck).await;
    }
    end(gateways).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_engine_is_dead_although_its_sidecar_answers_the_health_check() {
    let engine = Engines::default().start(aggregated());
    let url = engine.url();
    let sidecar = async move |uri: Uri| match get(&url, uri.path()).await {
        _ if uri.path() == "/health" => (StatusCode::OK, bytes::Bytes::new()),
        Ok(reply) => (StatusCode::from_u16(reply.status).unwrap(), reply.body),
        Err(_) => (StatusCode::SERVICE_UNAVAILABLE, bytes::Bytes::new()),
    };
    let (address, _sidecar) = listen(Router::new().fallback(sidecar)).await;
    let gateway = Host::pool(&[&format!("http://{address}")]).await;
    has_state(&gateway, State::Up).await;
    engine.kill().await;
    has_state(&gateway, State::Dead).await;
    gateway.ends().await;
}
