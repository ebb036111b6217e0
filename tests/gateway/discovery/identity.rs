//! An engine is identified by its pod's incarnation, not by its address.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use axum::Router;
use axum::http::{HeaderMap, Uri};
use seam_engines::State;
use seam_types::sweep::sweep;
use serde_json::json;
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;

use super::{ApiServer, pod, terminating, unready};
use crate::direct::{aggregated, serves};
use crate::engines::{Engines, Options};
use crate::mesh::{Host, PLAIN, plain, with};
use crate::support::common::until;
use crate::support::http::{json_request, open};
use crate::support::tls_proxy::start_tls_proxy;

/// An unrelated vLLM server that reports no start time.
struct Stranger {
    /// The path of each request received, and whether it carried a key.
    requests: Arc<Mutex<Vec<(String, bool)>>>,
    _task: AbortOnDropHandle<()>,
}

impl Stranger {
    async fn start(address: SocketAddr, model: &'static str) -> Self {
        let requests = Arc::new(Mutex::new(Vec::new()));
        let seen = requests.clone();
        let answer = async move |uri: Uri, headers: HeaderMap| {
            seen.lock().unwrap().push((uri.path().to_owned(), headers.contains_key("authorization")));
            json!({"version": "1.0.0", "data": [{"id": model}]}).to_string()
        };
        let (listener, router) = (TcpListener::bind(address).await.unwrap(), Router::new().fallback(answer));
        let task = tokio::spawn(async { axum::serve(listener, router).await.unwrap() });
        Self { requests, _task: AbortOnDropHandle::new(task) }
    }
}

impl Host {
    /// Waits until the gateway's only engine is dead for this reason.
    async fn wait_until_dead(&self, reason: &str) {
        let is_dead =
            async || self.engines().await.iter().any(|it| it.state == State::Dead && it.detail.contains(reason));
        until(reason, is_dead).await;
    }
}

fn keyed() -> Options {
    Options { api_key: Some("sk-engine".to_owned()), ..aggregated() }
}

fn key_setting(dir: &tempfile::TempDir) -> String {
    let path = dir.path().join("key");
    std::fs::write(&path, "sk-engine\n").unwrap();
    format!("engine.token_file={}", path.display())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn discovered_engines_get_the_operators_key_and_ca() {
    let (api, engine, dir) =
        (ApiServer::start().await, Engines::default().start(keyed()), tempfile::tempdir().unwrap());
    let tls = start_tls_proxy(dir.path(), engine.address()).await;
    api.put(&pod("a", "any", tls.address));
    let ca = format!("engine.ca={}", dir.path().join(seam_io::net::certs::CA_CERT).display());
    let gateway = api.gateway(&[&key_setting(&dir), &ca]).await;
    gateway.lists(&["a"]).await;
    let reply = gateway.ask_with(&[("authorization", "Bearer sk-engine")], &plain(0)).await;
    assert_eq!(reply.status, 200, "{}", reply.text());
    assert_eq!(gateway.engines().await[0].models, ["tiny"], "the gateway needs the key to list the models");
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_reuses_an_address_gets_no_request_and_no_key() {
    // Three cases: the API server is unavailable, knows that the pod is gone, or has not noticed that the node died.
    for (failure, is_deleted, model, reason) in [
        (Some(503), false, "tiny", "the API server has not confirmed the pod"),
        (None, true, "tiny", "its pod is no longer ready at this address"),
        (None, false, "other", "another process answers"),
    ] {
        let (api, dir) = (ApiServer::start().await, tempfile::tempdir().unwrap());
        let engine = Engines::default().start(keyed());
        api.put(&pod("a", "any", engine.address()));
        let gateway = api.gateway(&[&key_setting(&dir)]).await;
        gateway.lists(&["a"]).await;
        api.fail(failure);
        api.change(|cluster| cluster.pods.retain(|_, _| !is_deleted));
        engine.kill().await;
        gateway.wait_until_dead("refused").await;
        let stranger = Stranger::start(engine.address(), model).await;
        gateway.wait_until_dead(reason).await;
        assert_eq!(gateway.ask(PLAIN, &plain(0)).await.status, 503);
        let requests = stranger.requests.lock().unwrap().clone();
        assert!(requests.iter().all(|(path, has_key)| path != PLAIN && !has_key), "{requests:?}");
        gateway.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_engine_that_listens_late_serves_once_its_pod_is_confirmed() {
    let (api, engine) = (ApiServer::start().await, Engines::default().start(aggregated()));
    engine.kill().await;
    api.put(&pod("a", "any", engine.address()));
    let gateway = api.gateway(&[]).await;
    gateway.wait_until_dead("refused").await;
    api.fail(Some(503));
    engine.restart().await.unwrap();
    gateway.wait_until_dead("the API server has not confirmed the pod").await;
    api.fail(None);
    gateway.lists(&["a"]).await;
    serves(&gateway, &plain(0)).await;
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_engine_serves_once_kubernetes_reports_the_restart() {
    let (api, engine) = (ApiServer::start().await, Engines::default().start(aggregated()));
    let mut pod = pod("a", "any", engine.address());
    api.put(&pod);
    let gateway = api.gateway(&[]).await;
    gateway.lists(&["a"]).await;
    engine.restart().await.unwrap();
    gateway.wait_until_dead("another process answers").await;
    assert_eq!(gateway.ask(PLAIN, &plain(0)).await.status, 503);
    pod["status"]["containerStatuses"] = json!([{"restartCount": 1}]);
    api.put(&pod);
    gateway.lists(&["a"]).await;
    serves(&gateway, &plain(1)).await;
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_pod_inherits_nothing_from_the_last_one_with_its_name_and_address() {
    let (api, engine) = (ApiServer::start().await, Engines::default().start(aggregated()));
    let mut pod = pod("a", "any", engine.address());
    api.put(&pod);
    let gateway = api.gateway(&[]).await;
    gateway.lists(&["a"]).await;
    // A request in flight keeps the old engine in the routing state, and the new one never answers a poll.
    engine.set_faults(|faults| faults.slow = 500.0);
    let long = with(plain(1), &json!({"stream": true, "max_tokens": 500}));
    let stream = open(&gateway.url(), json_request(PLAIN, &long)).await.unwrap();
    engine.set_faults(|faults| faults.loading = true);
    pod["metadata"]["uid"] = "second".into();
    api.put(&pod);
    until(
        "the engine has no models and no requests",
        async || matches!(&gateway.engines().await[..], [new] if new.models.is_empty() && new.requests() == 0),
    )
    .await;
    drop(stream);
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rollouts_leave_nothing_behind() {
    let (api, engines) = (ApiServer::start().await, Engines::default());
    let pool = [(); 2].map(|()| engines.start(aggregated()));
    let numbered = |number: usize| pod(&format!("pod-{number}"), "any", pool[number % 2].address());
    api.put(&numbered(0));
    let gateway = api.gateway(&[]).await;
    gateway.lists(&["pod-0"]).await;
    let tasks = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
    let before = tasks();
    for number in 1..=sweep(100, 1_000) {
        api.put(&unready(numbered(number)));
        api.put(&numbered(number));
        api.put(&terminating(numbered(number - 1)));
        api.delete(&format!("pod-{}", number - 1));
        if number % 20 == 0 {
            gateway.lists(&[&format!("pod-{number}")]).await;
        }
    }
    serves(&gateway, &plain(0)).await;
    // Connections are tasks too, and a few come and go.
    until("the engines' tasks have ended", async || tasks() < before + 10).await;
    assert!(!gateway.agent.metrics().render().contains("pod-"));
    gateway.ends().await;
}
