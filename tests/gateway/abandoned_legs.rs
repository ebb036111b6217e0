//! Decode legs whose clients leave while their KV caches are in flight.

use std::sync::Arc;

use seam_router::EngineRole::{Decode, Prefill};
use serde_json::json;

use crate::engines::{Engine, Engines, Kind, Leg, Options, Role, options};
use crate::mesh::{Host, PLAIN, plain, with};
use crate::support::common::until;

/// Starts a pair with a slow link, and has a client leave during its transfer. The response would take minutes.
async fn leave_a_transfer(kind: Kind, stream: bool) -> (Host, Arc<Engine>, Arc<Engine>) {
    let token_time = std::time::Duration::from_millis(10);
    let [p0, d0] = [Role::Prefill, Role::Decode]
        .map(|role| Engines::default().start(Options { kind, role, token_time, ..options() }));
    // Checks and tests would add to the counts of KV caches.
    let settings = ["gateway.output_check=off", "gateway.transfer_tests=off"];
    let gateway = Host::direct(&[(&p0, Prefill), (&d0, Decode)], &settings).await;
    d0.set_faults(|faults| _ = faults.slow_fetch_ms.insert(p0.name().to_owned(), 2_500));
    let body = with(plain(0), &json!({"stream": stream, "max_tokens": 30_000}));
    tokio::select! {
        reply = gateway.ask(PLAIN, &body) => panic!("{}", reply.text()),
        () = until("the decode leg has arrived", async || d0.legs(Leg::Decode) == 1) => {}
    }
    (gateway, p0, d0)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leg_stays_open_until_its_kv_cache_has_arrived_and_no_longer() {
    let cases = [(Kind::Vllm, true), (Kind::Vllm, false), (Kind::Sglang, true), (Kind::Sglang, false)];
    let check = async |(kind, stream)| {
        let (gateway, p0, d0) = leave_a_transfer(kind, stream).await;
        until("both legs have ended", async || p0.in_flight() + d0.in_flight() == 0).await;
        assert_eq!((p0.kv().fetched, p0.kv().released), (1, 0), "{kind:?}, stream: {stream}");
        gateway.shows(r#"seam_gateway_abandoned_legs_total{result="finished"} 1"#).await;
        gateway.ends().await;
    };
    futures_util::future::join_all(cases.map(check)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_that_stops_waits_for_an_abandoned_leg() {
    let (gateway, p0, _d0) = leave_a_transfer(Kind::Vllm, true).await;
    gateway.ends().await;
    assert_eq!((p0.kv().fetched, p0.kv().released), (1, 0));
}
