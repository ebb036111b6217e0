//! Diagnostics for operators. Also checks that drains and leases end, whatever an engine reports.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::http::StatusCode;
use axum::{Json, Router, routing};
use seam_config::Config;
use seam_findings::Overview;
use seam_router::EngineRole::{Both, Decode, Prefill};
use seam_tools::doctor::engine::examine_all as examine_engines;
use seam_tools::doctor::{Finding, Verdict};
use seam_types::api::{MemberLine, Status};
use serde_json::{Value, json};
use tokio_util::task::AbortOnDropHandle;

use crate::direct::aggregated;
use crate::engines::{Connector, Engines, Kind, Options, Role, options};
use crate::mesh::{Host, Mesh, NO_CHECKS_TOML, PLAIN, end, listen, plain, with};
use crate::support::common::until;
use crate::support::http::{json_request, open};

/// The output of a successful `seamctl`, with runs of white space as one space.
async fn seamctl(host: &Host, args: &[&str]) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_seamctl"));
    command.args(args).args(["--agent", &format!("http://{}", host.agent.api_addr())]).env("COLUMNS", "400");
    let output = tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().split_whitespace().collect::<Vec<_>>().join(" ")
}

async fn overview(host: &Host) -> Overview {
    host.client.get("/v1/mesh").await.unwrap()
}

async fn member(host: &Host, name: &str) -> Option<MemberLine> {
    let members: Vec<MemberLine> = host.client.get("/v1/members").await.unwrap();
    members.into_iter().find(|member| member.node.as_str() == name)
}

/// A vLLM whose `/metrics` the test sets; `None` is a 500. It never finishes a request.
struct Scripted {
    url: String,
    metrics: Arc<Mutex<Option<String>>>,
    has_request: Arc<AtomicBool>,
    _server: AbortOnDropHandle<()>,
}

impl Scripted {
    async fn start(metrics: String) -> Self {
        let metrics = Arc::new(Mutex::new(Some(metrics)));
        let shared = metrics.clone();
        let read = move || std::future::ready(shared.lock().unwrap().clone().ok_or(StatusCode::INTERNAL_SERVER_ERROR));
        let has_request = Arc::new(AtomicBool::new(false));
        let flag = has_request.clone();
        let serve = move || {
            flag.store(true, Ordering::Relaxed);
            std::future::pending::<String>()
        };
        let router = Router::new()
            .route("/health", routing::get(async || ""))
            .route("/version", routing::get(async || Json(json!({"version": "0.19.1"}))))
            .route("/v1/models", routing::get(async || Json(json!({"data": [{"id": "tiny"}]}))))
            .route("/metrics", routing::get(read))
            .route(PLAIN, routing::post(serve));
        let (address, server) = listen(router).await;
        Self { url: format!("http://{address}"), metrics, has_request, _server: server }
    }

    async fn host(&self, mesh: &mut Mesh, name: &str, role: &str, more: &str) -> Host {
        let (agent, client) = mesh.agent(name, role, &format!("[engine]\nurl = '{}'\n{more}", self.url)).await;
        Host { agent, engine: None, client }
    }
}

