//! Stops routing to an engine once the mesh no longer accepts any secret that the engine's agent had.
//!
//! Such an agent is cut off from the mesh. Without this check, its engines would still receive prompts as orphans
//! (engines whose agent is gone), for as long as their processes keep running.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use seam_router::{Input, Proof};
use seam_types::model::{NodeName, NodeRecord};

use crate::actors::handles::Cores;
use crate::actors::mesh::MeshHandle;

/// The reason shown to operators. It completes the sentence "its agent is gone, and …".
const WHY: &str = "that agent's mesh secret is no longer accepted";

/// The last known node record of each agent, including its certificate. It covers the current members, and the agents
/// that are gone but whose engines remain as orphans.
#[derive(Default)]
pub(super) struct LastRecords(BTreeMap<NodeName, Arc<NodeRecord>>);

impl LastRecords {
    /// Stops routing to an orphan if none of its former agent's mesh secrets is still accepted. Call this before the
    /// checks of new orphans start, so that no check can put such an orphan back into service first.
    pub(super) fn abandon_untrusted_orphans(&mut self, cores: &Cores) {
        let identity = cores.mesh.get().map(MeshHandle::identity);
        let Some(identity) = identity.filter(|identity| identity.secrets().is_some()) else { return };
        let mut records: BTreeMap<_, _> = cores.read_directory(|directory| {
            directory.peers().iter().map(|(node, peer)| (node.clone(), peer.record.clone())).collect()
        });
        let (orphans, hosts) = cores.router.read(|fleet, _| {
            let orphans =
                Vec::from_iter(fleet.engines.provable_orphans_with_hosts().map(|(id, host)| (id, host.clone())));
            (orphans, BTreeSet::from_iter(fleet.engines.agent_hosts().cloned()))
        });
        for host in hosts.iter().chain(orphans.iter().map(|(_, host)| host)) {
            if let Some(record) = self.0.remove(host) {
                records.entry(host.clone()).or_insert(record);
            }
        }
        for (id, host) in orphans {
            if !records.get(&host).is_some_and(|record| identity.accepts_secret_of(&record.certificate)) {
                tracing::warn!(agent = %host, "stopped routing to an engine: its agent is gone, and {WHY}");
                cores.router.report(Input::Proof(id, Proof::Refuted(WHY.to_owned())));
            }
        }
        self.0 = records;
    }
}
