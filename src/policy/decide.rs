//! One decision: a slice of candidates and a workload in, an assessment of each and a choice out.

use std::cmp::Ordering;

use super::alternates::WaysOut;
pub use super::assessment::Assessment;
pub use super::candidate::{Candidate, Load, Target, Verdict};
use super::demand::Demand;
pub use super::demand::Terms;
use super::round::round4;
use super::rules::{GFS_BAND, Rules, banded};
use super::select::{Rank, SelectionPolicy, lexical};
use super::{admit, exclude, late, score, slow};
use crate::model::{Outcome, Reason};

/// The share of a pool that may be excluded, unless configured otherwise.
pub const MAX_EXCLUDED_FRACTION: f64 = 0.5;

/// How a choice among candidates ended.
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
    /// What was chosen.
    pub choice: Choice,
    /// One assessment per candidate, in their order.
    pub assessments: Vec<Assessment>,
}

impl Decision {
    /// The indices of the admissible candidates, the chosen one first, the next best after it.
    #[must_use]
    pub fn ranking(&self) -> Vec<usize> {
        let ranked = |(index, assessment): (usize, &Assessment)| Some((assessment.rank?, index));
        let mut order: Vec<_> = self.assessments.iter().enumerate().filter_map(ranked).collect();
        order.sort_by(|(left, _), (right, _)| left.compare(right));
        order.into_iter().map(|(_, index)| index).collect()
    }
}

/// Decides which of `candidates` should carry a workload now.
///
/// The cost grows with the number of candidates and nothing else.
#[must_use]
pub fn decide(terms: &Terms<'_>, candidates: &[Candidate]) -> Decision {
    decide_for(terms, Demand::of(terms), candidates)
}

/// The same where the chosen host will be asked for a lease, and so has the last word on its room: one that said
/// `full_for_ms` ago or more that it has none is not refused for that.
pub(super) fn decide_to_ask(terms: &Terms<'_>, full_for_ms: Option<u64>, candidates: &[Candidate]) -> Decision {
    decide_for(terms, Demand { asks: true, full_for_ms, ..Demand::of(terms) }, candidates)
}

fn decide_for(terms: &Terms<'_>, demand: Demand, candidates: &[Candidate]) -> Decision {
    let rules = Rules::of(terms.profile, terms.thresholds);
    let policy = SelectionPolicy::of(&rules, &demand);
    let ways_out = WaysOut::among(&rules, candidates);
    let dark = ways_out.dark && rules.live.is_some_and(|live| live.bears_blackout(&demand));

    let mut assessments = Vec::with_capacity(candidates.len());
    let mut best = Best::default();
    for (index, candidate) in candidates.iter().enumerate() {
        let health = &candidate.health;
        let load = Load::of(&candidate.capacity);
        let alternates = ways_out.beside(candidate);
        let severity = health.state.severity();
        let prs = score::prs(demand.effective_criticality, severity, &load, &alternates);
        let fae = score::fae(&rules, terms.thresholds, &demand, health.gfs, &load, &alternates);
        let verdict = admit::judge(&rules, &demand, candidate, &load, prs, dark);
        let rank = verdict.admits().then(|| {
            let rank = Rank::of(policy, &rules, candidate, &load, terms.tie);
            best.consider(index, rank, verdict.code, Wellness::of(&rules, candidate, &load));
            rank
        });
        assessments.push(Assessment { prs, fae, verdict, load, alternates, rank });
    }
    if let Some(live) = &rules.live {
        if late::put_last(live, candidates, &mut assessments) {
            best = Best::among(&rules, candidates, &assessments);
        }
        let mut taken = exclude::beyond_the_share(terms.max_excluded_fraction, candidates, &assessments);
        if best.is_empty() && taken.is_empty() && demand.takes_least_bad {
            taken.extend(exclude::least_bad(live, terms.tie, candidates, &assessments, |_, _| true));
            let first = taken.first().and_then(|index| candidates.get(*index)).filter(|_| demand.asks);
            taken.extend(first.and_then(|first| exclude::as_bad(live, terms.tie, first, candidates, &assessments)));
        }
        for index in taken {
            if let (Some(candidate), Some(assessment)) = (candidates.get(index), assessments.get_mut(index)) {
                let rank = Rank::of(policy, &rules, candidate, &assessment.load, terms.tie);
                let rank = Rank { last_resort: true, ..rank };
                assessment.verdict.code = Reason::AdmittedLeastBad;
                assessment.rank = Some(rank);
                best.consider(index, rank, assessment.verdict.code, Wellness::of(&rules, candidate, &assessment.load));
            }
        }
        if demand.takes_least_bad
            && let Some((chosen, ..)) = best.ranked
            && let Some(index) = slow::way_around(live, terms.tie, chosen, candidates, &assessments)
            && let (Some(candidate), Some(assessment)) = (candidates.get(index), assessments.get_mut(index))
        {
            if assessment.rank.is_none() {
                assessment.verdict.code = Reason::AdmittedLeastBad;
                assessment.rank = Some(Rank::of(policy, &rules, candidate, &assessment.load, terms.tie));
            }
            for (candidate, assessment) in candidates.iter().zip(&mut assessments) {
                assessment.rank.iter_mut().for_each(|rank| rank.last_resort |= slow::is_slow(live, candidate));
            }
            best = Best::among(&rules, candidates, &assessments);
        }
    }
    Decision { choice: best.choice(), assessments }
}