fn gauges(running: u32, kv_usage: f64) -> String {
    format!(
        "vllm:num_requests_running {running}\nvllm:kv_cache_usage_perc {kv_usage}\n\
         vllm:cache_config_info{{block_size=\"16\",num_gpu_blocks=\"4096\"}} 1\n"
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_requests_are_a_finding_on_every_member_and_client_errors_are_not() {
    let mut mesh = Mesh::new();
    let (d0, gateway) = (mesh.host("d0", "decode").await, mesh.gateway().await);
    gateway.knows(1).await;
    assert_eq!(gateway.ask(PLAIN, &json!({"model": "other", "prompt": "a"})).await.status, 404);
    assert_eq!(gateway.ask(PLAIN, &json!({"model": "tiny"})).await.status, 400);
    assert!(!seamctl(&gateway, &["status"]).await.contains("failed"));

    d0.engine().set_faults(|faults| faults.error_status = Some(500));
    assert!(gateway.ask_with(&[("x-request-id", "order 7")], &plain(1)).await.status >= 500);
    let is_reported = |text: &str| {
        text.contains("1 of 3 requests failed in the last minute at g0")
            && text.contains("Evidence: last error: 50")
            && text.contains("run seamctl explain 'order 7'")
    };
    until("the gateway reports the failure", async || is_reported(&seamctl(&gateway, &["status"]).await)).await;
    until("other members report the failure", async || {
        let text = seamctl(&d0, &["status", "--all"]).await;
        is_reported(&text) && !text.contains("all well")
    })
    .await;
    end([gateway, d0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_that_breaks_after_status_200_is_a_failure() {
    let engines = Engines::default();
    let engine = engines.start(Options { token_time: Duration::from_millis(50), ..aggregated() });
    let gateway = Host::direct(&[(&engine, Both)], &["gateway.wait=0s"]).await;
    let body = with(plain(1), &json!({"stream": true, "max_tokens": 10_000}));
    let mut stream = open(&gateway.url(), json_request(PLAIN, &body)).await.unwrap();
    stream.part().await.unwrap();
    engine.kill().await;
    assert!(stream.read_to_end().await.is_err());
    until("the broken stream is a finding", async || {
        let findings = overview(&gateway).await.findings;
        findings.iter().any(|it| it.text.starts_with("1 of 1 request failed") && it.text.contains("after status 200"))
    })
    .await;
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ejected_engine_is_not_listed_as_ready() {
    let engines = Engines::default();
    let [failing, healthy] = [(); 2].map(|()| engines.start(aggregated()));
    let gateway = Host::direct(&[(&failing, Both), (&healthy, Both)], &[]).await;
    failing.set_faults(|faults| faults.error_status = Some(500));
    let requests = async {
        for number in 0.. {
            assert_eq!(gateway.ask(PLAIN, &plain(number)).await.status, 200);
        }
    };
    let listed = until("the engine is listed as ejected", async || {
        let hosts = overview(&gateway).await.hosts;
        hosts.iter().any(|host| host.words == "engine ejected" && host.roles.len() == 2 && !host.takes_work())
    });
    tokio::select! {
        () = requests => {}
        () = listed => {}
    }
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failing_pair_or_its_engine_is_a_finding() {
    let engines = Engines::default();
    let [prefill, decode] = [(); 2].map(|()| engines.start(options()));
    let gateway = Host::direct(&[(&prefill, Prefill), (&decode, Decode)], &[]).await;
    decode.set_faults(|faults| faults.error_status = Some(500));
    let requests = async {
        let body = plain(1);
        loop {
            futures_util::future::join_all([(); 4].map(|()| gateway.ask(PLAIN, &body))).await;
        }
    };
    let named = until("the pair is named", async || {
        let status: Status = gateway.client.get("/v1/status").await.unwrap();
        let name = format!("127.0.0.1-{}", decode.address().port());
        status.notes.iter().any(|note| note.contains(&format!("{name} fail")))
    });
    tokio::select! {
        () = requests => {}
        () = named => {}
    }
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn doctor_checks_the_bootstrap_port_and_reports_problems_of_a_running_engine() {
    let engines = Engines::default();
    let examine = async |url: &str, more: &str| {
        let node = "[node]\nname = 'p0'\nroles = ['prefill']\n[tls]\ndev = true\n";
        examine_engines(&Config::from_toml(&format!("{node}[engine]\nurl = '{url}'\n{more}"), "p0").unwrap()).await
    };
    let find = |all: &[Finding], what: &str| all.iter().find(|it| it.what == what).cloned();
    // A killed mock keeps its port, and refuses connections.
    let closed = engines.start(options());
    closed.kill().await;
    for (kind, name, more) in
        [(Kind::Sglang, "sglang", "kind = 'sglang'"), (Kind::Vllm, "mooncake", "connector = 'mooncake'")]
    {
        let connector = if kind == Kind::Vllm { Connector::Mooncake } else { options().connector };
        let engine = engines.start(Options { kind, role: Role::Prefill, connector, ..options() });
        let url = engine.url();
        let reported = if kind == Kind::Sglang { String::new() } else { format!("bootstrap = '{url}'") };
        let open = examine(&url, &format!("{more}\n{reported}")).await;
        assert_eq!(find(&open, "engine bootstrap").unwrap().verdict, Verdict::Ok, "{open:?}");
        assert!(
            find(&open, "engine pairing").unwrap().found.starts_with(&format!("uses connector {name}")),
            "{open:?}"
        );

        let all = examine(&url, &format!("{more}\nbootstrap = '{}'", closed.url())).await;
        let [warning] = &all.iter().filter(|it| it.verdict != Verdict::Ok).collect::<Vec<_>>()[..] else {
            panic!("{all:?}")
        };
        assert!(warning.found.starts_with(&format!("cannot connect to {}", closed.url())), "{warning:?}");
        assert!(warning.remedy.as_ref().unwrap().contains("engine.bootstrap"));
    }
    let without_connector = engines.start(aggregated());
    let all = examine(&without_connector.url(), "").await;
    assert!(find(&all, "engine status").unwrap().found.starts_with("the engine is up: "), "{all:?}");
    assert_eq!(find(&all, "engine bootstrap"), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_engine_is_not_called_draining_and_has_no_sessions() {
    let mut mesh = Mesh::new();
    let (p0, d0) = (mesh.host("p0", "prefill").await, mesh.host("d0", "decode").await);
    let sessions = async || member(&p0, "d0").await.and_then(|member| member.sessions).map(|(used, _)| used);
    d0.engine().set_faults(|faults| faults.extra_running = 3);
    until("the engine's requests are counted", async || sessions().await == Some(3)).await;
    d0.engine().kill().await;
    until("the dead engine's requests are no longer counted", async || sessions().await == Some(0)).await;
    assert!(member(&p0, "d0").await.unwrap().draining, "`draining` is set whenever a host takes no new work");
    for host in [&p0, &d0] {
        until("`seamctl members` shows the dead engine", async || {
            let text = seamctl(host, &["members"]).await;
            assert!(!text.contains("draining"), "{text}");
            text.contains("d0 alive, engine dead decode tiny - - ")
        })
        .await;
    }
    seamctl(&d0, &["drain", "--wait", "--within", "60s"]).await;
    until("both the drain and the dead engine are shown", async || {
        seamctl(&p0, &["members"]).await.contains("d0 alive, draining, engine dead")
    })
    .await;
    end([p0, d0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_kv_capacity_and_bandwidth_are_shown_as_unknown() {
    let mut mesh = Mesh::new();
    let engine = Scripted::start("vllm:num_requests_running 0\n".to_owned()).await;
    let rail = "[[rails]]\nname = 'r0'\nbind = '127.0.0.1:0'\nbandwidth_gbps = 100\n";
    let (p0, p1) = (mesh.host("p0", "prefill").await, mesh.host_with("p1", "prefill", options(), rail).await);
    let d0 = engine.host(&mut mesh, "d0", "decode", "").await;
    until("the capacity is unknown", async || seamctl(&p0, &["members"]).await.contains("0/1024 unknown")).await;
    assert_eq!(member(&p0, "d0").await.unwrap().kv_bytes_free, None);
    until("the pool has a gauge for sessions, and none for KV", async || {
        let text = p0.client.text("/metrics").await.unwrap();
        text.contains("seam_headroom_sessions{pool=\"tiny\"} 1024") && !text.contains("seam_headroom_kv_bytes{")
    })
    .await;
    until("only the configured bandwidth is shown", async || {
        let text = seamctl(&d0, &["paths", "--all"]).await;
        text.contains("p0>d0") && text.contains("p1>d0") && text.matches("100 Gb/s").count() == 1
    })
    .await;
    until("the API says which bandwidth is assumed", async || {
        let body: Value = d0.client.get("/v1/mesh").await.unwrap();
        assert_eq!(body["assumed_gbps"]["p1"], Value::Null);
        body["assumed_gbps"]["p0"]["mesh"] == 100.0
    })
    .await;
    end([p0, p1, d0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_ends_although_gauges_stay_stale_or_metrics_fail() {
    let run = async |after: Option<String>| {
        let (mut mesh, engine) = (Mesh::new(), Scripted::start(gauges(0, 0.25)).await);
        let p0 = engine.host(&mut mesh, "p0", "prefill", "stuck_after = '2s'").await;
        until("the engine's KV usage is counted", async || p0.busy().await.concat().contains("tokens of KV in use"))
            .await;
        *engine.metrics.lock().unwrap() = after;
        seamctl(&p0, &["drain", "--wait", "--within", "60s"]).await;
        p0.ends().await;
    };
    tokio::join!(run(Some(gauges(0, 0.25))), run(Some(gauges(1, 0.25))), run(None));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failing_metrics_hold_neither_leases_nor_the_last_session_count() {
    let (mut mesh, engine) = (Mesh::new(), Scripted::start(gauges(3, 0.5)).await);
    let d0 = engine.host(&mut mesh, "d0", "decode", "stuck_after = '1h'").await;
    // The scripted engine would take an output check for the client's request.
    let gateway = mesh.gateway_with("g0", NO_CHECKS_TOML).await;
    gateway.knows(1).await;
    let sessions = async || member(&d0, "d0").await.unwrap().sessions.map(|(used, _)| used);
    until("the engine's requests are counted", async || sessions().await == Some(3)).await;
    *engine.metrics.lock().unwrap() = None;
    until("the stale count is dropped", async || sessions().await == Some(0)).await;
    let url = gateway.url();
    let request =
        AbortOnDropHandle::new(tokio::spawn(async move { open(&url, json_request(PLAIN, &plain(1))).await.is_ok() }));
    until("the request has its lease and has reached the engine", async || engine.has_request.load(Ordering::Relaxed))
        .await;
    until("the lease ends while its request is still in flight", async || d0.leases().await.is_empty()).await;
    assert!(!request.is_finished());
    drop(request);
    end([gateway, d0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateway_that_cannot_connect_to_a_reported_engine_says_so_and_is_not_ready() {
    let (mut mesh, engine) = (Mesh::new(), Scripted::start(gauges(0, 0.0)).await);
    // A killed mock keeps its port, and refuses connections.
    let closed = Engines::default().start(options());
    closed.kill().await;
    let d0 = engine.host(&mut mesh, "d0", "decode", &format!("advertise = '{}'", closed.url())).await;
    let gateway = mesh.gateway_with("g0", NO_CHECKS_TOML).await;
    let expected = format!("g0 cannot connect to the engine d0 ({}: ", closed.url());
    d0.sees("the cause is the headline", |mesh| mesh.headline.starts_with(&expected)).await;
    assert!(seamctl(&gateway, &["status"]).await.starts_with("Not serving. 1 engine: 1 unreachable."));
    let readiness = seam_tools::client::Client::new(&gateway.url(), None).unwrap().text("/readiness").await;
    assert!(readiness.is_err(), "{readiness:?}");
    end([gateway, d0]).await;
}
