//! Caps the health of a source's paths when they are known to be worse than their probes show: because of a faulty NIC
//! at either end (see `nics/paths.rs`), or because of another [`PathFault`].

use std::collections::BTreeMap;

use seam_types::model::{Blame, NodeName, ObservedPath, PathHealth, PathId, PathState};

use super::reports::{PathFault, Report};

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

impl Limits {
    /// The limits of the paths from `source`, as the node `own` knows them.
    pub(super) fn of<'a>(reports: impl Iterator<Item = Report<'a>>, own: &NodeName, source: &NodeName) -> Self {
        let mut limits = Self::default();
        for report in reports.filter(|it| it.seen.path.source == *source) {
            let ObservedPath { path, health } = report.seen;
            match report.fault {
                Some(PathFault::OtherRail) => {
                    limits.of_other_rails.insert(path.clone(), *health);
                }
                Some(PathFault::Blamed(blame)) => {
                    limits.blamed_by_gateways.insert(path.clone(), (blame, health.state));
                }
                Some(PathFault::Nic | PathFault::GrayPair) | None => {
                    let end = report.faulty_end(own);
                    if end.is_some() || report.observer == own {
                        let end = end.or(limits.faulty_end_of(path));
                        limits.own.insert(path.clone(), (end, limits.limit(path, *health)));
                    }
                }
            }
        }
        limits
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
