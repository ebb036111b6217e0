//! Finds what two *narrow* (low-bandwidth) paths share: the sender's NIC, the receiver's NIC, or their rail.
//!
//! Only large transfers reveal a narrow path. Waiting until a majority of hosts report it, as [`blame`](super::blame)
//! does, would cost each of those hosts a slow request.

use std::collections::{BTreeMap, BTreeSet};

use seam_types::model::{Blame, NodeName, PathHealth, PathId, RailName};

/// A path is narrow below this share of its bandwidth.
const NARROW_BELOW: f64 = 0.4;

/// Whether large transfers on a path are very slow or fail.
pub(super) fn is_narrow(health: &PathHealth) -> bool {
    health.failed_bytes > 0 || health.bandwidth_ratio.is_some_and(|ratio| ratio < NARROW_BELOW)
}

/// The narrow paths reported by any observer, by rail.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Narrow(BTreeMap<RailName, Ends>);

/// For each host, the hosts at the other end of its narrow paths.
#[derive(Clone, Debug, Default, PartialEq)]
struct Ends {
    sending: BTreeMap<NodeName, BTreeSet<NodeName>>,
    receiving: BTreeMap<NodeName, BTreeSet<NodeName>>,
}

impl Narrow {
    pub(super) fn among<'a>(degraded: impl Iterator<Item = (&'a PathId, &'a PathHealth)>) -> Self {
        let mut narrow = Self::default();
        for (PathId { source, destination, rail, .. }, _) in degraded.filter(|(_, health)| is_narrow(health)) {
            let ends = narrow.0.entry(rail.clone()).or_default();
            ends.sending.entry(source.clone()).or_default().insert(destination.clone());
            ends.receiving.entry(destination.clone()).or_default().insert(source.clone());
        }
        narrow
    }

    /// Returns the component that `path` shares with at least two narrow paths, which may include itself. `rails`
    /// counts this host's rails, and `receivers` the mesh's decode hosts.
    pub(super) fn blame(&self, path: &PathId, rails: usize, receivers: usize) -> Option<Blame> {
        let ends = self.0.get(&path.rail)?;
        // Blame the rail only if its narrow paths reach at least a quarter of the decode hosts, because a few bad paths
        // in a large mesh do not implicate their rail.
        if rails > 1 && self.0.len() == 1 && ends.sending.len() >= 2 && ends.receiving.len() >= (receivers / 4).max(2) {
            return Some(Blame::Between);
        }
        let nics = [
            (ends.sending.get(&path.source), Blame::Source),
            (ends.receiving.get(&path.destination), Blame::Destination),
        ];
        let counted = nics.into_iter().filter_map(|(others, end)| Some((others?.len(), end)));
        counted.filter(|(paths, _)| *paths >= 2).max_by_key(|(paths, _)| *paths).map(|(_, end)| end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_narrow_paths_blame_their_shared_nic_or_rail() {
        let health = PathHealth { bandwidth_ratio: Some(0.2), ..PathHealth::UNKNOWN };
        let path = |text: &str| format!("{text}/mock").parse::<PathId>().unwrap();
        let blame = |narrow: &[&str], rails, receivers| {
            let paths: Vec<PathId> = narrow.iter().map(|text| path(text)).collect();
            Narrow::among(paths.iter().map(|path| (path, &health))).blame(&path("p0>d0/a"), rails, receivers)
        };
        assert_eq!(blame(&["p1>d0/a", "p1>d0/a"], 1, 8), None, "one path, reported twice");
        assert_eq!(blame(&["p1>d0/a", "p2>d0/a"], 1, 8), Some(Blame::Destination));
        assert_eq!(blame(&["p1>d0/b", "p2>d0/b"], 2, 8), None, "another NIC");
        assert_eq!(blame(&["p0>d1/a", "p0>d2/a"], 1, 8), Some(Blame::Source));
        assert_eq!(blame(&["p1>d1/a", "p2>d2/a"], 2, 8), Some(Blame::Between));
        assert_eq!(blame(&["p1>d1/a", "p2>d2/a"], 1, 8), None, "the only rail");
        assert_eq!(blame(&["p1>d1/a", "p2>d2/a"], 2, 100), None, "two among many");
        assert_eq!(blame(&["p1>d1/a", "p2>d2/a", "p2>d2/b"], 2, 8), None, "the other rail is no better");
    }
}
