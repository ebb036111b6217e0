//! A gateway that polls its engines directly, and handover to and from their agents.

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use futures_util::{StreamExt as _, stream};
use seam_engines::State;
use seam_findings::{Ordered, Overview};
use seam_router::EngineRole::{Both, Decode, Prefill};
use seam_types::api::Status;
use serde_json::{Value, json};

use crate::engines::{Engines, Kind, Leg, Options, Role, expected_text, options};
use crate::mesh::{GATEWAY, Host, Mesh, NO_CHECKS_TOML, PLAIN, chat, end, listen, long, plain, route, text, with};
use crate::support::common::until;
use crate::support::http::{get, json_request, open};

pub(crate) fn aggregated() -> Options {
    Options { role: Role::Both, ..options() }
}

/// Sends a request, and checks its response.
pub(crate) async fn serves(gateway: &Host, body: &Value) {
    let reply = gateway.ask(route(body), body).await;
    assert_eq!(reply.status, 200, "{}", reply.text());
    assert_eq!(text(&reply, body["stream"] == true), expected_text(body));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_are_split_explained_and_counted_without_agents() {
    let engines = Engines::default();
    let [p0, d0, d1] = [(); 3].map(|()| engines.start(options()));
    let gateway = Host::direct(&[(&p0, Prefill), (&d0, Decode), (&d1, Decode)], &[]).await;
    for number in 0..8 {
        serves(&gateway, &with(chat(number), &json!({"stream": number % 2 == 0}))).await;
    }
    assert_eq!((p0.legs(Leg::Prefill), d0.legs(Leg::Decode) + d1.legs(Leg::Decode)), (8, 8));
    engines.assert_all_kv_is_fetched().await;
    let reply = gateway.ask(PLAIN, &plain(9)).await;
    let explained = crate::resume::explained(&gateway.record(&reply).await);
    assert!(explained.contains(&format!("127.0.0.1-{}", p0.address().port())), "{explained}");
    assert!(explained.contains("lowest cost of 2"), "{explained}");
    gateway.shows("seam_gateway_endpoints{state=\"up\"} 3").await;
    assert_eq!(gateway.client.get::<Overview>("/v1/mesh").await.unwrap().hosts.len(), 4);
    for path in ["/readiness", "/liveness", "/health", "/v1/models/tiny"] {
        assert_eq!(get(&gateway.url(), path).await.unwrap().status, 200, "{path}");
    }
    assert_eq!(get(&gateway.url(), "/v1/models/other").await.unwrap().status, 404);
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pool_of_both_kinds_survives_a_dead_engine_and_uses_it_again() {
    let engines = Engines::default();
    let (vllm, sglang) = (engines.start(aggregated()), engines.start(Options { kind: Kind::Sglang, ..aggregated() }));
    let gateway = Host::direct(&[(&vllm, Both), (&sglang, Both)], &["gateway.local=false"]).await;
    let found: Vec<_> = gateway.engines().await.into_iter().map(|it| (it.kind, it.state, it.detail)).collect();
    assert_eq!(found, ["vllm", "sglang"].map(|kind| (kind.to_owned(), State::Up, String::new())));
    vllm.kill().await;
    for number in 0..6 {
        serves(&gateway, &plain(number)).await;
    }
    let has_note = |status: Status| status.notes.iter().any(|note| note.contains("is dead"));
    until("the status reports the dead engine", async || has_note(gateway.client.get("/v1/status").await.unwrap()))
        .await;
    gateway.shows("seam_engine_up{kind=\"vllm\"} 0").await;
    vllm.restart().await.unwrap();
    let mut number = 100;
    until("the restarted engine serves again", async || {
        number += 1;
        serves(&gateway, &plain(number)).await;
        vllm.legs(Leg::Aggregated) > 0
    })
    .await;
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_engine_is_avoided_and_used_again_when_it_recovers() {
    let engines = Engines::default();
    let pool = [(); 3].map(|()| engines.start(Options { token_time: Duration::from_millis(4), ..aggregated() }));
    let gateway = Host::direct(&pool.each_ref().map(|engine| (&**engine, Both)), &[]).await;
    pool[0].set_faults(|faults| faults.slow = 25.0);
    let mut number = 0;
    until("the engine counts as slow", async || {
        number += 1;
        serves(&gateway, &with(plain(number), &json!({"max_tokens": 10}))).await;
        gateway.engines().await[0].ranks[0].slow.is_some()
    })
    .await;
    for number in 1_000..1_010 {
        let reply = gateway.ask(PLAIN, &plain(number)).await;
        assert_ne!(reply.json()["system_fingerprint"], pool[0].name());
        let explained = crate::resume::explained(&gateway.record(&reply).await);
        let avoided = format!("avoided 127.0.0.1-{} (slow)", pool[0].address().port());
        assert!(explained.contains(": whole, status 200") && explained.contains(&avoided), "{explained}");
    }
    pool[0].clear_faults();
    until("the engine recovers without client traffic", async || gateway.engines().await[0].ranks[0].slow.is_none())
        .await;
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pair_with_slow_transfers_is_avoided() {
    let engines = Engines::default();
    let [p0, d0, d1] = [(); 3].map(|()| engines.start(options()));
    let gateway = Host::direct(&[(&p0, Prefill), (&d0, Decode), (&d1, Decode)], &["gateway.local=false"]).await;
    let pair = async |number| {
        let reply = gateway.ask(PLAIN, &with(plain(number), &json!({"stream": true}))).await;
        reply.events().iter().find_map(|event| event["system_fingerprint"].as_str().map(str::to_owned)).unwrap()
    };
    let (slow, mut number) = (format!("{}>{}", p0.name(), d0.name()), 0);
    d0.set_faults(|faults| _ = faults.slow_fetch_ms.insert(p0.name().to_owned(), 3_000));
    until("the pair counts as slow", async || {
        number += 1;
        pair(number).await;
        let status: Status = gateway.client.get("/v1/status").await.unwrap();
        status.notes.iter().any(|note| note.contains("KV transfers from"))
    })
    .await;
    for number in 10_000..10_012 {
        assert_ne!(pair(number).await, slow);
    }
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_without_traffic_learns_of_a_slow_pair_from_another() {
    let (mut mesh, engines) = (Mesh::new(), Engines::default());
    let [p0, d0] = [(); 2].map(|()| engines.start(options()));
    let entry = |url, role| format!("\n[[engines]]\nurl = '{url}'\nrole = '{role}'\n");
    // A gateway that joins may wait a whole period for another's output checks.
    let listed = format!("{NO_CHECKS_TOML}local = false\n") + &entry(p0.url(), "prefill") + &entry(d0.url(), "decode");
    let (busy, idle) = (mesh.gateway_with("g0", &listed).await, mesh.gateway_with("g1", &listed).await);
    tokio::join!(busy.knows(2), idle.knows(2));
    let mut number = 0;
    d0.set_faults(|faults| _ = faults.slow_fetch_ms.insert(p0.name().to_owned(), 3_000));
    until("the idle gateway counts the pair as slow", async || {
        number += 1;
        assert_eq!(busy.ask(PLAIN, &with(plain(number), &json!({"stream": true}))).await.status, 200);
        let status: Status = idle.client.get("/v1/status").await.unwrap();
        status.notes.iter().any(|note| note.contains("KV transfers from"))
    })
    .await;
    end([busy, idle]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_drains_an_engine_that_has_no_agent() {
    let engines = Engines::default();
    let [a, b] = [(); 2].map(|()| engines.start(aggregated()));
    let gateway = Host::direct(&[(&a, Both), (&b, Both)], &[]).await;
    let name = gateway.engines().await[0].name.clone();
    let order = json!({"action": "drain", "host": name, "ttl": "1h", "reason": "new driver"});
    assert_eq!(gateway.client.post::<Ordered>("/v1/orders", &order).await.unwrap().unconfirmed, []);
    for number in 0..4 {
        serves(&gateway, &plain(number)).await;
    }
    assert_eq!((a.legs(Leg::Aggregated), b.legs(Leg::Aggregated)), (0, 4));
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn native_routes_are_split_and_go_only_to_their_kind() {
    let engines = Engines::default();
    let sglang = |role| engines.start(Options { kind: Kind::Sglang, role, ..options() });
    let (p0, d0) = (sglang(Role::Prefill), sglang(Role::Decode));
    let gateway = Host::direct(&[(&p0, Prefill), (&d0, Decode)], &[]).await;
    let generate = json!({"text": long(1), "sampling_params": {"max_new_tokens": 4}});
    let reply = gateway.ask("/generate", &generate).await;
    assert_eq!((reply.status, &reply.json()["text"]), (200, &json!(expected_text(&generate))), "{}", reply.text());
    let tokens = json!({"token_ids": Vec::from_iter(0..400), "sampling_params": {"max_tokens": 4}});
    assert_eq!(gateway.ask("/inference/v1/generate", &tokens).await.status, 404);
    gateway.ends().await;

    let [p1, d1] = [(); 2].map(|()| engines.start(options()));
    let gateway = Host::direct(&[(&p1, Prefill), (&d1, Decode)], &[]).await;
    let reply = gateway.ask("/inference/v1/generate", &tokens).await;
    assert_eq!(reply.json()["choices"][0]["token_ids"].as_array().map(Vec::len), Some(4), "{}", reply.text());
    assert_eq!([p0.legs(Leg::Prefill), d0.legs(Leg::Decode), p1.legs(Leg::Prefill), d1.legs(Leg::Decode)], [1; 4]);
    assert_eq!(gateway.ask("/generate", &generate).await.status, 404);
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agents_take_over_engines_and_hand_them_back_without_a_failed_request() {
    let mut mesh = Mesh::new();
    let [p, d] = [(); 2].map(|()| mesh.engines.start(options()));
    let listed = |url: String, role| format!("[[engines]]\nurl = \"{url}\"\nrole = \"{role}\"\n");
    let engines = listed(p.url().to_string(), "prefill") + &listed(d.url().replace("127.0.0.1", "localhost"), "decode");
    let gateway = mesh.gateway_with("g0", &engines).await;
    gateway.knows(2).await;
    let is_done = AtomicBool::new(false);
    let traffic = async {
        let mut sent = 0;
        while !is_done.load(Ordering::Relaxed) {
            serves(&gateway, &with(plain(sent), &json!({"stream": sent % 2 == 0}))).await;
            sent += 1;
        }
        sent
    };
    let watched_by = async |wanted: [Option<&str>; 2]| {
        until(&format!("watched by {wanted:?}"), async || {
            let engines = gateway.engines().await;
            assert_eq!(engines.len(), 2, "{engines:?}");
            engines.iter().all(|it| it.state == State::Up)
                && engines.iter().map(|it| it.agent.as_ref().map(|it| it.as_str())).eq(wanted)
        })
        .await;
    };
    let changes = async {
        let d0 = mesh.beside("d0", "decode", d.clone(), "").await;
        watched_by([None, Some("d0")]).await;
        let p0 = mesh.beside("p0", "prefill", p.clone(), "").await;
        watched_by([Some("p0"), Some("d0")]).await;
        until("the agents place requests", async || {
            gateway.record(&gateway.ask(PLAIN, &plain(1 << 20)).await).await.tries[0].lease.is_some()
        })
        .await;
        d0.ends().await;
        watched_by([Some("p0"), None]).await;
        p0.ends().await;
        watched_by([None, None]).await;
        is_done.store(true, Ordering::Relaxed);
    };
    assert!(tokio::join!(traffic, changes).0 > 0);
    let d0 = mesh.beside("d0", "decode", d.clone(), "").await;
    watched_by([None, Some("d0")]).await;
    let drain = json!({"action": "drain", "host": "d0", "ttl": "1h", "reason": "new driver"});
    gateway.client.post::<Ordered>("/v1/orders", &drain).await.unwrap();
    d0.ends().await;
    watched_by([None, None]).await;
    d.kill().await;
    until("the gateway polls again", async || gateway.engines().await[1].state == State::Dead).await;
    assert!(gateway.engines().await[1].draining, "the drain outlasts the agent");
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_agent_reports_several_engines_over_one_path() {
    let mut mesh = Mesh::new();
    let decodes = [(); 3].map(|()| mesh.engines.start(Options { ranks: 4, ..options() }));
    let listed = decodes.each_ref().map(|it| format!("[[engines]]\nurl = \"{}\"\nrole = \"decode\"\n", it.url()));
    let p0 = mesh.host_with("p0", "prefill", Options { ranks: 4, ..options() }, "").await;
    let (agent, client) = mesh.agent("d0", "decode", &listed.concat()).await;
    let (agent_of_gateway, gateway_client) = mesh.agent("g0", "router", GATEWAY).await;
    let gateway = Host { agent: agent_of_gateway, engine: None, client: gateway_client };
    gateway.shows("seam_gateway_endpoints{state=\"up\"} 16").await;
    decodes[0].kill().await;
    gateway.knows(3).await;
    for number in 0..8 {
        serves(&gateway, &plain(number)).await;
    }
    assert!(decodes[1..].iter().all(|engine| engine.legs(Leg::Decode) > 0));
    assert_eq!(p0.client.get::<Vec<Value>>("/v1/paths").await.unwrap().len(), 1);
    end([gateway, p0, Host { agent, engine: None, client }]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disconnect_after_the_last_event_counts_as_a_completed_request() {
    let events = "data: {\"choices\":[{\"text\":\"a\"}]}\n\ndata: [DONE]\n\n";
    let unending = async move || {
        let body = stream::iter([Ok::<_, Infallible>(events)]).chain(stream::pending());
        ([("content-type", "text/event-stream")], Body::from_stream(body))
    };
    let status = async || r#"{"version": "1", "data": [{"id": "tiny"}]}"#;
    let (address, _server) = listen(Router::new().route(PLAIN, axum::routing::post(unending)).fallback(status)).await;
    let mut mesh = Mesh::new();
    // This engine never ends a response, so an output check would only time out.
    let gateway =
        mesh.gateway_with("g0", &format!("{NO_CHECKS_TOML}[[engines]]\nurl = 'http://{address}'\nkind = 'vllm'")).await;
    gateway.knows(1).await;
    let mut request = json_request(PLAIN, &with(plain(0), &json!({"stream": true})));
    request.headers_mut().insert("x-request-id", "mine".parse().unwrap());
    let mut opened = open(&gateway.url(), request).await.unwrap();
    assert_eq!(opened.part().await.unwrap().unwrap(), events);
    drop(opened);
    let ended = async || gateway.found("mine").await.requests.pop().unwrap().ended;
    until("the request has ended", async || ended().await.is_some()).await;
    assert_eq!(ended().await.as_deref(), Some("answered"));
    gateway.ends().await;
}
