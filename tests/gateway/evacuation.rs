//! `seamctl drain --now`: the gateways move the streams of a drained engine to other engines.

use std::process::{Command, Output};

use seam_router::EngineRole::Both;
use serde_json::{Value, json};

use crate::direct::aggregated;
use crate::engines::{Engine, Engines, expected_text};
use crate::mesh::{Host, Mesh, NO_CHECKS, NO_CHECKS_TOML, PLAIN, end, plain, text, with};
use crate::support::common::until;
use crate::support::http::{StreamingResponse, json_request, open};

/// Runs `seamctl drain --now` against this host's agent.
async fn drain_now(host: &Host, args: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_seamctl"));
    command.args(["drain", "--now", "--agent", &format!("http://{}", host.agent.api_addr())]).args(args);
    tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap()
}

/// Streams with their request bodies.
type Streams = Vec<(Value, StreamingResponse)>;

/// Opens streams until each engine has several. The engines are slowed, so that no stream ends by itself.
/// The output check must be off: it would time both engines beforehand, so that the first to get a stream looks slow.
async fn open_streams(gateway: &Host, engines: [&Engine; 2]) -> Streams {
    for engine in engines {
        engine.set_faults(|faults| faults.slow = 100.0);
    }
    let mut streams = Streams::new();
    until("each engine has several streams", async || {
        let body = with(plain(streams.len()), &json!({"stream": true, "max_tokens": 1_000}));
        let response = open(&gateway.url(), json_request(PLAIN, &body)).await.unwrap();
        assert_eq!(response.status(), 200);
        streams.push((body, response));
        engines.iter().all(|engine| engine.in_flight() >= 2)
    })
    .await;
    streams
}

async fn assert_moved(streams: Streams, from: &Engine, to: &Engine) {
    until("every stream is on the other engine", async || (from.in_flight(), to.in_flight()) == (0, streams.len()))
        .await;
    to.clear_faults();
    for (body, response) in streams {
        assert_eq!(text(&response.read_to_end().await.unwrap(), true), expected_text(&body));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_engine_without_an_agent_is_emptied_and_no_stream_breaks() {
    let engines = Engines::default();
    let [a, b] = [(); 2].map(|()| engines.start(aggregated()));
    // In this mode an ordinary drain moves nothing.
    let gateway = Host::direct(&[(&a, Both), (&b, Both)], &[NO_CHECKS, "gateway.resume=failures"]).await;
    let streams = open_streams(&gateway, [&a, &b]).await;
    let name = gateway.engines().await[0].name.clone();
    let output = drain_now(&gateway, &[name.as_str(), "--wait", "--within", "60s"]).await;
    assert!(output.status.success(), "{output:?}");
    let printed = String::from_utf8(output.stdout).unwrap();
    assert!(printed.contains("finish where they are") && printed.contains("is empty now"), "{printed}");
    assert_moved(streams, &a, &b).await;
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_has_its_own_engine_emptied_by_a_gateway_on_another_host() {
    let mut mesh = Mesh::new();
    let d0 = mesh.host_with("d0", "decode", aggregated(), "").await;
    let d1 = mesh.host_with("d1", "decode", aggregated(), "").await;
    let gateway = mesh.gateway_with("g0", &format!("{NO_CHECKS_TOML}resume = 'failures'")).await;
    gateway.knows(2).await;
    let streams = open_streams(&gateway, [d0.engine(), d1.engine()]).await;
    // On a busy machine a member may miss the deadline for its confirmation.
    until("the gateway, and no other member, confirms", async || {
        let output = drain_now(&d0, &["--json"]).await;
        let printed: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
        output.status.success() && printed["evacuation"] == json!({"host": "d0", "gateways": ["g0"], "unconfirmed": []})
    })
    .await;
    assert_moved(streams, d0.engine(), d1.engine()).await;
    end([gateway, d0, d1]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_drained_host_with_an_engine_can_be_evacuated() {
    let engine = Engines::default().start(aggregated());
    let gateway = Host::direct(&[(&engine, Both)], &[]).await;
    let name = gateway.engines().await[0].name.clone();
    for (body, status, detail) in [
        (json!({"host": "d7"}), 400, "host: found d7, allowed a mesh member"),
        (json!({"host": name}), 409, "is not drained"),
        (json!({}), 409, "has no engine of its own"),
    ] {
        let error = gateway.client.post::<Value>("/v1/evacuations", &body).await.unwrap_err();
        assert!(error.status() == Some(status) && error.to_string().contains(detail), "{error}");
    }
    gateway.ends().await;
}
