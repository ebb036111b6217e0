//! Chooses the decode host for a gateway's request.
//!
//! The gateway offers hosts with their costs, which reflect its caches, its engines' load and its transfers. The agent
//! adds the cost of what only it knows, and takes the cheapest host. Only an operator's order or limit rules a host out.

use std::collections::BTreeSet;
use std::sync::Arc;

use seam_types::model::{LeaseRefusal, NodeName, PathHealth, PathId, PathState, Reason, Workload};

use super::alternates::Availability;
use super::decide::{Candidate, Terms, Verdict};
use super::demand::Demand;
use super::engine_transfer::{Judged, record_of};
use super::forecast::{Forecast, PathEstimate, Unavailable};
use super::full::is_full_report_stale;
use super::limits::refusal_cost_ms;
use super::record::DecisionRecord;
use super::requests::Refusals;
use super::rules::Rules;
use super::{admit, explain};

/// The cost of a host that has reported itself full. It is small, because a refusal takes only a round trip.
const FULL_MS: u32 = 20;

/// One path to an offered host.
struct Offer {
    judged: Judged,
    is_ruled_out: bool,
    /// Why the host can give no lease now. That says nothing about its engine, which then serves without one.
    no_lease: Option<Reason>,
}

/// Completes the record with the cheapest candidate. Also returns its path, if its host is to be asked for a lease.
pub(super) fn choose(
    forecast: &Forecast,
    terms: &Terms<'_>,
    refusals: &Refusals,
    candidates: &[Candidate],
    undecided: DecisionRecord,
) -> (DecisionRecord, Option<PathId>) {
    let offers = judge_all(forecast, terms, refusals, candidates);
    let chosen = cheapest(forecast, &offers);
    let no_lease = chosen.and_then(|index| offers.get(index)?.no_lease);
    let all = Vec::from_iter(offers.into_iter().map(|offer| offer.judged));

    let mut record = record_of(undecided, forecast.limits(), &all, chosen);
    let Workload { mode, on_no_admissible, .. } = *record.workload;
    record.workload = Arc::new(Workload { mode, on_no_admissible, ..Workload::clone(&forecast.workload) });
    let Some(candidate) = chosen.and_then(|index| record.candidates.get_mut(index)) else { return (record, None) };
    if let Some(reason) = no_lease {
        candidate.detail = Some(explain::describe_reason(reason).into());
        return (record, None);
    }
    let path = candidate.target.path.clone();
    (record, path)
}

/// Returns the index of the cheapest offer. Returns `None` if a host is cheaper still to which this agent has no path,
/// so that the gateway can use that host.
fn cheapest(forecast: &Forecast, offers: &[Offer]) -> Option<usize> {
    let mut open = Vec::new();
    for (index, offer) in offers.iter().enumerate() {
        if !offer.is_ruled_out
            && let Some(cost_ms) = offer.judged.total_cost_ms()
        {
            let is_preferred = offer.judged.candidate.target.node == forecast.preferred;
            open.push(((cost_ms, !is_preferred), &offer.judged.rank, index));
        }
    }
    let ((best_ms, _), _, index) =
        open.into_iter().min_by(|one, other| one.0.cmp(&other.0).then_with(|| one.1.compare(other.1)))?;

    let known: BTreeSet<&NodeName> = offers.iter().filter_map(|it| it.judged.candidate.target.node.as_ref()).collect();
    let limits = forecast.limits();
    for (host, estimate) in &forecast.hosts {
        if !known.contains(host) && estimate.cost_for(&limits, 1.0).is_some_and(|cost_ms| cost_ms < best_ms) {
            return None;
        }
    }
    Some(index)
}

