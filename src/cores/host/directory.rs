//! The live peers and the paths to them. Turns mesh events into inputs for the other cores, in the order of the events.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use seam_types::model::{Generation, NodeName, NodeRecord, PathSpec, RailRecord, Role, paths_between};

use super::{Step, Told};
use crate::mesh::MeshEvent;
use crate::{health, ledger, policy};

/// The other nodes that are alive.
#[derive(Clone, Debug)]
pub struct Directory {
    node: NodeName,
    rails: Vec<RailRecord>,
    grants: bool,
    peers: BTreeMap<NodeName, Peer>,
    /// The peers whose last load record had inbound bytes.
    receiving: BTreeSet<NodeName>,
    version: u64,
}

/// Another node.
#[derive(Clone, Debug)]
pub struct Peer {
    /// The peer's incarnation.
    pub generation: Generation,
    /// The peer's published record.
    pub record: Arc<NodeRecord>,
    /// The paths to it.
    pub paths: Vec<PathSpec>,
}

impl Directory {
    /// Creates an empty directory. `rails` are this node's outgoing rails, and are empty unless the node sends KV
    /// caches. `grants` is true if the node has a ledger and so grants leases.
    #[must_use]
    pub fn new(node: NodeName, rails: Vec<RailRecord>, grants: bool) -> Self {
        Self { node, rails, grants, peers: BTreeMap::new(), receiving: BTreeSet::new(), version: 0 }
    }

    /// The other nodes, by name.
    #[must_use]
    pub fn peers(&self) -> &BTreeMap<NodeName, Peer> {
        &self.peers
    }

    /// Every path of this node.
    pub fn paths(&self) -> impl Iterator<Item = &PathSpec> {
        self.peers.values().flat_map(|peer| &peer.paths)
    }

    /// Whether KV caches are on their way to a peer, according to its last gossiped load record.
    pub fn is_receiving(&self, node: &NodeName) -> bool {
        self.receiving.contains(node)
    }

    /// A counter that increases whenever peers or paths may have changed.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Applies a mesh event, and appends the resulting steps to `out`.
    pub fn mesh_said(&mut self, event: MeshEvent, out: &mut Vec<Step>) {
        match event {
            MeshEvent::Node { generation, record } if record.node != self.node => {
                self.on_node_record(generation, record, out);
            }
            MeshEvent::Node { .. } => {}
            MeshEvent::Load { node, generation, record } => {
                if record.inbound_bytes > 0 && self.peers.contains_key(&node) {
                    self.receiving.insert(node.clone())
                } else {
                    self.receiving.remove(&node)
                };
                send_to_policy(policy::Input::Load { node, generation, record }, out);
            }
            MeshEvent::Paths { observer, record } => send_to_policy(policy::Input::Paths { observer, record }, out),
            MeshEvent::Host { node, generation, record } => {
                send_to_policy(policy::Input::Host { node, generation, record }, out);
            }
            MeshEvent::Gone { node, generation } => self.on_node_gone(node, generation, out),
        }
    }

    fn on_node_record(&mut self, generation: Generation, record: Arc<NodeRecord>, out: &mut Vec<Step>) {
        let before = self.peers.get(&record.node).map(|peer| peer.generation);
        if before.is_some_and(|before| before > generation) {
            return;
        }
        if before != Some(generation) {
            out.push(Step::Member { node: record.node.clone(), generation, alive: true });
            // Leases and measurements of its earlier incarnations are void.
            self.forget_incarnations(&record.node, generation.saturating_sub(1), out);
        }
        let paths =
            if record.has_role(Role::Decode) { paths_between(&self.node, &self.rails, &record) } else { Vec::new() };
        send_to_policy(policy::Input::Peer { generation, record: record.clone() }, out);
        let known = self.peers.remove(&record.node).map(|peer| peer.paths).unwrap_or_default();
        for gone in known.iter().filter(|path| !paths.iter().any(|kept| kept.id == path.id)) {
            path_gone(gone, out);
        }
        out.extend(paths.iter().map(|path| Step::Tell(Told::Health(health::Input::PathUp(path.clone())))));
        self.peers.insert(record.node.clone(), Peer { generation, record, paths });
        self.version += 1;
    }

