//! Decides what a finished transfer shows about its path.
//!
//! No engine metric identifies the sender of a KV cache, so each counter is treated as a group test of the transfers in
//! its poll interval. It either clears them all, implicates them all, or says nothing about any single one. A counter
//! can also confirm a transfer's own symptom, such as an error or a late first token. An increase is never attributed
//! to a transfer merely because that transfer seems the most likely cause.

use seam_cores::lateness::{Lateness, SERVER_NOISE_MS, WORK_FACTOR};
use seam_engines::Fetches;
use seam_types::core::Mono;

use super::transfer::{Ending, EngineReport, Signal, Transfer, TransferState};
use crate::paths::observation::{Late, Severity};

#[cfg(test)]
mod tests;

/// What a transfer that has ended says about its path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reading {
    Timely {
        ms: u64,
    },
    Late(Late),
    Failed,
    /// The transfer counts neither for nor against its path. Any delay that it had is attributed to something else.
    Excused,
    /// A read in the same poll interval exceeded this transfer's limit, but may have belonged to another transfer.
    Unresolved,
    Unknown,
}

/// Bounds on the time that a transfer has spent on its path, in milliseconds.
#[derive(Clone, Copy)]
struct Bounds {
    least_ms: u64,
    most_ms: u64,
}

pub(super) fn observe(transfer: &Transfer, report: &EngineReport) -> Reading {
    let TransferState::Ended(ended_at, ending) = transfer.state else { return Reading::Unknown };
    if has_failed(transfer, ending, report) && !transfer.may_have_expired(ended_at) {
        return Reading::Failed;
    }
    if ending != Ending::Arrived {
        return Reading::Unknown;
    }
    match judge_time(transfer, ended_at, report) {
        // After a failed fetch, the decode engine recomputes the prompt. The failed transfer may then still look
        // timely, while the recomputation delays the first tokens of healthy transfers.
        Reading::Timely { .. } if report.counted.failed > 0 => Reading::Excused,
        Reading::Late(late) if report.counted.failed > 0 && late.severity() == Severity::Slight => Reading::Excused,
        reading => reading,
    }
}

/// Estimates the handshake time of a first transfer, in milliseconds, as the part of its duration that nothing else
/// explains.
pub(super) fn handshake_ms(transfer: &Transfer, now: Mono, report: &EngineReport) -> Option<u64> {
    if transfer.handshake.is_none() || !transfer.is_timed() || lacks_read(report) {
        return None;
    }
    let took_ms = transfer.elapsed_ms(now);
    let explained_ms = match bounds_of_reads(took_ms, report) {
        Some(reads) => {
            reads.most_ms.saturating_add(SERVER_NOISE_MS + transfer.steps_ms).saturating_add(transfer.allowance_ms())
        }
        None => transfer.widest_limit_ms(),
    };
    Some(took_ms.saturating_sub(explained_ms))
}

fn lacks_read(report: &EngineReport) -> bool {
    report.has_all_reads && report.counted.reads == 0
}

fn has_failed(transfer: &Transfer, ending: Ending, report: &EngineReport) -> bool {
    let Fetches { failed, declined, .. } = report.counted;
    match ending {
        Ending::Cancelled => false,
        Ending::Failed => failed > 0,
        Ending::Arrived if failed > 0 && transfer.late().is_some_and(|it| it.is_confirmed && it.is_lost()) => true,
        Ending::Arrived if !lacks_read(report) || declined > 0 => false,
        // A prompt that the decode engine has cached in full needs no read.
        Ending::Arrived if failed > 0 => transfer.new_tokens > 0,
        // After repeated disconnects, vLLM fails reads without counting the failures. A missing read may therefore be a
        // failure. Conclude that only for a test, because only a test is certain to need a read.
        Ending::Arrived => transfer.is_test() && report.has_recent_failures,
    }
}

/// Judges the duration of a transfer that has arrived. The path is not blamed for a handshake, for queueing in a full
/// engine, for a stall behind another prompt, or for a pause of the gateway.
fn judge_time(transfer: &Transfer, ended_at: Mono, report: &EngineReport) -> Reading {
    if lacks_read(report) {
        return Reading::Excused;
    }
    let bounds = bounds(transfer, transfer.elapsed_ms(ended_at), report);
    if transfer.is_timed() {
        let reading = judge_by_clock(transfer, ended_at, bounds);
        // If another sender to this rank is gray, the slow reads may be that sender's, so they do not confirm this
        // transfer's delay.
        let is_proven = report.own_ms.is_some() || bounds.is_some_and(|it| it.least_ms > transfer.limit_ms());
        // If other ranks have reads that are just as long, this rank's long reads may belong to large, healthy
        // transfers.
        let is_like_peers = bounds.is_some_and(|it| it.most_ms <= report.peers_read_ms);
        let is_ambiguous = report.is_beside_fault && report.has_company
            || transfer.is_brief(ended_at) && (report.is_beside_recomputation || is_like_peers && !transfer.is_test());
        return match reading {
            Reading::Late(late) if is_ambiguous && !is_proven => Reading::Late(Late { is_confirmed: false, ..late }),
            reading => reading,
        };
    }
    let Some(Bounds { least_ms, most_ms }) = bounds else { return Reading::Unknown };
    let took_ms = transfer.elapsed_ms(ended_at);
    // The engine notices the end of a transfer only in its next step, so its reported time includes some of its own
    // work. Allow for that work.
    if least_ms.min(took_ms) > transfer.limit.ms.saturating_add(transfer.allowance_ms()) {
        confirmed(transfer, least_ms.min(took_ms))
    } else if most_ms <= transfer.own_part_ms(transfer.timely_ms) {
        Reading::Timely { ms: most_ms.min(took_ms) }
    } else if report.own_ms.is_none() && slowest_read_ms(took_ms, report) > transfer.limit_ms() {
        Reading::Unresolved
    } else {
        Reading::Unknown
    }
}

