//! Judges the candidates for an engine's KV transfer by a gateway's estimates, and writes the record of a choice that
//! was made by cost. An inadmissible path costs more, but is never ruled out.

use seam_types::model::{Capacity, Outcome, PathHealth, Profile, Reason};

use super::alternates::Alternates;
use super::decide::{Assessment, Candidate, Choice, Decision, Load, Terms};
use super::demand::Demand;
use super::forecast::{PathEstimate, Unavailable};
use super::limits::Limits;
use super::record::{DecisionRecord, reason_of};
use super::rules::Rules;
use super::score;
use super::select::{Rank, SelectionPolicy, Skipped};

/// A candidate, the gateway's estimate of its transfers, and the verdict that follows from that estimate.
pub struct Judged {
    pub(super) candidate: Candidate,
    estimate: PathEstimate,
    pub(super) assessment: Assessment,
    /// The candidate's rank. It decides only among candidates that cost the same.
    pub(super) rank: Rank,
    /// The path is within the class's limits, even if the host is refused for another reason.
    is_tolerated: bool,
    /// The cost that an agent has added to the gateway's, in milliseconds.
    pub(super) agent_cost_ms: u32,
}

impl Judged {
    pub fn new(
        terms: &Terms<'_>,
        limits: Limits,
        mut candidate: Candidate,
        (estimate, alternates): (PathEstimate, Alternates),
    ) -> Self {
        let rules = Rules::of(Profile::Mesh, terms.thresholds);
        let demand = Demand::of(terms);
        if let Some(transfers) = &estimate.health {
            candidate.health =
                PathHealth { sample_count: transfers.sample_count, ..candidate.health.shown_with(transfers) };
        }
        candidate.predicted_ms = if estimate.unavailable.is_none() { Some(estimate.predicted_ms.into()) } else { None };
        let health = &candidate.health;
        let capacity = candidate.capacity;
        let load = Load::of(&candidate.capacity);
        // For a gray path, record the gateway's own risk score, because the gateway routed by that score.
        let prs = match estimate.risk {
            Some(risk) => risk * limits.criticality,
            None => score::prs(limits.criticality, health.state.severity(), &load, &alternates),
        };
        // Count this request as a session. Otherwise a gray path that all other requests avoid would seem harmless.
        let exposed = Load::of(&Capacity { active_sessions: capacity.active_sessions.saturating_add(1), ..capacity });
        let fae = score::fae(&rules, terms.thresholds, &demand, health.gfs, &exposed, &alternates);
        let barred = estimate.unavailable.map(Unavailable::verdict).or(candidate.barred);
        let by_limits = limits.verdict(health, prs, rules.prs_limit);
        let assessment = Assessment { prs, fae, verdict: barred.unwrap_or(by_limits), load, alternates, rank: None };
        let rank = Rank::of(SelectionPolicy::of(&rules, &demand), &rules, &candidate, &load, terms.tie);
        Self { candidate, estimate, assessment, rank, is_tolerated: by_limits.admits(), agent_cost_ms: 0 }
    }

    fn cost_ms(&self) -> Option<u32> {
        self.estimate.cost(self.is_tolerated)
    }

    pub(super) fn total_cost_ms(&self) -> Option<u32> {
        Some(self.cost_ms()?.saturating_add(self.agent_cost_ms))
    }
}

/// Completes the record of a choice by cost, with the reason why each other candidate lost. `chosen` is an index into
/// `all`.
pub fn record_of(undecided: DecisionRecord, limits: Limits, all: &[Judged], chosen: Option<usize>) -> DecisionRecord {
    let (candidates, assessments): (Vec<_>, _) = all.iter().map(|it| (it.candidate.clone(), it.assessment)).unzip();
    let choice = Choice { outcome: Outcome::NoAdmissiblePool, chosen };
    let mut record = undecided.with_decision(&candidates, &Decision { choice, assessments });
    record.transfer_sla_ms = Some(limits.transfer_sla_ms);
    let best = chosen.and_then(|index| all.get(index));
    let best_ms = best.and_then(Judged::total_cost_ms);
    let is_best_degraded = best.is_some_and(|it| it.candidate.health.state.is_degraded());
    let mut is_rerouted = false;
    for (candidate, it) in record.candidates.iter_mut().zip(all) {
        if candidate.chosen && !candidate.admissible {
            candidate.admissible = true;
            candidate.code = Reason::AdmittedLeastBad;
        }
        if candidate.admissible || it.agent_cost_ms > 0 {
            candidate.gateway_cost_ms = it.cost_ms();
            candidate.agent_cost_ms = (it.agent_cost_ms > 0).then_some(it.agent_cost_ms);
        }
        if !candidate.admissible {
            candidate.detail = it.estimate.unavailable.map(|why| why.text().into());
            continue;
        }
        candidate.selection_policy = Some(it.rank.policy);
        candidate.selection_vector = it.rank.vector;
        // Say why a candidate lost only if the chosen candidate has a cost. A routing policy that uses no costs does
        // not rank the candidates, so there is no reason to give.
        if !candidate.chosen && best_ms.is_some() {
            is_rerouted |= is_best_degraded && !candidate.path_state.is_degraded();
            let is_tied = it.total_cost_ms() == best_ms;
            candidate.skipped_reason = Some(if is_tied { Skipped::TieHash } else { Skipped::SlowerQuote });
        }
    }
    record.outcome = match record.candidates.iter().find(|it| it.chosen).map(|it| it.code) {
        None => Outcome::NoAdmissiblePool,
        Some(Reason::AdmittedLeastBad) => Outcome::AdmittedLeastBad,
        Some(_) if is_rerouted => Outcome::ReroutedToAlternate,
        Some(Reason::Admitted) => Outcome::Admitted,
        Some(_) => Outcome::AdmittedDespiteDegradation,
    };
    record.reason = reason_of(record.outcome);
    record
}
