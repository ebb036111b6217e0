//! The output check, with mock engines that garble: verdicts, what clients get, and the evidence.

use std::process::Command;
use std::time::Duration;

use seam_router::EngineRole::{self, Both, Decode, Prefill};
use seam_router::{CheckReport, Finding};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::direct::{aggregated, serves};
use crate::engines::{Connector, Engine, Engines, Kind, Options, Role, expected_text, options};
use crate::mesh::{GATEWAY, Host, Mesh, PLAIN, end, plain, with};
use crate::scripted::Scripted;
use crate::support::common::until;
use crate::support::http::{json_request, open};

fn name(engine: &Engine) -> String {
    format!("127.0.0.1-{}", engine.address().port())
}

impl Host {
    async fn checks(&self) -> CheckReport {
        self.documented("/v1/checks?requests=true", "CheckReport").await
    }

    /// Starts a gateway, and waits until every endpoint and pair has passed.
    async fn checking(engines: &[(&Engine, EngineRole)], settings: &[&str]) -> Self {
        let gateway = Self::direct(engines, settings).await;
        until("everything has passed", async || {
            let report = gateway.checks().await;
            !report.is_pending && report.results.iter().all(|it| it.grade.is_some_and(|it| it.as_str() == "right"))
        })
        .await;
        gateway
    }

    async fn finds(&self, expected: &[String]) {
        until(&format!("the findings are {expected:?}"), async || {
            let findings = self.checks().await.findings;
            findings.iter().filter(|it| it.ended_ms.is_none()).map(Finding::headline).eq(expected.iter().cloned())
        })
        .await;
    }

    /// Runs `seamctl`, and returns its status and standard output.
    async fn seamctl(&self, words: &str) -> (i32, String) {
        seamctl_at(self.agent.api_addr(), words).await
    }
}

