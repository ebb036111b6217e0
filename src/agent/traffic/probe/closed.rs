//! Ports for probes that nobody answers at, though the mesh reaches their host: a firewall, most likely. Where
//! engines move the bytes such a port is for nothing but measuring, and the mesh's own connection measures as well.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use crate::agent::cores::mesh::MeshHandle;
use crate::model::{BackendKind, NodeName, PathSpec};

/// A port counts as closed for so long after a probe was lost there.
const CLOSED_FOR: Duration = Duration::from_secs(60);
/// Hosts that are remembered.
const MAX_HOSTS: usize = 4_096;

/// Hosts without an answer, each with where that was and when last.
#[derive(Default)]
pub(crate) struct ClosedPorts(Mutex<BTreeMap<NodeName, (String, Instant)>>);

impl ClosedPorts {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeName, (String, Instant)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The time of a round trip to the host at the end of a path, by the mesh's connection. None where that goes
    /// another way than the path.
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

    /// The host is gone. One that leaves closes its rails before the mesh.
    pub(crate) fn forget(&self, node: &NodeName) {
        self.lock().remove(node);
    }

    /// Hosts whose port was closed lately, and where.
    pub(crate) fn lately(&self) -> Vec<(NodeName, String)> {
        let hosts = self.lock();
        let closed = hosts.iter().filter(|(_, (_, at))| at.elapsed() < CLOSED_FOR);
        closed.map(|(node, (address, _))| (node.clone(), address.clone())).collect()
    }
}
