//! Engines that are paused, asleep, aborting, restarting or hidden behind a balancer. Whatever a plain proxy would
//! serve must be served.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use axum::response::IntoResponse;
use futures_util::future::join_all;
use seam_engines::State;
use seam_router::EngineRole::Both;
use serde_json::json;

use crate::direct::{aggregated, serves};
use crate::engines::{Engine, Engines, Leg};
use crate::mesh::{Host, NO_CHECKS, PLAIN, plain, with};
use crate::scripted::{self, Scripted};
use crate::support::common::until;

const ONE_WAITS: &str = "seam_gateway_requests{state=\"waiting\"} 1";

async fn until_all_are(gateway: &Host, state: State) {
    until(state.as_str(), async || gateway.engines().await.iter().all(|engine| engine.state == state)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_outlast_the_sleep_of_all_engines() {
    let engines = Engines::default();
    let engines = [(); 2].map(|()| engines.start(aggregated()));
    let settings = ["gateway.allow_worker_changes=true"];
    let gateway = Host::direct(&[(&engines[0], Both), (&engines[1], Both)], &settings).await;
    let set_sleep = |sleep| engines.iter().for_each(|engine| engine.set_faults(|faults| faults.sleep = sleep));
    set_sleep(true);
    until_all_are(&gateway, State::Asleep).await;
    let body = plain(0);
    tokio::join!(serves(&gateway, &body), async {
        gateway.shows(ONE_WAITS).await;
        let flushed = gateway.ask("/flush_cache", &json!({})).await;
        assert_eq!(flushed.json()["successful"].as_array().map(Vec::len), Some(2), "{}", flushed.text());
        set_sleep(false);
    });
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_waits_while_the_engine_says_that_it_is_paused() {
    let is_paused = Arc::new(AtomicBool::new(true));
    let flag = is_paused.clone();
    let script = move |path: String, _| {
        ready((path == "/is_paused").then(|| scripted::json(200, &json!({"is_paused": flag.load(Ordering::Relaxed)}))))
    };
    let engine = Scripted::start(aggregated(), script).await;
    let gateway = Host::pool(&[&engine.url]).await;
    until_all_are(&gateway, State::Asleep).await;
    let body = plain(0);
    tokio::join!(serves(&gateway, &body), async {
        gateway.shows(ONE_WAITS).await;
        is_paused.store(false, Ordering::Relaxed);
    });
    gateway.ends().await;
}

/// An engine that aborts every completion after some tokens.
async fn aborting() -> Scripted {
    let aborted = json!({"choices": [{"index": 0, "text": "so far", "finish_reason": "abort"}]});
    let script = move |path: String, _| ready((path == PLAIN).then(|| scripted::json(200, &aborted)));
    Scripted::start(aggregated(), script).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_abort_on_all_engines_reaches_the_client_with_its_tokens() {
    let engines = [aborting().await, aborting().await];
    let gateway = Host::pool(&[&engines[0].url, &engines[1].url]).await;
    for reply in join_all((0..4).map(async |number| gateway.ask(PLAIN, &plain(number)).await)).await {
        assert_eq!((reply.status, reply.choice(0).as_str()), (200, "so far"), "{}", reply.text());
        assert_eq!(reply.json()["choices"][0]["finish_reason"], "abort");
    }
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_abort_on_one_engine_is_retried_on_another() {
    let (aborting, healthy) = (aborting().await, Engine::start(aggregated()).unwrap());
    let gateway = Host::pool(&[&aborting.url, &healthy.url()]).await;
    let mut number = 0;
    until("a request has met the abort", async || {
        number += 1;
        serves(&gateway, &plain(number)).await;
        !aborting.posts().is_empty()
    })
    .await;
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_that_one_engine_never_answers_is_served_by_its_copy() {
    let script = async |path: String, _| if path == PLAIN { std::future::pending().await } else { None };
    let (mute, healthy) = (Scripted::start(aggregated(), script).await, Engine::start(aggregated()).unwrap());
    // The mute engine would never pass its first output check, so the requests would avoid it.
    let gateway = Host::pool_with(&[&mute.url, &healthy.url()], &[NO_CHECKS]).await;
    let (bodies, is_done) =
        ([0, 1].map(|number| with(plain(number), &json!({"stream": true}))), AtomicBool::new(false));
    let first = async {
        join_all(bodies.iter().map(|body| serves(&gateway, body))).await;
        is_done.store(true, Ordering::Relaxed);
    };
    // An engine is silent only while its peers answer later requests.
    let later = async {
        until("the mute engine has a request", async || !mute.posts().is_empty()).await;
        until("the first requests are served", async || {
            serves(&gateway, &bodies[0]).await;
            is_done.load(Ordering::Relaxed)
        })
        .await;
    };
    tokio::join!(first, later);
    assert!(healthy.legs(Leg::Aggregated) > 2);
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_engine_that_has_just_restarted_serves_the_next_request() {
    let engine = Engine::start(aggregated()).unwrap();
    let gateway = Host::direct(&[(&engine, Both)], &[]).await;
    engine.kill().await;
    until_all_are(&gateway, State::Dead).await;
    assert_eq!(gateway.ask(PLAIN, &plain(0)).await.status, 503, "its port refuses connections");
    engine.restart().await.unwrap();
    serves(&gateway, &plain(1)).await;
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_engine_that_fails_its_health_check_is_the_last_resort() {
    let engine = Engine::start(aggregated()).unwrap();
    let gateway = Host::direct(&[(&engine, Both)], &[]).await;
    engine.set_faults(|faults| faults.unhealthy = true);
    until_all_are(&gateway, State::Dead).await;
    serves(&gateway, &plain(0)).await;
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_load_of_one_process_behind_a_balancer_does_not_hold_back_requests() {
    let polls = Arc::new(AtomicUsize::new(0));
    let script = move |path: String, _| {
        let metrics = || {
            let start = 1_000 + polls.fetch_add(1, Ordering::Relaxed) % 2;
            format!("process_start_time_seconds {start}\nvllm:num_requests_running 4\n").into_response()
        };
        ready((path == "/metrics").then(metrics))
    };
    let engine = Scripted::start(aggregated(), script).await;
    let gateway = Host::pool_with(&[&engine.url], &["decode.max_sessions=4", "gateway.wait=0s"]).await;
    until("the URL counts as a balancer", async || gateway.engines().await[0].detail.contains("several processes"))
        .await;
    // The load that was read before then expires after a few polls, although every poll still reports it.
    until("the reported load is forgotten", async || gateway.engines().await[0].requests() == 0).await;
    serves(&gateway, &plain(0)).await;
    gateway.ends().await;
}
