//! End-to-end tests of a gateway, agents and mock engines on loopback: responses, and leaked state.
#![cfg(feature = "agent")]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "a test fails by panicking"
)]

mod abandoned_legs;
mod aborts;
mod access;
mod affinity;
mod classes;
mod clients;
mod concurrent_legs;
mod console;
mod diagnosis;
mod direct;
mod discovery;
mod engine_cases;
mod engine_keys;
mod engines;
mod errors;
mod evacuation;
mod examine;
mod faults;
mod further_routes;
mod gray;
mod gray_pairs;
mod held_back;
mod intake;
mod interruptions;
mod kv_network;
mod listener;
mod manual;
mod mesh;
mod mock_control;
mod mock_ranks;
mod mock_vllm;
mod model_names;
mod multiple_choices;
mod nics;
mod optional_fields;
mod output_check;
mod pairs;
mod peer_gateways;
mod plain_servers;
mod polling;
mod production;
mod ranks;
mod repair;
mod reserved;
mod resume;
mod router_routes;
mod routing_log;
mod scripted;
mod separate_caches;
mod slow_status;
mod stopping;
mod stored_responses;
mod streams;
mod targets;
mod tls;
mod traces;
mod traffic;
mod usage;
mod wired;
mod workers;

#[path = "../support"]
#[allow(dead_code, reason = "each crate uses a part of the shared support")]
mod support {
    pub(crate) mod common;
    pub(crate) mod http;
    pub(crate) mod journals;
    pub(crate) mod tls_proxy;
    pub(crate) mod wiring;
}

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use seam_cores::policy::record::DecisionRecord;
use seam_router::{NotSplit, ServingMode};
use seam_types::api::MemberLine;

