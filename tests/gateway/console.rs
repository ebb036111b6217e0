//! The mesh-wide view from any member, and operator orders.

use seam_cores::policy::record::DecisionRecord;
use seam_findings::{Decisions, Kind, Ordered, Overview, Paths, Why};
use seam_types::api::{OverrideLine, Status};
use seam_types::model::{Mode, Reason};
use serde_json::{Value, json};

use crate::engines::Leg;
use crate::mesh::{Host, Mesh, end, plain};
use crate::support::common::until;

/// `p0`, `d0`, `d1` and a gateway, which all know each other.
async fn four(mesh: &mut Mesh) -> [Host; 4] {
    let (g0, p0) = (mesh.gateway().await, mesh.host("p0", "prefill").await);
    let hosts = [p0, mesh.host("d0", "decode").await, mesh.host("d1", "decode").await, g0];
    hosts[3].knows(3).await;
    for host in &hosts {
        host.sees("four hosts are ready", |mesh| {
            words(mesh) == ["ready"; 4] && mesh.rows.iter().any(|row| row.cells.len() == 2)
        })
        .await;
    }
    hosts
}

fn words(mesh: &Overview) -> Vec<&str> {
    mesh.hosts.iter().map(|host| host.words.as_str()).collect()
}

impl Host {
    pub(crate) async fn sees(&self, what: &str, is: impl Fn(&Overview) -> bool) {
        until(what, async || is(&self.client.get("/v1/mesh").await.unwrap())).await;
    }

    async fn order(&self, order: Value) {
        self.client.post::<Ordered>("/v1/orders", &order).await.unwrap();
    }

    async fn decides(&self, class: &str) -> DecisionRecord {
        self.client.post("/v1/route", &json!({"workload": class, "kv_bytes": 1, "dry_run": true})).await.unwrap()
    }

    async fn has_mode(&self, class: &str, mode: Mode) {
        until("the class is in the expected mode", async || self.decides(class).await.mode == mode).await;
    }

    async fn is_draining(&self) -> bool {
        self.client.get::<Status>("/v1/status").await.unwrap().draining
    }

