//! Turns a request into a recorded transfer, and the judgement of that transfer into a verdict.

use seam_cores::lateness::{Lateness, Size};
use seam_router::recorded::{Judgement, Recorded, RecordedPaths, Route};

use super::report::Verdict;
use super::requests::{Handover, Request};
use super::slots::SlotSince;

/// The number of handovers before and after a request's own that are searched for concurrent ones.
const MAX_NEIGHBOURS: usize = 512;

/// Returns the request's transfer, unless it was not timed. `before` and `after` are the requests around it, in order.
pub(super) fn transfer_of(
    request: &Request,
    route: Route,
    slot: SlotSince,
    (before, after): (&[Request], &[Request]),
    paths: &RecordedPaths,
) -> Option<Recorded> {
    let took_ms = match request.handover {
        Handover::Took(ms) => ms,
        Handover::Lost => request.ended_ms - request.began_ms,
        Handover::NotTimed => return None,
    };
    let mut transfer = Recorded {
        route,
        began_ms: request.began_ms,
        size: Size { tokens: request.tokens, beside_tokens: 0 },
        new_tokens: request.new_tokens,
        took_ms,
        is_lost: request.handover == Handover::Lost,
        // A worker notices the KV cache in one step, and generates the first token in the next.
        steps_ms: 2.0 * request.step_ms(),
        waited_ms: slot.map(|since_ms| since_ms - request.began_ms),
    };
    // Only handovers that would overlap on a healthy path count as concurrent. Otherwise a slow path's backlog would
    // excuse it.
    let window_ms = paths.usual_ms(&transfer) + transfer.steps_ms;
    let is_near = |other: &&Request| (other.began_ms - request.began_ms).abs() <= window_ms;
    let earlier = before.iter().rev().take(MAX_NEIGHBOURS).take_while(is_near);
    let mut sent = 0;
    let mut received = 0;
    for other in earlier.chain(after.iter().take(MAX_NEIGHBOURS).take_while(is_near)) {
        if other.from == Some(route.from) {
            sent += other.new_tokens;
        }
        if other.from.is_some() && other.to == route.to {
            received += other.new_tokens;
        }
    }
    transfer.size.beside_tokens = u64::max(sent, received);
    Some(transfer)
}

pub(super) fn verdict_of(transfer: &Recorded, judgement: Judgement) -> Verdict {
    match (judgement.lateness, transfer.is_lost, judgement.is_excused) {
        (Lateness::Timely, ..) => Verdict::Timely,
        (Lateness::Unclear, ..) => Verdict::Unclear,
        (Lateness::Late, true, true) => Verdict::LostInFullWorker,
        (Lateness::Late, true, false) => Verdict::Lost,
        (Lateness::Late, false, true) => Verdict::FullWorker,
        (Lateness::Late, false, false) => Verdict::Late,
    }
}
