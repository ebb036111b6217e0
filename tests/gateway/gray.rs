//! Engines and paths that become slow without failing.

use std::time::Duration;

use seam_cores::policy::record::{CandidateRecord, DecisionRecord};
use serde_json::json;

use crate::engines::{Options, options};
use crate::mesh::{Host, Mesh, PLAIN, end, plain};
use crate::support::common::until;
use crate::support::http::post;

/// A prefill host's current assessment of a decode host.
async fn seen(prefill: &Host, decode: &str) -> Option<CandidateRecord> {
    let dry_run = json!({"workload": "interactive", "kv_bytes": 1, "dry_run": true});
    let record: DecisionRecord = prefill.client.post("/v1/route", &dry_run).await.unwrap();
    record.candidates.into_iter().find(|line| line.target.node.as_ref().is_some_and(|node| node.as_str() == decode))
}

/// Sends `at_once` concurrent streaming requests with new prompts.
async fn ask(gateway: &Host, number: &mut usize, at_once: usize) {
    let requests = (*number..*number + at_once).map(async |number| {
        let mut body = plain(number);
        body["stream"] = true.into();
        assert_eq!(gateway.ask(PLAIN, &body).await.status, 200);
    });
    futures_util::future::join_all(requests).await;
    *number += at_once;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_detects_its_slow_engines_recovery_without_client_traffic() {
    let mut mesh = Mesh::new();
    let options = Options { token_time: Duration::from_millis(30), ..options() };
    let p0 = mesh.host("p0", "prefill").await;
    let d0 = mesh.host_with("d0", "decode", options.clone(), "").await;
    let d1 = mesh.host_with("d1", "decode", options, "").await;
    let works = async |host: &Host| post(&host.engine().url(), PLAIN, &plain(0)).await.unwrap();
    let ratio = async || seen(&p0, "d1").await.and_then(|line| line.capacity.token_time_ratio);
    d1.engine().set_faults(|faults| faults.slow = 10.0);
    until("d1 is known to be slow", async || {
        tokio::join!(works(&d0), works(&d1));
        ratio().await.is_some_and(|ratio| ratio >= 4.0)
    })
    .await;
    let asked = d1.engine().trials();
    d1.engine().set_faults(|faults| faults.slow = 1.0);
    until("d1 got a trial request and is no longer slow", async || {
        works(&d0).await;
        d1.engine().trials() > asked && ratio().await.is_some_and(|ratio| ratio < 2.0)
    })
    .await;
    end([p0, d0, d1]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_kv_transfers_count_only_against_the_path_between_the_two_engines() {
    let mut mesh = Mesh::new();
    let (p0, p1) = (mesh.host("p0", "prefill").await, mesh.host("p1", "prefill").await);
    let d0 = mesh.host("d0", "decode").await;
    let gateway = mesh.gateway_with("g0", "local = false").await;
    gateway.knows(3).await;
    // On a busy machine, the jitter of probes alone may make a path inadmissible.
    let is_gray = async |prefill| seen(prefill, "d0").await.map(|line| !line.admissible && line.gfs > 0.5);
    until("neither path is gray", async || (is_gray(&p0).await, is_gray(&p1).await) == (Some(false), Some(false)))
        .await;
    let mut number = 0;
    d0.engine().set_faults(|faults| _ = faults.slow_fetch_ms.insert(p0.engine().name().to_owned(), 3_000));
    until("one path is gray with a score to match, and the other is not", async || {
        ask(&gateway, &mut number, 2).await;
        let metrics = p0.client.text("/metrics").await.unwrap();
        let scores = metrics.lines().filter(|line| line.starts_with("seam_path_gfs{") && line.contains("d0"));
        let is_high = scores.filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok()).any(|gfs| gfs > 0.5);
        is_high && (is_gray(&p0).await, is_gray(&p1).await) == (Some(true), Some(false))
    })
    .await;
    end([gateway, p0, p1, d0]).await;
}
