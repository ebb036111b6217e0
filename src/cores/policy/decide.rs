//! One decision, as a pure function: scores, admits and ranks the candidates for a class, and chooses the best.

use seam_types::model::{Outcome, Reason};

use super::alternates::Availability;
pub use super::assessment::Assessment;
pub use super::candidate::{Candidate, Load, Target, Verdict};
use super::demand::Demand;
pub use super::demand::Terms;
use super::round::round4;
use super::rules::{GFS_BAND, Rules, banded};
use super::select::{Rank, SelectionPolicy, lexical};
use super::{admit, exclude, late, score, slow};

/// Default for the fraction of a pool that may be excluded.
pub const MAX_EXCLUDED_FRACTION: f64 = 0.5;

/// The result of choosing among candidates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Choice {
    /// The outcome.
    pub outcome: Outcome,
    /// The chosen candidate's index, if any.
    pub chosen: Option<usize>,
}

/// One decision.
#[derive(Clone, Debug, PartialEq)]
pub struct Decision {
    /// The outcome and the chosen candidate.
    pub choice: Choice,
    /// One assessment per candidate, in their order.
    pub assessments: Vec<Assessment>,
}

impl Decision {
    /// Returns the indices of the admissible candidates, best first.
    #[must_use]
    pub fn ranking(&self) -> Vec<usize> {
        let ranked = |(index, assessment): (usize, &Assessment)| Some((assessment.rank?, index));
        let mut order: Vec<_> = self.assessments.iter().enumerate().filter_map(ranked).collect();
        order.sort_by(|(left, _), (right, _)| left.compare(right));
        order.into_iter().map(|(_, index)| index).collect()
    }
}

/// Chooses one of `candidates` for the class in `terms`.
///
/// The run time depends only on the number of candidates.
#[must_use]
pub fn decide(terms: &Terms<'_>, candidates: &[Candidate]) -> Decision {
    decide_for(terms, Demand::of(terms), candidates)
}

/// Like `decide`, but for a request that will go on to ask the chosen host for a lease. The host then confirms its
/// capacity itself, so a host's report that it is full is ignored once the report is `full_for_ms` old.
pub(super) fn decide_for_lease(terms: &Terms<'_>, full_for_ms: Option<u64>, candidates: &[Candidate]) -> Decision {
    decide_for(terms, Demand { requests_lease: true, full_for_ms, ..Demand::of(terms) }, candidates)
}

