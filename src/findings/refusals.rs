//! Explains why no decode host was found for a request.

use std::collections::{BTreeMap, BTreeSet};

use seam_cores::policy::is_health_refusal;
use seam_cores::policy::record::DecisionRecord;
use seam_types::diagnosis::names;
use seam_types::model::{NodeName, Reason};

use super::{Host, Refusal};

/// The reason each decode host was rejected, grouped by reason.
pub(super) fn causes(refusal: &Refusal, hosts: &[Host]) -> String {
    if refusal.hosts.is_empty() {
        return "there is no path to any decode host".to_owned();
    }
    let cause = |(node, reason): &(NodeName, Reason)| {
        // For a host that takes no work, use the cause from the host's own report, because a decision records only that
        // the host is unavailable.
        let host = hosts.binary_search_by(|host| host.node.cmp(node)).ok().and_then(|at| hosts.get(at));
        host.filter(|host| !host.takes_work() && !is_health_refusal(*reason))
            .map_or(describe_reason(*reason), |host| &host.words)
    };
    grouped(refusal.hosts.iter().map(|refused| (&refused.0, cause(refused))))
}

/// Lists the decode hosts that a decision refused, or skipped because their paths are degraded, each with the cause.
pub(super) fn passed_over(record: &DecisionRecord) -> String {
    let sound = record.candidates.iter().filter(|one| one.chosen || (one.admissible && !one.path_state.is_degraded()));
    let sound: BTreeSet<_> = sound.filter_map(|one| one.target.node.as_ref()).collect();
    let Refusal { hosts, .. } = Refusal::of(record, false);
    grouped(
        hosts.iter().filter(|(node, _)| !sound.contains(node)).map(|(node, reason)| (node, describe_reason(*reason))),
    )
}

/// Groups hosts by cause, the most frequent cause first: `d0, d1 (full); d2 (recovering)`.
pub(super) fn grouped<'a>(hosts: impl Iterator<Item = (&'a NodeName, &'a str)>) -> String {
    let mut causes: BTreeMap<&str, Vec<&NodeName>> = BTreeMap::new();
    hosts.for_each(|(node, cause)| causes.entry(cause).or_default().push(node));
    let mut causes = Vec::from_iter(causes);
    causes.sort_by_key(|(_, nodes)| std::cmp::Reverse(nodes.len()));
    let rest: usize = causes.iter().skip(4).map(|(_, nodes)| nodes.len()).sum();
    let named = causes.iter().take(4).map(|(cause, nodes)| format!("{} ({cause})", names(nodes)));
    named.chain((rest > 0).then(|| format!("{rest} more"))).collect::<Vec<_>>().join("; ")
}

/// Whether a host was rejected only for the health of its path, so that advise mode would have used it.
pub(super) fn is_refused_only_for_path_health(refusal: &Refusal, hosts: &[Host]) -> bool {
    let has_capacity = |node: &NodeName| hosts.iter().any(|host| host.node == *node && host.takes_work());
    refusal.hosts.iter().any(|(node, reason)| is_health_refusal(*reason) && has_capacity(node))
}

fn describe_reason(reason: Reason) -> &'static str {
    match reason {
        Reason::RejectedPoolState => "its path or engine is unusable",
        Reason::RejectedPrsTooHigh => "its path is degraded, and its risk score is too high",
        Reason::RejectedLatencySlaViolation => "its path is too slow for the class",
        Reason::RejectedJitterIntolerance => "its path has too much jitter for the class",
        Reason::RejectedCriticalityTooHighForState => "its path is too degraded for the class",
        Reason::RejectedBandwidth => "its path has too little bandwidth",
        Reason::RejectedTransferBudget => "the transfer would exceed its time budget",
        Reason::RejectedUnproven => "its path is unproven",
        Reason::RejectedStale => "its path is stale",
        Reason::RejectedCapacity => "no capacity for the request",
        Reason::RejectedDraining => "draining, or its engine is down",
        Reason::RejectedRecovering => "recovering",
        Reason::RejectedIncompatible => "different model or compat key",
        Reason::RejectedLeaseRefused => "it refused the lease, or did not answer",
        Reason::RejectedOverride => "taken out by an operator, or excluded by the caller",
        Reason::AdmittedDespiteDegradation => "its path is gray",
        Reason::Admitted | Reason::AdmittedLeastBad | Reason::ReroutedToAlternate | Reason::NoAdmissiblePool => {
            reason.as_str()
        }
    }
}