async fn seamctl_at(api: std::net::SocketAddr, words: &str) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_seamctl"));
    command.args(words.split(' ')).arg("--agent").arg(format!("http://{api}"));
    let done = tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
    (done.status.code().unwrap(), String::from_utf8(done.stdout).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_engine_that_garbles_is_found_avoided_shown_and_taken_back() {
    let (engines, journal) = (Engines::default(), TempDir::new().unwrap());
    let (good, bad) = (engines.start(aggregated()), engines.start(aggregated()));
    let recorded = format!("journal.dir={}", journal.path().display());
    let gateway = Host::checking(&[(&good, Both), (&bad, Both)], &["gateway.policy=round_robin", &recorded]).await;
    assert!(!gateway.client.text("/metrics").await.unwrap().contains("seam_gateway_requests_total{"));
    assert!(bad.trials() > 0 && bad.newest().is_empty());

    bad.set_faults(|faults| faults.garble = true);
    let body = with(plain(0), &json!({"max_tokens": 8}));
    assert_eq!(gateway.ask_with(&[("x-request-id", "right")], &body).await.choice(0), expected_text(&body));
    assert_eq!(gateway.ask_with(&[("x-request-id", "wrong")], &body).await.choice(0), "!".repeat(32));
    let headline = format!("{} gives wrong output", name(&bad));
    gateway.finds(std::slice::from_ref(&headline)).await;
    for number in 0..4 {
        serves(&gateway, &plain(number)).await;
    }
    gateway.shows("seam_gateway_wrong_output{action=\"excluded\"} 1").await;
    gateway.shows("seam_gateway_endpoints{state=\"wrong\"} 1").await;
    for (words, status) in
        [("status", 0), ("status --all", 0), ("engines", 0), ("explain wrong", 0), ("why wrong", 0), ("check", 1)]
    {
        let (found, text) = gateway.seamctl(words).await;
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(text.contains(&headline) && text.contains("received \"!!!!!!!!"), "{words}: {text}");
        assert!(found == status || words == "status --all", "{words}: {found}");
    }
    assert!(gateway.seamctl("status").await.1.starts_with(&format!("Serving. {headline}.")));
    assert!(gateway.seamctl("status --all").await.1.starts_with(&headline));
    assert!(!gateway.seamctl("explain right").await.1.contains("wrong"));
    assert_eq!(gateway.seamctl("check --requests").await, (0, "wrong\n".to_owned()));
    assert_eq!(gateway.seamctl(&format!("check {}", good.url())).await.0, 0);
    assert_eq!(gateway.seamctl(&format!("check --quick {}", good.url().trim_start_matches("http://"))).await.0, 0);
    assert_eq!(gateway.seamctl("check nobody").await.0, 1);

    bad.clear_faults();
    assert_eq!(gateway.seamctl("check").await, (0, "2 endpoints passed.\nNext: seamctl engines\n".to_owned()));
    let replies = [gateway.ask(PLAIN, &plain(0)).await, gateway.ask(PLAIN, &plain(0)).await];
    assert!(replies.iter().any(|reply| reply.json()["system_fingerprint"] == bad.name()));
    assert_eq!(gateway.seamctl("check --requests").await.1, "wrong\n");
    gateway.ends().await;

    let (status, replayed, _) = crate::routing_log::seamctl(journal.path(), "replay --verify");
    assert_eq!(status, 0, "{replayed}");
    let (_, stored, _) = crate::routing_log::seamctl(journal.path(), "journal cat");
    assert!(stored.contains("Checked") && !stored.contains("!!!!"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_verdict_ends_streams_with_an_error_and_retries_other_requests() {
    for resume in ["gateway.resume=failures", "gateway.resume=off"] {
        let engines = Engines::default();
        let (bad, good) = (engines.start(aggregated()), engines.start(aggregated().scale_time(0.0)));
        let gateway = Host::checking(&[(&bad, Both)], &[resume]).await;
        // On the first engine, these would outlast the test.
        let body = with(plain(0), &json!({"max_tokens": 20_000}));
        bad.set_faults(|faults| faults.slow = 20.0);
        let request = json_request(PLAIN, &with(body.clone(), &json!({"stream": true})));
        let mut stream = open(&gateway.url(), request).await.unwrap();
        let fault = async {
            until("both requests are running", async || bad.in_flight() == 2).await;
            bad.set_faults(|faults| faults.garble = true);
            let _: Value =
                gateway.client.post("/v1/engines", &json!({"url": good.url(), "role": "both"})).await.unwrap();
            let _: Value = gateway.client.post("/v1/checks", &json!({})).await.unwrap();
        };
        let read = async {
            let mut last = Vec::new();
            while let Ok(Some(part)) = stream.part().await {
                last = part.to_vec();
            }
            String::from_utf8(last).unwrap()
        };
        let (reply, last, ()) = tokio::join!(gateway.ask(PLAIN, &body), read, fault);
        assert!(reply.choice(0) == expected_text(&body), "{resume}");
        assert!(last.contains("gives wrong output") && last.contains("stream_broken"), "{resume}: {last}");
        gateway.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pair_that_corrupts_transfers_is_avoided_with_every_connector() {
    for (kind, connector, setting) in [
        (Kind::Vllm, Connector::Nixl, "engine.connector=nixl"),
        (Kind::Vllm, Connector::Mooncake, "engine.connector=mooncake"),
        (Kind::Sglang, Connector::Nixl, "gateway.output_check=enforce"),
    ] {
        let engines = Engines::default();
        let [p0, p1, d0, d1] = [Role::Prefill, Role::Prefill, Role::Decode, Role::Decode]
            .map(|role| engines.start(Options { kind, connector, role, ..options() }));
        let fleet = [(&*p0, Prefill), (&p1, Prefill), (&d0, Decode), (&d1, Decode)];
        let gateway = Host::checking(&fleet, &[setting, "gateway.policy=random"]).await;
        d1.set_faults(|faults| _ = faults.corrupt_fetch.insert(p0.name().to_owned()));
        assert_eq!(gateway.seamctl("check --quick").await.0, 1, "{setting}");
        gateway.finds(&[format!("KV transfers from {} to {} give wrong output", name(&p0), name(&d1))]).await;
        for number in 0..30 {
            serves(&gateway, &plain(number)).await;
        }
        until("no KV is left", async || engines.kv().held == 0).await;
        assert_eq!((engines.kv().expired, engines.kv().fetched_twice), (0, 0));
        gateway.ends().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_rank_and_a_wrong_plain_server_are_found_at_the_start() {
    let engines = Engines::default();
    let ranked = engines.start(Options { ranks: 2, ..aggregated() });
    ranked.set_rank_faults(1, |faults| faults.garble = true);
    let gateway = Host::direct(&[(&ranked, Both)], &[]).await;
    gateway.finds(&[format!("{} rank 1 gives wrong output", name(&ranked))]).await;
    gateway.ends().await;

    let mut garbling = aggregated();
    garbling.faults.garble = true;
    let (good, bad) =
        (Scripted::behind_ingress(aggregated(), 403).await, Scripted::behind_ingress(garbling, 403).await);
    let gateway = Host::pool_with(&[&good.url, &bad.url], &[]).await;
    let [_, view] = &gateway.engines().await[..] else { panic!() };
    assert_eq!(view.kind, "openai");
    gateway.finds(&[format!("{} gives wrong output", view.name)]).await;
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn checks_use_the_engines_key_and_never_a_clients() {
    let (engines, key) = (Engines::default(), tempfile::NamedTempFile::new().unwrap());
    std::fs::write(&key, "the-engines-key").unwrap();
    let engine = engines.start(Options { api_key: Some("the-engines-key".to_owned()), ..aggregated() });
    Host::checking(&[(&engine, Both)], &[&format!("engine.token_file={}", key.path().display())]).await.ends().await;

    let engine = engines.start(Options { api_key: Some("a-clients-key".to_owned()), ..aggregated() });
    let gateway = Host::direct(&[(&engine, Both)], &[]).await;
    assert_eq!(gateway.ask_with(&[("authorization", "Bearer a-clients-key")], &plain(0)).await.status, 200);
    let (status, text) = gateway.seamctl("check").await;
    assert!(status == 1 && text.contains("Not checked, because"), "{text}");
    assert_eq!((engine.newest().len(), engine.trials()), (1, 0));
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_verdict_reaches_the_other_gateways_and_the_agents_choice() {
    let mut mesh = Mesh::new();
    let (p0, d0, d1) =
        (mesh.host("p0", "prefill").await, mesh.host("d0", "decode").await, mesh.host("d1", "decode").await);
    let mut gateways = Vec::new();
    for name in ["g0", "g1"] {
        let (agent, client) = mesh.agent(name, "router", GATEWAY).await;
        gateways.push(Host { agent, engine: None, client });
    }
    tokio::join!(gateways[0].knows(3), gateways[1].knows(3));
    d0.engine().set_faults(|faults| faults.garble = true);
    // Results are lost until the gateways have met. The second has no traffic, and so no reason to check again.
    until("the second gateway knows", async || {
        let _: Value = gateways[0].client.post("/v1/checks", &json!({"is_quick": true})).await.unwrap();
        tokio::time::sleep(Duration::from_millis(100)).await;
        !gateways[1].checks().await.findings.is_empty()
    })
    .await;
    gateways[1].finds(&["d0 gives wrong output".to_owned()]).await;
    assert_eq!(gateways[1].checks().await.findings[0].sample.as_ref().unwrap().received, "!".repeat(32));
    for number in 0..8 {
        serves(&gateways[1], &plain(number)).await;
    }
    end(gateways.into_iter().chain([p0, d0, d1])).await;
}

/// The decode host that an agent advises if the caller excludes `other`.
async fn advice(agent: &Host, other: &str) -> Value {
    let request = json!({"workload": "batch", "kv_bytes": 1_024, "exclude": [other], "dry_run": true});
    agent.client.post::<Value>("/v1/route", &request).await.unwrap()["chosen"]["node"].clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_router_is_not_advised_to_use_a_host_with_wrong_output_until_it_recovers() {
    let mut mesh = Mesh::new();
    let (p0, d0, d1) =
        (mesh.host("p0", "prefill").await, mesh.host("d0", "decode").await, mesh.host("d1", "decode").await);
    let gateway = mesh.gateway().await;
    gateway.knows(3).await;
    until("d0 is advised", async || advice(&p0, "d1").await == "d0").await;
    d0.engine().set_faults(|faults| faults.garble = true);
    let _: Value = gateway.client.post("/v1/checks", &json!({"is_quick": true})).await.unwrap();
    gateway.finds(&["d0 gives wrong output".to_owned()]).await;
    until("d0 is not advised", async || advice(&p0, "d1").await.is_null()).await;
    until("d1 is advised", async || advice(&p0, "d0").await == "d1").await;
    d0.engine().clear_faults();
    until("d0 is advised again", async || advice(&p0, "d1").await == "d0").await;
    end([gateway, p0, d0, d1]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_lists_and_checks_the_engines_through_a_gateway_of_its_mesh() {
    let mut mesh = Mesh::new();
    let (p0, d0) = (mesh.host("p0", "prefill").await, mesh.host("d0", "decode").await);
    assert_eq!(d0.seamctl("engines").await.0, 1, "the mesh has no gateway yet");
    let gateway = mesh.gateway().await;
    gateway.knows(2).await;
    until("the agent lists both engines", async || d0.seamctl("engines").await.1.contains("2 engines: 2 up")).await;
    assert_eq!(d0.client.get::<Value>("/v1/engines").await.unwrap_err().status(), Some(409));
    d0.engine().set_faults(|faults| faults.garble = true);
    until("the check finds the engine", async || {
        let (status, text) = p0.seamctl("check --quick").await;
        status == 1 && text.contains("d0 gives wrong output")
    })
    .await;
    end([gateway, p0, d0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_status_says_what_an_engine_is_doing_that_has_not_failed() {
    let mut loading = aggregated();
    loading.faults.loading = true;
    let engine = Engine::start(loading).unwrap();
    let gateway = Host::direct(&[(&engine, Both)], &[]).await;
    let begins = async |start: &str| until(start, async || gateway.seamctl("status").await.1.starts_with(start)).await;
    begins("Not serving. 1 engine: 1 loading.").await;
    assert_eq!(gateway.seamctl("check").await.0, 1, "the check is off");
    engine.clear_faults();
    begins("Serving. 1 engine: 1 up.\n\nNo requests in the last minute.").await;
    engine.set_faults(|faults| faults.unhealthy = true);
    begins("Not serving. 1 engine: 1 stopping.").await;
    let engines: Value = gateway.client.get("/v1/engines").await.unwrap();
    assert_eq!((&engines[0]["state"], &engines[0]["down_reason"]), (&json!("dead"), &json!("stopping")));
    engine.kill().await;
    begins("Not serving. 1 engine: 1 dead.").await;
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_status_does_not_say_serving_while_the_gateway_is_drained_or_stopping() {
    let engine = Engine::start(aggregated()).unwrap();
    let gateway = Host::direct(&[(&engine, Both)], &["gateway.notice=1h"]).await;
    gateway.seamctl("drain").await;
    let (status, text) = gateway.seamctl("status --require-serving").await;
    assert!(status == 1 && text.starts_with("Not serving: the gateway is drained."), "{text}");
    let _: Value = gateway.documented("/v1/status", "Status").await;
    gateway.seamctl("undrain").await;
    assert_eq!(gateway.seamctl("status --require-serving").await.0, 0);

    let api = gateway.agent.api_addr();
    let is_shown = async || {
        let all = seamctl_at(api, "status --all").await.1;
        seamctl_at(api, "status").await.1.starts_with("Not serving: the gateway is stopping.")
            && all.starts_with("no gateway is ready for new requests")
            && all.contains("(stopping)")
    };
    tokio::select! {
        _ = gateway.agent.shutdown() => panic!("the notice period has not ended"),
        () = until("the status shows the stop", is_shown) => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_status_does_not_say_serving_while_no_engine_can_serve_without_a_partner() {
    let engine = Engine::start(Options { kind: Kind::Sglang, role: Role::Prefill, ..options() }).unwrap();
    let gateway = Host::direct(&[(&engine, Prefill)], &[]).await;
    assert_eq!(crate::support::http::get(&gateway.url(), "/readiness").await.unwrap().status, 503);
    let (status, text) = gateway.seamctl("status --require-serving").await;
    assert!(status == 1 && text.starts_with("Not serving.") && text.contains("1 up"), "{text}");
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn draining_the_only_engine_by_its_url_fails_a_status_that_requires_serving() {
    let engine = Engine::start(aggregated()).unwrap();
    let gateway = Host::checking(&[(&engine, Both)], &[]).await;
    let (status, text) = gateway.seamctl("status --all --require-serving").await;
    assert!(status == 0 && text.contains(" both ") && !text.contains("admitted") && !text.contains("pairs"), "{text}");
    assert_eq!(gateway.seamctl(&format!("drain {}/other", engine.url())).await.0, 1);
    assert_eq!(gateway.seamctl(&format!("drain {}", engine.url())).await.0, 0);
    for (words, status) in [("status", 0), ("status --require-serving", 1), ("status --json --require-serving", 1)] {
        assert_eq!(gateway.seamctl(words).await.0, status, "{words}");
    }
    for expected in ["is no longer drained", "was not drained"] {
        let (status, text) = gateway.seamctl(&format!("undrain {}", engine.address())).await;
        assert!(status == 0 && text.contains(expected), "{text}");
    }
    gateway.ends().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_status_call_on_the_port_for_clients_names_the_right_port() {
    let engine = Engine::start(aggregated()).unwrap();
    let gateway = Host::direct(&[(&engine, Both)], &[]).await;
    let mut command = Command::new(env!("CARGO_BIN_EXE_seamctl"));
    command.args(["status", "--agent", &format!("http://{}", gateway.agent.gateway_addr().unwrap())]);
    let done = tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
    let error = String::from_utf8(done.stderr).unwrap();
    assert!(!done.status.success() && error.contains("port for clients; use its api.bind"), "{error}");
    gateway.ends().await;
}
