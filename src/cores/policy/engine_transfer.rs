//! Judges the candidates for an engine's KV transfer by a gateway's estimates, and writes those estimates into the
//! decision record.
//!
//! An inadmissible path costs more, but is never ruled out. The cheapest host therefore determines which kind of path
//! the request takes: healthy, tolerated or refused. The agent's probes and leases then choose among the hosts with
//! that kind of path.

use std::sync::Arc;

use seam_types::model::{Capacity, DEFAULT_RAIL, Outcome, PathHealth, PathId, PathState, Profile, Reason, Workload};

use super::alternates::{Alternates, Availability};
use super::costs::Costs;
use super::decide::{Assessment, Candidate, Choice, Decision, Load, Terms, Verdict};
use super::demand::Demand;
use super::forecast::{Forecast, PathEstimate, Unavailable};
use super::limits::Limits;
use super::record::{CandidateRecord, DecisionRecord, reason_of};
use super::rules::Rules;
use super::select::{Rank, SelectionPolicy, Skipped};
use super::{admit, score};

/// How one class regards a path: healthy, gray but within the class's limits, or gray and beyond them.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Healthy,
    Tolerated,
    Refused,
}

/// A candidate, the gateway's estimate of its transfers, and the verdict that follows from that estimate.
pub struct Judged {
    candidate: Candidate,
    estimate: PathEstimate,
    assessment: Assessment,
    /// The candidate's rank. The record's schema requires one for each admissible candidate, even though the costs make
    /// the decision.
    rank: Rank,
    /// The path is within the class's limits, even if the host is refused for another reason.
    is_tolerated: bool,
    /// The candidate was left out of the agent's decision, because the cheapest host has a different `Kind`.
    is_set_aside: bool,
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
        Self { candidate, estimate, assessment, rank, is_tolerated: by_limits.admits(), is_set_aside: false }
    }

    fn cost_ms(&self) -> Option<u32> {
        self.estimate.cost(self.is_tolerated)
    }

    fn kind(&self) -> Kind {
        match self.estimate.gray() {
            None => Kind::Healthy,
            Some(_) if self.is_tolerated => Kind::Tolerated,
            Some(_) => Kind::Refused,
        }
    }
}

/// Completes the record of a decision that a gateway made itself. If `has_chosen` is set, the first candidate is the
/// chosen one.
pub fn record_of_gateway(
    undecided: DecisionRecord,
    limits: Limits,
    all: &[Judged],
    has_chosen: bool,
) -> DecisionRecord {
    let (candidates, assessments): (Vec<_>, _) = all.iter().map(|it| (it.candidate.clone(), it.assessment)).unzip();
    let choice = Choice { outcome: Outcome::NoAdmissiblePool, chosen: has_chosen.then_some(0) };
    let mut record = undecided.with_decision(&candidates, &Decision { choice, assessments });
    conclude(&mut record, limits, all, &[]);
    record
}

/// The candidate paths that an agent considers when a gateway asks it to choose a decode host. Each candidate is judged
/// by the gateway's estimate of the transfer, which comes from `forecast`.
pub(super) struct EngineTransfer<'a> {
    forecast: &'a Forecast,
    all: Vec<Judged>,
}

impl<'a> EngineTransfer<'a> {
    /// Judges the candidates, and bars those that the decision must not choose.
    pub(super) fn prepare(forecast: &'a Forecast, terms: &Terms<'_>, candidates: &mut [Candidate]) -> Self {
        let unknown = PathEstimate { unavailable: Some(Unavailable::Unknown), ..PathEstimate::default() };
        let estimates =
            Vec::from_iter(candidates.iter().map(|it| *forecast.of(it.target.node.as_ref()).unwrap_or(&unknown)));
        for (candidate, estimate) in candidates.iter_mut().zip(&estimates) {
            candidate.barred = estimate.unavailable.map(Unavailable::verdict).or(candidate.barred);
            ignore_noise(candidate);
        }
        let rules = Rules::of(terms.profile, terms.thresholds);
        let demand = Demand::of(terms);
        let availability = Availability::among(&rules, candidates);
        let judge = |(at, (candidate, estimate)): (usize, (&Candidate, PathEstimate))| {
            let mut it =
                Judged::new(terms, forecast.limits(), candidate.clone(), (estimate, availability.alternates_of(at)));
            if estimate.gray().is_none() || candidate.overridden {
                let Assessment { load, prs, .. } = it.assessment;
                it.assessment.verdict = admit::verdict_on(&rules, &demand, candidate, &load, prs, false);
            }
            it
        };
        let mut all = Vec::from_iter(candidates.iter().zip(estimates).enumerate().map(judge));
        // When looking for the cheapest host, include the healthy hosts on which this agent cannot get a lease, because
        // the gateway may use them without one.
        let healthy =
            forecast.hosts.iter().filter(|(_, it)| it.gray().is_none()).map(|(_, it)| (it.cost(true), Kind::Healthy));
        let costs = all.iter().map(|it| (it.cost_ms(), it.kind())).chain(healthy);
        if let Some((_, kind)) = costs.filter(|(ms, _)| ms.is_some()).min_by_key(|(ms, _)| *ms) {
            for (it, candidate) in all.iter_mut().zip(candidates).filter(|(it, _)| it.kind() != kind) {
                it.is_set_aside = true;
                candidate.barred = Some(Unavailable::Failing.verdict());
            }
        }
        Self { forecast, all }
    }

