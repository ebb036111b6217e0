//! `seamctl demo --gateway`: runs the same conversations and faults under Seam's policy and under round robin.
//!
//! Each policy has its own deployment of mock engines and a gateway. Both get the `workload` at the same time, in
//! `phases`, and `report` compares what the clients measured.

mod phases;
mod report;
mod workload;

use std::convert::Infallible;
use std::time::Duration;

use anyhow::anyhow;
use seam_findings::why::Explanation;
use seam_router::EngineView;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::deployment::Deployment;
use super::{GatewayOptions, clear_progress_line, progress};
use crate::engines::condition;
use crate::exit::Failure;
use phases::{ENGINES, GARBLING_ENGINE, KILLED_ENGINE, SLOW_ENGINE, SLOWDOWN};
use report::{Endpoints, Explained, PhaseReport, Report};
use workload::{Conversation, Phase};

/// How often the narration reads the state of Seam's engines.
const WATCH_INTERVAL: Duration = Duration::from_millis(200);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

const ROUND_ROBIN: [&str; 3] = ["gateway.policy=round_robin", "gateway.resume=off", "gateway.output_check=off"];

pub(super) async fn run(options: GatewayOptions, stop: &CancellationToken) -> Result<(), Failure> {
    let intro = format!(
        "Starting two gateways, Seam and round robin, each in front of its own {} mock vLLM engines.",
        ENGINES.len()
    );
    progress(&intro, false);
    let seam = Deployment::start(&ENGINES, &[]).await.map_err(Failure::failed)?;
    let baseline = Deployment::start(&ENGINES, &ROUND_ROBIN).await.map_err(Failure::failed)?;
    let report = stop.run_until_cancelled(compare(&seam, &baseline, options.seed)).await;
    clear_progress_line();
    baseline.shutdown().await;
    let Some(mut report) = report else {
        seam.shutdown().await;
        return Err(Failure::failed(anyhow!("the demo was interrupted")));
    };
    report.endpoints = options.keep.then(|| Endpoints::of(&seam));
    let text =
        if options.json { serde_json::to_string(&report).map_err(Failure::failed)? + "\n" } else { report.text() };
    seam.finish(&text, options.keep, stop).await?;
    match report.phases.iter().map(PhaseReport::unexpected_failures).sum::<usize>() {
        0 => Ok(()),
        failed => Err(Failure::failed(anyhow!("{failed} of the requests through Seam failed; see the summary"))),
    }
}

async fn compare(seam: &Deployment, baseline: &Deployment, seed: u64) -> Report {
    let conversations = workload::generate(seed);
    let seconds: u64 = Phase::ALL.iter().map(|phase| phase.duration().as_secs()).sum();
    progress(
        &format!(
            "Sending both gateways the same {} streaming conversations, for about {seconds} s.",
            conversations.len()
        ),
        false,
    );
    let mut phases = Vec::new();
    let mut killed_ids = Vec::new();
    let mut known = seam.engine_views().await.unwrap_or_default();
    for (number, phase) in (1..).zip(Phase::ALL) {
        let event = match phase {
            Phase::Healthy => "all engines are healthy".to_owned(),
            Phase::Slow => format!("{SLOW_ENGINE} becomes {SLOWDOWN} times slower, but still passes its health checks"),
            Phase::Killed => format!("{KILLED_ENGINE} is killed, and {SLOW_ENGINE} stays slow"),
            Phase::Garbled => format!("{GARBLING_ENGINE} answers with garbage, at full speed and with status 200"),
        };
        progress(&format!("Phase {number} of {}: {event}.", Phase::ALL.len()), false);
        let both = async {
            tokio::join!(phases::run(seam, phase, &conversations), phases::run(baseline, phase, &conversations))
        };
        let (with_seam, with_baseline) = tokio::select! {
            results = both => results,
            never = narrate(seam, baseline, phase, &conversations, &mut known) => match never {},
        };
        phases.push(PhaseReport::new(phase, &with_seam, &with_baseline));
        if phase == Phase::Killed {
            killed_ids = with_seam.outcomes.into_iter().map(|outcome| outcome.id).collect();
        }
    }
    // Wait for the output check, which may not have finished yet on a busy machine.
    let _ = crate::check::settled(&seam.api, crate::check::PATH).await;
    let evidence = crate::check::evidence(&seam.api, "").await;
    Report { seed, phases, evidence, explain: explain(seam, &killed_ids).await, endpoints: None }
}

/// Prints the progress of a phase, and each change in how Seam treats an engine.
async fn narrate(
    seam: &Deployment,
    baseline: &Deployment,
    phase: Phase,
    conversations: &[Conversation],
    known: &mut Vec<EngineView>,
) -> Infallible {
    let total: usize = conversations.iter().map(|conversation| conversation.turns_in(phase).count()).sum();
    let start = Instant::now();
    let our_earlier = seam.finished();
    let their_earlier = baseline.finished();
    let mut next_progress = PROGRESS_INTERVAL;
    loop {
        tokio::time::sleep(WATCH_INTERVAL).await;
        let engines = seam.engine_views().await.unwrap_or_else(|| known.clone());
        let elapsed = start.elapsed();
        for (old, new) in known.iter().zip(&engines).filter(|(old, new)| condition(old) != condition(new)) {
            let name = &old.name;
            let state = condition(new);
            let seconds = elapsed.as_secs_f64();
            progress(&format!("  {seconds:4.1} s  Seam marks {name} as {state}"), false);
        }
        *known = engines;
        if elapsed >= next_progress || crate::paint::can_overwrite_line() {
            next_progress = elapsed + PROGRESS_INTERVAL;
            let seconds = elapsed.as_secs_f64();
            let ours = seam.finished() - our_earlier;
            let theirs = baseline.finished() - their_earlier;
            progress(
                &format!("  {seconds:4.1} s  of {total} requests, Seam has finished {ours}, round robin {theirs}"),
                true,
            );
        }
    }
}

/// Explains the first of these requests that was sent to the dead engine and then retried. There may be no such
/// request, if a health check found the dead engine first. In that case, explains the first request in `ids`.
async fn explain(seam: &Deployment, ids: &[String]) -> Option<Explained> {
    let mut first = None;
    for id in ids {
        let Some(found) = seam.find(id).await else { continue };
        let Ok(why) = Explanation::of(id, &found) else { continue };
        // Check which engine failed, because `failed` is also set on an attempt whose stream was moved off the slow
        // engine.
        let failed = found.requests.iter().flat_map(|request| &request.tries).filter(|it| it.failed.is_some());
        let retried = failed.filter_map(|it| it.decode.as_ref()).any(|engine| engine.as_str() == KILLED_ENGINE);
        let explained = Explained { request_id: id.clone(), retried, text: why.answer };
        if retried {
            return Some(explained);
        }
        first.get_or_insert(explained);
    }
    first
}
