//! For how long a host is believed that it is full.
//!
//! Nobody asks a full host, so no quote corrects that word. Where gossip is late or lost, every host that was full once
//! would stay so, until nothing is served.

use super::candidate::Candidate;
use super::decide::{Decision, Terms, decide_to_ask};
use super::demand::takes_least_bad;
use crate::model::{Profile, Reason};

/// Before work that is served in any case is refused, the word holds for so many milliseconds. It is older than that
/// when gossip brings it: this only bounds how often a full host is asked.
pub const FULL_FOR_MS: u64 = 20;

/// Decides for a request that asks for a lease. Only its first asks go to hosts whose word is stale, so that others are
/// left for those with room.
pub(super) fn decide(terms: &Terms<'_>, is_first: bool, candidates: &mut [Candidate]) -> Decision {
    let mut holding_for = |ms: Option<u64>| {
        let ms = ms.filter(|_| terms.profile == Profile::Mesh);
        // A path on trial has the same code, for another reason.
        for candidate in candidates.iter_mut().filter(|one| may_have_room(one, ms) && one.health.failed_bytes == 0) {
            candidate.barred.take_if(|barred| barred.code == Reason::RejectedCapacity);
        }
        decide_to_ask(terms, ms, candidates)
    };
    let decision = holding_for(is_first.then_some(terms.thresholds.stale_after_ms as u64));
    if decision.choice.chosen.is_none() && takes_least_bad(terms.workload) {
        holding_for(Some(FULL_FOR_MS))
    } else {
        decision
    }
}

/// Whether a host's word on its room is too old to refuse it for.
pub(super) fn may_have_room(candidate: &Candidate, full_for_ms: Option<u64>) -> bool {
    matches!((candidate.capacity_age_ms, full_for_ms), (Some(age_ms), Some(holds_ms)) if age_ms >= holds_ms)
}
