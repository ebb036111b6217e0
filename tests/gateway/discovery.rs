//! A gateway that finds its engines among the pods of a mock API server.

mod api_server;
mod identity;
mod watch;

use std::net::SocketAddr;

use seam_config::Config;
use seam_daemon::Agent;
use seam_engines::State;
use seam_types::api::Status;
use serde_json::{Value, json};

use crate::direct::{aggregated, serves};
use crate::engines::{Engines, Kind, Leg, Options, Role, expected_text, options};
use crate::mesh::{GATEWAY, Host, Mesh, PLAIN, end, plain, text, with};
use crate::streams::{Stream, moves};
use crate::support::common::until;
use crate::support::http::{json_request, open};
use api_server::ApiServer;

/// A ready pod with the labels `app=llm` and `role`, and an engine at `address`.
fn pod(name: &str, role: &str, address: SocketAddr) -> Value {
    json!({
        "metadata": {
            "name": name, "uid": name, "labels": {"app": "llm", "role": role},
            "annotations": {"smg.ai/worker-ports": address.port().to_string()},
        },
        "status": {"phase": "Running", "podIP": address.ip(), "conditions": [{"type": "Ready", "status": "True"}]},
    })
}

fn unready(mut pod: Value) -> Value {
    pod["status"]["conditions"][0]["status"] = "False".into();
    pod
}

