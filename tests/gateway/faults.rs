//! Engines that refuse, hang, die and restart, and clients that disconnect. Responses must be correct and nothing may
//! leak.

use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::engines::{Engine, Leg, Options, expected_text, options};
use crate::mesh::{Host, Mesh, chat, plain, route, text};
use crate::support::common::until;
use crate::support::http::{Reply, json_request, open};

/// Number of seeds. `SEAM_GATEWAY_RUNS` overrides it.
const RUNS: u64 = 20;
/// Requests per seed.
const REQUESTS: usize = 6;

/// Injects a random, temporary fault into an engine.
async fn inject_fault(engine: &Engine, rng: &mut ChaCha8Rng) {
    let duration = Duration::from_millis(rng.random_range(0..300));
    match rng.random_range(0..8) {
        0 => engine.set_faults(|faults| faults.hang = true),
        1 => engine.set_faults(|faults| faults.error_status = Some(503)),
        2 => engine.set_faults(|faults| faults.error_status = Some(500)),
        3 => engine.set_faults(|faults| faults.error_status = Some(429)),
        4 => engine.set_faults(|faults| faults.unhealthy = true),
        5 => engine.set_faults(|faults| faults.stall = true),
        6 => engine.set_faults(|faults| faults.sleep = true),
        _ => engine.kill().await,
    }
    tokio::time::sleep(duration).await;
    engine.clear_faults();
    if !engine.is_alive() {
        engine.restart().await.unwrap();
    }
}

/// Sends one request and may disconnect at any moment. The response must be correct or a visible error.
async fn client(gateway: &Host, number: usize, leaves_after: Option<Duration>) {
    let mut body = if number.is_multiple_of(2) { plain(number) } else { chat(number) };
    let stream = number.is_multiple_of(3);
    if stream {
        body["stream"] = true.into();
    }
    let answer = async { open(&gateway.url(), json_request(route(&body), &body)).await?.read_to_end().await };
    let answer = match leaves_after {
        Some(time) => match tokio::time::timeout(time, answer).await {
            Ok(answer) => answer,
            Err(_) => return,
        },
        None => answer.await,
    };
    // The client can detect an aborted response, because its body is incomplete.
    let Ok(reply) = answer else { return };
    let Reply { status, .. } = &reply;
    if *status == 200 {
        if !stream || reply.text().ends_with("data: [DONE]\n\n") {
            assert_eq!(text(&reply, stream), expected_text(&body), "{number}");
        }
    } else {
        assert!(*status >= 500 || *status == 429, "{status}: {}", reply.text());
        assert!(reply.json()["error"]["message"].is_string(), "{}", reply.text());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_response_stalled_in_a_frozen_engine_is_aborted() {
    let mut mesh = Mesh::new();
    let slow = Options { token_time: Duration::from_millis(50), ..options() };
    let slow = mesh.engines.start(slow);
    let (p0, d0) = (mesh.host("p0", "prefill").await, mesh.beside("d0", "decode", slow, "stuck_after = '5s'").await);
    let gateway = mesh.gateway().await;
    gateway.knows(2).await;
    let mut body = plain(1);
    (body["stream"], body["max_tokens"]) = (true.into(), 100.into());
    let mut answer = open(&gateway.url(), json_request(route(&body), &body)).await.unwrap();
    assert!(answer.part().await.unwrap().is_some());
    d0.engine().set_faults(|faults| faults.hang = true);
    assert!(answer.read_to_end().await.is_err(), "the client sees an error, not a normal end of stream");
    d0.engine().set_faults(|faults| faults.hang = false);
    for host in [gateway, p0, d0] {
        host.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whatever_fails_no_answer_is_wrong_and_nothing_is_left_over() {
    let runs = std::env::var("SEAM_GATEWAY_RUNS").map_or(RUNS, |runs| runs.parse().unwrap());
    let mut mesh = Mesh::new();
    let mut hosts = Vec::new();
    for (name, role) in [("p0", "prefill"), ("p1", "prefill"), ("d0", "decode"), ("d1", "decode")] {
        hosts.push(mesh.host(name, role).await);
    }
    let gateway = mesh.gateway().await;
    gateway.knows(4).await;
    for seed in 0..runs {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let clients = (0..REQUESTS).map(|number| {
            let leaves = rng.random_ratio(1, 3).then(|| Duration::from_millis(rng.random_range(0..100)));
            let begins = Duration::from_millis(rng.random_range(0..100));
            let gateway = &gateway;
            async move {
                tokio::time::sleep(begins).await;
                client(gateway, seed as usize * REQUESTS + number, leaves).await;
            }
        });
        let clients = futures_util::future::join_all(clients.collect::<Vec<_>>());
        let engine = hosts[rng.random_range(0..4)].engine();
        tokio::join!(clients, inject_fault(engine, &mut rng));
    }
    gateway.knows(4).await;
    until("every request has ended", async || gateway.busy().await.is_empty()).await;
    until("no KV is held", async || mesh.engines.kv().held == 0).await;
    assert_eq!(
        mesh.engines.kv().fetched_twice,
        0,
        "no KV is fetched twice; the second fetch would read another prompt's KV"
    );
    for host in &hosts {
        until("no lease is left", async || host.leases().await.is_empty()).await;
        until("only the agent's connections to the engine are left", async || host.engine().connections() <= 3).await;
    }
    let answered = hosts.iter().map(|host| host.engine().legs(Leg::Decode)).sum::<u64>();
    assert!(answered > runs, "too few requests were split: {answered} of {} requests", runs * REQUESTS as u64);
    hosts.push(gateway);
    for host in hosts {
        host.ends().await;
    }
}