use engines::{Leg, Options, expected_text, expected_texts, options};
use mesh::{CHAT, GATEWAY, Mesh, PLAIN, chat, end, long, plain, route, text};
use serde_json::{Value, json};
use support::common::until;
use support::http::{get, json_request, open, post};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_prompts_are_split_and_match_the_aggregated_response() {
    let mut mesh = Mesh::new();
    let p0 = mesh.host("p0", "prefill").await;
    let (d0, d1) = (mesh.host("d0", "decode").await, mesh.host("d1", "decode").await);
    let gateway = mesh.gateway().await;
    gateway.knows(3).await;
    for number in 0..24 {
        let mut body = if number % 2 == 0 { plain(number) } else { chat(number) };
        let stream = number % 4 > 1;
        if stream {
            body["stream"] = true.into();
        }
        let reply = gateway.ask(route(&body), &body).await;
        assert_eq!(reply.status, 200, "{}", reply.text());
        assert_eq!(text(&reply, stream), expected_text(&body), "{number}");
        assert!(reply.headers.contains_key("x-request-id"));
    }
    assert_eq!(p0.engine().legs(Leg::Prefill), 24);
    assert_eq!(d0.engine().legs(Leg::Decode) + d1.engine().legs(Leg::Decode), 24);
    mesh.engines.assert_all_kv_is_fetched().await;
    until("no lease is left", async || d0.leases().await.is_empty() && d1.leases().await.is_empty()).await;
    let metrics = gateway.client.text("/metrics").await.unwrap();
    let split = "seam_gateway_requests_total{workload=\"interactive\",code=\"200\",way=\"split\",why=\"\"} 24";
    assert!(metrics.contains(split), "{metrics}");
    end([gateway, p0, d0, d1]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn short_or_unsplittable_requests_are_served_aggregated() {
    let mut mesh = Mesh::new();
    let (p0, d0) = (mesh.host("p0", "prefill").await, mesh.host("d0", "decode").await);
    let gateway = mesh.gateway().await;
    gateway.knows(2).await;
    let several = json!({"model": "tiny", "prompt": ["one", "two"], "max_tokens": 3});
    let reply = gateway.ask(PLAIN, &several).await;
    assert_eq!([reply.choice(0), reply.choice(1)].to_vec(), expected_texts(&several));
    let two = json!({"model": "tiny", "prompt": long(3), "max_tokens": 3, "n": 2, "best_of": 2, "temperature": 0.5});
    assert_eq!(gateway.ask(PLAIN, &two).await.choice(1), expected_texts(&two)[1]);
    let short = json!({"model": "tiny", "prompt": "hello", "max_tokens": 3});
    assert_eq!(gateway.ask(PLAIN, &short).await.choice(0), expected_text(&short));
    assert_eq!((p0.engine().legs(Leg::Prefill), d0.engine().legs(Leg::Aggregated)), (0, 3));
    end([gateway, p0, d0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_decode_engine_that_dies_loses_no_request_and_serves_again_after_a_restart() {
    let mut mesh = Mesh::new();
    let slow = Options { token_time: Duration::from_millis(20), ..options() };
    let p0 = mesh.host("p0", "prefill").await;
    let d0 = mesh.host_with("d0", "decode", slow.clone(), "").await;
    let d1 = mesh.host_with("d1", "decode", slow, "").await;
    let gateway = mesh.gateway().await;
    gateway.knows(3).await;
    let url = gateway.url();
    let request = |number| {
        let url = url.clone();
        async move {
            let mut body = plain(number);
            body["max_tokens"] = 12.into();
            body["stream"] = (number % 2 == 0).into();
            let reply = post(&url, PLAIN, &body).await.unwrap();
            assert_eq!((reply.status, reply.choice(0)), (200, expected_text(&body)), "{}", reply.text());
        }
    };
    // Keep sending until after the engine has died: on a busy machine the other one may be preferred for long.
    let is_dead = AtomicBool::new(false);
    let requests = async {
        let (mut in_flight, mut after) = (tokio::task::JoinSet::new(), 0);
        while after < 30 {
            in_flight.spawn(request(in_flight.len()));
            tokio::time::sleep(Duration::from_millis(20)).await;
            after += usize::from(is_dead.load(Ordering::Relaxed));
        }
        in_flight.join_all().await;
    };
    let dies = async {
        until("d0 has received several decode legs", async || d0.engine().legs(Leg::Decode) > 3).await;
        d0.engine().kill().await;
        is_dead.store(true, Ordering::Relaxed);
    };
    tokio::join!(requests, dies);
    assert_eq!((gateway.unfinished("broken").await, gateway.unfinished("left").await), (0, 0));
    gateway.knows(2).await;
    let before = d0.engine().legs(Leg::Decode);
    d0.engine().restart().await.unwrap();
    gateway.knows(3).await;
    until("the restarted engine gets requests again", async || {
        let body = plain(99);
        assert_eq!(gateway.ask(PLAIN, &body).await.choice(0), expected_text(&body));
        d0.engine().legs(Leg::Decode) > before
    })
    .await;
    end([gateway, p0, d0, d1]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_request_is_counted_exactly_once() {
    let mut mesh = Mesh::new();
    let (p0, d0) = (mesh.host("p0", "prefill").await, mesh.host("d0", "decode").await);
    // The stalled engine would count the gateway's own requests as sessions too.
    let gateway = mesh.gateway_with("g0", "transfer_tests = 'off'\noutput_check = 'off'\n").await;
    gateway.knows(2).await;
    let sessions = async || {
        let members: Vec<MemberLine> = d0.client.get("/v1/members").await.unwrap();
        members.iter().find(|member| member.node.as_str() == "d0").and_then(|member| member.sessions).unwrap().0
    };
    let stall = |stall| d0.engine().set_faults(|faults| faults.stall = stall);
    stall(true);
    let requests = (0..5).map(async |number| gateway.ask(PLAIN, &plain(number)).await.status);
    let watched = async {
        until("all five requests are in the engine", async || d0.engine().legs(Leg::Decode) == 5).await;
        // A request that arrives during a poll may be in the engine's count and still have its lease, until the next.
        until("the engine's own count has replaced the leases", async || d0.leases().await.is_empty()).await;
        until("five sessions are counted", async || sessions().await == 5).await;
        stall(false);
    };
    let (statuses, ()) = tokio::join!(futures_util::future::join_all(requests), watched);
    assert_eq!(statuses, [200; 5]);
    until("no session is counted", async || sessions().await == 0).await;
    stall(true);
    let url = gateway.url();
    let waits = tokio::spawn(async move { post(&url, PLAIN, &plain(5)).await });
    until("the request has reached the engine", async || sessions().await == 1).await;
    waits.abort();
    until("the client that disconnected before its response is counted", async || {
        gateway.unfinished("left").await == 1
    })
    .await;
    stall(false);
    until("the abandoned leg has ended", async || sessions().await == 0).await;
    end([gateway, p0, d0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_agent_explains_a_request_by_its_client_request_id() {
    let mut mesh = Mesh::new();
    let (p0, d0) = (mesh.host("p0", "prefill").await, mesh.host("d0", "decode").await);
    let gateway = mesh.gateway().await;
    gateway.knows(2).await;
    let mut request = json_request(PLAIN, &plain(1));
    request.headers_mut().insert("x-request-id", "order 66/7".parse().unwrap());
    request.headers_mut().insert("x-seam-workload", "Batch".parse().unwrap());
    let reply = open(&gateway.url(), request).await.unwrap().read_to_end().await.unwrap();
    assert_eq!((reply.status, reply.headers["x-request-id"].to_str().unwrap()), (200, "order 66/7"));
    for host in [&gateway, &p0, &d0] {
        let found = host.found("order%2066%2F7").await;
        let [record] = &found.requests[..] else { panic!("{found:?}") };
        assert_eq!((record.way, record.why, record.workload.as_str()), (Some(ServingMode::Split), None, "batch"));
        let [attempt] = &record.tries[..] else { panic!("{record:?}") };
        assert_eq!(
            (attempt.prefill.as_ref().unwrap().as_str(), attempt.decode.as_ref().unwrap().as_str()),
            ("p0", "d0")
        );
        let [decision] = &found.decisions[..] else { panic!("{found:?}") };
        assert_eq!((Some(&decision.id), decision.workload.name.as_str()), (attempt.decision.as_ref(), "batch"));
        assert_eq!(
            host.found(&attempt.name).await.requests.len(),
            1,
            "the request is also found by its attempt's name"
        );
    }
    assert_eq!(
        p0.engine().newest()[0].headers["x-request-id"],
        gateway.found("order%2066%2F7").await.requests[0].tries[0].name
    );
    end([gateway, p0, d0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tagged_hosts_pair_behind_an_untagged_gateway_on_a_decode_host() {
    let mut mesh = Mesh::new();
    let tagged = "compat = \"v1\"\n";
    let p0 = mesh.host_with("p0", "prefill", options(), tagged).await;
    let d0 = mesh.host_with("d0", "decode", options(), tagged).await;
    let gateway = mesh.host_with("d1", "decode", options(), GATEWAY).await;
    gateway.knows(3).await;
    for number in 0..6 {
        let body = plain(number);
        assert_eq!(gateway.ask(PLAIN, &body).await.choice(0), expected_text(&body));
    }
    assert_eq!(d0.engine().legs(Leg::Decode), 6, "d1 has another tag");
    let short = json!({"model": "tiny", "prompt": "hello", "max_tokens": 3});
    until("the gateway's own engine serves too", async || {
        assert_eq!(gateway.ask(PLAIN, &short).await.status, 200);
        gateway.engine().legs(Leg::Aggregated) > 0
    })
    .await;
    end([gateway, p0, d0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prefill_host_that_has_just_started_is_used_at_once() {
    let mut mesh = Mesh::new();
    let (d0, gateway) = (mesh.host("d0", "decode").await, mesh.gateway().await);
    gateway.knows(1).await;
    let body = plain(1);
    assert_eq!(gateway.ask(PLAIN, &body).await.choice(0), expected_text(&body));
    let found = gateway.client.get::<Value>("/v1/status").await.unwrap();
    assert_eq!(found["roles"], json!(["router"]));
    let p0 = mesh.host("p0", "prefill").await;
    gateway.knows(2).await;
    let body = plain(2);
    assert_eq!(gateway.ask(PLAIN, &body).await.choice(0), expected_text(&body));
    assert_eq!(p0.engine().legs(Leg::Prefill), 1, "p0 is used although its paths have few samples");
    end([gateway, p0, d0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_use_the_openai_format_and_give_the_next_step() {
    let mut mesh = Mesh::new();
    let gateway = mesh.gateway().await;
    let reply = gateway.ask(PLAIN, &plain(1)).await;
    assert_eq!((reply.status, reply.json()["error"]["code"].as_str()), (503, Some("no_engine")));
    assert!(reply.headers.contains_key("retry-after"));
    assert_eq!(get(&gateway.url(), "/health").await.unwrap().status, 503);
    let (p0, d0) = (mesh.host("p0", "prefill").await, mesh.host("d0", "decode").await);
    gateway.knows(2).await;
    assert_eq!(get(&gateway.url(), "/health").await.unwrap().status, 200);
    let models = get(&gateway.url(), "/v1/models").await.unwrap().json();
    assert_eq!((models["object"].as_str(), models["data"][0]["id"].as_str()), (Some("list"), Some("tiny")));
    let cases = [
        (PLAIN, json!({"model": "other", "prompt": "a"}), 404, "model_not_found", "available models: tiny"),
        (PLAIN, json!({"model": "tiny"}), 400, "invalid_body", "`prompt` is missing"),
        (CHAT, json!([1]), 400, "invalid_body", "not a JSON object"),
        ("/v1/sleep", json!({"model": "tiny"}), 404, "unknown_url", "POST /v1/chat/completions"),
    ];
    for (route, body, status, code, message) in cases {
        let reply = gateway.ask(route, &body).await;
        let error = &reply.json()["error"];
        assert_eq!((reply.status, error["code"].as_str()), (status, Some(code)), "{}", reply.text());
        assert!(error["message"].as_str().unwrap().contains(message), "{}", reply.text());
        assert!(reply.headers.contains_key("x-request-id"));
    }
    let mut request = json_request(PLAIN, &plain(1));
    request.headers_mut().insert("x-seam-workload", "quick".parse().unwrap());
    let reply = open(&gateway.url(), request).await.unwrap().read_to_end().await.unwrap();
    assert!(reply.status == 400 && reply.text().contains("allowed one of batch, interactive"), "{}", reply.text());
    // The client gets an engine's validation error with the engine's own body.
    let wrong = json!({"model": "tiny", "prompt": long(1), "max_tokens": 2, "min_tokens": 5});
    let direct = post(&d0.engine().url(), PLAIN, &wrong).await.unwrap();
    let reply = gateway.ask(PLAIN, &wrong).await;
    assert_eq!((reply.status, reply.json()), (direct.status, direct.json()));
    end([gateway, p0, d0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_forwards_route_requests_and_a_polled_engine_needs_no_reports() {
    let mut mesh = Mesh::new();
    let (p0, d0) = (mesh.host("p0", "prefill").await, mesh.host("d0", "decode").await);
    let gateway = mesh.gateway().await;
    gateway.knows(2).await;
    let route = json!({"workload": "batch", "kv_bytes": 1000, "source": "p0"});
    let mut lease = None;
    until("p0 knows its path", async || {
        let record: DecisionRecord = gateway.client.post("/v1/route", &route).await.unwrap();
        assert_eq!(record.node.as_ref().unwrap().as_str(), "p0", "the source host makes the decision");
        lease = record.lease.map(|lease| lease.id);
        lease.is_some()
    })
    .await;
    let lease = lease.unwrap();
    assert_eq!(d0.leases().await[0].holder.as_str(), "p0");
    let done: Value = gateway.client.delete(&format!("/v1/leases/{lease}")).await.unwrap();
    assert_eq!(done["changed"], true);
    until("the lease is free", async || d0.leases().await.iter().all(|line| line.id != lease)).await;
    let nobody = json!({"workload": "batch", "kv_bytes": 1000, "source": "p9"});
    let error = gateway.client.post::<Value>("/v1/route", &nobody).await.unwrap_err();
    assert_eq!(error.status(), Some(400), "{error}");
    let error = d0.client.put::<Value>("/v1/capacity", &json!({"active_sessions": 1})).await.unwrap_err();
    assert!(error.status() == Some(409) && error.to_string().contains("[engine] is configured"), "{error}");
    let unsplit = gateway.ask(PLAIN, &json!({"model": "tiny", "prompt": "a"})).await;
    let id = unsplit.headers["x-request-id"].to_str().unwrap().to_owned();
    assert_eq!(gateway.found(&id).await.requests[0].why, Some(NotSplit::Short));
    end([gateway, p0, d0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_shorter_than_a_poll_interval_free_their_capacity_when_they_end() {
    let mut mesh = Mesh::new();
    let few = "[decode]\nmax_sessions = 16\n";
    let (p0, d0) = (mesh.host("p0", "prefill").await, mesh.host_with("d0", "decode", options(), few).await);
    let gateway = mesh.gateway().await;
    gateway.knows(2).await;
    for number in 0..80 {
        let body = plain(number);
        assert_eq!(gateway.ask(PLAIN, &body).await.choice(0), expected_text(&body));
    }
    assert_eq!(d0.engine().legs(Leg::Decode), 80, "sequential requests never fill the engine");
    end([gateway, p0, d0]).await;
}
