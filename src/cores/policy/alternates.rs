//! Counts each candidate's available alternates, excluding those in its own failure domain. The counts feed `score`.

use std::hash::{BuildHasher as _, Hasher as _};

use foldhash::fast::FixedState;

use super::candidate::Candidate;
use super::rules::Rules;

/// The other candidates that could serve a request instead of this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Alternates {
    /// Number of other candidates.
    pub total: u32,
    /// Number of those that are available.
    pub available: u32,
}

impl Alternates {
    /// Whether no alternate is available.
    #[must_use]
    pub fn sole_route(&self) -> bool {
        self.available == 0
    }
}

/// Counts of available candidates, in total and per failure domain.
pub(super) struct Availability {
    others: u32,
    available: u32,
    /// One entry for each candidate, in the same order.
    members: Vec<Member>,
    /// Telemetry blackout: no candidate that this request may use has fresh samples.
    pub(super) is_blackout: bool,
}

/// The bookkeeping for one candidate. `first` is the index of the first candidate in the same failure domain. That
/// first candidate's entry holds the number of available candidates in the whole domain.
#[derive(Clone, Copy)]
struct Member {
    first: u32,
    available: u32,
}

/// Marks an empty slot.
const EMPTY_SLOT: u32 = u32::MAX;

impl Availability {
    pub(super) fn among(rules: &Rules<'_>, candidates: &[Candidate]) -> Self {
        let others = u32::try_from(candidates.len().saturating_sub(1)).unwrap_or(u32::MAX);
        let is_blackout = rules.live.is_some_and(|live| live.blackout(candidates));
        let mut members = Vec::with_capacity(candidates.len());
        let mut available = 0;
        let mut domains = rules.live.map(|_| FailureDomains::among(candidates));
        for (index, candidate) in (0..EMPTY_SLOT).zip(candidates) {
            let first = domains.as_mut().map_or(index, |domains| domains.first_in_domain(index, candidate));
            members.push(Member { first, available: 0 });
            if is_available(rules, candidate, is_blackout)
                && let Some(first) = members.get_mut(first as usize)
            {
                first.available += 1;
                available += 1;
            }
        }
        Self { others, available, members, is_blackout }
    }

    /// Returns the alternates of the candidate at `index`. Candidates in its own failure domain are not available to
    /// it.
    #[inline]
    pub(super) fn alternates_of(&self, index: usize) -> Alternates {
        let first = self.members.get(index).and_then(|member| self.members.get(member.first as usize));
        Alternates { total: self.others, available: self.available - first.map_or(0, |first| first.available) }
    }
}

/// Whether the candidate counts as an alternate for other candidates. A barred candidate never counts. An unproven or
/// stale candidate counts only during a blackout.
fn is_available(rules: &Rules<'_>, candidate: &Candidate, is_blackout: bool) -> bool {
    candidate.health.state.carries()
        && !candidate.capacity.hard_saturated()
        && candidate.barred.is_none()
        && (is_blackout || rules.live.is_none_or(|live| live.unknown(candidate).is_none()))
}

/// Maps each failure domain to its first candidate: an open-addressing hash table, at most a quarter full. A standard
/// library map would take as much CPU time as the rest of the decision.
struct FailureDomains<'a> {
    candidates: &'a [Candidate],
    slots: Vec<u32>,
}

impl<'a> FailureDomains<'a> {
    fn among(candidates: &'a [Candidate]) -> Self {
        Self { candidates, slots: vec![EMPTY_SLOT; (4 * candidates.len()).next_power_of_two()] }
    }

    /// Returns the index of the first candidate in the failure domain of `candidate`. Call it in order of `index`.
    fn first_in_domain(&mut self, index: u32, candidate: &Candidate) -> u32 {
        let name = failure_domain(candidate);
        let mask = self.slots.len() - 1;
        let mut hasher = FixedState::default().build_hasher();
        hasher.write(name.as_bytes());
        let mut at = hasher.finish() as usize;
        while let Some(slot) = self.slots.get_mut(at & mask) {
            match self.candidates.get(*slot as usize) {
                Some(first) if failure_domain(first) == name => return *slot,
                Some(_) => at = at.wrapping_add(1),
                None => {
                    *slot = index;
                    break;
                }
            }
        }
        index
    }
}

/// Returns the candidate's failure domain: its risk group, else its host, else its pool.
fn failure_domain(candidate: &Candidate) -> &str {
    match (&candidate.risk_group, &candidate.target.node) {
        (Some(group), _) => group.as_str(),
        (None, Some(node)) => node.as_str(),
        (None, None) => candidate.target.pool.as_str(),
    }
}