/// Judges a transfer that the gateway has timed. The gateway's clock decides whether it was late, and the engine's read
/// times decide whether the path was the cause.
fn judge_by_clock(transfer: &Transfer, ended_at: Mono, bounds: Option<Bounds>) -> Reading {
    let took_ms = transfer.elapsed_ms(ended_at);
    let limit_ms = transfer.limit_ms();
    // Allow for only part of the other prompts' expected time. They may have finished sooner, and the full allowance
    // would then hide a slow path.
    let work_ms = transfer.steps_ms.saturating_add(transfer.prompts_ms() / WORK_FACTOR);
    // The time that the transfer has taken beyond `allowed_ms` is added to the baseline's limit.
    let on_path_ms = |allowed_ms: u64| took_ms.saturating_add(transfer.limit.ms).saturating_sub(allowed_ms);
    let timely_ms = transfer.own_part_ms(transfer.timely_ms).saturating_add(work_ms);
    match transfer.limit.judge(on_path_ms(limit_ms), on_path_ms(timely_ms)) {
        Lateness::Timely => return Reading::Timely { ms: took_ms },
        Lateness::Unclear => return Reading::Excused,
        Lateness::Late => {}
    }
    let Some(Bounds { most_ms, .. }) = bounds else {
        return if ended_at <= transfer.due() {
            Reading::Excused
        } else {
            Reading::Late(transfer.late_at(ended_at, true))
        };
    };
    let is_long = most_ms > transfer.widest_limit_ms();
    let delay_ms = took_ms.saturating_sub(transfer.expected_ms());
    // Only the time by which a read exceeded a usual read can explain the delay. The transfer's usual time stands in
    // for that of a read, unless it is the time of a prefill leg, which mostly consists of computing the prompt.
    let usual_read_ms = if transfer.signal == Signal::FirstToken { transfer.limit.usual_ms } else { 0 };
    // The usual time overstates a usual read, because it includes the engine's HTTP server. So a read that is as long
    // as the whole delay always counts as the main cause.
    let is_main_cause = most_ms >= delay_ms.min(usual_read_ms.saturating_add(delay_ms / 2));
    // Require both signs after a handshake. All the legs that waited for the handshake then read at once and slow each
    // other, even on a healthy path.
    let is_of_path = if transfer.handshake.is_some() { is_long && is_main_cause } else { is_long || is_main_cause };
    if is_of_path {
        confirmed(transfer, took_ms.min(most_ms.saturating_mul(WORK_FACTOR).max(limit_ms)))
    } else {
        Reading::Excused
    }
}

fn confirmed(transfer: &Transfer, ms: u64) -> Reading {
    Reading::Late(Late { is_confirmed: true, ..transfer.late_at(transfer.since.plus_ms(ms), true) })
}

/// Bounds the transfer's time on its path, using the time in the engine's response and the rank's read metrics. Returns
/// `None` if the engine provides neither.
fn bounds(transfer: &Transfer, took_ms: u64, report: &EngineReport) -> Option<Bounds> {
    let of_reads = bounds_of_reads(took_ms, report);
    // The time in the response includes any handshake. In vLLM, it also includes the wait for a slot in the batch.
    if transfer.handshake.is_some() {
        return of_reads;
    }
    let Some(own_ms) = report.own_ms else { return of_reads };
    let most_ms = of_reads.map_or(own_ms, |reads| reads.most_ms.min(own_ms));
    if transfer.signal == Signal::EngineTimes {
        return Some(Bounds { least_ms: of_reads.map_or(0, |reads| reads.least_ms.min(most_ms)), most_ms });
    }
    Some(Bounds { least_ms: most_ms, most_ms })
}

/// Bounds the transfer's time by the rank's read metrics alone. A transfer lasts as long as the read of its slowest
/// tensor-parallel worker.
fn bounds_of_reads(took_ms: u64, report: &EngineReport) -> Option<Bounds> {
    if !report.has_all_reads {
        return None;
    }
    let (mut least_ms, mut most_ms) = report.read_ms.unwrap_or((0, u64::MAX));
    for (bound_ms, slow_reads) in Fetches::SLOW_MS.into_iter().zip(report.counted.slow_reads) {
        if slow_reads == 0 {
            most_ms = most_ms.min(bound_ms);
        } else if slow_reads >= report.counted.reads {
            least_ms = least_ms.max(bound_ms);
        }
    }
    if !report.has_company {
        least_ms = least_ms.max(slowest_read_ms(took_ms, report));
    }
    Some(Bounds { least_ms, most_ms })
}

/// The highest histogram bound below `took_ms` that some read in the group exceeded, in milliseconds. Returns 0 if
/// there is none, or if a healthy transfer in the group could have taken that long.
fn slowest_read_ms(took_ms: u64, report: &EngineReport) -> u64 {
    let mut buckets = Fetches::SLOW_MS.into_iter().zip(report.counted.slow_reads);
    let slowest = buckets.rfind(|(bound_ms, slow_reads)| *slow_reads > 0 && *bound_ms < took_ms);
    slowest.map(|(bound_ms, _)| bound_ms).filter(|ms| *ms >= report.longest_limit_ms).unwrap_or(0)
}
