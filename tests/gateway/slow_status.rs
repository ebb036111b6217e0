//! Status routes that are slow, stale, missing or old, on engines that work.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::response::IntoResponse;
use seam_engines::State;
use serde_json::json;

use crate::direct::{aggregated, serves};
use crate::engines::{Kind, Options};
use crate::mesh::{Host, plain};
use crate::scripted::{self, Scripted};
use crate::support::common::until;

fn sglang() -> Options {
    Options { kind: Kind::Sglang, ..aggregated() }
}

async fn is_up(gateway: &Host) -> bool {
    gateway.engines().await[0].state == State::Up
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hanging_server_info_is_requested_once_and_does_not_mark_the_engine_dead() {
    let [asked, polls] = [(); 2].map(|()| Arc::new(AtomicUsize::new(0)));
    let script = {
        let (asked, polls) = (asked.clone(), polls.clone());
        move |path: String, _| {
            let has_started = polls.fetch_add(usize::from(path == "/ready"), Ordering::Relaxed) > 10;
            let hangs = has_started && path == "/server_info";
            asked.fetch_add(usize::from(hangs), Ordering::Relaxed);
            async move { if hangs { std::future::pending().await } else { None } }
        }
    };
    let engine = Scripted::start(sglang(), script).await;
    let gateway = Host::pool(&[&engine.url]).await;
    until("/server_info is requested", async || asked.load(Ordering::Relaxed) > 0).await;
    let before = polls.load(Ordering::Relaxed);
    until("enough polls have passed to mark an engine dead", async || polls.load(Ordering::Relaxed) > before + 10)
        .await;
    assert!(is_up(&gateway).await && asked.load(Ordering::Relaxed) == 1);
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_engine_whose_status_is_always_late_is_used() {
    let script = async |path: String, _| {
        if path != "/v1/completions" {
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
        None
    };
    let engine = Scripted::start(aggregated(), script).await;
    let gateway = Host::pool(&[&engine.url]).await;
    until("the engine is up", async || is_up(&gateway).await).await;
    serves(&gateway, &plain(0)).await;
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn metrics_that_are_frozen_at_full_load_do_not_keep_an_engine_out() {
    let script = async |path: String, _| (path == "/metrics").then(|| "vllm:num_requests_running 4\n".into_response());
    let engine = Scripted::start(aggregated(), script).await;
    let gateway = Host::pool_with(&[&engine.url], &["engine.stuck_after=2s", "decode.max_sessions=4"]).await;
    until("the frozen metrics are ignored", async || {
        gateway.engines().await[0].detail.contains("its metrics do not change")
    })
    .await;
    serves(&gateway, &plain(0)).await;
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_engine_is_served_with_a_warning() {
    let is_new = |path: &str| ["/ready", "/v1/loads"].contains(&path);
    let script = move |path: String, _| async move { is_new(&path).then(|| scripted::json(404, &json!({}))) };
    let engine = Scripted::start(Options { version: Some("0.5.9".to_owned()), ..sglang() }, script).await;
    let gateway = Host::pool(&[&engine.url]).await;
    serves(&gateway, &plain(0)).await;
    assert!(gateway.engines().await[0].detail.starts_with("sglang 0.5.9 is older than 0.5.20"));
    assert_eq!(engine.engine.requests("/v1/completions"), 1);
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn vllm_is_never_asked_for_its_server_info_even_while_it_does_not_respond() {
    let [asked, versions] = [(); 2].map(|()| Arc::new(AtomicUsize::new(0)));
    let script = {
        let asked = asked.clone();
        move |path: String, _| {
            asked.fetch_add(usize::from(path.ends_with("server_info")), Ordering::Relaxed);
            let is_first = versions.fetch_add(usize::from(path == "/version"), Ordering::Relaxed) == 0;
            let hangs = is_first && ["/version", "/metrics"].contains(&path.as_str());
            async move { if hangs { std::future::pending().await } else { None } }
        }
    };
    let engine = Scripted::start(aggregated(), script).await;
    let gateway = Host::pool(&[&engine.url]).await;
    until("the engine is up", async || is_up(&gateway).await).await;
    assert_eq!((gateway.engines().await[0].kind.as_str(), asked.load(Ordering::Relaxed)), ("vllm", 0));
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_metrics_are_used_and_no_default_limit_applies_until_they_arrive() {
    let (release, released) = tokio::sync::watch::channel(false);
    let script = move |path: String, _| {
        let mut released = released.clone();
        async move {
            if path == "/metrics" {
                // Longer than the timeout of a poll, as with an engine of 32 ranks.
                tokio::time::sleep(Duration::from_secs(2)).await;
                _ = released.wait_for(|is_released| *is_released).await;
            }
            None
        }
    };
    let engine = Scripted::start(Options { ranks: 4, ..aggregated() }, script).await;
    let gateway = Host::pool(&[&engine.url]).await;
    let limits = async || Vec::from_iter(gateway.engines().await[0].ranks.iter().map(|rank| rank.max_sessions));
    until("the engine is up", async || is_up(&gateway).await).await;
    assert_eq!(limits().await, [0]);
    release.send_replace(true);
    until("the ranks are known", async || limits().await == [1_024; 4]).await;
    engine.engine.set_rank_faults(3, |faults| faults.extra_waiting = 7);
    until("their load stays current", async || gateway.engines().await[0].ranks[3].waiting == 7).await;
    gateway.ends().await;
}
