//! Stops routing to the engines of agents that had only a dropped secret.
//!
//! Such an agent is cut off from the mesh, but its engines would go on receiving prompts as orphans for as long as they
//! prove to be the same process.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::agent::actors::handles::Cores;
use crate::agent::actors::mesh::MeshHandle;
use crate::base::model::{NodeName, NodeRecord};
use crate::cores::routing::{Input, Proof};

/// It continues "its agent is gone, and".
const WHY: &str = "had only a secret that is no longer accepted";

/// The last record, with its certificate, of each member and of each agent that has left orphans.
#[derive(Default)]
pub(super) struct LastRecords(BTreeMap<NodeName, Arc<NodeRecord>>);

impl LastRecords {
    /// Call it before checks of new orphans start, so that none is proven in between.
    pub(super) fn abandon_untrusted_orphans(&mut self, cores: &Cores) {
        let identity = cores.mesh.get().map(MeshHandle::identity);
        let Some(identity) = identity.filter(|identity| identity.secrets().is_some()) else { return };
        let mut records: BTreeMap<_, _> = cores.read_directory(|directory| {
            directory.peers().iter().map(|(node, peer)| (node.clone(), peer.record.clone())).collect()
        });
        let (orphans, hosts) = cores.router.read(|fleet, _| {
            let orphans = Vec::from_iter(fleet.provable_orphans_with_hosts().map(|(id, host)| (id, host.clone())));
            (orphans, BTreeSet::from_iter(fleet.agent_hosts().cloned()))
        });
        for host in hosts.iter().chain(orphans.iter().map(|(_, host)| host)) {
            if let Some(record) = self.0.remove(host) {
                records.entry(host.clone()).or_insert(record);
            }
        }
        for (id, host) in orphans {
            if !records.get(&host).is_some_and(|record| identity.accepts_secret_of(&record.certificate)) {
                tracing::warn!(agent = %host, "an engine gets no more requests: its agent {WHY}");
                cores.router.report(Input::Proof(id, Proof::Refuted(WHY.to_owned())));
            }
        }
        self.0 = records;
    }
}
