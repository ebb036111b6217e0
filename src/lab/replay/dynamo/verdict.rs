//! Decides what one handover says about its path.

use seam_router::recorded::Measured;

use super::report::Verdict;
use super::requests::{Handover, Request};
use super::slots::SlotSince;

/// A handover is late if it takes longer than `LATE_FACTOR` times the usual time, plus `SLACK_MS`. The slack allows for
/// the decode worker's steps and the frontend's own delays, which the trace does not show.
const LATE_FACTOR: f64 = 2.0;
const SLACK_MS: f64 = 100.0;

/// Returns the verdict on a handover, and the measurement to record for its path, if there is one.
pub(super) fn judge(
    request: &Request,
    slot: SlotSince,
    usual_ms: Option<f64>,
    has_peers: bool,
) -> (Verdict, Option<Measured>) {
    let tokens = request.tokens;
    let limit_ms = LATE_FACTOR * usual_ms.unwrap_or(0.0) + SLACK_MS;
    match (request.handover, usual_ms, slot) {
        (Handover::NotTimed, ..) => (Verdict::NotTimed, None),
        (Handover::Lost, _, Some(since_ms)) => {
            (Verdict::Lost, Some(Measured::Lost { tokens, took_ms: request.ended_ms - since_ms, limit_ms }))
        }
        (Handover::Lost, _, None) => (Verdict::LostInFullWorker, None),
        (Handover::Took(_), None, _) => (Verdict::Unclear, None),
        (Handover::Took(ms), ..) if ms <= limit_ms - SLACK_MS / 2.0 => {
            (Verdict::Timely, Some(Measured::Timely { tokens: request.new_tokens }))
        }
        // A handover just below the limit does not count as timely. Otherwise it could clear a gray path whose other
        // handovers are just above the limit.
        (Handover::Took(ms), ..) if ms <= limit_ms => (Verdict::Unclear, None),
        (Handover::Took(took_ms), Some(usual_ms), Some(since_ms))
            if request.began_ms + took_ms - since_ms > limit_ms =>
        {
            (Verdict::Late, Some(Measured::Slow { tokens, took_ms, usual_ms, limit_ms, has_peers }))
        }
        (Handover::Took(_), ..) => (Verdict::FullWorker, None),
    }
}
