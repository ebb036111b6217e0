//! Tracks the probe ports that never respond although the mesh reaches their host, most likely because of a firewall.
//! When engines move the data, such a port only serves probes, so the mesh connection's round-trip time can replace
//! them.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use seam_types::model::{BackendKind, NodeName, PathSpec};
use tokio::time::Instant;

use crate::actors::mesh::MeshHandle;

/// The time for which a port counts as closed after a lost probe.
const CLOSED_FOR: Duration = Duration::from_secs(60);
/// Maximum hosts tracked.
const MAX_HOSTS: usize = 4_096;

/// Hosts with a closed probe port, each with the address and the time of the last loss.
#[derive(Default)]
pub(crate) struct ClosedPorts(Mutex<BTreeMap<NodeName, (String, Instant)>>);

impl ClosedPorts {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeName, (String, Instant)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the path's port as closed, and returns the mesh connection's round-trip time to its host. Returns `None`
    /// if that connection takes a different route than the path.
    pub(super) async fn round_trip(&self, mesh: &MeshHandle, spec: &PathSpec) -> Option<Duration> {
        if !matches!(spec.id.backend, BackendKind::Quic | BackendKind::Mock) {
            return None;
        }
        let node = &spec.id.destination;
        let (ip, round_trip) = mesh.round_trip(node).await?;
        if spec.address.parse::<std::net::SocketAddr>().ok()?.ip() != ip {
            return None;
        }
        let mut hosts = self.lock();
        if hosts.len() >= MAX_HOSTS {
            hosts.retain(|_, (_, at)| at.elapsed() < CLOSED_FOR);
        }
        if hosts.len() >= MAX_HOSTS && !hosts.contains_key(node) {
            return None;
        }
        hosts.insert(node.clone(), (spec.address.clone(), Instant::now()));
        Some(round_trip)
    }

    /// Forgets a host that is gone. A departing host closes its rails before the mesh, which looks like a closed port.
    pub(crate) fn forget(&self, node: &NodeName) {
        self.lock().remove(node);
    }

    /// Hosts whose port was recently closed, with its address.
    pub(crate) fn recent(&self) -> Vec<(NodeName, String)> {
        let hosts = self.lock();
        let closed = hosts.iter().filter(|(_, (_, at))| at.elapsed() < CLOSED_FOR);
        closed.map(|(node, (address, _))| (node.clone(), address.clone())).collect()
    }
}