/// Severity, GFS, utilization, as far as a profile tells them apart: the smaller, the healthier.
#[derive(Clone, Copy)]
struct Wellness([f64; 3]);

impl Wellness {
    fn of(rules: &Rules<'_>, candidate: &Candidate, load: &Load) -> Self {
        let severity = candidate.health.state.severity();
        Self(match &rules.live {
            None => [severity, round4(candidate.health.gfs), load.utilization],
            Some(live) => [severity, banded(candidate.health.gfs, GFS_BAND), live.ranked_load(load)],
        })
    }
}

/// The best-ranked and the healthiest admissible candidate so far.
#[derive(Default)]
struct Best {
    ranked: Option<(usize, Rank, Reason)>,
    healthiest: Option<(usize, Rank, Wellness)>,
}

impl Best {
    fn among(rules: &Rules<'_>, candidates: &[Candidate], assessments: &[Assessment]) -> Self {
        let mut best = Self::default();
        for (index, (candidate, assessment)) in candidates.iter().zip(assessments).enumerate() {
            let Some(rank) = assessment.rank else { continue };
            best.consider(index, rank, assessment.verdict.code, Wellness::of(rules, candidate, &assessment.load));
        }
        best
    }

    fn is_empty(&self) -> bool {
        self.ranked.is_none()
    }

    fn consider(&mut self, index: usize, rank: Rank, code: Reason, wellness: Wellness) {
        let better = |than: &Rank| rank.compare(than) == Ordering::Less;
        if self.ranked.as_ref().is_none_or(|(_, leader, _)| better(leader)) {
            self.ranked = Some((index, rank, code));
        }
        let healthier = self.healthiest.as_ref().is_none_or(|(_, leader, its)| {
            let resort = rank.last_resort.cmp(&leader.last_resort);
            match resort.then_with(|| lexical(&wellness.0, &its.0)) {
                Ordering::Less => true,
                Ordering::Equal => better(leader),
                Ordering::Greater => false,
            }
        });
        if healthier {
            self.healthiest = Some((index, rank, wellness));
        }
    }

    fn choice(&self) -> Choice {
        let (Some((chosen, _, code)), Some((healthiest, _, _))) = (&self.ranked, &self.healthiest) else {
            return Choice { outcome: Outcome::NoAdmissiblePool, chosen: None };
        };
        let outcome = if *code == Reason::AdmittedLeastBad {
            Outcome::AdmittedLeastBad
        } else if chosen != healthiest {
            Outcome::ReroutedToAlternate
        } else if *code == Reason::Admitted {
            Outcome::Admitted
        } else {
            Outcome::AdmittedDespiteDegradation
        };
        Choice { outcome, chosen: Some(*chosen) }
    }
}

#[cfg(test)]
mod tests;