fn judge_all(forecast: &Forecast, terms: &Terms<'_>, refusals: &Refusals, candidates: &[Candidate]) -> Vec<Offer> {
    let unknown = PathEstimate { unavailable: Some(Unavailable::Unknown), ..PathEstimate::default() };
    let on_kv_rails = candidates.iter().filter(|it| it.target.is_on_kv_rail());
    let with_kv_rails: BTreeSet<&NodeName> = on_kv_rails.filter_map(|it| it.target.node.as_ref()).collect();
    let mut prepared = Vec::with_capacity(candidates.len());
    let mut extras = Vec::with_capacity(candidates.len());
    for original in candidates {
        let host = original.target.node.as_ref();
        let estimate = *forecast.of(host).unwrap_or(&unknown);
        // The gateway's costs already reflect each engine's speed.
        let mut candidate = Candidate { token_time_ratio: None, ..original.clone() };
        if !candidate.target.is_on_kv_rail() {
            // A lease request would cross this network, and only time out.
            if !candidate.overridden && !candidate.health.state.carries() {
                candidate.barred.get_or_insert(Verdict {
                    code: Reason::RejectedLeaseRefused,
                    observed: None,
                    limit: None,
                });
            }
            ignore_probes(&mut candidate);
            if host.is_some_and(|host| with_kv_rails.contains(host)) {
                candidate.barred = Some(Unavailable::Incompatible.verdict());
            }
        }
        let refusal = host.and_then(|host| refusals.of(host));
        let mut no_lease = candidate.barred.take_if(|bar| !is_binding(bar, refusal)).map(|bar| bar.code);
        // A host that lacks both KV bytes and sessions is still asked, because its limit on sessions is binding.
        no_lease.take_if(|reason| *reason == Reason::RejectedCapacity && candidate.capacity.hard_saturated());
        candidate.barred = estimate.unavailable.map(Unavailable::verdict).or(candidate.barred);
        prepared.push(candidate);
        extras.push((estimate, no_lease));
    }

    let rules = Rules::of(terms.profile, terms.thresholds);
    let availability = Availability::among(&rules, &prepared);
    let mut offers = Vec::with_capacity(prepared.len());
    for (index, (candidate, (estimate, no_lease))) in prepared.iter().zip(extras).enumerate() {
        let alternates = availability.alternates_of(index);
        let judged = Judged::new(terms, forecast.limits(), candidate.clone(), (estimate, alternates));
        let mut offer = Offer { judged, is_ruled_out: candidate.barred.is_some(), no_lease };
        // The agent's view of a path that the gateway finds gray includes the gateway's verdict, which must not count
        // twice.
        if !offer.is_ruled_out && (candidate.overridden || estimate.gray().is_none()) {
            offer.add_probes(&rules, terms, candidate);
        }
        if !offer.is_ruled_out && no_lease.is_none() {
            offer.add_ledger(terms);
        }
        offers.push(offer);
    }
    offers
}

/// Whether a bar comes from an operator's order or limit. `refusal` is the host's response to a lease request.
fn is_binding(bar: &Verdict, refusal: Option<LeaseRefusal>) -> bool {
    match (bar.code, refusal) {
        (Reason::RejectedLeaseRefused, Some(refusal)) => {
            matches!(refusal, LeaseRefusal::Sessions | LeaseRefusal::Draining | LeaseRefusal::Model)
        }
        // With figures, the request has used up its lease requests. Without, the host's earlier ones have timed out.
        (Reason::RejectedLeaseRefused, None) => bar.observed.is_some(),
        (Reason::RejectedUnproven | Reason::RejectedRecovering | Reason::RejectedCapacity, _) => false,
        _ => true,
    }
}

/// Forgets the probes of the default rail. It is the management network, which says nothing about a KV transfer.
fn ignore_probes(candidate: &mut Candidate) {
    let state = if candidate.overridden { candidate.health.state } else { PathState::Healthy };
    candidate.health = PathHealth { state, sample_count: candidate.health.sample_count, ..PathHealth::UNKNOWN };
}

impl Offer {
    /// Applies the class's limits to the probes in `probed`, or to the state that an operator has set.
    fn add_probes(&mut self, rules: &Rules<'_>, terms: &Terms<'_>, probed: &Candidate) {
        let state = probed.health.state;
        if !state.is_degraded() && rules.live.is_some_and(|live| live.unknown(probed).is_some()) {
            return;
        }
        let demand = Demand { transfer_budget_ms: None, ..Demand::of(terms) };
        let verdict = admit::verdict_on_path(rules, &demand, probed, self.judged.assessment.prs, None);
        self.judged.assessment.verdict = verdict;
        if probed.overridden && !verdict.admits() {
            self.is_ruled_out = true;
        } else if !state.carries() || !verdict.admits() || state.is_degraded() && terms.workload.is_strict() {
            self.judged.agent_cost_ms += refusal_cost_ms(!state.carries());
        }
    }

    /// Charges a host that has recently reported itself full. It may still be asked, because a gateway sends a new
    /// request as soon as one has ended, before gossip can report the free session.
    fn add_ledger(&mut self, terms: &Terms<'_>) {
        let trusted_ms = terms.thresholds.stale_after_ms as u64;
        if self.judged.assessment.load.hard_saturated && !is_full_report_stale(&self.judged.candidate, Some(trusted_ms))
        {
            self.judged.agent_cost_ms += FULL_MS;
        }
    }
}