    pub(super) fn costs(&self) -> Costs {
        Vec::from_iter(self.all.iter().filter_map(|it| it.candidate.target.node.clone().zip(it.cost_ms()))).into()
    }

    /// Writes the gateway's estimates, and the verdicts that follow from them, into the decision's record. `asked`
    /// lists the paths on which a lease is requested.
    pub(super) fn complete(&self, record: &mut DecisionRecord, asked: &[PathId]) {
        for (old, it) in record.candidates.iter_mut().zip(&self.all) {
            let mut assessment = it.assessment;
            // Keep the agent's own verdict if the path is healthy, or if the class tolerates the path but the agent
            // refused it. Unlike the verdict from the gateway's estimate, the agent's verdict accounts for stale
            // reports and for the fallback to the least bad candidate.
            if !it.is_set_aside && (it.kind() == Kind::Healthy || it.is_tolerated && !old.admissible) {
                assessment.verdict = Verdict { code: old.code, observed: old.observed, limit: old.limit };
            }
            let mut new = CandidateRecord::unranked(&it.candidate, &assessment);
            if new.admissible {
                new.selection_policy = old.selection_policy;
                new.selection_vector = old.selection_vector;
                new.skipped_reason = old.skipped_reason;
                new.gateway_cost_ms = old.gateway_cost_ms;
                new.detail = old.detail.take();
            }
            *old = CandidateRecord { chosen: old.chosen, ..new };
        }
        let Workload { mode, on_no_admissible, .. } = *record.workload;
        record.workload = Arc::new(Workload { mode, on_no_admissible, ..Workload::clone(&self.forecast.workload) });
        conclude(record, self.forecast.limits(), &self.all, asked);
    }
}

/// Clears the probe latency of a path on the default rail, unless the path is degraded. That rail is the management
/// network, so a few milliseconds of delay there say nothing about a KV transfer.
fn ignore_noise(Candidate { target, health, .. }: &mut Candidate) {
    if target.path.as_ref().is_some_and(|path| path.rail.as_str() == DEFAULT_RAIL) && !health.state.is_degraded() {
        *health = PathHealth { state: PathState::Healthy, gfs: 0.0, p99_latency_ms: 0.0, jitter_ms: 0.0, ..*health };
    }
}

/// Sets the record's outcome, and the reason why each candidate that was not chosen lost.
fn conclude(record: &mut DecisionRecord, limits: Limits, all: &[Judged], asked: &[PathId]) {
    record.transfer_sla_ms = Some(limits.transfer_sla_ms);
    let best = record.candidates.iter().zip(all).find(|(it, _)| it.chosen).map(|(_, it)| it);
    let tolerated = best.filter(|it| it.kind() == Kind::Tolerated);
    let best_ms = best.and_then(Judged::cost_ms);
    let mut is_rerouted = false;
    for (candidate, it) in record.candidates.iter_mut().zip(all) {
        if !candidate.admissible
            && (candidate.chosen || candidate.target.path.as_ref().is_some_and(|it| asked.contains(it)))
        {
            candidate.admissible = true;
            candidate.code = Reason::AdmittedLeastBad;
        }
        if !candidate.admissible {
            candidate.detail = it.estimate.unavailable.map(|why| why.text().into());
            continue;
        }
        if candidate.selection_policy.is_none() {
            candidate.selection_policy = Some(it.rank.policy);
            candidate.selection_vector = it.rank.vector;
        }
        candidate.gateway_cost_ms = candidate.gateway_cost_ms.or(it.cost_ms());
        // Say why a candidate lost only if the chosen candidate has a cost. A routing policy that uses no costs does
        // not rank the candidates, so there is no reason to give.
        if !candidate.chosen && candidate.skipped_reason.is_none() && best_ms.is_some() {
            let is_healthier = tolerated.is_some() && !candidate.path_state.is_degraded();
            is_rerouted |= is_healthier;
            let is_fuller =
                tolerated.is_some_and(|best| it.assessment.load.utilization > best.assessment.load.utilization);
            candidate.skipped_reason = Some(match it.cost_ms() {
                _ if is_healthier && is_fuller && !limits.is_strict() => Skipped::HealthySpared,
                cost_ms if cost_ms == best_ms => Skipped::TieHash,
                _ => Skipped::SlowerQuote,
            });
        }
    }
    record.outcome = match record.candidates.iter().find(|it| it.chosen).map(|it| it.code) {
        None => Outcome::NoAdmissiblePool,
        Some(Reason::AdmittedLeastBad) => Outcome::AdmittedLeastBad,
        Some(_) if is_rerouted || record.outcome == Outcome::ReroutedToAlternate => Outcome::ReroutedToAlternate,
        Some(Reason::Admitted) => Outcome::Admitted,
        Some(_) => Outcome::AdmittedDespiteDegradation,
    };
    record.reason = reason_of(record.outcome);
}