    fn on_node_gone(&mut self, node: NodeName, generation: Generation, out: &mut Vec<Step>) {
        if self.peers.get(&node).is_some_and(|peer| peer.generation > generation) {
            return;
        }
        out.push(Step::Member { node: node.clone(), generation, alive: false });
        self.forget_incarnations(&node, generation, out);
        send_to_policy(policy::Input::PeerGone { node, generation }, out);
    }

    /// Forgets a node's incarnations up to `generation`: the leases that it holds here, and the paths to it.
    fn forget_incarnations(&mut self, node: &NodeName, generation: Generation, out: &mut Vec<Step>) {
        if self.grants {
            out.push(Step::Tell(Told::Ledger(ledger::Input::HolderDown { node: node.clone(), generation })));
        }
        self.receiving.remove(node);
        for path in self.peers.remove(node).map(|peer| peer.paths).unwrap_or_default() {
            path_gone(&path, out);
        }
        self.version += 1;
    }
}

fn send_to_policy(input: policy::Input, out: &mut Vec<Step>) {
    out.push(Step::Tell(Told::Policy(input)));
}

fn path_gone(path: &PathSpec, out: &mut Vec<Step>) {
    out.push(Step::Tell(Told::Health(health::Input::PathGone(path.id.clone()))));
}

#[cfg(test)]
mod tests {
    use seam_types::model::BackendKind;

    use super::*;

    fn rail(address: &str) -> RailRecord {
        RailRecord {
            name: "r0".parse().unwrap(),
            group: "default".parse().unwrap(),
            backend: BackendKind::Mock,
            address: address.to_owned(),
            bandwidth_gbps: 100.0,
        }
    }

    fn decode_host(rails: Vec<RailRecord>) -> Arc<NodeRecord> {
        Arc::new(NodeRecord {
            node: "d0".parse().unwrap(),
            roles: vec![Role::Decode],
            pool: Some("pool".parse().unwrap()),
            model: None,
            compat: None,
            risk_group: None,
            rails,
            certificate: Vec::new(),
        })
    }

    /// Applies an event, and summarises each step.
    fn apply(directory: &mut Directory, event: MeshEvent) -> Vec<String> {
        let mut out = Vec::new();
        directory.mesh_said(event, &mut out);
        let describe = |step: Step| match step {
            Step::Member { generation, alive, .. } => format!("member {generation} {alive}"),
            Step::Tell(Told::Health(health::Input::PathUp(path))) => format!("up {}", path.address),
            Step::Tell(Told::Health(health::Input::PathGone(_))) => "path gone".to_owned(),
            Step::Tell(Told::Policy(policy::Input::Peer { generation, .. })) => format!("peer {generation}"),
            Step::Tell(Told::Policy(policy::Input::PeerGone { generation, .. })) => format!("peer gone {generation}"),
            Step::Tell(Told::Ledger(ledger::Input::HolderDown { generation, .. })) => format!("void {generation}"),
            other => format!("{other:?}"),
        };
        out.into_iter().map(describe).collect()
    }

    #[test]
    fn new_incarnation_voids_the_previous_and_stale_events_are_ignored() {
        let mut directory = Directory::new("p0".parse().unwrap(), vec![rail("10.0.0.1:7000")], true);
        let alive = |generation, address| MeshEvent::Node { generation, record: decode_host(vec![rail(address)]) };
        let gone = |generation| MeshEvent::Gone { node: "d0".parse().unwrap(), generation };
        assert_eq!(apply(&mut directory, alive(5, "a:1")), ["member 5 true", "void 4", "peer 5", "up a:1"]);
        assert_eq!(apply(&mut directory, alive(5, "a:2")), ["peer 5", "up a:2"], "same incarnation, new address");
        assert_eq!(
            apply(&mut directory, alive(7, "a:1")),
            ["member 7 true", "void 6", "path gone", "peer 7", "up a:1"]
        );
        assert_eq!(apply(&mut directory, alive(5, "a:1")), [""; 0]);
        assert_eq!(apply(&mut directory, gone(6)), [""; 0]);
        assert_eq!(directory.paths().count(), 1);
        let without_rails = MeshEvent::Node { generation: 7, record: decode_host(Vec::new()) };
        assert_eq!(apply(&mut directory, without_rails), ["peer 7", "path gone"]);
        assert_eq!(apply(&mut directory, gone(7)), ["member 7 false", "void 7", "peer gone 7"]);
        assert!(directory.peers().is_empty());
    }
}
