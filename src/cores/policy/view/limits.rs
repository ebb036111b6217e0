//! Caps the health of a source's paths when they are known to be worse than their probes show. This has two causes.
//! First, a path may cross a faulty NIC, which the NIC's host reports (see `nics/paths.rs`). Second, a gateway may have
//! found that the engines' transfers on the path are gray. The source passes that finding to its own policy core as a
//! path report.

use std::collections::BTreeMap;

use seam_types::model::{Blame, NodeName, ObservedPath, PathHealth, PathId, PathState};

use super::Observed;

/// Path reports arrive in numbered chunks. In the chunk with this number, a source tells its own policy core about its
/// worst KV rail to each host. That rail's health caps all paths to the host, because engines choose their own rails,
/// so picking a path on a good rail would not avoid the bad rail.
pub const OTHER_RAILS_CHUNK: u16 = 2;
/// The numbers of the chunks in which a source tells its own policy about the paths that a gateway has found gray.
/// There is one chunk for each part that the gateway can blame. A gateway sees the transfers of all senders, so its
/// blame takes precedence over this host's blame by majority.
pub const BLAME_CHUNKS: [(u16, Blame); 3] = [(3, Blame::Source), (4, Blame::Destination), (5, Blame::Between)];

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Limits {
    /// For each capped path, the end that has a faulty NIC (if any), and the best health that the fault allows.
    own: BTreeMap<PathId, (Option<Blame>, PathHealth)>,
    /// The caps that come from a worse rail to the same host. They apply only in decisions, so that operators still see
    /// which rail is bad.
    of_other_rails: BTreeMap<PathId, PathHealth>,
    /// For each path that a gateway has found gray, the blamed part and the state that the gateway found.
    blamed_by_gateways: BTreeMap<PathId, (Blame, PathState)>,
}

/// The blame that a chunk stands for, if it is one of [`BLAME_CHUNKS`].
fn blame_of_chunk(own: &NodeName, observer: &NodeName, chunk: u16) -> Option<Blame> {
    if observer != own {
        return None;
    }
    BLAME_CHUNKS.iter().find(|(number, _)| *number == chunk).map(|(_, blame)| *blame)
}

/// If a report is about a faulty NIC, returns the end of the path that has the NIC. Returns `None` for a measurement. A
/// source does not gossip its NIC faults, so a fault at the source is recognised only if the observer is this node,
/// `own`.
fn faulty_end(own: &NodeName, observer: &NodeName, report: &ObservedPath) -> Option<Blame> {
    match observer {
        _ if report.health.sample_count > 0 => None,
        _ if *observer == report.path.destination => Some(Blame::Destination),
        _ => (observer == own).then_some(Blame::Source),
    }
}

/// Returns the reports that are measurements. NIC faults are left out, because the fault of one NIC says nothing about
/// its host's other paths.
pub(super) fn measured<'a>(
    observed: &'a Observed,
    own: &'a NodeName,
) -> impl Iterator<Item = &'a ObservedPath> + Clone {
    let chunks = observed.iter().filter(move |((observer, chunk), _)| blame_of_chunk(own, observer, *chunk).is_none());
    chunks.flat_map(move |((observer, _), reports)| {
        reports.iter().filter(move |report| faulty_end(own, observer, report).is_none())
    })
}

impl Limits {
    pub(super) fn of(observed: &Observed, own: &NodeName, source: &NodeName) -> Self {
        let mut faults = Self::default();
        for ((observer, chunk), reports) in observed {
            for report in reports.iter().filter(|report| report.path.source == *source) {
                if observer == own && *chunk == OTHER_RAILS_CHUNK {
                    faults.of_other_rails.insert(report.path.clone(), report.health);
                    continue;
                }
                if let Some(blame) = blame_of_chunk(own, observer, *chunk) {
                    faults.blamed_by_gateways.insert(report.path.clone(), (blame, report.health.state));
                    continue;
                }
                let end = faulty_end(own, observer, report);
                if end.is_none() && observer != own {
                    continue;
                }
                let end = end.or(faults.faulty_end_of(&report.path));
                let health = faults.limit(&report.path, report.health);
                faults.own.insert(report.path.clone(), (end, health));
            }
        }
        faults
    }

    /// Returns the part of a path that is to blame for `state`: the end with a faulty NIC, or else the part that a
    /// gateway blames. The gateway's blame counts only if the gateway found a state at least as bad as `state`.
    /// Otherwise probes have found a worse fault, which the gateway's finding does not explain.
    pub(super) fn blame(&self, path: &PathId, state: PathState) -> Option<Blame> {
        self.faulty_end_of(path).or_else(|| {
            let (blame, found) = self.blamed_by_gateways.get(path)?;
            if state.is_degraded() && state.severity() <= found.severity() { Some(*blame) } else { None }
        })
    }

    fn faulty_end_of(&self, path: &PathId) -> Option<Blame> {
        self.own.get(path).and_then(|(end, _)| *end)
    }

    /// A path's measured health, capped at its limit.
    #[inline]
    pub(super) fn limit(&self, path: &PathId, health: PathHealth) -> PathHealth {
        self.own.get(path).map_or(health, |(_, limit)| health.limited_by(limit))
    }

    /// The health by which a decision ranks the path.
    #[inline]
    pub(super) fn for_decision(&self, path: &PathId, health: PathHealth) -> PathHealth {
        let health = self.limit(path, health);
        self.of_other_rails.get(path).map_or(health, |limit| health.limited_by(limit))
    }
}
