//! A recorded gray path, replayed against the baselines and with other limits, with and without agents.

use std::path::Path;

use seam_router::EngineRole::{Decode, Prefill};
use seam_types::api::Status;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{lines, seamctl, setting};
use crate::engines::{Engine, Engines, Leg, options};
use crate::mesh::{Host, Mesh, end, long};
use crate::support::common::until;

const BASELINES: &str = "--policy lowest_latency --policy binary_health_only --policy round_robin --rivals-see up";

/// With these thresholds, a prefill agent's own probes degrade no path, however busy the CPUs are.
pub(super) const DEAF_PROBES: &str =
    "[probe]\nbulk = '0B'\n[policy.thresholds]\nlatency_quarantine_ms = 30000\njitter_restricted_ms = 30000\n";

/// Two tolerant classes that differ only in this limit.
pub(super) fn classes(tight_sla: &str, loose_sla: &str) -> String {
    let common = "criticality = 0.2, latency_sla = '60s', jitter_tolerance = 1.0";
    let class = |name: &str, sla: &str| format!("{{name = '{name}', transfer_sla = '{sla}', {common}}}");
    format!("workloads=[{}, {}]", class("tight", tight_sla), class("loose", loose_sla))
}

/// Makes the path to `gray` slow and the other decode engine busy, and then sends both classes. Returns the
/// number of requests.
pub(super) async fn record(
    gateway: &Host,
    agent: Option<&str>,
    prefill: &Engine,
    gray: &Engine,
    busy: &Engine,
) -> usize {
    let mut number = 0;
    let mut send = async |class: &str, id: &str| {
        number += 1;
        let body = json!({"model": "tiny", "prompt": long(number).repeat(3), "max_tokens": 2, "stream": true});
        assert_eq!(gateway.ask_with(&[("x-seam-workload", class), ("x-request-id", id)], &body).await.status, 200);
    };
    // Both paths need a baseline of transfer times. In an idle fleet the slightly cheaper one may get every request,
    // so each engine is loaded in turn. `busy` is loaded last, and stays so for the rest of the incident.
    for (idle, loaded) in [(busy, gray), (gray, busy)] {
        idle.set_faults(|faults| faults.extra_running = 0);
        loaded.set_faults(|faults| faults.extra_running = 40);
        let wanted_legs = idle.legs(Leg::Decode) + 12;
        until("the idle engine has served enough requests for a baseline", async || {
            send("batch", "before").await;
            idle.legs(Leg::Decode) >= wanted_legs
        })
        .await;
    }
    // A gray path is a warning only if it exceeds the limits of a class in use.
    send("interactive", "before").await;
    gray.set_faults(|faults| _ = faults.slow_fetch_ms.insert(prefill.name().to_owned(), 500));
    until("the path is gray", async || {
        send("batch", "before").await;
        let status: Status = gateway.client.get("/v1/status").await.unwrap();
        status.notes.iter().any(|note| note.contains("KV transfers "))
    })
    .await;
    if agent.is_some() {
        until("the agent has the gateway's report", async || {
            send("batch", "before").await;
            let mesh: Value = gateway.client.get("/v1/mesh").await.unwrap();
            let mut cells = mesh["rows"].as_array().unwrap().iter().flat_map(|row| row["cells"].as_array().unwrap());
            cells.any(|cell| cell["state"] != "healthy")
        })
        .await;
    }
    // A gateway bypasses an agent that is slow to answer.
    until("any agent has placed two requests of each class in a row", async || {
        let mut has_all = true;
        for (class, id) in [("loose", "loose-0"), ("loose", "loose-1"), ("tight", "tight-0"), ("tight", "tight-1")] {
            send(class, id).await;
            let found = gateway.found(id).await;
            let decision = found.requests[0].tries[0].decision.as_ref();
            has_all &= agent.is_none_or(|agent| decision.is_some_and(|id| id.node.as_str() == agent));
        }
        has_all
    })
    .await;
    number
}

/// Replays against the baselines, and with the two classes' limits swapped.
fn replay(journal: &Path, flags: &str) -> Value {
    let folder = TempDir::new().unwrap();
    let file = folder.path().join("swapped.toml");
    std::fs::write(&file, format!("[policy]\n{}", classes("60s", "10ms"))).unwrap();
    lines(journal, &format!("replay {flags} {BASELINES} --config {}", file.display())).remove(0)
}

#[track_caller]
fn assert_comparison(report: &Value, seam: &str) {
    let percent_on_gray = |chooser: &str| {
        ["tight", "loose"].map(|class| {
            let mut rows = report["classes"].as_array().unwrap().iter();
            let row = rows.find(|row| row["workload"] == class && row["chooser"] == chooser);
            row.unwrap()["tolerant_on_degraded_pct"].as_f64().unwrap()
        })
    };
    assert_eq!([seam, "changed"].map(percent_on_gray), [[0.0, 100.0], [100.0, 0.0]], "{report}");
    assert_eq!(["lowest_latency", "binary_health_only"].map(percent_on_gray), [[0.0; 2]; 2], "{report}");
    assert!(percent_on_gray("round_robin").iter().all(|it| 0.0 < *it && *it < 100.0), "{report}");
}

