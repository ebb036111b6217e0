//! The reports on paths that do not come from this node's health core: other hosts' observations, and the faults that
//! this node has learned of from its NICs, its other rails and the gateways.

use std::collections::BTreeMap;

use seam_types::model::{Blame, NodeName, ObservedPath};
use serde::{Deserialize, Serialize};

use super::View;

/// A fault of a path from this node that the path's own probes do not show.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum PathFault {
    /// The path crosses a faulty NIC of this node.
    Nic,
    /// A gateway has found that the engines' transfers on the path are gray.
    GrayPair,
    /// A KV rail to the same host is degraded. The worst rail caps all paths to the host, because engines choose their
    /// own rails, so picking a path on a good rail would not avoid the bad one.
    OtherRail,
    /// A gateway blames this part of a gray pair. A gateway sees the transfers of all senders, so its blame takes
    /// precedence over this host's blame by majority.
    Blamed(Blame),
}

/// Other hosts' reports of unhealthy paths, by observer and chunk number.
pub(super) type Observed = BTreeMap<(NodeName, u16), Vec<ObservedPath>>;

/// One report on one path.
#[derive(Clone, Copy)]
pub(super) struct Report<'a> {
    pub(super) observer: &'a NodeName,
    /// Set if the observer is this node.
    pub(super) fault: Option<PathFault>,
    pub(super) seen: &'a ObservedPath,
}

impl Report<'_> {
    /// If the report is about a faulty NIC, returns the end of the path that has the NIC. Returns `None` for a
    /// measurement. A source does not gossip its NIC faults, so a fault at the source is recognised only if the
    /// observer is this node, `own`.
    pub(super) fn faulty_end(&self, own: &NodeName) -> Option<Blame> {
        if self.seen.health.sample_count > 0 {
            None
        } else if *self.observer == self.seen.path.destination {
            Some(Blame::Destination)
        } else if self.observer == own {
            Some(Blame::Source)
        } else {
            None
        }
    }
}

/// Every report, in the order of the observers' names. That order breaks ties between reports on one path.
pub(super) fn all<'a>(
    observed: &'a Observed,
    faults: &'a BTreeMap<PathFault, Vec<ObservedPath>>,
    own: &'a NodeName,
) -> impl Iterator<Item = Report<'a>> + Clone {
    let before = observed.range(..(own.clone(), 0)).flat_map(of_chunk);
    let after = observed.range((own.clone(), 0)..).flat_map(of_chunk);
    let faults = faults.iter().flat_map(move |(fault, paths)| {
        paths.iter().map(move |seen| Report { observer: own, fault: Some(*fault), seen })
    });
    before.chain(faults).chain(after)
}

fn of_chunk<'a>(
    ((observer, _), paths): (&'a (NodeName, u16), &'a Vec<ObservedPath>),
) -> impl Iterator<Item = Report<'a>> + Clone {
    paths.iter().map(move |seen| Report { observer, fault: None, seen })
}

/// Returns the reports that are measurements. NIC faults are left out, because the fault of one NIC says nothing about
/// its host's other paths.
pub(super) fn measured<'a>(
    reports: impl Iterator<Item = Report<'a>> + Clone,
    own: &'a NodeName,
) -> impl Iterator<Item = &'a ObservedPath> + Clone {
    reports
        .filter(move |it| !matches!(it.fault, Some(PathFault::Blamed(_))) && it.faulty_end(own).is_none())
        .map(|it| it.seen)
}

impl View {
    pub(super) fn reports(&self) -> impl Iterator<Item = Report<'_>> + Clone {
        all(&self.observed, &self.faults, &self.own.node)
    }

    /// Replaces the list of the paths that have `fault`.
    pub(in crate::policy) fn set_faults(&mut self, fault: PathFault, paths: Vec<ObservedPath>) {
        let before = self.faults.remove(&fault).unwrap_or_default();
        let concerns_own_paths = before.iter().chain(&paths).any(|seen| seen.path.source == self.own.node);
        if !paths.is_empty() {
            self.faults.insert(fault, paths);
        }
        if concerns_own_paths {
            self.fill_from_observers();
        }
        self.blame_cache.invalidate();
    }

    pub(in crate::policy) fn refile_own_chunks(&mut self, fault_of: fn(u16) -> Option<PathFault>) {
        for ((observer, chunk), paths) in std::mem::take(&mut self.observed) {
            match fault_of(chunk) {
                Some(fault) if observer == self.own.node => self.faults.insert(fault, paths),
                _ => self.observed.insert((observer, chunk), paths),
            };
        }
    }
}
