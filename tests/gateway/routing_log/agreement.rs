//! One incident has one set of facts, whichever command shows it, and every id of a request leads to them.

use std::path::Path;

use seam_router::EngineRole::{Decode, Prefill};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::incident::{DEAF_PROBES, classes, record};
use super::{lines, seamctl, setting};
use crate::engines::{Engines, options};
use crate::mesh::{Host, Mesh, end, plain};
use crate::repair::seamctl as live;

async fn live_json(host: &Host, words: &str) -> Value {
    serde_json::from_str(&live(host, &format!("{words} --json")).await).unwrap()
}

/// The sum of the series whose lines start with `prefix`.
async fn metric(host: &Host, prefix: &str) -> usize {
    let text = host.client.text("/metrics").await.unwrap();
    let series = text.lines().filter(|line| line.starts_with(prefix));
    series.map(|line| line.rsplit(' ').next().unwrap().parse::<usize>().unwrap()).sum()
}

/// The candidate of a decision record whose path leads to `engine`.
fn candidate<'a>(decision: &'a Value, engine: &str) -> &'a Value {
    let mut candidates = decision["candidates"].as_array().unwrap().iter();
    candidates.find(|it| it["path"].as_str().unwrap().contains(&format!(">{engine}/"))).unwrap()
}

/// What the running members say about the incident.
struct Facts {
    requests: usize,
    decisions: usize,
    /// The decision that kept the request `tight-1` off the gray path.
    decision: Value,
}

/// Checks that the live commands, the console and the metrics agree. The gateway is the first of `deciders`.
async fn live_facts(deciders: &[&Host], [prefill, gray]: [&str; 2], requests: usize) -> Facts {
    let gateway = deciders[0];
    let headline = format!("KV transfers from {prefill} to {gray} are ");
    let console = gateway.client.text("/v1/mesh").await.unwrap();
    for text in [live(gateway, "status").await, live(gateway, "status --all").await, console] {
        assert!(Vec::from_iter(text.split_whitespace()).join(" ").contains(&headline), "{text}");
    }
    let pairs: Value = gateway.documented("/v1/mesh/pairs", "MeshPairs").await;
    let [pair, healthy] = &pairs["pairs"].as_array().unwrap()[..] else { panic!("{pairs}") };
    assert_eq!((&pair["decode"], &pair["fault"]["blame"]), (&json!(gray), &json!("between")), "{pairs}");
    assert!(healthy["transfers"]["p50_ms"].is_number(), "{pairs}");
    let state = pair["fault"]["health"]["state"].as_str().unwrap();
    let paths = live(gateway, "paths --all").await;
    let gray_rows = Vec::from_iter(paths.lines().filter(|row| row.starts_with(' ') && row.contains(state)));
    assert!(matches!(gray_rows[..], [row] if row.contains(&format!("{prefill}>{gray}/"))), "{paths}");
    let rows = paths.lines().filter(|row| row.starts_with(&format!(" {prefill}>")));
    assert_eq!(rows.count(), 2, "each pair has one row: {paths}");
    if let [gateway] = deciders {
        // The gauges follow the router at an interval.
        gateway.shows(&format!("seam_paths{{state=\"{state}\"}} 1")).await;
        assert_eq!(metric(gateway, "seam_paths{").await, 2);
    }

    let explained = live(gateway, "explain tight-1").await;
    assert!(explained.lines().take(5).any(|line| line.contains(&format!("avoided {gray} ("))), "{explained}");
    assert!(live(gateway, "why tight-1").await.contains(&format!("avoiding {gray}")));
    let found: Value = gateway.documented("/v1/requests/tight-1", "Found").await;
    let decision = found["decisions"].as_array().unwrap().last().unwrap().clone();
    assert_eq!(candidate(&decision, gray)["blame"], "between", "{decision}");

    let mut decisions = 0;
    for host in deciders {
        let listed = live_json(host, "decisions --limit 1000").await.as_array().unwrap().len();
        assert_eq!(metric(host, "seam_decisions_total{").await, listed);
        decisions += listed;
    }
    assert_eq!(metric(gateway, "seam_gateway_first_token_seconds_count").await, requests);
    Facts { requests, decisions, decision }
}