fn terminating(mut pod: Value) -> Value {
    pod["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
    pod
}

impl ApiServer {
    /// A gateway for the pods with `app=llm`. `more` holds extra settings, in the syntax of `--set`.
    async fn gateway(&self, more: &[&str]) -> Host {
        let url = format!("gateway.discovery.api_server=http://{}", self.address);
        let settings = [&url, "gateway.discovery.namespace=llm", "gateway.discovery.selector=app=llm"];
        Host::pool_with(&[], &[&settings[..], more].concat()).await
    }

    /// The discovery section of a config file, for this API server.
    fn section(&self, selector: &str) -> String {
        let address = self.address;
        format!("[gateway.discovery]\napi_server = 'http://{address}'\nnamespace = 'llm'\nselector = '{selector}'\n")
    }
}

impl Host {
    /// Waits until exactly these engines are listed, and all are up. Several must also be checked, to rank equally.
    async fn lists(&self, names: &[&str]) {
        until(&format!("the engines are {names:?}"), async || {
            let mut engines = self.engines().await;
            engines.sort_by_key(|engine| engine.name.clone());
            engines.iter().all(|engine| engine.state == State::Up && !engine.draining)
                && engines.iter().map(|engine| engine.name.as_str()).eq(names.iter().copied())
        })
        .await;
        if names.len() > 1 {
            self.await_checks().await;
        }
    }

    async fn discovery_notes(&self) -> String {
        self.client.get::<Status>("/v1/status").await.unwrap().discovery_notes().collect()
    }

    async fn notes(&self, text: &str) {
        until(text, async || self.discovery_notes().await.contains(text)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_get_their_roles_and_bootstrap_ports_from_a_paged_list() {
    let (api, engines) = (ApiServer::start().await, Engines::default());
    let sglang = |role| engines.start(Options { kind: Kind::Sglang, role, ..options() });
    let [p0, d0, d1] = [Role::Prefill, Role::Decode, Role::Decode].map(sglang);
    let mut prefill = pod("prefill-0", "prefill", p0.address());
    prefill["metadata"]["annotations"]["sglang.ai/bootstrap-port"] = p0.address().port().to_string().into();
    let mut foreign = pod("another-app", "decode", d1.address());
    foreign["metadata"]["labels"]["app"] = "web".into();
    for pod in
        [foreign, pod("decode-0", "decode", d0.address()), unready(pod("loading", "decode", d1.address())), prefill]
    {
        api.put(&pod);
    }
    let selectors = ["prefill", "decode"].map(|role| format!("gateway.discovery.{role}_selector=app=llm,role={role}"));
    let url = format!("gateway.discovery.api_server=http://{}", api.address);
    let gateway = Host::pool_with(&[], &[&url, "gateway.discovery.namespace=llm", &selectors[0], &selectors[1]]).await;
    gateway.lists(&["decode-0", "prefill-0"]).await;
    serves(&gateway, &plain(0)).await;
    assert_eq!((p0.legs(Leg::Prefill), d0.legs(Leg::Decode), d1.requests("/metrics")), (1, 1, 0));
    assert_eq!(api.read(|it| it.selector.clone()), "app=llm,role in (decode,prefill)");
    gateway.shows("seam_discovery_pods{role=\"decode\",state=\"unready\"} 1").await;
    let refused = gateway.client.delete::<Value>("/v1/engines/decode-0").await.unwrap_err();
    assert!(refused.to_string().contains("discovered pod"), "{refused}");
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_ready_pods_get_requests_and_a_terminating_one_finishes_its_stream() {
    let (api, engines) = (ApiServer::start().await, Engines::default());
    let [a, b] = [(); 2].map(|()| engines.start(aggregated()));
    let (pod_a, pod_b) = (pod("a", "any", a.address()), pod("b", "any", b.address()));
    // In this mode the stream stays on the terminating pod.
    let gateway = api.gateway(&["gateway.resume=failures"]).await;
    gateway.notes("no pod in the namespace llm matches --selector app=llm").await;
    api.put(&unready(pod_a.clone()));
    gateway.notes("no pod that matches --selector app=llm is ready").await;
    assert_eq!(gateway.ask(PLAIN, &plain(0)).await.status, 503);
    api.put(&pod_a);
    gateway.lists(&["a"]).await;
    until("no note is left", async || gateway.discovery_notes().await.is_empty()).await;

    a.set_faults(|faults| faults.slow = 500.0);
    let long = with(plain(1), &json!({"stream": true, "max_tokens": 500}));
    let stream = open(&gateway.url(), json_request(PLAIN, &long)).await.unwrap();
    api.put(&terminating(pod_a));
    api.put(&pod_b);
    gateway.lists(&["b"]).await;
    api.delete("a");
    for number in 2..6 {
        serves(&gateway, &plain(number)).await;
    }
    assert_eq!((a.in_flight(), b.legs(Leg::Aggregated)), (1, 4));
    a.clear_faults();
    assert_eq!(text(&stream.read_to_end().await.unwrap(), true), expected_text(&long));

    api.put(&unready(pod_b.clone()));
    gateway.lists(&[]).await;
    api.put(&pod_b);
    gateway.lists(&["b"]).await;
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_terminating_pod_hands_its_stream_to_a_ready_one() {
    let (api, engines) = (ApiServer::start().await, Engines::default());
    let [a, b] = [(); 2].map(|()| engines.start(aggregated()));
    let pod_a = pod("a", "any", a.address());
    api.put(&pod_a);
    let gateway = api.gateway(&[]).await;
    gateway.lists(&["a"]).await;
    a.set_faults(|faults| faults.slow = 100.0);
    let mut stream = Stream::begin(&gateway, &with(plain(1), &json!({"stream": true, "max_tokens": 500}))).await;
    api.put(&pod("b", "any", b.address()));
    gateway.lists(&["a", "b"]).await;
    api.put(&terminating(pod_a));
    stream.assert_unbroken().await;
    assert_eq!(moves(&gateway, r#"cause="drain",result="moved""#).await, 1);
    until("the terminating pod is empty", async || a.in_flight() == 0).await;
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_listed_engine_is_not_discovered_a_second_time() {
    let (api, mut mesh) = (ApiServer::start().await, Mesh::new());
    let [a, b] = [(); 2].map(|()| mesh.engines.start(aggregated()));
    api.put(&pod("a", "any", a.address()));
    api.put(&pod("b", "any", b.address()));
    let listed = format!("[[engines]]\nurl = '{}'\nname = 'listed'\n", a.url());
    let gateway = mesh.gateway_with("g0", &(api.section("app=llm") + &listed)).await;
    gateway.lists(&["b", "listed"]).await;
    api.delete("a");
    api.delete("b");
    gateway.lists(&["listed"]).await;
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_with_an_agent_is_one_engine_that_follows_its_readiness() {
    let (api, mut mesh) = (ApiServer::start().await, Mesh::new());
    let [a, b] = [(); 2].map(|()| mesh.engines.start(aggregated()));
    let pod_a = pod("a", "any", a.address());
    api.put(&pod_a);
    api.put(&pod("b", "any", b.address()));
    let gateway = mesh.gateway_with("g0", &api.section("app=llm")).await;
    let sidecar = mesh.beside("a", "decode", a.clone(), "").await;
    let is_watched = async |by_agent: bool, is_draining: bool| {
        until(&format!("by its agent: {by_agent}, draining: {is_draining}"), async || {
            let engines = gateway.engines().await;
            let engine = engines.iter().find(|it| it.name.as_str() == "a" && it.state == State::Up);
            engines.len() == 2 && engine.is_some_and(|it| (it.agent.is_some(), it.draining) == (by_agent, is_draining))
        })
        .await;
    };
    is_watched(true, false).await;
    gateway.lists(&["a", "b"]).await;
    for stopped in [unready(pod_a.clone()), terminating(pod_a.clone())] {
        api.put(&stopped);
        is_watched(true, true).await;
        let before = b.legs(Leg::Aggregated);
        for number in 0..6 {
            serves(&gateway, &plain(number)).await;
        }
        assert_eq!(b.legs(Leg::Aggregated) - before, 6);
        api.put(&pod_a);
        is_watched(true, false).await;
    }
    // The gateway takes over from the agent even while the API server is unavailable.
    api.fail(Some(503));
    sidecar.ends().await;
    is_watched(false, false).await;
    end([gateway]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reload_turns_discovery_on_changes_it_and_turns_it_off() {
    let (api, mesh) = (ApiServer::start().await, Mesh::new());
    let [a, b] = [(); 2].map(|()| mesh.engines.start(aggregated()));
    api.put(&pod("a", "blue", a.address()));
    api.put(&pod("b", "green", b.address()));
    let (dir, file) = (mesh.dir.path().display(), mesh.dir.path().join("g.toml"));
    let base = format!(
        "[node]\nname = 'g'\nroles = ['router']\ndata_dir = '{dir}/g'\n[mesh]\nbind = '127.0.0.1:0'\n\
         [tls]\ndev = true\ndev_dir = '{dir}/ca'\n[api]\nbind = '127.0.0.1:0'\n{GATEWAY}"
    );
    std::fs::write(&file, &base).unwrap();
    let agent = Agent::start(Config::load(&file).unwrap()).await.unwrap();
    let client = seam_tools::client::Client::new(&format!("http://{}", agent.api_addr()), None).unwrap();
    let gateway = Host { agent, engine: None, client };
    let steps: [(String, &[&str]); 3] =
        [(api.section("role=blue"), &["a"]), (api.section("role=green"), &["b"]), (String::new(), &[])];
    for (section, names) in steps {
        std::fs::write(&file, format!("{base}{section}")).unwrap();
        assert_eq!(gateway.agent.reload_same_source().await.unwrap().at_next_start, [""; 0]);
        gateway.lists(names).await;
    }
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_keeps_its_cached_prefixes_while_it_is_not_ready() {
    let (api, engine) =
        (ApiServer::start().await, Engines::default().start(Options { prefix_cache: true, ..aggregated() }));
    let pod = pod("a", "any", engine.address());
    api.put(&pod);
    let gateway = api.gateway(&[]).await;
    let is_cached = async || {
        gateway.lists(&["a"]).await;
        !gateway.record(&gateway.ask(PLAIN, &plain(0)).await).await.tries[0].decode_why.contains(", 0 of ")
    };
    assert!(!is_cached().await);
    api.put(&unready(pod.clone()));
    gateway.lists(&[]).await;
    api.put(&pod);
    assert!(is_cached().await);
    api.delete("a");
    gateway.lists(&[]).await;
    api.put(&pod);
    assert!(!is_cached().await, "a new pod has nothing cached");
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revisions_are_not_paired_and_a_worker_is_listed_only_if_it_has_a_server() {
    let (api, engines) = (ApiServer::start().await, Engines::default());
    let [prefill, old, new, headless] = [(); 4].map(|()| engines.start(options()));
    headless.kill().await;
    for (name, role, engine, revision, index) in [
        ("p", "prefill", &prefill, "2", "0"),
        ("old", "decode", &old, "1", "0"),
        ("new", "decode", &new, "2", "1"),
        ("headless", "decode", &headless, "2", "2"),
    ] {
        let mut pod = pod(name, role, engine.address());
        pod["metadata"]["labels"]["disaggregatedset.x-k8s.io/revision"] = revision.into();
        pod["metadata"]["labels"]["leaderworkerset.sigs.k8s.io/worker-index"] = index.into();
        api.put(&pod);
    }
    let roles =
        ["gateway.discovery.prefill_selector=role=prefill", "gateway.discovery.decode_selector=role in (decode)"];
    let gateway = api.gateway(&roles).await;
    gateway.lists(&["new", "old", "p"]).await;
    for number in 0..6 {
        serves(&gateway, &plain(number)).await;
    }
    assert_eq!((old.legs(Leg::Decode), new.legs(Leg::Decode)), (0, 6));
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_are_examined_without_a_gateway() {
    let (api, engine) = (ApiServer::start().await, Engines::default().start(aggregated()));
    let server = format!("--set gateway.discovery.api_server=http://{}", api.address);
    let flags = format!("{server} --selector app=llm --service-discovery-namespace llm");
    let report = crate::examine::examine(&flags, 1).await;
    assert!(report["notes"].to_string().contains("no pod"), "{report:#}");
    api.put(&pod("a", "any", engine.address()));
    let report = crate::examine::examine(&flags, 0).await;
    assert_eq!((&report["engines"][0]["name"], &report["engines"][0]["output"]), (&json!("a"), &json!("right")));
    // A shell removes the quotes.
    let command = report["gateway_command"].as_str().unwrap().replace('\'', "");
    assert_eq!(command, format!("seam-agent {flags} --service-discovery"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_engine_and_a_model_without_a_ready_pod_are_named() {
    let api = ApiServer::start().await;
    let engines = Engines::default();
    let large = engines.start(aggregated());
    let small = engines.start(Options { models: vec!["small".to_owned()], ..aggregated() });
    api.put(&pod("large-0", "any", large.address()));
    api.put(&pod("small-0", "any", small.address()));
    let gateway = api.gateway(&[]).await;
    gateway.shows(r#"seam_gateway_model_up{model="small"} 1"#).await;
    small.kill().await;
    gateway.shows(r#"seam_engine_fault{engine="small-0",fault="down"} 1"#).await;
    api.put(&unready(pod("small-0", "any", small.address())));
    gateway.notes("the model small has no engine that can serve it (not ready: small-0)").await;
    gateway.shows(r#"seam_gateway_model_up{model="small"} 0"#).await;
    gateway.shows(r#"seam_gateway_model_up{model="tiny"} 1"#).await;
    gateway.ends().await;
}
