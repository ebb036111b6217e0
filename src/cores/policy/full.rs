//! Expires a host's report that it is full, when deciding whom to ask for a lease.
//!
//! A full host gets no lease requests, so no quote corrects its report. If gossip is late or lost, every host that was
//! once full would stay full, until nothing is served.

use seam_types::model::{Profile, Reason};

use super::candidate::Candidate;
use super::decide::{Decision, Terms, decide_for_lease};
use super::demand::takes_least_bad;

/// The age, in milliseconds, after which a host's report of being full is ignored as a last resort. This applies only
/// if the request has found no host and its class accepts the least bad candidate. In effect, the value limits the rate
/// of lease requests to a full host.
pub const FULL_FOR_MS: u64 = 20;

/// Makes the decision for a request that will then ask for a lease. In the first round of lease requests, a host that
/// reported being full may be chosen if that report is stale. Later rounds are kept for hosts that report free
/// capacity.
pub(super) fn decide(terms: &Terms<'_>, is_first: bool, candidates: &mut [Candidate]) -> Decision {
    let mut decide_trusting = |ms: Option<u64>| {
        let ms = if terms.profile == Profile::Mesh { ms } else { None };
        // Skip paths with a failed transfer: there, `RejectedCapacity` means that a trial transfer is in flight.
        for candidate in
            candidates.iter_mut().filter(|one| is_full_report_stale(one, ms) && one.health.failed_bytes == 0)
        {
            candidate.barred.take_if(|barred| barred.code == Reason::RejectedCapacity);
        }
        decide_for_lease(terms, ms, candidates)
    };
    let decision = decide_trusting(is_first.then_some(terms.thresholds.stale_after_ms as u64));
    match decision.choice.chosen {
        None if takes_least_bad(terms.workload) => decide_trusting(Some(FULL_FOR_MS)),
        _ => decision,
    }
}

/// Whether a host's capacity report is too old to justify a refusal.
pub(super) fn is_full_report_stale(candidate: &Candidate, full_for_ms: Option<u64>) -> bool {
    matches!((candidate.capacity_age_ms, full_for_ms), (Some(age_ms), Some(trusted_ms)) if age_ms >= trusted_ms)
}
