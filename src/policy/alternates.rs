//! Where else the work could go: the candidates that others may count on, in all and by what fails
//! together.

use std::hash::{BuildHasher as _, Hasher as _};

use foldhash::fast::FixedState;

use super::candidate::Candidate;
use super::rules::Rules;

/// Where else the work could go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Alternates {
    /// Every other candidate.
    pub total: u32,
    /// Those of them that could take it.
    pub available: u32,
}

impl Alternates {
    /// Nothing else could take it.
    #[must_use]
    pub fn sole_route(&self) -> bool {
        self.available == 0
    }
}

/// The candidates that others may count on, in all and by what fails together.
pub(super) struct WaysOut {
    others: u32,
    available: u32,
    /// One for each candidate.
    members: Vec<Member>,
    /// Nobody can vouch for any candidate that this request may use.
    pub(super) dark: bool,
}

/// A candidate among those that fail together. The first of them counts for all.
#[derive(Clone, Copy)]
struct Member {
    first: u32,
    available: u32,
}

/// No candidate.
const NOBODY: u32 = u32::MAX;

impl WaysOut {
    pub(super) fn among(rules: &Rules<'_>, candidates: &[Candidate]) -> Self {
        let others = u32::try_from(candidates.len().saturating_sub(1)).unwrap_or(u32::MAX);
        let dark = rules.live.is_some_and(|live| live.blackout(candidates));
        let (mut members, mut available) = (Vec::with_capacity(candidates.len()), 0);
        let mut firsts = rules.live.map(|_| Firsts::among(candidates));
        for (index, candidate) in (0..NOBODY).zip(candidates) {
            let first = firsts.as_mut().map_or(index, |firsts| firsts.like(index, candidate));
            members.push(Member { first, available: 0 });
            if is_available(rules, candidate, dark)
                && let Some(first) = members.get_mut(first as usize)
            {
                first.available += 1;
                available += 1;
            }
        }
        Self { others, available, members, dark }
    }

    /// What the candidate at `index` could be replaced by. What fails together with it is no way out.
    #[inline]
    pub(super) fn beside(&self, index: usize) -> Alternates {
        let first = self.members.get(index).and_then(|member| self.members.get(member.first as usize));
        Alternates { total: self.others, available: self.available - first.map_or(0, |first| first.available) }
    }
}

/// Whether other candidates may count on this one. One that is barred for this request is no
/// way out, nor is one that nobody can vouch for while others are known.
fn is_available(rules: &Rules<'_>, candidate: &Candidate, dark: bool) -> bool {
    candidate.health.state.carries()
        && !candidate.capacity.hard_saturated()
        && candidate.barred.is_none()
        && (dark || rules.live.is_none_or(|live| live.unknown(candidate).is_none()))
}

/// The first candidate of each group, by the hash of its name: a table of indices that is at most a quarter full. A map of
/// the standard library costs as much as all other rules together.
struct Firsts<'a> {
    candidates: &'a [Candidate],
    places: Vec<u32>,
}

impl<'a> Firsts<'a> {
    fn among(candidates: &'a [Candidate]) -> Self {
        Self { candidates, places: vec![NOBODY; (4 * candidates.len()).next_power_of_two()] }
    }

    /// The first that fails together with `candidate`, which is at `index` and follows all that were asked of before.
    fn like(&mut self, index: u32, candidate: &Candidate) -> u32 {
        let (name, mask) = (fails_with(candidate), self.places.len() - 1);
        let mut hasher = FixedState::default().build_hasher();
        hasher.write(name.as_bytes());
        let mut at = hasher.finish() as usize;
        while let Some(place) = self.places.get_mut(at & mask) {
            match self.candidates.get(*place as usize) {
                Some(first) if fails_with(first) == name => return *place,
                Some(_) => at = at.wrapping_add(1),
                None => {
                    *place = index;
                    break;
                }
            }
        }
        index
    }
}

/// The name of what fails together with a candidate: its risk group, or else itself.
fn fails_with(candidate: &Candidate) -> &str {
    match (&candidate.risk_group, &candidate.target.node) {
        (Some(group), _) => group.as_str(),
        (None, Some(node)) => node.as_str(),
        (None, None) => candidate.target.pool.as_str(),
    }
}
