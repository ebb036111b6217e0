//! The connection to the API server: credentials, reconnects and diagnostics.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use seam_io::net::certs;
use serde_json::json;

use super::api_server::Cluster;
use super::{ApiServer, pod};
use crate::direct::{aggregated, serves};
use crate::engines::Engines;
use crate::mesh::plain;
use crate::support::common::until;
use crate::support::tls_proxy::start_tls_proxy;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_resumes_from_a_bookmark_and_replaces_a_silent_connection() {
    let (api, engine) = (ApiServer::start().await, Engines::default().start(aggregated()));
    let gateway = api.gateway(&["gateway.discovery.watch_timeout=1s"]).await;
    api.change(|cluster| cluster.send("BOOKMARK", json!({"spec": {"containers": null}})));
    api.fail(None);
    until("the gateway watches from the bookmark", async || api.read(|it| it.watches.last() == Some(&1))).await;
    api.change(|cluster| cluster.silenced = cluster.watches.len());
    api.put(&pod("a", "any", engine.address()));
    gateway.lists(&["a"]).await;
    assert!(gateway.agent.metrics().render().contains("seam_discovery_errors_total{reason=\"silent\"}"));
    assert_eq!(api.read(|it| it.lists), 1);
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missed_changes_are_found_by_a_new_list() {
    let (api, engines) = (ApiServer::start().await, Engines::default());
    let [kept, changing] = [(); 2].map(|()| engines.start(aggregated()));
    api.put(&pod("kept", "any", kept.address()));
    let gateway = api.gateway(&[]).await;
    gateway.lists(&["kept"]).await;
    let since_ms = gateway.engines().await[0].since_ms;
    let interruptions: [fn(&mut Cluster); 4] = [
        |cluster| {
            cluster.lines.push("\n".to_owned());
            (cluster.oldest_version, cluster.epoch) = (cluster.lines.len(), cluster.epoch + 1);
        },
        |cluster| cluster.send("ERROR", json!({"kind": "Status", "code": 410, "reason": "Expired"})),
        |cluster| cluster.lines.push("<html>\n".to_owned()),
        |cluster| cluster.lines.push("x".repeat(9 << 20)),
    ];
    for (number, interrupt) in interruptions.into_iter().enumerate() {
        let name = format!("pod-{number}");
        api.change(|cluster| {
            cluster.pods.retain(|name, _| name == "kept");
            cluster.pods.insert(name.clone(), pod(&name, "any", changing.address()));
            interrupt(cluster);
        });
        gateway.lists(&["kept", &name]).await;
    }
    gateway.shows("seam_discovery_errors_total{reason=\"expired\"} 2").await;
    gateway.shows("seam_discovery_errors_total{reason=\"invalid\"} 2").await;
    assert_eq!(gateway.engines().await[0].since_ms, since_ms, "an unchanged pod keeps its engine");
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_pods_are_listed_again_after_watches_that_end_without_an_event() {
    let api = ApiServer::start().await;
    let engine = Engines::default().start(aggregated());
    let gateway = api.gateway(&[]).await;
    api.change(|cluster| _ = cluster.pods.insert("a".to_owned(), pod("a", "any", engine.address())));
    for watches in 1..=3 {
        until("the next watch is open", async || api.read(|it| it.watches.len() == watches)).await;
        assert_eq!(api.read(|it| it.lists), 1);
        api.change(|cluster| cluster.epoch += 1);
    }
    gateway.lists(&["a"]).await;
    assert_eq!(api.read(|it| it.lists), 2);
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn known_engines_serve_while_the_api_server_refuses_or_is_down() {
    let (api, engine) = (ApiServer::start().await, Engines::default().start(aggregated()));
    let dir = tempfile::tempdir().unwrap();
    let (tls, token) = (start_tls_proxy(dir.path(), api.address).await, dir.path().join("token"));
    std::fs::write(&token, "first\n").unwrap();
    api.change(|cluster| cluster.token = Some("first".to_owned()));
    api.put(&pod("a", "any", engine.address()));
    let settings = [
        format!("gateway.discovery.api_server=https://{}", tls.address),
        format!("gateway.discovery.token_file={}", token.display()),
        format!("gateway.discovery.ca={}", dir.path().join(certs::CA_CERT).display()),
    ];
    let gateway = api.gateway(&settings.each_ref().map(String::as_str)).await;
    gateway.lists(&["a"]).await;

    api.change(|cluster| (cluster.token, cluster.epoch) = (Some("second".to_owned()), 1));
    gateway.notes("401 Unauthorized").await;
    std::fs::write(&token, "second").unwrap();
    gateway.shows("seam_discovery_up 1").await;
    api.fail(Some(403));
    gateway.notes("resources: [pods], verbs: [get, list, watch]").await;
    serves(&gateway, &plain(0)).await;
    drop(tls);
    until("the API server is reported as unreachable", async || {
        gateway.agent.metrics().render().contains("{reason=\"unreachable\"}")
    })
    .await;
    gateway.shows("seam_discovery_up 0").await;
    serves(&gateway, &plain(1)).await;
    gateway.ends().await;
}

fn agent(flags: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_seam-agent"));
    command.args("--port 0 --set api.bind=127.0.0.1:0".split(' ').chain(flags.split(' ')));
    command.env_remove("KUBERNETES_SERVICE_HOST").env_remove("SEAM_SECRET");
    command
}

#[test]
fn invalid_discovery_flags_fail_startup() {
    for (flags, code, cause) in [
        ("--selector app=llm", 2, "--selector needs --service-discovery"),
        ("--service-discovery", 2, "--service-discovery needs --selector"),
        ("--service-discovery --pd-disaggregation --selector app=llm", 2, "needs --prefill-selector"),
        ("--service-discovery --selector =llm", 2, "allowed"),
        ("--service-discovery --selector app=llm --service-discovery-namespace LLM", 2, "lower-case"),
        ("--service-discovery --selector app=llm", 1, "not a Kubernetes pod"),
    ] {
        let output = agent(flags).output().unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(code) && errors.contains(cause), "{flags}: {errors}");
    }
}

#[test]
fn selector_has_no_effect_with_the_other_routers_disaggregation_flag() {
    let flags = "--check --service-discovery --selector a=1 --prefill-selector b=2 c=3 --decode-selector d=4";
    for (more, is_used) in [("", true), (" --pd-disaggregation", false), (" --vllm-pd-disaggregation", false)] {
        let output = agent(&format!("{flags}{more}")).output().unwrap();
        let (config, warnings) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        assert!(config.contains("prefill_selector = \"b=2,c=3\""), "{config}{warnings}");
        assert_eq!((config.contains("\"a=1\""), !warnings.contains("ignoring --selector")), (is_used, is_used));
    }
}

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_a_pod_the_banner_and_seamctl_name_a_selector_that_matches_nothing() {
    let (api, dir) = (ApiServer::start().await, tempfile::tempdir().unwrap());
    let (tls, token) = (start_tls_proxy(dir.path(), api.address).await, dir.path().join("token"));
    std::fs::write(&token, "abc").unwrap();
    api.change(|cluster| cluster.token = Some("abc".to_owned()));
    let mut command = agent("--service-discovery --selector app=typo --service-discovery-namespace llm");
    for (key, path) in [("token_file", token), ("ca", dir.path().join(certs::CA_CERT))] {
        command.arg(format!("--set=gateway.discovery.{key}={}", path.display()));
    }
    command.env("KUBERNETES_SERVICE_HOST", "127.0.0.1").env("KUBERNETES_SERVICE_PORT", tls.address.port().to_string());
    let mut child = KillOnDrop(command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap());
    let mut banner = BufReader::new(child.0.stdout.take().unwrap()).lines().map(Result::unwrap);
    let console = banner.find_map(|line| Some(line.strip_prefix("Console")?.trim().to_owned())).unwrap();
    assert_eq!(banner.find(|line| line.starts_with("Engines")).unwrap(), "Engines   none yet");
    assert!(banner.next().unwrap().starts_with("  discovery: "));
    until("seamctl names the selector", async || {
        let output = Command::new(env!("CARGO_BIN_EXE_seamctl")).args(["engines", "--agent", &console]).output();
        let text = String::from_utf8(output.unwrap().stdout).unwrap();
        text.contains("no pod in the namespace llm matches --selector app=typo") && !text.contains("engines add")
    })
    .await;
}
