//! Attributes a path's degradation to the source host, the destination host or the network between them, by majority
//! among several observers. A single observer cannot tell them apart.

use std::collections::{BTreeMap, BTreeSet};

use seam_types::model::{Blame, NodeName};

/// A host is blamed for a degraded path if its paths to or from more than this fraction of its other peers are degraded
/// too. The fraction is written as (numerator, denominator).
const MAJORITY: (usize, usize) = (1, 2);

/// The source and destination pairs that have a degraded path.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct DegradedPairs {
    by_destination: BTreeMap<NodeName, BTreeSet<NodeName>>,
    by_source: BTreeMap<NodeName, usize>,
}

impl DegradedPairs {
    /// One entry for each pair of a source and a destination with a degraded path.
    pub(super) fn of<'a>(pairs: impl Iterator<Item = (&'a NodeName, &'a NodeName)>) -> Self {
        let mut degraded_pairs = Self::default();
        for (source, destination) in pairs {
            let by = degraded_pairs.by_destination.entry(destination.clone()).or_default();
            if by.insert(source.clone()) {
                *degraded_pairs.by_source.entry(source.clone()).or_default() += 1;
            }
        }
        degraded_pairs
    }

    /// Decides what to blame for the degraded path from `source` to `destination`. `sources` and `destinations` are the
    /// numbers of live hosts in each role, including these two. The paths between these two and the other hosts are the
    /// evidence.
    pub(super) fn blame(
        &self,
        source: &NodeName,
        destination: &NodeName,
        sources: usize,
        destinations: usize,
    ) -> Option<Blame> {
        let other_sources = sources.saturating_sub(1);
        let other_destinations = destinations.saturating_sub(1);
        let by = self.by_destination.get(destination);
        let here = usize::from(by.is_some_and(|by| by.contains(source)));
        let also_from = by.map_or(0, BTreeSet::len) - here;
        let also_to = self.by_source.get(source).copied().unwrap_or(0).saturating_sub(here);
        let is_majority = |part: usize, total: usize| total > 0 && part * MAJORITY.1 > total * MAJORITY.0;
        if is_majority(also_from, other_sources) {
            Some(Blame::Destination)
        } else if is_majority(also_to, other_destinations) {
            Some(Blame::Source)
        } else if other_sources > 0 && other_destinations > 0 {
            Some(Blame::Between)
        } else {
            None
        }
    }

    /// Returns the sources that are blamed for at least one of their paths.
    pub(super) fn blamed_sources(&self, sources: usize, destinations: usize) -> Vec<NodeName> {
        let pairs = self.by_destination.iter().flat_map(|(to, by)| by.iter().map(move |from| (from, to)));
        let blamed = pairs.filter(|(from, to)| self.blame(from, to, sources, destinations) == Some(Blame::Source));
        blamed.map(|(from, _)| from).collect::<BTreeSet<_>>().into_iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn degraded_pairs(pairs: &[(&str, &str)]) -> DegradedPairs {
        let names: Vec<(NodeName, NodeName)> =
            pairs.iter().map(|(from, to)| (from.parse().unwrap(), to.parse().unwrap())).collect();
        DegradedPairs::of(names.iter().map(|(from, to)| (from, to)))
    }

    fn blame(pairs: &[(&str, &str)], sources: usize, destinations: usize) -> Option<Blame> {
        degraded_pairs(pairs).blame(&"p0".parse().unwrap(), &"d0".parse().unwrap(), sources, destinations)
    }

    #[test]
    fn blame_follows_the_majority_of_witnesses() {
        type Row = (&'static [(&'static str, &'static str)], usize, usize, Option<Blame>);
        let table: [Row; 8] = [
            // Only this path.
            (&[("p0", "d0")], 3, 3, Some(Blame::Between)),
            // Two rails to one host count as one pair.
            (&[("p0", "d0"), ("p0", "d0")], 2, 2, Some(Blame::Between)),
            // All paths of the source.
            (&[("p0", "d0"), ("p0", "d1"), ("p0", "d2")], 3, 3, Some(Blame::Source)),
            (&[("p0", "d0"), ("p0", "d1")], 3, 3, Some(Blame::Between)),
            // Every source reports the destination as degraded.
            (&[("p0", "d0"), ("p1", "d0"), ("p2", "d0")], 3, 3, Some(Blame::Destination)),
            (&[("p0", "d0"), ("p1", "d0")], 3, 3, Some(Blame::Between)),
            // There are no witnesses.
            (&[("p0", "d0")], 1, 1, None),
            (&[("p0", "d0")], 1, 4, None),
        ];
        for (pairs, sources, destinations, expected) in table {
            assert_eq!(blame(pairs, sources, destinations), expected, "{pairs:?} of {sources} and {destinations}");
        }
    }

    #[test]
    fn source_is_not_blamed_for_a_destination_that_is_bad_for_everyone() {
        let pairs = [("p0", "d0"), ("p0", "d1"), ("p0", "d2"), ("p1", "d0")];
        let blamed = |pairs: &[(&str, &str)]| degraded_pairs(pairs).blamed_sources(3, 3);
        assert_eq!(blamed(&pairs), ["p0".parse::<NodeName>().unwrap()]);
        assert_eq!(blamed(&[("p0", "d0"), ("p1", "d0"), ("p2", "d0")]), []);
    }

    #[test]
    fn a_source_without_witnesses_is_blamed_only_if_most_of_its_paths_are_bad() {
        assert_eq!(blame(&[("p0", "d0"), ("p0", "d1"), ("p0", "d2")], 1, 4), Some(Blame::Source));
    }
}
