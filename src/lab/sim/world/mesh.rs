//! The real mesh cores over the simulated network: packets, exchanges, seeds, signatures.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::World;
use crate::base::codec::Blob;
use crate::base::model::{HostRecord, NodeName, Role};
use crate::cores::host::Told;
use crate::cores::mesh::{Input, Output};
use crate::lab::sim::event::{Heard, Own};
use crate::lab::sim::network::mesh_address;
use crate::lab::sim::node::Node;
use crate::lab::sim::settings::Gossip;

/// The interval between seed checks once a seed has responded, in milliseconds.
const LOOK_MS: u64 = 10_000;
/// The initial and maximum exponential backoff while no seed responds, in milliseconds.
const RETRY_MS: (u64, u64) = (100, 5_000);
/// An exchange with a host that cannot be reached fails after this long, in milliseconds.
const FAILS_MS: u64 = 1_000;
/// The seed hosts, which every node knows at start.
const SEEDS: [usize; 2] = [0, 1];

/// Sync exchanges in flight.
#[derive(Default)]
pub(super) struct Exchanges {
    /// By the responder's exchange id: the initiator, its incarnation and its own exchange id.
    asked: BTreeMap<u64, (usize, u32, u64)>,
    /// By initiator and its exchange id: the responder.
    partner: BTreeMap<(usize, u64), usize>,
}

impl World {
    /// Joins a newly started process to the mesh.
    pub(super) fn start_mesh(&mut self, node: usize) {
        let Some(record) = self.nodes.get(node).map(|node| node.record.clone()) else { return };
        let speaks = !record.has_role(Role::Decode) && !self.first_release.contains(&node);
        self.tell(node, Told::Mesh(Input::PublishNode(record)));
        if speaks {
            // On a decode host, the ledger's first output publishes this record.
            self.tell(node, Told::Mesh(Input::PublishHost(HostRecord::default())));
        }
        self.later(node, 1, Own::LooksForSeeds { again_ms: RETRY_MS.0 });
    }

    pub(super) fn look_for_seeds(&mut self, node: usize, again_ms: u64) {
        let mut met = false;
        for seed in SEEDS {
            let alive = self.nodes.get(seed).filter(|host| host.runs()).map(|host| host.name.clone());
            if let Some(name) = alive.filter(|_| node != seed && self.network.connects_both(node, seed)) {
                met = true;
                self.tell(node, Told::Mesh(Input::SeedSeen { node: name, addr: mesh_address(seed) }));
            }
        }
        let (wait_ms, again_ms) = if met { (LOOK_MS, RETRY_MS.0) } else { (again_ms, (again_ms * 2).min(RETRY_MS.1)) };
        self.later(node, wait_ms, Own::LooksForSeeds { again_ms });
    }

    /// Performs one output of a node's mesh core. Returns the signature, if one was requested, as its next input.
    pub(super) fn mesh_said(&mut self, node: usize, output: Output) -> Option<Input> {
        let from = self.nodes.get(node)?.name.clone();
        match output {
            Output::Packet { to, addr, bytes } => {
                if let Some(to) = self.member_at(&to, addr)
                    && let Some(delay_ns) = self.network.datagram(node, to)
                {
                    let heard = Told::Mesh(Input::Packet { from, bytes: Blob(bytes) });
                    self.arrive(to, delay_ns, Heard::Core(heard));
                }
            }
            Output::SyncAsk { exchange, to, addr, bytes } => {
                let reached = self.member_at(&to, addr).filter(|to| self.network.connects_both(node, *to));
                match reached {
                    Some(to) if self.do_not_understand(node, to, &bytes) => {
                        self.later(node, 1, Own::MeshFails(Input::SyncFailed { exchange }));
                    }
                    Some(to) if self.nodes.get(to).is_some_and(Node::runs) => {
                        self.exchanges.partner.insert((node, exchange), to);
                        self.send(node, to, Heard::MeshAsk { from: node, theirs: exchange, bytes });
                    }
                    _ => self.later(node, FAILS_MS, Own::MeshFails(Input::SyncFailed { exchange })),
                }
            }
            Output::SyncReply { exchange, bytes } => {
                if let Some((to, life, theirs)) = self.exchanges.asked.remove(&exchange) {
                    let reply = Input::SyncReplied { exchange: theirs, from, bytes: Blob(bytes) };
                    self.send_to_life(node, to, life, Heard::Core(Told::Mesh(reply)));
                }
            }
            Output::SyncPush { exchange, bytes } => {
                if let Some(to) = self.exchanges.partner.remove(&(node, exchange)) {
                    let push = Input::SyncPushed { from, bytes: Blob(bytes) };
                    self.send(node, to, Heard::Core(Told::Mesh(push)));
                }
            }
            Output::Sign { kind, seq, bytes } => {
                if let Gossip::Cores { keys, .. } = &self.settings.gossip
                    && let Some(key) = keys.get(node)
                {
                    return Some(Input::Signed { kind, seq, signature: Blob(key.signer.sign(&bytes)) });
                }
            }
            Output::Event(event) => self.learn(node, event),
            Output::Refused { reason, .. } => self.audit.mesh_refused(reason),
            Output::Member { .. } | Output::Renewed(_) | Output::Rival { .. } => {}
        }
        None
    }

    /// Another node opens an exchange.
    pub(super) fn mesh_asked(&mut self, node: usize, from: usize, theirs: u64, bytes: Vec<u8>) {
        let Some((name, life)) = self.nodes.get(from).map(|node| (node.name.clone(), node.life)) else { return };
        let exchange = self.next_id();
        self.exchanges.asked.insert(exchange, (from, life, theirs));
        self.tell(node, Told::Mesh(Input::SyncAsked { exchange, from: name, bytes: Blob(bytes) }));
    }

    /// Whether an exchange uses named encoding although one of its two hosts runs the first release, which can neither
    /// read nor send it.
    fn do_not_understand(&self, one: usize, other: usize, bytes: &[u8]) -> bool {
        Form::of(bytes) == Form::Named && (self.first_release.contains(&one) || self.first_release.contains(&other))
    }

    fn member_at(&self, name: &NodeName, addr: SocketAddr) -> Option<usize> {
        self.index_of(name).filter(|index| mesh_address(*index) == addr)
    }
}
