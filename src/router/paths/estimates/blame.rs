//! Decides which part explains each late transfer. The transfer then counts only weakly against the other parts that it
//! crossed.
//!
//! This is the greedy algorithm for weighted set cover. The part whose fault has the best fit per transfer claims its
//! late transfers first. Two bad NICs are therefore reported as two faults, rather than as one fault of the engine or
//! fabric that contains both.

use std::collections::{BTreeMap, BinaryHeap};

use super::cusum::{Estimate, Event};
use crate::paths::part::Part;

/// A part that late transfers have crossed.
pub(super) struct Candidate {
    pub(super) part: Part,
    /// The part's late transfers, oldest first, each with its index in the list of all late transfers.
    pub(super) events: Vec<(usize, Event)>,
    pub(super) timely: u64,
    /// The share of healthy transfers that are late.
    pub(super) noise: f64,
    /// The part is already gray. As hysteresis, it keeps its transfers if another part explains them only slightly
    /// better.
    pub(super) is_gray: bool,
    /// The index of the first late transfer of a settled fault. A later run of late transfers is no new fault.
    pub(super) settled_from: Option<usize>,
}

/// A candidate's most likely fault, and the late transfers that the fault would explain.
#[derive(Clone)]
pub(super) struct Claim {
    pub(super) estimate: Estimate,
    pub(super) events: Vec<(usize, Event)>,
    /// The log odds of the fault, divided by the surprisal (negative log probability) of its transfers without a fault.
    /// It is negative if noise is the more likely cause.
    fit: f64,
}

pub(super) struct Attribution {
    /// The probability that the part has a fault now.
    pub(super) probability: f64,
    pub(super) claim: Claim,
    /// Other parts explain the claim's transfers better.
    pub(super) is_runner_up: bool,
}

/// The part that explains a transfer, with its estimate.
type Explanation = Option<(Part, Estimate)>;

impl Candidate {
    /// Computes this part's claim, using only the transfers that no other part explains yet.
    fn claim(&self, owners: &[Explanation]) -> Option<Claim> {
        let mut events = self.events.clone();
        events.retain(|(at, _)| owner(owners, *at).is_none_or(|(part, _)| part == self.part));
        let estimate =
            Estimate::of(self.part, self.noise, &Vec::from_iter(events.iter().map(|(_, event)| *event)), self.timely)?;
        let settled_onset = events.partition_point(|(at, _)| self.settled_from.is_none_or(|first| *at < first));
        events.drain(..estimate.onset.min(settled_onset));
        let surprise: f64 = events.iter().map(|(_, event)| -event.chance.ln()).sum();
        Some(Claim { estimate, events, fit: (estimate.log_odds + f64::from(self.is_gray)) / surprise })
    }
}

impl Claim {
    /// Measures how well other faults already explain this claim's transfers. Returns the total log odds that the parts
    /// which now own those transfers would lose by giving them up.
    fn explained(&self, owners: &[Explanation]) -> f64 {
        let mut losses = BTreeMap::<Part, f64>::new();
        for (at, event) in &self.events {
            if let Some((part, estimate)) = owner(owners, *at) {
                let loss = losses.entry(part).or_default();
                *loss = (*loss + event.weight(estimate.share)).min(estimate.log_odds);
            }
        }
        losses.values().sum()
    }

    fn grant(&self, part: Part, owners: &mut [Explanation]) {
        for (at, _) in &self.events {
            if let Some(owner) = owners.get_mut(*at) {
                *owner = Some((part, self.estimate));
            }
        }
    }

    /// The claim's key in the priority queue; `None` if noise is more likely than the fault. Positive floats sort in
    /// the same order as their bit patterns.
    fn priority(&self) -> Option<u64> {
        if self.fit > 0.0 { Some(self.fit.to_bits()) } else { None }
    }
}

fn owner(owners: &[Explanation], at: usize) -> Explanation {
    *owners.get(at)?
}

/// Distributes the late transfers among the candidates, and returns each candidate's result. `transfers` is the total
/// number of late transfers.
pub(super) fn apportion(candidates: &[Candidate], transfers: usize) -> Vec<(Part, Attribution)> {
    let mut owners = vec![None; transfers];
    let whole = Vec::from_iter(candidates.iter().filter_map(|it| Some((it, it.claim(&owners)?))));
    let mut queue: BinaryHeap<_> = (0..).zip(&whole).filter_map(|(at, (_, it))| Some((it.priority()?, at))).collect();
    while let Some((expected, at)) = queue.pop() {
        let Some((candidate, _)) = whole.get::<usize>(at) else { continue };
        let Some(claim) = candidate.claim(&owners) else { continue };
        match claim.priority() {
            Some(priority) if priority >= expected => claim.grant(candidate.part, &mut owners),
            Some(priority) => queue.push((priority, at)),
            None => {}
        }
    }
    // By chance, a smaller part may have claimed a few transfers that a larger part's fault has caused. Give them to
    // the larger part if its fault alone is more likely than two separate faults.
    for (candidate, claim) in &whole {
        if claim.estimate.log_odds + f64::from(candidate.is_gray) > claim.explained(&owners) + 1.0 {
            claim.grant(candidate.part, &mut owners);
        }
    }
    let judge = |(candidate, claim): (&Candidate, Claim)| {
        let probability = claim.estimate.probability(claim.explained(&owners));
        let attribution = match candidate.claim(&owners) {
            Some(own) if own.fit > 0.0 || own.estimate.probability(0.0) >= probability => {
                Attribution { probability: own.estimate.probability(0.0), claim: own, is_runner_up: false }
            }
            Some(_) | None => Attribution { probability, claim, is_runner_up: true },
        };
        (candidate.part, attribution)
    };
    whole.into_iter().map(judge).collect()
}
