//! `seamctl demo --targets`: chats with a latency target meet a batch job, and then a gray KV path.
//!
//! Seam and round robin each have their own deployment of mock engines and a gateway. Both get the `workload` at the
//! same time, and `report` compares what the clients measured.

mod report;
mod workload;

use std::time::Duration;

use anyhow::anyhow;
use futures_util::future::join_all;
use seam_findings::why::Explanation;
use seam_mock::Role;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::client::Outcome;
use super::deployment::Deployment;
use super::{GatewayOptions, progress};
use crate::exit::Failure;
use report::{Endpoints, Explained, PhaseReport, Report, Summary};
use workload::{Arrival, CHAT_CLASS, Phase, Workload};

const TARGET: Duration = Duration::from_millis(450);
/// The engine whose KV transfers are delayed in the last phase.
const GRAY_ENGINE: &str = "decode-2";
const GRAY_DELAY_MS: u64 = 600;
const ENGINES: [(&str, Role); 4] = [
    ("prefill-1", Role::Prefill),
    ("prefill-2", Role::Prefill),
    ("decode-1", Role::Decode),
    (GRAY_ENGINE, Role::Decode),
];

/// The settings with which the gateway sends each request on at once, to the next engine in turn.
const ROUND_ROBIN: [&str; 5] = [
    "gateway.policy=round_robin",
    "gateway.queue=engine",
    "gateway.slices=false",
    "gateway.hedge=off",
    "gateway.transfer_tests=off",
];

pub(super) async fn run(options: GatewayOptions, stop: &CancellationToken) -> Result<(), Failure> {
    progress(
        &"Starting two gateways, Seam and round robin, each with 2 prefill and 2 decode mock vLLM engines.",
        false,
    );
    let class = format!(r#"policy.workloads=[{{name = "{CHAT_CLASS}", ttft_target = "{}ms"}}]"#, TARGET.as_millis());
    let seam = Deployment::start(&ENGINES, &[&class]).await.map_err(Failure::failed)?;
    let settings = [&ROUND_ROBIN[..], &[&class]].concat();
    let baseline = Deployment::start(&ENGINES, &settings).await.map_err(Failure::failed)?;
    let report = stop.run_until_cancelled(compare(&seam, &baseline, options.seed)).await;
    baseline.shutdown().await;
    let Some(mut report) = report else {
        seam.shutdown().await;
        return Err(Failure::failed(anyhow!("the demo was interrupted")));
    };
    report.endpoints = options.keep.then(|| Endpoints { base_url: seam.base_url.clone(), api: seam.api_url.clone() });
    let text =
        if options.json { serde_json::to_string(&report).map_err(Failure::failed)? + "\n" } else { report.text() };
    seam.finish(&text, options.keep, stop).await?;
    match report.phases.iter().map(|phase| phase.seam.failed).sum::<usize>() {
        0 => Ok(()),
        failed => Err(Failure::failed(anyhow!("{failed} of the requests through Seam failed; see the summary"))),
    }
}

async fn compare(seam: &Deployment, baseline: &Deployment, seed: u64) -> Report {
    let mut phases = Vec::new();
    let mut last_chat = None;
    for (number, workload) in (1..).zip(workload::generate(seed)) {
        let phase = workload.phase;
        let seconds = phase.duration().as_secs();
        progress(&format!("Phase {number} of {}, {seconds} s: {}.", Phase::ALL.len(), phase.description()), false);
        let (with_seam, round_robin) = tokio::join!(play(seam, &workload), play(baseline, &workload));
        phases.push(PhaseReport { phase, seam: with_seam, round_robin });
        last_chat = workload.chats.last().map(|arrival| arrival.chat.id.clone());
    }
    let explain = match last_chat {
        Some(id) => explain(seam, id).await,
        None => None,
    };
    Report { seed, target_ms: TARGET.as_millis(), phases, explain, endpoints: None }
}

/// Injects the phase's fault, sends its requests, and waits for all responses.
async fn play(deployment: &Deployment, workload: &Workload) -> Summary {
    for engine in &deployment.engines {
        if workload.phase == Phase::Gray && engine.name() == GRAY_ENGINE {
            engine.set_faults(|faults| faults.transfers.delay_ms = GRAY_DELAY_MS);
        }
    }
    let (chats, documents) = tokio::join!(send(deployment, &workload.chats), send(deployment, &workload.documents));
    Summary::of(&chats, &documents)
}

/// Sends each request when it is due, whether or not earlier ones have ended.
async fn send(deployment: &Deployment, arrivals: &[Arrival]) -> Vec<Outcome> {
    let start = Instant::now();
    let clients = arrivals.iter().map(async |arrival| {
        sleep_until(start + arrival.due).await;
        deployment.send(&arrival.chat).await
    });
    join_all(clients).await
}

async fn explain(seam: &Deployment, request_id: String) -> Option<Explained> {
    let why = Explanation::of(&request_id, &seam.find(&request_id).await?).ok()?;
    Some(Explained { request_id, text: why.answer })
}