fn decide_for(terms: &Terms<'_>, demand: Demand, candidates: &[Candidate]) -> Decision {
    let rules = Rules::of(terms.profile, terms.thresholds);
    let policy = SelectionPolicy::of(&rules, &demand);
    let availability = Availability::among(&rules, candidates);
    let is_blackout = availability.is_blackout && rules.live.is_some_and(|live| live.tolerates_blackout(&demand));

    let assess = |(index, candidate): (usize, &Candidate)| {
        let health = &candidate.health;
        let load = Load::of(&candidate.capacity);
        let alternates = availability.alternates_of(index);
        let severity = health.state.severity();
        let prs = score::prs(demand.effective_criticality, severity, &load, &alternates);
        let fae = score::fae(&rules, terms.thresholds, &demand, health.gfs, &load, &alternates);
        let verdict = admit::verdict_on(&rules, &demand, candidate, &load, prs, is_blackout);
        Assessment { prs, fae, verdict, load, alternates, rank: None }
    };
    let mut assessments: Vec<Assessment> = candidates.iter().enumerate().map(assess).collect();
    // Ranking is a separate pass for speed. In the pass above, its call to the hash function would make the compiler
    // spill every score to the stack.
    for (candidate, assessment) in candidates.iter().zip(&mut assessments) {
        if assessment.verdict.admits() {
            assessment.rank = Some(Rank::of(policy, &rules, candidate, &assessment.load, terms.tie));
        }
    }
    if let Some(live) = &rules.live {
        late::demote_late(live, candidates, &mut assessments);
        let mut readmitted = exclude::readmit_over_limit(terms.max_excluded_fraction, candidates, &assessments);
        if demand.takes_least_bad && readmitted.is_empty() && assessments.iter().all(|one| one.rank.is_none()) {
            readmitted.extend(exclude::least_bad(live, terms.tie, candidates, &assessments, |_, _| true));
            if demand.requests_lease
                && let Some(first) = readmitted.first().and_then(|index| candidates.get(*index))
            {
                readmitted.extend(exclude::as_bad(live, terms.tie, first, candidates, &assessments));
            }
        }
        for index in readmitted {
            if let (Some(candidate), Some(assessment)) = (candidates.get(index), assessments.get_mut(index)) {
                let rank = Rank::of(policy, &rules, candidate, &assessment.load, terms.tie);
                assessment.verdict.code = Reason::AdmittedLeastBad;
                assessment.rank = Some(Rank { last_resort: true, ..rank });
            }
        }
    }
    let mut choice = Choice::among(&rules, candidates, &assessments);
    if let Some(live) = &rules.live
        && demand.takes_least_bad
        && let Some(chosen) = choice.chosen
        && let Some(index) = slow::faster_alternative(live, terms.tie, chosen, candidates, &assessments)
        && let (Some(candidate), Some(assessment)) = (candidates.get(index), assessments.get_mut(index))
    {
        if assessment.rank.is_none() {
            assessment.verdict.code = Reason::AdmittedLeastBad;
            assessment.rank = Some(Rank::of(policy, &rules, candidate, &assessment.load, terms.tie));
        }
        for (candidate, assessment) in candidates.iter().zip(&mut assessments) {
            assessment.rank.iter_mut().for_each(|rank| rank.last_resort |= slow::is_slow(live, candidate));
        }
        choice = Choice::among(&rules, candidates, &assessments);
    }
    Decision { choice, assessments }
}

impl Choice {
    /// Chooses the admissible candidate with the best rank, or the first of them if several tie. The outcome is
    /// recorded as a reroute if another admissible candidate is healthier than the chosen one.
    fn among(rules: &Rules<'_>, candidates: &[Candidate], assessments: &[Assessment]) -> Self {
        let ranks = assessments.iter().enumerate().filter_map(|(index, one)| Some((index, one.rank.as_ref()?)));
        let best = ranks.reduce(|best, next| if next.1.compare(best.1).is_lt() { next } else { best });
        let Some((chosen, best, Some(candidate), Some(assessment))) =
            best.map(|(index, rank)| (index, rank, candidates.get(index), assessments.get(index)))
        else {
            return Self { outcome: Outcome::NoAdmissiblePool, chosen: None };
        };
        let own = health_key(rules, candidate, &assessment.load);
        let is_healthier = |(candidate, one): (&Candidate, &Assessment)| {
            one.rank.as_ref().is_some_and(|rank| rank.last_resort == best.last_resort)
                && lexical(&health_key(rules, candidate, &one.load), &own).is_lt()
        };
        let outcome = match assessment.verdict.code {
            Reason::AdmittedLeastBad => Outcome::AdmittedLeastBad,
            // Skip the search if the chosen candidate is healthy and idle (all zeros), since none can be healthier.
            _ if own != [0.0; 3] && candidates.iter().zip(assessments).any(is_healthier) => {
                Outcome::ReroutedToAlternate
            }
            Reason::Admitted => Outcome::Admitted,
            _ => Outcome::AdmittedDespiteDegradation,
        };
        Self { outcome, chosen: Some(chosen) }
    }
}

/// Returns severity, GFS and utilization at the profile's resolution. Lower is healthier.
#[inline]
fn health_key(rules: &Rules<'_>, candidate: &Candidate, load: &Load) -> [f64; 3] {
    let severity = candidate.health.state.severity();
    match &rules.live {
        None => [severity, round4(candidate.health.gfs), load.utilization],
        Some(live) => [severity, banded(candidate.health.gfs, GFS_BAND), live.ranked_load(load)],
    }
}

#[cfg(test)]
mod tests;