/// Checks that the replay and the timeline of the members' journals have the same facts.
fn assert_journals_agree(journal: &Path, of_agent: Option<&Path>, gray: &str, facts: &Facts) {
    let Facts { requests, decisions, decision } = facts;
    let more = of_agent.map(|path| format!(" {}", path.display())).unwrap_or_default();
    let seamctl = |words: &str| seamctl(journal, &format!("{words}{more}")).1;
    let report = lines(journal, &format!("replay --json{more}")).remove(0);
    let gateway = &report["routing"]["gateways"][0];
    let of_agents: u64 = report["lives"].as_array().unwrap().iter().map(|it| it["decisions"].as_u64().unwrap()).sum();
    assert_eq!(gateway["requests"], *requests, "{report}");
    assert_eq!(gateway["path_decisions"].as_u64().unwrap() + of_agents, *decisions as u64, "{report}");

    // The client's id may have been sent in several rounds, and only the attempt's name is unique.
    let explain = format!("replay --explain {}", decision["request_id"].as_str().unwrap());
    let explained = seamctl(&explain);
    assert!(explained.contains(decision["id"].as_str().unwrap()), "{decision}: {explained}");
    let explained = seamctl(&format!("{explain} --json"));
    for field in ["code", "blame"] {
        let expected = format!("\"{field}\":{}", candidate(decision, gray)[field]);
        assert!(explained.contains(&expected), "{expected}: {explained}");
    }

    let drawn = seamctl(&format!("timeline --out {}", journal.join("all.svg").display()));
    assert!(drawn.contains(&format!(" {decisions} decisions ")), "{decisions}: {drawn}");
    assert!(drawn.contains(&format!(" {requests} transfers ")), "{requests}: {drawn}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_views_of_an_incident_agree_without_agents() {
    let journal = TempDir::new().unwrap();
    let engines = Engines::default();
    let [p0, d0, d1] = [(); 3].map(|()| engines.start(options()));
    let settings = ["gateway.local=false", &setting(&journal), &format!("policy.{}", classes("10ms", "60s"))];
    let gateway = Host::direct(&[(&p0, Prefill), (&d0, Decode), (&d1, Decode)], &settings).await;
    let requests = record(&gateway, None, &p0, &d0, &d1).await;
    let first = gateway.found("loose-1").await.requests.remove(0).tries.remove(0);
    let [prefill, gray] = [first.prefill, first.decode].map(|it| it.unwrap().to_string());
    let facts = live_facts(&[&gateway], [&prefill, &gray], requests).await;
    gateway.ends().await;
    assert_journals_agree(journal.path(), None, &gray, &facts);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_views_of_an_incident_agree_with_agents() {
    let mut mesh = Mesh::new();
    let [journal, of_agent] = [(); 2].map(|()| TempDir::new().unwrap());
    let section = |dir: &TempDir| format!("[journal]\ndir = {:?}", dir.path());
    let p0 = mesh.host_with("p0", "prefill", options(), &format!("{DEAF_PROBES}{}", section(&of_agent))).await;
    let d0 = mesh.host("d0", "decode").await;
    let d1 = mesh.host("d1", "decode").await;
    let more = format!("local = false\n{}\n[policy]\n{}", section(&journal), classes("10ms", "60s"));
    let gateway = mesh.gateway_with("g0", &more).await;
    gateway.knows(3).await;
    let requests = record(&gateway, Some("p0"), p0.engine(), d0.engine(), d1.engine()).await;
    let facts = live_facts(&[&gateway, &p0], ["p0", "d0"], requests).await;
    end([gateway, p0, d0, d1]).await;
    assert_journals_agree(journal.path(), Some(of_agent.path()), "d0", &facts);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_id_that_a_client_holds_finds_its_request() {
    let journal = TempDir::new().unwrap();
    let engines = Engines::default();
    let [p0, d0, d1] = [(); 3].map(|()| engines.start(options()));
    let settings = ["gateway.local=false", &setting(&journal)];
    let gateway = Host::direct(&[(&p0, Prefill), (&d0, Decode), (&d1, Decode)], &settings).await;
    let long = "x".repeat(120);
    let mut ids = Vec::new();
    for (number, own) in [None, Some("plain-id"), Some("Root=1-5f;a/b"), Some(&long)].into_iter().enumerate() {
        let headers = Vec::from_iter(own.map(|id| ("x-request-id", id)));
        let reply = gateway.ask_with(&headers, &plain(number)).await;
        let header = reply.headers["x-request-id"].to_str().unwrap().to_owned();
        let found = live_json(&gateway, &format!("explain {header}")).await;
        let decision = found["decisions"][0]["id"].as_str().unwrap().to_owned();
        for id in [header.clone(), reply.json()["id"].as_str().unwrap().to_owned()] {
            let explained = live(&gateway, &format!("explain {id}")).await;
            assert!(explained.starts_with(&format!("request {header} (")), "{id}: {explained}");
            assert!(!explained.contains("avoided"), "a tie avoids nothing: {explained}");
            ids.push((id, decision.clone()));
        }
    }
    gateway.ends().await;
    for (id, decision) in ids {
        let (status, out, error) = seamctl(journal.path(), &format!("replay --explain {id}"));
        assert!(status == 0 && out.contains(&decision), "{id}: {out}{error}");
        let picture = journal.path().join("request.svg");
        assert_eq!(seamctl(journal.path(), &format!("timeline --out {} --request {id}", picture.display())).0, 0);
    }
}
