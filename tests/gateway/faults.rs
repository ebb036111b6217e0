//! Engines that refuse, hang, die and restart, and clients that disconnect. Responses must be correct, a stream that
//! has begun must not break, and nothing may leak.

use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use seam_types::sweep::sweep;
use serde_json::{Value, json};

use crate::engines::{Engine, Leg, Options, expected_text, options};
use crate::mesh::{Host, Mesh, chat, end, plain, route, with};
use crate::streams::{Stream, moves};
use crate::support::common::until;
use crate::support::http::{Reply, json_request, open, post};

/// Number of seeds. `SEAM_GATEWAY_RUNS` overrides it.
const RUNS: u64 = 20;
/// Requests per seed.
const REQUESTS: usize = 6;
/// The most seeds that are added because no stream has moved yet.
const MAX_EXTRA_RUNS: u64 = 30;
/// A stream lasts about 200 ms, so that faults hit it while it flows.
const STREAM_TOKENS: usize = 40;
const TOKEN_TIME: Duration = Duration::from_millis(5);

/// Injects a random, temporary fault into an engine, at a random moment.
async fn inject_fault(engine: &Engine, rng: &mut ChaCha8Rng) {
    tokio::time::sleep(Duration::from_millis(rng.random_range(0..200))).await;
    let duration = Duration::from_millis(rng.random_range(0..300));
    match rng.random_range(0..11) {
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

/// Kills a decode engine once it has generated more tokens than all responses that are not streamed have, or after a
/// while without that.
async fn kill_mid_stream(engine: &Engine) {
    let generated = || engine.counters()[0].output_tokens;
    let streams_from = generated() + STREAM_TOKENS as u64 / 2;
    let streams = until("the engine generates a stream", async || generated() >= streams_from);
    _ = tokio::time::timeout(Duration::from_secs(5), streams).await;
    engine.restart().await.unwrap();
}

/// Sends one request and may disconnect at any moment. The response must be correct or a visible error.
async fn client(gateway: &Host, number: usize, leaves_after: Option<Duration>) {
    let body = if number.is_multiple_of(2) { plain(number) } else { chat(number) };
    let checked = async {
        if number.is_multiple_of(3) {
            check_unstreamed(gateway, &body).await;
        } else {
            let more = json!({"stream": true, "stream_options": {"include_usage": true}, "max_tokens": STREAM_TOKENS});
            check_streamed(gateway, &with(body.clone(), &more)).await;
        }
    };
    match leaves_after {
        Some(time) => _ = tokio::time::timeout(time, checked).await,
        None => checked.await,
    }
}

async fn check_unstreamed(gateway: &Host, body: &Value) {
    // The client can detect an aborted response, because its body is incomplete.
    match post(&gateway.url(), route(body), body).await {
        Ok(reply) if reply.status == 200 => assert_eq!(reply.choice(0), expected_text(body)),
        Ok(reply) => assert_is_error(&reply),
        Err(_) => {}
    }
}

/// A stream may be refused, but must not break or differ once it has begun.
async fn check_streamed(gateway: &Host, body: &Value) {
    let mut stream = Stream::open(&gateway.url(), body).await.unwrap();
    if let Err(error) = stream.read_rest().await {
        panic!("the stream broke: {error}: {}", stream.reply().text());
    }
    let reply = stream.reply();
    if reply.status != 200 {
        assert_is_error(&reply);
    } else if stream.has_begun() {
        stream.assert_unbroken().await;
    } else {
        // Keep-alives have sent the status, so the refusal is an event.
        assert!(stream.events()[0]["error"]["message"].is_string(), "{}", reply.text());
    }
}

fn assert_is_error(reply: &Reply) {
    assert!(reply.status >= 500 || reply.status == 429, "{}: {}", reply.status, reply.text());
    assert!(reply.json()["error"]["message"].is_string(), "{}", reply.text());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_resume_off_a_response_stalled_in_a_frozen_engine_is_aborted() {
    let mut mesh = Mesh::new();
    let slow = Options { token_time: Duration::from_millis(50), ..options() };
    let slow = mesh.engines.start(slow);
    let (p0, d0) = (mesh.host("p0", "prefill").await, mesh.beside("d0", "decode", slow, "stuck_after = '5s'").await);
    let gateway = mesh.gateway_with("g0", "resume = 'off'").await;
    gateway.knows(2).await;
    let mut body = plain(1);
    (body["stream"], body["max_tokens"]) = (true.into(), 100.into());
    let mut answer = open(&gateway.url(), json_request(route(&body), &body)).await.unwrap();
    assert!(answer.part().await.unwrap().is_some());
    d0.engine().set_faults(|faults| faults.hang = true);
    assert!(answer.read_to_end().await.is_err(), "the client sees an error, not a normal end of stream");
    d0.engine().set_faults(|faults| faults.hang = false);
    end([gateway, p0, d0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn seeded_faults_break_no_stream_change_no_text_and_leak_nothing() {
    let runs = std::env::var("SEAM_GATEWAY_RUNS").map_or(sweep(4, RUNS), |runs| runs.parse().unwrap());
    let mut mesh = Mesh::new();
    let mut hosts = Vec::new();
    for (name, role) in [("p0", "prefill"), ("p1", "prefill"), ("d0", "decode"), ("d1", "decode")] {
        hosts.push(mesh.host_with(name, role, Options { token_time: TOKEN_TIME, ..options() }, "").await);
    }
    let gateway = mesh.gateway().await;
    for seed in 0_u64.. {
        // Only one engine fails at a time, in the gateway's view too.
        gateway.knows(4).await;
        // On a busy machine every fault may come before the streams. Then go on, with faults that wait for one.
        if seed >= runs && moves(&gateway, r#"cause="failure",result="moved""#).await > 0 {
            break;
        }
        assert!(seed < runs + MAX_EXTRA_RUNS, "no stream was moved");
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let clients = (0..REQUESTS).map(|number| {
            let leaves = rng.random_ratio(1, 3).then(|| Duration::from_millis(rng.random_range(0..250)));
            let begins = Duration::from_millis(rng.random_range(0..100));
            let gateway = &gateway;
            async move {
                tokio::time::sleep(begins).await;
                client(gateway, seed as usize * REQUESTS + number, leaves).await;
            }
        });
        let clients = futures_util::future::join_all(clients.collect::<Vec<_>>());
        if seed < runs {
            let engine = hosts[rng.random_range(0..4)].engine();
            tokio::join!(clients, inject_fault(engine, &mut rng));
        } else {
            tokio::join!(clients, kill_mid_stream(hosts[rng.random_range(2..4)].engine()));
        }
    }
    until("every request has ended", async || gateway.busy().await.is_empty()).await;
    for result in [r#"result="refused""#, r#"result="failed""#] {
        assert_eq!(moves(&gateway, result).await, 0, "{result}");
    }
    until("no KV is held", async || mesh.engines.kv().held == 0).await;
    assert_eq!(
        mesh.engines.kv().fetched_twice,
        0,
        "no KV is fetched twice; the second fetch would read another prompt's KV"
    );
    for host in &hosts {
        until("no lease is left", async || host.leases().await.is_empty()).await;
        until("the engine has no request", async || host.engine().in_flight() == 0).await;
        until("only the agent's connections to the engine are left", async || host.engine().connections() <= 3).await;
    }
    let answered = hosts.iter().map(|host| host.engine().legs(Leg::Decode)).sum::<u64>();
    assert!(answered > runs, "too few requests were split: {answered} of {} requests", runs * REQUESTS as u64);
    hosts.push(gateway);
    end(hosts).await;
}
