//! Agents and the network that carries the KV caches. `testbed/engines/fabric/probes` gives a real one its faults.

use seam_types::api::PathLine;
use serde_json::{Value, json};

use crate::engines::options;
use crate::mesh::{Mesh, end};
use crate::support::common::until;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_named_interface_is_probed_and_a_misspelt_one_is_not_measured() {
    let mut mesh = Mesh::new();
    let p0 = mesh.host_with("p0", "prefill", options(), "[nics]\nkv = ['lo']").await;
    let d0 = mesh.host_with("d0", "decode", options(), "[nics]\nkv = ['lo', 'no-such0']").await;
    until("both hosts describe their KV network", async || {
        let overview: Value = p0.documented("/v1/mesh", "Overview").await;
        let [p0, d0] = ["p0", "d0"].map(|host| overview["kv_network"][host].as_str().unwrap_or_default());
        p0.starts_with("probes 1 of 1 links from lo; 0 of") && d0.starts_with("lo (as configured)")
    })
    .await;
    p0.sees("the unknown name is reported", |mesh| {
        mesh.findings.iter().any(|it| it.text.starts_with("not measured: no-such0 on d0"))
    })
    .await;
    end([p0, d0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bad_kv_rail_counts_against_its_host_and_a_bad_management_rail_does_not() {
    // No scheduling delay makes a path gray, so only the injected faults do.
    const PATIENT: &str = "[probe]\ninterval = '100ms'\nbulk = '0B'\n\
        [policy.thresholds]\nlatency_quarantine_ms = 30000\njitter_restricted_ms = 30000\n\
        [[policy.workloads]]\nname = 'release'\ncriticality = 0.95\nlatency_sla = '30s'\njitter_tolerance = 1.0\n";
    let rail =
        |name: &str| format!("[[rails]]\nname = '{name}'\ngroup = '{name}'\nbackend = 'mock'\nbind = '127.0.0.1:0'\n");
    let refuses = |host: &str| format!("faults = {{mode = 'refuse', peers = ['{host}']}}\n");
    let sound = ["mesh", "kv0", "kv1"].map(rail).concat();
    let faulty = [rail("mesh"), refuses("d0"), rail("kv0"), rail("kv1"), refuses("d1"), PATIENT.to_owned()].concat();
    let mut mesh = Mesh::new();
    let p0 = mesh.host_with("p0", "prefill", options(), &faulty).await;
    let d0 = mesh.host_with("d0", "decode", options(), &sound).await;
    let d1 = mesh.host_with("d1", "decode", options(), &sound).await;
    let choice_without = async |host: &str| {
        let request = json!({"workload": "release", "kv_bytes": 1, "dry_run": true, "exclude": [host]});
        p0.client.post::<Value>("/v1/route", &request).await.ok().map(|record| record["chosen"]["node"].clone())
    };
    until("only the two rails are shown as bad, and only d1 is avoided", async || {
        let paths: Vec<PathLine> = p0.client.get("/v1/paths").await.unwrap();
        let sound = paths.iter().filter(|it| !it.health.state.is_degraded() && it.health.sample_count >= 3).count();
        let bad = paths.iter().filter(|it| it.health.state.is_degraded()).count();
        (sound, bad) == (4, 2)
            && choice_without("d1").await == Some(json!("d0"))
            && choice_without("d0").await == Some(Value::Null)
    })
    .await;
    end([p0, d0, d1]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rail_without_its_address_does_not_keep_the_engine_from_the_gateways() {
    let mut mesh = Mesh::new();
    mesh.tls = "allow_insecure_dev = true\n";
    let d0 = mesh.host_with("d0", "decode", options(), "[[rails]]\nname = 'kv0'\nbind = '198.51.100.77:0'").await;
    let g0 = mesh.gateway().await;
    g0.knows(1).await;
    end([d0, g0]).await;
}
