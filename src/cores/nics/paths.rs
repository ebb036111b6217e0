//! Turns the fault of a rail's NIC into reports on the paths over it, in both directions.
//!
//! These reports reach the source's policy core in the same way as measured reports, but have no samples. The policy
//! uses the worse of the reported and the measured health.

use seam_types::model::{NodeRecord, ObservedPath, PathHealth, PathSpec, PathState, RailName, Role, paths_between};

use super::Nic;
use crate::health::Thresholds;
use crate::health::live::bandwidth_state;

/// The paths between `own` and its peers that cross one of the `faulty` rails of `own`.
pub fn reports<'a>(
    own: &NodeRecord,
    peers: impl Iterator<Item = &'a NodeRecord>,
    faulty: &[(&RailName, &Nic)],
    thresholds: &Thresholds,
) -> Vec<ObservedPath> {
    let between = |source: &NodeRecord, destination: &NodeRecord| {
        if source.sends() && destination.has_role(Role::Decode) {
            paths_between(&source.node, &source.rails, destination)
        } else {
            Vec::new()
        }
    };
    let report = |path: PathSpec| {
        // A path identifies its source's rail by name, and its destination's rail by address.
        let rail = if path.id.source == own.node {
            &path.id.rail
        } else {
            &own.rails.iter().find(|rail| rail.address == path.address)?.name
        };
        let (_, Nic { bandwidth_ratio, .. }) = faulty.iter().find(|(name, nic)| *name == rail && !nic.may_be_remote)?;
        let by_rate = bandwidth_ratio.map(|ratio| bandwidth_state(thresholds, ratio));
        let state = by_rate.filter(|state| state.is_degraded()).unwrap_or(PathState::DegradedUsable);
        let health = PathHealth { state, bandwidth_ratio: *bandwidth_ratio, ..PathHealth::UNKNOWN };
        Some(ObservedPath { path: path.id, health })
    };
    peers.flat_map(|peer| between(own, peer).into_iter().chain(between(peer, own))).filter_map(report).collect()
}
