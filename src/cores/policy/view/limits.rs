//! The paths of one source whose health is worse than its probes show. Either they cross a faulty NIC, as the NIC's host
//! reports (see `nics/paths.rs`), or a gateway has found the engines' transfers gray, which the source reports to itself.

use std::collections::BTreeMap;

use super::Observed;
use crate::base::model::{Blame, NodeName, ObservedPath, PathHealth, PathId, PathState};

/// In this chunk a source reports to itself the worst KV rail to each host, as a limit on all of that host's paths.
/// Engines choose their own rails, so a good one is no way around a bad one.
pub(crate) const OTHER_RAILS_CHUNK: u16 = 2;
/// In these chunks a source repeats the paths that a gateway has found gray, sorted by the part that the gateway blames.
/// A gateway sees the transfers of all senders, so its blame replaces the majority of this host's witnesses.
pub(crate) const BLAME_CHUNKS: [(u16, Blame); 3] = [(3, Blame::Source), (4, Blame::Destination), (5, Blame::Between)];

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Limits {
    /// For each such path: the end that has a faulty NIC, if one has, and the best health that the fault allows.
    own: BTreeMap<PathId, (Option<Blame>, PathHealth)>,
    /// These count in decisions only, so that operators still see which rail is bad.
    of_other_rails: BTreeMap<PathId, PathHealth>,
    /// Each blame comes with the state that the gateway has found.
    blamed_by_gateways: BTreeMap<PathId, (Blame, PathState)>,
}

/// The blame that a chunk stands for, if it is one of [`BLAME_CHUNKS`].
fn blame_of_chunk(own: &NodeName, observer: &NodeName, chunk: u16) -> Option<Blame> {
    if observer != own {
        return None;
    }
    BLAME_CHUNKS.iter().find(|(number, _)| *number == chunk).map(|(_, blame)| *blame)
}

/// The end of a path whose NIC a report is about; `None` if the report is a measurement. `own` is this node, because a
/// source does not gossip the faults of its NICs.
fn faulty_end(own: &NodeName, observer: &NodeName, report: &ObservedPath) -> Option<Blame> {
    match observer {
        _ if report.health.sample_count > 0 => None,
        _ if *observer == report.path.destination => Some(Blame::Destination),
        _ => (observer == own).then_some(Blame::Source),
    }
}

/// All reports that are measurements. The fault of one NIC says nothing about its host's other paths.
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

    /// A gateway's blame counts only if its finding accounts for `state`, because probes may have found a worse fault.
    pub(super) fn blame(&self, path: &PathId, state: PathState) -> Option<Blame> {
        self.faulty_end_of(path).or_else(|| {
            let (blame, found) = self.blamed_by_gateways.get(path)?;
            if state.is_degraded() && state.severity() <= found.severity() { Some(*blame) } else { None }
        })
    }

    fn faulty_end_of(&self, path: &PathId) -> Option<Blame> {
        self.own.get(path).and_then(|(end, _)| *end)
    }

    /// A path's measured health, made no better than its limit.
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
