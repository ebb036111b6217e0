//! Why a decision passed over the decode hosts that a gateway prefers.
//!
//! The gateway chooses for itself if the agent chose no host, or if the chosen one has since shown a fault. It is told
//! which reasons are binding (orders and limits), and which are only estimates or missing information.

use std::collections::{BTreeMap, BTreeSet};

use seam_types::model::{DEFAULT_RAIL, LeaseRefusal, NodeName, PathState, Profile, Reason};
use serde::{Deserialize, Serialize};

use super::Policy;
use super::record::{CandidateRecord, DecisionRecord};

/// The reason that an agent did not choose a decode host, from the weakest to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Objection {
    /// Nothing shows a fault of the engine or of the KV network. The host's agent may be slow, unknown or unreachable.
    Unconfirmed,
    /// The host's path on a KV rail is less healthy than the path to another host.
    Gray,
    /// The host's ledger has no free session.
    Full,
    /// The host is draining.
    Draining,
    /// An operator has ruled the pair out, by an override or by the hosts' tags. Unknown objections from later versions
    /// are also read as this variant.
    #[serde(other)]
    Forbidden,
}

/// Whether a decision has no lease, or chose a host that is not the cheapest for the gateway.
pub fn has_objections(record: &DecisionRecord, costs: &[(NodeName, u32)]) -> bool {
    record.lease.is_none() || costs.iter().any(|(_, ms)| is_passed_over(record, costs, *ms))
}

/// Returns an objection for each host that cannot take the request, and for each host that is cheaper than the chosen
/// one.
pub fn objections(policy: &Policy, record: &DecisionRecord, costs: &[(NodeName, u32)]) -> Vec<(NodeName, Objection)> {
    let entry = record.request_id.as_ref().and_then(|id| policy.routes.requests.get(id));
    // Take each host's objection from its best path. Paths on the default rail count only if the host has no path on a
    // KV rail.
    let on_kv_rails = record.candidates.iter().filter(|candidate| candidate.target.is_on_kv_rail());
    let with_kv_rails = BTreeSet::from_iter(on_kv_rails.filter_map(|candidate| candidate.target.node.as_ref()));
    let mut of_paths = BTreeMap::<&NodeName, Objection>::new();
    for candidate in &record.candidates {
        if let Some(host) = &candidate.target.node
            && (candidate.target.is_on_kv_rail() || !with_kv_rails.contains(host))
        {
            let objection = objection_to(candidate, entry.and_then(|entry| entry.refusals.of(host)));
            of_paths.entry(host).and_modify(|least| *least = objection.min(*least)).or_insert(objection);
        }
    }
    let cheaper =
        Vec::from_iter(costs.iter().filter(|(_, ms)| is_passed_over(record, costs, *ms)).map(|(host, _)| host));
    for host in &cheaper {
        of_paths.entry(host).or_insert(Objection::Unconfirmed);
    }
    let mut all = Vec::new();
    for (host, mut objection) in of_paths {
        // Check overrides, compatibility and drains directly. A candidate has only one verdict, so a lease timeout may
        // hide them.
        if policy.overrides.restricts(host) || policy.view.is_incompatible(host) {
            objection = Objection::Forbidden;
        } else if policy.view.is_draining(host) {
            objection = objection.max(Objection::Draining);
        }
        if Some(host) != chosen_host(record) && (objection >= Objection::Full || cheaper.contains(&host)) {
            all.push((host.clone(), objection));
        }
    }
    all
}

/// Returns the prefill hosts that are blamed for the faults of their paths. A host is left out if its only rail is the
/// default one, because its probes then measure only the management network.
pub fn blamed_senders(policy: &Policy) -> Vec<NodeName> {
    let mut hosts = policy.view.blamed_sources();
    hosts.retain(|host| policy.view.rails_of(host).iter().any(|rail| rail.name.as_str() != DEFAULT_RAIL));
    hosts
}

fn chosen_host(record: &DecisionRecord) -> Option<&NodeName> {
    record.chosen.as_ref()?.node.as_ref()
}

/// Whether the gateway would prefer a host with this cost to the chosen host. The reference profile ignores costs.
fn is_passed_over(record: &DecisionRecord, costs: &[(NodeName, u32)], cost_ms: u32) -> bool {
    let Some(chosen) = chosen_host(record) else { return true };
    let chosen_ms = costs.binary_search_by(|(host, _)| host.cmp(chosen)).ok().and_then(|at| costs.get(at));
    record.profile == Profile::Mesh && chosen_ms.is_some_and(|(_, chosen_ms)| cost_ms < *chosen_ms)
}

fn objection_to(candidate: &CandidateRecord, refusal: Option<LeaseRefusal>) -> Objection {
    let has_refused = |kind| refusal == Some(kind);
    let is_on_kv_rail = candidate.target.is_on_kv_rail();
    match candidate.code {
        Reason::RejectedLeaseRefused if has_refused(LeaseRefusal::Model) => Objection::Forbidden,
        Reason::RejectedLeaseRefused if has_refused(LeaseRefusal::Draining) => Objection::Draining,
        Reason::RejectedLeaseRefused if has_refused(LeaseRefusal::Sessions) => Objection::Full,
        // Count the host as full only if the refusal came from the host's report, in which case `observed` is set. A
        // capacity refusal without `observed` came from the gateway itself, so it does not show that the host has no
        // sessions left to lease.
        Reason::RejectedCapacity if candidate.capacity.remaining == 0 && candidate.observed.is_some() => {
            Objection::Full
        }
        // The request has used up its lease requests before it came to this host.
        Reason::RejectedLeaseRefused
            if refusal.is_none() && candidate.observed.is_some() && candidate.capacity.remaining == 0 =>
        {
            Objection::Full
        }
        _ if candidate.capacity.remaining == 0 && candidate.agent_cost_ms.is_some() => Objection::Full,
        _ if is_on_kv_rail && candidate.path_state != PathState::Healthy => Objection::Gray,
        Reason::RejectedLeaseRefused
        | Reason::RejectedCapacity
        | Reason::RejectedRecovering
        | Reason::RejectedUnproven
        | Reason::RejectedStale => Objection::Unconfirmed,
        _ if is_on_kv_rail && !candidate.admissible => Objection::Gray,
        _ => Objection::Unconfirmed,
    }
}
