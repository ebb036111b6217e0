//! Decides which part explains each late transfer, so that it counts little against the other parts that it crossed.
//!
//! This is the greedy algorithm for weighted set cover. The part whose fault explains its transfers best, for their
//! number, takes them first. So two bad NICs are two faults, and not one fault of all that contains them.

use std::collections::{BTreeMap, BinaryHeap};

use super::cusum::{Estimate, Event};
use crate::cores::routing::paths::part::Part;

/// A part that late transfers have crossed.
pub(super) struct Candidate {
    pub(super) part: Part,
    /// Each late transfer with its position among all, oldest first.
    pub(super) events: Vec<(usize, Event)>,
    pub(super) timely: u64,
    /// The share of healthy transfers that are late.
    pub(super) noise: f64,
    /// It keeps its transfers against an explanation that is only a little better.
    pub(super) is_gray: bool,
}

/// A candidate's likeliest fault, with the transfers that this has made late.
#[derive(Clone)]
pub(super) struct Claim {
    pub(super) estimate: Estimate,
    pub(super) events: Vec<(usize, Event)>,
    /// The share of the transfers' surprise that the fault explains. It is negative if noise is likelier.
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
    /// The claim on the transfers that no other part explains.
    fn claim(&self, owners: &[Explanation]) -> Option<Claim> {
        let mut events = self.events.clone();
        events.retain(|(at, _)| owner(owners, *at).is_none_or(|(part, _)| part == self.part));
        let estimate =
            Estimate::of(self.part, self.noise, &Vec::from_iter(events.iter().map(|(_, event)| *event)), self.timely)?;
        events.drain(..estimate.onset);
        let surprise: f64 = events.iter().map(|(_, event)| -event.chance.ln()).sum();
        Some(Claim { estimate, events, fit: (estimate.log_odds + f64::from(self.is_gray)) / surprise })
    }
}

impl Claim {
    /// The log odds that the present owners of its transfers would lose with them.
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

    /// Orders the claims that beat noise. Positive floats have the order of their bits.
    fn priority(&self) -> Option<u64> {
        if self.fit > 0.0 { Some(self.fit.to_bits()) } else { None }
    }
}

fn owner(owners: &[Explanation], at: usize) -> Explanation {
    *owners.get(at)?
}

/// The result for each candidate. There are `transfers` late transfers in all.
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
    // By chance, a few of a fault's transfers may fit a smaller part. One fault is then likelier than two.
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
