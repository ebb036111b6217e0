//! Adding and removing engines at run time, and the authorisation for it.

use http_body_util::Full;
use hyper::Request;
use seam_router::EngineRole::Both;
use serde_json::{Value, json};

use crate::direct::{aggregated, serves};
use crate::engines::{Engines, Leg, Options, options};
use crate::mesh::{Host, plain};
use crate::support::common::until;
use crate::support::http::{Reply, get, open};

const TOKEN: &str = "0123456789abcdef0123";
const OPT_IN: &str = "gateway.allow_worker_changes=true";

async fn send(gateway: &Host, method: &str, path: &str, headers: &[(&str, &str)], body: &Value) -> Reply {
    let request = Request::builder().method(method).uri(path).header("content-type", "application/json");
    let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
    open(&gateway.url(), request.body(Full::from(body.to_string())).unwrap())
        .await
        .unwrap()
        .read_to_end()
        .await
        .unwrap()
}

async fn has_healthy_workers(gateway: &Host, count: u64) {
    let healthy = async || get(&gateway.url(), "/workers").await.unwrap().json()["stats"]["regular_count"].as_u64();
    until("the workers are healthy", async || healthy().await == Some(count)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn workers_are_added_to_an_empty_gateway_and_removed() {
    let engines = Engines::default();
    let [a, b] = [(); 2].map(|()| engines.start(aggregated()));
    let gateway = Host::direct(&[], &[OPT_IN]).await;
    assert_eq!(get(&gateway.url(), "/readiness").await.unwrap().status, 503);
    let add = async |body| send(&gateway, "POST", "/workers", &[], &body).await;
    let added = add(json!({"url": a.url()})).await.json();
    assert_eq!(add(json!({"url": b.url(), "worker_type": "regular", "priority": 50})).await.status, 202);
    for (body, status) in [
        (json!({"url": format!("{}/v1", a.url())}), 409),
        (json!({"url": "ftp://gpu-0"}), 400),
        (json!({"url": a.url(), "worker_type": "encode"}), 400),
        (json!([]), 400),
    ] {
        assert_eq!(add(body.clone()).await.status, status, "{body}");
    }
    has_healthy_workers(&gateway, 2).await;
    let location = added["location"].as_str().unwrap();
    assert_eq!(get(&gateway.url(), location).await.unwrap().json()["url"], a.url());
    for status in [202, 404] {
        assert_eq!(send(&gateway, "DELETE", location, &[], &Value::Null).await.status, status);
    }
    for number in 0..4 {
        serves(&gateway, &plain(number)).await;
    }
    assert_eq!((a.legs(Leg::Aggregated), b.legs(Leg::Aggregated)), (0, 4));
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_need_the_token_or_the_opt_in_and_never_come_from_a_foreign_page() {
    let (dir, engine) = (tempfile::tempdir().unwrap(), Engines::default().start(aggregated()));
    std::fs::write(dir.path().join("token"), TOKEN).unwrap();
    let (with_token, bearer) = (format!("api.token_file={}/token", dir.path().display()), format!("Bearer {TOKEN}"));
    let page = ("origin", "http://other.example");
    for (setting, headers, status) in [
        ("gateway.retries=2", vec![], 403),
        (&with_token, vec![], 403),
        (&with_token, vec![("authorization", "Bearer another-token-of-that-length")], 403),
        (&with_token, vec![("authorization", &*bearer), page], 403),
        (OPT_IN, vec![page], 403),
        (&with_token, vec![("authorization", &*bearer)], 202),
    ] {
        let gateway = Host::direct(&[], &[setting]).await;
        let added = send(&gateway, "POST", "/workers", &headers, &json!({"url": engine.url()})).await;
        let name = format!("/workers/127.0.0.1-{}", engine.address().port());
        let removed = send(&gateway, "DELETE", &name, &headers, &Value::Null).await;
        assert_eq!((added.status, removed.status), (status, status), "{setting} {headers:?}");
        for (method, path) in [("POST", "/add_worker"), ("GET", "/engine_metrics"), ("POST", "/remove_worker")] {
            let reply = send(&gateway, method, &format!("{path}?url={}", engine.url()), &headers, &Value::Null).await;
            assert_eq!(reply.status, if status == 202 { 200 } else { status }, "{path} {setting} {headers:?}");
        }
        gateway.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_added_worker_gets_neither_the_configured_key_nor_a_clients() {
    let (dir, engines) = (tempfile::tempdir().unwrap(), Engines::default());
    std::fs::write(dir.path().join("key"), "engine-key").unwrap();
    let known = engines.start(Options { api_key: Some("engine-key".to_owned()), ..aggregated() });
    let added = engines.start(aggregated());
    let key_file = format!("engine.token_file={}/key", dir.path().display());
    let gateway = Host::direct(&[(&known, Both)], &[OPT_IN, &key_file]).await;
    let key = [("authorization", "Bearer engine-key")];
    assert_eq!(send(&gateway, "POST", "/workers", &key, &json!({"url": added.url()})).await.status, 202);
    until("the added engine is up", async || gateway.engines().await.iter().all(|engine| !engine.models.is_empty()))
        .await;
    gateway.await_idle().await;
    for number in 0..4 {
        assert_eq!(gateway.ask_with(&key, &plain(number)).await.status, 200);
    }
    assert!(known.legs(Leg::Aggregated) > 0 && !added.newest().last().unwrap().headers.contains_key("authorization"));
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ranks_count_as_workers_only_on_request() {
    let engine = Engines::default().start(Options { ranks: 3, ..aggregated() });
    for (lists_ranks, count, last_url) in [(false, 1, engine.url()), (true, 3, format!("{}@2", engine.url()))] {
        let gateway = Host::direct(&[(&engine, Both)], &[&format!("gateway.list_ranks={lists_ranks}")]).await;
        let listed = get(&gateway.url(), "/workers").await.unwrap().json();
        assert_eq!((&listed["total"], &listed["stats"]["regular_count"]), (&count.into(), &count.into()));
        assert_eq!(listed["workers"][count - 1]["url"], last_url);
        gateway.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_without_a_usable_engine_is_healthy_only_on_request_and_while_it_is_empty() {
    let engine = Engines::default().start(aggregated());
    engine.set_faults(|faults| faults.loading = true);
    for (is_set, expected) in [(false, 503), (true, 200)] {
        let gateway = Host::direct(&[], &[OPT_IN, &format!("gateway.healthy_when_empty={is_set}")]).await;
        let status = async |path| get(&gateway.url(), path).await.unwrap().status;
        assert_eq!((status("/health").await, status("/readiness").await), (expected, 503));
        assert_eq!(gateway.ask("/workers", &json!({"url": engine.url()})).await.status, 202);
        assert_eq!(status("/health").await, 503);
        gateway.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_that_is_added_by_query_serves_at_once() {
    let engine = Engines::default().start(aggregated());
    let gateway = Host::direct(&[], &[OPT_IN]).await;
    let status = async |path: &str| gateway.ask(path, &Value::Null).await.status;
    let [add, remove] =
        ["add", "remove"].map(|verb| format!("/{verb}_worker?url={}", engine.url().replace('/', "%2F")));
    assert_eq!(status(&add).await, 200);
    serves(&gateway, &plain(0)).await;
    for (path, expected) in
        [(&*add, 409), ("/add_worker", 400), ("/add_worker?url=", 400), (&remove, 200), (&remove, 404)]
    {
        assert_eq!(status(path).await, expected, "{path}");
    }
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_with_wrong_output_is_not_healthy() {
    let engines = Engines::default();
    let [good, bad] = [(); 2].map(|()| engines.start(aggregated()));
    bad.set_faults(|faults| faults.garble = true);
    let gateway = Host::direct(&[(&good, Both), (&bad, Both)], &[]).await;
    has_healthy_workers(&gateway, 1).await;
    let worker = get(&gateway.url(), &format!("/workers/{}", bad.address())).await.unwrap().json();
    assert_eq!(worker["is_healthy"], false);
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_registration_replaces_only_an_added_worker_that_is_dead() {
    let engines = Engines::default();
    let [configured, added] = [aggregated(), options()].map(|it| engines.start(it));
    let gateway = Host::direct(&[(&configured, Both)], &[OPT_IN]).await;
    let register =
        async |url: String, role: &str| gateway.ask("/workers", &json!({"url": url, "worker_type": role})).await.status;
    assert_eq!(register(added.url(), "regular").await, 202);
    has_healthy_workers(&gateway, 2).await;
    assert_eq!(register(added.url(), "decode").await, 409);
    for engine in [&configured, &added] {
        engine.set_faults(|faults| faults.loading = true);
    }
    has_healthy_workers(&gateway, 0).await;
    assert_eq!([register(configured.url(), "decode").await, register(added.url(), "decode").await], [409, 202]);
    added.set_faults(|faults| faults.loading = false);
    until("the worker is up in its new role", async || {
        let listed = get(&gateway.url(), "/workers").await.unwrap().json();
        listed["total"] == 2 && listed["stats"]["decode_count"] == 1
    })
    .await;
    gateway.ends().await;
}