fn assert_finds_the_clients_id(journal: &Path) {
    let (status, out, error) = seamctl(journal, "replay --explain tight-1 --json");
    assert!(status == 0 && out.contains("rejected_latency_sla_violation"), "{out}{error}");
    let timeline = format!("timeline --out {} --request", journal.join("incident.svg").display());
    let (status, out, error) = seamctl(journal, &format!("{timeline} tight-1"));
    assert!(status == 0 && out.ends_with("--explain tight-1\n"), "{out}{error}");
    assert_eq!(seamctl(journal, &format!("{timeline} 1")).0, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gateways_incident_replays_against_the_baselines_and_other_limits() {
    let (journal, engines) = (TempDir::new().unwrap(), Engines::default());
    let [p0, d0, d1] = [(); 3].map(|()| engines.start(options()));
    let settings = ["gateway.local=false", &setting(&journal), &format!("policy.{}", classes("10ms", "60s"))];
    let gateway = Host::direct(&[(&p0, Prefill), (&d0, Decode), (&d1, Decode)], &settings).await;
    record(&gateway, None, &p0, &d0, &d1).await;
    gateway.ends().await;

    assert_comparison(&replay(journal.path(), "--json")["paths"], "recorded");
    let request = &replay(journal.path(), "--json --explain tight-1")["gateway"];
    assert_ne!(request["recorded"][0]["chosen"], request["changed"][0]["chosen"], "{request}");
    let (_, out, _) = seamctl(journal.path(), "replay --policy lowest_latency --policy prequal");
    assert!(out.starts_with("The gateway sent") && out.contains("cannot know"), "{out}");
    assert!(out.contains("Not replayed: prequal"), "{out}");
    let swapped = "--set policy.workloads.tight.transfer_sla=60s --set policy.workloads.loose.transfer_sla=10ms";
    let (_, out, error) = seamctl(journal.path(), &format!("replay --json {swapped}"));
    let changed_row = |report: &Value| report["paths"]["choosers"][1].clone();
    let by_flags = changed_row(&serde_json::from_str(&out).expect(&error));
    assert_eq!(by_flags["chooser"], "changed");
    assert_eq!(by_flags, changed_row(&replay(journal.path(), "--json")));
    // Only a limit that judges the gray path differently needs a second router.
    let counts = |limit: &str| {
        let paths = &lines(journal.path(), &format!("replay --json --set policy.workloads.loose.transfer_sla={limit}"))
            [0]["paths"];
        (paths["with_changed_limits"].as_u64().unwrap(), paths["routed_again"].as_u64().unwrap())
    };
    let (loose_requests, routed_again) = counts("59s");
    assert!(loose_requests >= 2 && routed_again == 0, "{routed_again} of {loose_requests}");
    assert_eq!(counts("10ms"), (loose_requests, loose_requests));
    let misspelt = journal.path().join("misspelt.toml");
    std::fs::write(&misspelt, format!("[policy]\n{}", classes("1s", "60s").replace("tight", "tihgt"))).unwrap();
    let (_, out, _) = seamctl(journal.path(), &format!("replay --config {}", misspelt.display()));
    assert!(out.starts_with("--config changes the limits of no"), "{out}");
    let (_, out, _) = seamctl(journal.path(), &format!("timeline --out {}", journal.path().join("all.svg").display()));
    assert!(out.contains(" with trouble") && !out.contains("\n0 paths"), "{out}");
    assert_finds_the_clients_id(journal.path());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agents_journal_replays_the_classes_that_only_the_gateway_knows() {
    let mut mesh = Mesh::new();
    let [of_prefill, of_decode] = [(); 2].map(|()| TempDir::new().unwrap());
    let journal = |dir: &TempDir| format!("[journal]\ndir = {:?}", dir.path());
    let p0 = mesh.host_with("p0", "prefill", options(), &format!("{DEAF_PROBES}{}", journal(&of_prefill))).await;
    let d0 = mesh.host_with("d0", "decode", options(), &journal(&of_decode)).await;
    let d1 = mesh.host("d1", "decode").await;
    let more = format!("local = false\n[policy]\n{}", classes("10ms", "60s"));
    let gateway = mesh.gateway_with("g0", &more).await;
    gateway.knows(3).await;
    record(&gateway, Some("p0"), p0.engine(), d0.engine(), d1.engine()).await;
    end([gateway, p0, d0, d1]).await;

    assert_comparison(&replay(of_prefill.path(), "--json"), "seam");
    assert_finds_the_clients_id(of_prefill.path());
    let (status, _, error) = seamctl(of_decode.path(), "replay --policy round_robin");
    assert!(status == 1 && error.starts_with("seamctl: nothing was replayed"), "{error}");
}
