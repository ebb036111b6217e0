//! Kills agents at random times, and checks how much their journals lost.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use seam_lab::replay::journal::History;
use seam_types::api::Done;
use serde_json::json;
use tokio::time::sleep;

use crate::journals::{folder, seamctl_replay, start_host, summarize, verify_from_each_segment, verify_segments};
use crate::load::{Load, wall_ms};
use crate::support::common::until;
use crate::support::process::{Process, Setup, Site};

pub(crate) const DEFAULT_KILLS: u64 = 8;
/// The default `journal.fsync`, which bounds the loss.
const FSYNC_MS: u64 = 1_000;
/// Requests that an incarnation must handle before it is killed, at a random time within `MAX_DELAY_MS` after that.
const MIN_REQUESTS: usize = 5;
const MAX_DELAY_MS: u64 = 1_000;

/// The worst losses so far.
#[derive(Debug, Default)]
struct Losses {
    /// From the last entry to the kill, in milliseconds.
    lost_ms: u64,
    /// Requests that were answered but are missing from the journal.
    missing: usize,
    /// How long before the kill the first of them was answered, in milliseconds.
    oldest_missing_ms: u64,
    /// Verified steps, over all kills.
    steps: u64,
    /// Journals whose last entry was cut short.
    truncated: u64,
}

pub(crate) async fn run(times: u64, seed: u64) {
    println!("{times} kills, seed {seed}");
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let site = Site::new();
    let load = Load::default();
    let later = Setup { first: false, ..Setup::DECODE };
    let (_d0, d1) = (start_host(&site, &load, "d0", Setup::DECODE).await, start_host(&site, &load, "d1", later).await);
    let (p0, p1) =
        (start_host(&site, &load, "p0", Setup::PREFILL).await, start_host(&site, &load, "p1", Setup::PREFILL).await);
    for prefill in [&p0, &p1] {
        prefill.settled(2).await;
    }
    let (done, mut victims) = (Cell::new(false), [p0, d1]);
    let calls = ["p0", "p0", "p1"].map(|host| load.call(host, |_| !done.get()));
    let killing = async {
        let mut losses = Losses::default();
        for number in 1..=times {
            let victim = &mut victims[rng.next_u64() as usize % 2];
            let wait_ms = rng.next_u64() % MAX_DELAY_MS;
            kill(&site, &load, victim, (number, wait_ms), &mut losses).await;
            victim.restart().await;
            if victim.name.starts_with('d') {
                // Its engine restarts too, with no sessions.
                let _: Done = victim.client.put("/v1/capacity", &json!({"active_sessions": 0})).await.unwrap();
            }
        }
        done.set(true);
        losses
    };
    let (_, losses) = tokio::join!(futures_util::future::join_all(calls), killing);
    println!(
        "{} requests answered, {} delivered; {} steps of killed incarnations verified, {} journals had a truncated end",
        load.answered.get(),
        load.delivered.get(),
        losses.steps,
        losses.truncated
    );
    println!(
        "the largest loss: {} ms from the last entry to the kill; {} answered requests are in no journal, the \
         first of them answered {} ms before its kill",
        losses.lost_ms, losses.missing, losses.oldest_missing_ms
    );
    for victim in &mut victims {
        victim.kill();
        let dir = folder(&site, &victim.name);
        let (status, found) = seamctl_replay(&[dir.to_str().unwrap(), "--verify"]);
        let starts = verify_from_each_segment(&dir);
        println!(
            "{}: {} incarnations, {} steps verified, also starting from each of {starts} later segments",
            victim.name,
            found["lives"].as_array().unwrap().len(),
            found["verified"]
        );
        assert_eq!(status, Some(0), "{found:#}");
    }
}

/// Kills a busy host, and checks its journal.
async fn kill(site: &Site, load: &Load, victim: &mut Process, (number, wait_ms): (u64, u64), losses: &mut Losses) {
    load.take_responses();
    until(&format!("{} handles requests", victim.name), async || load.handled_by(&victim.name) >= MIN_REQUESTS).await;
    sleep(Duration::from_millis(wait_ms)).await;
    let killed_ms = wall_ms();
    victim.kill();

    let history = History::open(&[folder(site, &victim.name)]).unwrap();
    assert!(history.strays().is_empty(), "{:?}", history.strays());
    let incarnation = history.lives().last().unwrap();
    let report = verify_segments(&incarnation.segments);
    let summary = summarize(incarnation);
    let lost_ms = killed_ms.saturating_sub(summary.last_ms);
    let decided: BTreeSet<_> = summary.decided.into_iter().collect();
    let responses = load.take_responses();
    let own = responses.iter().filter(|response| response.by == victim.name && response.at_ms <= killed_ms);
    let lost: Vec<u64> = own
        .filter(|response| response.record.request_id.as_ref().is_some_and(|id| !decided.contains(id)))
        .map(|response| killed_ms - response.at_ms)
        .collect();
    let steps: u64 = report.cores.iter().map(|core| core.verified).sum();
    let unverifiable: u64 = report.cores.iter().map(|core| core.unverifiable()).sum();
    let oldest_missing_ms = lost.iter().copied().max().unwrap_or(0);
    println!(
        "{number}: {} after {wait_ms} ms: {steps} steps verified in {} segments{}, {lost_ms} ms lost, \
         {} answered requests missing, the oldest from {oldest_missing_ms} ms before the kill",
        victim.name,
        incarnation.segments.len(),
        if report.overview.tally.torn_end { ", with a truncated end" } else { "" },
        lost.len()
    );
    assert_eq!((unverifiable, report.overview.tally.gaps), (0, 0), "{:#?}", report.overview);
    assert!(steps > 0 && !report.overview.tally.closed);
    assert!(lost_ms.max(oldest_missing_ms) <= FSYNC_MS, "the journal lost more than journal.fsync allows");
    losses.lost_ms = losses.lost_ms.max(lost_ms);
    losses.oldest_missing_ms = losses.oldest_missing_ms.max(oldest_missing_ms);
    losses.missing += lost.len();
    losses.steps += steps;
    losses.truncated += u64::from(report.overview.tally.torn_end);
}