    /// Fetches `path` and validates the response against `schema` in the OpenAPI document.
    pub(crate) async fn documented<T: serde::de::DeserializeOwned>(&self, path: &str, schema: &str) -> T {
        let mut document: Value = self.client.get("/v1/openapi.json").await.unwrap();
        document["$ref"] = format!("#/components/schemas/{schema}").into();
        let answer: Value = self.client.get(path).await.unwrap();
        jsonschema::validator_for(&document).unwrap().validate(&answer).unwrap();
        serde_json::from_value(answer).unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_member_reports_findings_changes_and_routing_explanations() {
    let mut mesh = Mesh::new();
    let [p0, d0, d1, g0] = four(&mut mesh).await;
    d1.engine().kill().await;
    d0.sees("the dead engine is a finding", |mesh| {
        mesh.findings.iter().any(|one| one.text.starts_with("d1: engine dead since "))
    })
    .await;
    g0.knows(2).await;
    let id = "<b>a/b</b> & c";
    assert_eq!(g0.ask_with(&[("x-request-id", id)], &plain(1)).await.status, 200);
    let why: Why = d1.documented(&format!("/v1/mesh/why?id={}", seam_tools::client::segment(id)), "Why").await;
    assert!(why.line.starts_with(&format!("Request {id} went to p0 and d0, and had")), "{}", why.line);
    assert!(why.text.contains("prefill on p0, decode on d0") && why.text.contains("2 candidates"), "{why:?}");
    assert_eq!(d1.client.get::<Why>("/v1/mesh/why?id=none").await.unwrap_err().status(), Some(404));

    let Decisions { decisions, .. } = d1.documented("/v1/mesh/decisions?class=interactive", "MeshDecisions").await;
    assert_eq!(decisions[0].chosen.as_ref().unwrap().as_str(), "d0");
    assert_eq!(d1.client.get::<Decisions>("/v1/mesh/decisions?class=batch").await.unwrap().decisions, []);
    let Paths { paths, .. } = d1.documented("/v1/mesh/paths?from=p0&to=d0", "MeshPaths").await;
    let [path] = &paths[..] else { panic!("{paths:?}") };
    assert!(path.rules.iter().any(|rule| rule.starts_with("interactive, last decided in p0.")), "{path:?}");

    g0.order(json!({"action": "take_out", "path": "p0>d1", "ttl": "1h", "reason": "r"})).await;
    p0.ends().await;
    g0.sees("the history shows that p0 left", |mesh| mesh.history.iter().any(|one| one.text == "p0 left")).await;
    let mesh: Overview = g0.documented("/v1/mesh", "Overview").await;
    assert_eq!(mesh.traffic.requests, 1);
    for (kind, text) in
        [(Kind::Start, "d0 started"), (Kind::Engine, "d1: engine dead"), (Kind::Order, "p0>d1 is taken out until")]
    {
        assert!(
            mesh.history.iter().any(|one| one.kind == kind && one.text.starts_with(text)),
            "{text}: {:?}",
            mesh.history
        );
    }
    let mut stream = d0.client.events("/v1/mesh/stream").await.unwrap();
    let mut next = async || stream.next().await.unwrap().unwrap().json::<Overview>().unwrap().now_ms;
    assert!(next().await < next().await);
    end([d0, d1, g0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mode_order_reaches_new_hosts_outlives_its_issuer_and_expires() {
    let mut mesh = Mesh::new();
    let [p0, d0, d1, g0] = four(&mut mesh).await;
    d0.order(json!({"action": "advise", "ttl": "1h", "reason": "a bad night"})).await;
    p0.has_mode("release", Mode::Advise).await;
    until("the order is in its issuer's signed record", async || {
        let records: Vec<Value> = p0.client.get("/v1/records").await.unwrap();
        records.iter().any(|one| one["origin"] == "d0" && one["record"]["orders"][0]["reason"] == "a bad night")
    })
    .await;
    d0.ends().await;
    let p1 = mesh.host("p1", "prefill").await;
    p1.has_mode("release", Mode::Advise).await;

    d1.order(json!({"action": "observe", "host": "p0", "class": "batch", "ttl": "1h", "reason": "r"})).await;
    p0.has_mode("batch", Mode::Observe).await;
    assert_eq!([p0.decides("release").await.mode, p1.decides("batch").await.mode], [Mode::Advise; 2]);
    g0.order(json!({"action": "advise", "ttl": "1s", "reason": "r"})).await;
    p0.has_mode("batch", Mode::Enforce).await;
    p1.has_mode("release", Mode::Enforce).await;
    g0.sees("the order has expired", |mesh| {
        mesh.orders.is_empty() && mesh.history.iter().any(|one| one.text == "order expired: every host only advises")
    })
    .await;
    end([p0, p1, d1, g0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drained_host_gets_no_work_reports_when_empty_and_stays_drained_after_a_restart() {
    let mut mesh = Mesh::new();
    let [p0, d0, d1, g0] = four(&mut mesh).await;
    let drain = json!({"action": "drain", "host": "d1", "ttl": "1h", "reason": "r"});
    d1.engine().set_faults(|faults| faults.extra_running = 2);
    until("the engine's requests are counted", async || !d1.busy().await.is_empty()).await;
    p0.order(drain.clone()).await;
    g0.sees("the draining host shows its remaining requests", |mesh| {
        words(mesh)[1].contains("(requests in its engine: 2")
    })
    .await;
    d1.engine().set_faults(|faults| faults.extra_running = 0);
    g0.sees("the draining host is shown as empty", |mesh| words(mesh)[1] == "draining: empty now, you can stop it")
        .await;
    until("p0 sees that d1 is draining", async || {
        p0.decides("batch").await.candidates.iter().any(|one| one.code == Reason::RejectedDraining)
    })
    .await;
    for number in 0..6 {
        assert_eq!(g0.ask_with(&[], &plain(number)).await.status, 200);
    }
    assert_eq!(d1.engine().legs(Leg::Decode), 0);

    d1.client.delete::<Value>("/v1/drain").await.unwrap();
    assert!(!d1.is_draining().await, "a local undrain lifts a drain order");
    d1.client.post_empty::<Value>("/v1/drain").await.unwrap();
    g0.order(json!({"action": "undrain", "host": "d1"})).await;
    until("an undrain order lifts a local drain", async || !d1.is_draining().await).await;

    g0.order(drain.clone()).await;
    until("d1 is draining", async || d1.is_draining().await).await;
    d1.ends().await;
    let d1 = mesh.host("d1", "decode").await;
    until("the restarted host is drained", async || d1.is_draining().await).await;
    g0.order(json!({"action": "undrain", "host": "d1"})).await;
    d1.ends().await;
    g0.sees("d1 has left", |mesh| words(mesh).len() == 3).await;
    g0.order(drain).await;
    let d1 = mesh.host("d1", "decode").await;
    until("a drain that was given while the host was down applies", async || d1.is_draining().await).await;
    g0.order(json!({"action": "undrain", "host": "d1"})).await;
    g0.sees("the restarted host is ready and the order is gone", |mesh| {
        words(mesh) == ["ready"; 4] && mesh.orders.is_empty()
    })
    .await;
    end([p0, d0, d1, g0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_path_taken_out_of_service_is_unused_until_restored() {
    let mut mesh = Mesh::new();
    let [p0, d0, d1, g0] = four(&mut mesh).await;
    let overrides = async || p0.client.get::<Vec<OverrideLine>>("/v1/overrides").await.unwrap();
    let Paths { paths, .. } = p0.client.get("/v1/mesh/paths?to=d1").await.unwrap();
    let by_hand = json!({"target": paths[0].path.to_string(), "state": "restored", "ttl": "1h", "reason": "by hand"});
    p0.client.put::<Value>("/v1/overrides", &by_hand).await.unwrap();
    d0.order(json!({"action": "take_out", "path": "p0>d1", "ttl": "1h", "reason": "new optics"})).await;
    until("the path is out of service", async || overrides().await.iter().any(|line| line.reason == "new optics"))
        .await;
    let record = p0.decides("batch").await;
    let out = record.candidates.iter().filter(|one| one.code == Reason::RejectedOverride);
    assert_eq!(out.map(|one| one.target.node.as_ref().unwrap().as_str()).collect::<Vec<_>>(), ["d1"]);
    assert_eq!(p0.client.put::<Value>("/v1/overrides", &by_hand).await.unwrap_err().status(), Some(409));
    g0.order(json!({"action": "take_out", "path": "p0>d0", "ttl": "1h", "reason": "r"})).await;
    until("both paths are out of service", async || overrides().await.len() == 2).await;
    g0.order(json!({"action": "put_back", "path": "p0>d0"})).await;
    g0.order(json!({"action": "put_back", "path": "p0>d1"})).await;
    until(
        "only the manual override is left",
        async || matches!(&overrides().await[..], [line] if line.reason == "by hand"),
    )
    .await;

    for (order, message) in [
        (json!({"action": "drain", "host": "d7"}), "host: found d7, allowed a decode host"),
        (json!({"action": "take_out", "path": "d1>p0"}), "path: found d1, allowed a prefill host before the >: p0"),
        (json!({"action": "take_out", "path": "p0>d1/r9"}), "path: found the rail r9"),
        (json!({"action": "advise", "class": "quick"}), "class: found quick, allowed a class that g0 knows: batch"),
    ] {
        let order = crate::mesh::with(order, &json!({"ttl": "1m", "reason": "r"}));
        let error = g0.client.post::<Value>("/v1/orders", &order).await.unwrap_err();
        assert!(error.status() == Some(400) && error.to_string().contains(message), "{error}");
    }
    end([p0, d0, d1, g0]).await;
}
