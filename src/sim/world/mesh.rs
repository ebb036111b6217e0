//! The real mesh cores over the simulated network: packets, exchanges, seeds, signatures.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use seam_cores::host::Told;
use seam_cores::mesh::{Input, Output};
use seam_types::codec::Blob;
use seam_types::model::{HostRecord, NodeName, Role};

use super::World;
use crate::event::{LocalEvent, Message};
use crate::network::mesh_address;
use crate::node::Node;
use crate::settings::Gossip;

/// The interval between seed checks once a seed has responded, in milliseconds.
const SEED_INTERVAL_MS: u64 = 10_000;
/// The initial and maximum exponential backoff while no seed responds, in milliseconds.
const RETRY_MS: (u64, u64) = (100, 5_000);
/// An exchange with a host that cannot be reached fails after this long, in milliseconds.
const SYNC_TIMEOUT_MS: u64 = 1_000;
/// The seed hosts, which every node knows at start.
const SEEDS: [usize; 2] = [0, 1];

/// Sync exchanges in flight.
#[derive(Default)]
pub(super) struct Exchanges {
    /// Maps the responder's exchange id to the initiator's host index, incarnation and exchange id.
    initiators: BTreeMap<u64, (usize, u32, u64)>,
    /// Maps the initiator's host index and exchange id to the responder's host index.
    responders: BTreeMap<(usize, u64), usize>,
}

impl World {
    /// Joins a newly started process to the mesh.
    pub(super) fn start_mesh(&mut self, node: usize) {
        let Some(record) = self.nodes.get(node).map(|node| node.record.clone()) else { return };
        let publishes_host = !record.has_role(Role::Decode);
        self.post(node, Told::Mesh(Input::PublishNode(record)));
        if publishes_host {
            // Publish an empty host record. Decode hosts skip this, because their ledger publishes one.
            self.post(node, Told::Mesh(Input::PublishHost(HostRecord::default())));
        }
        self.set_timer(node, 1, LocalEvent::ContactSeeds { backoff_ms: RETRY_MS.0 });
    }

    pub(super) fn contact_seeds(&mut self, node: usize, backoff_ms: u64) {
        let mut met = false;
        for seed in SEEDS {
            let alive = self.nodes.get(seed).filter(|host| host.is_running()).map(|host| host.name.clone());
            if let Some(name) = alive
                && node != seed
                && self.network.connects_both(node, seed)
            {
                met = true;
                self.post(node, Told::Mesh(Input::SeedSeen { node: name, addr: mesh_address(seed) }));
            }
        }
        let (wait_ms, backoff_ms) =
            if met { (SEED_INTERVAL_MS, RETRY_MS.0) } else { (backoff_ms, (backoff_ms * 2).min(RETRY_MS.1)) };
        self.set_timer(node, wait_ms, LocalEvent::ContactSeeds { backoff_ms });
    }

    /// Carries out one output of a node's mesh core. If the output requests a signature, returns the input that
    /// delivers the signature to the core.
    pub(super) fn handle_mesh_output(&mut self, node: usize, output: Output) -> Option<Input> {
        let from = self.nodes.get(node)?.name.clone();
        match output {
            Output::Packet { to, addr, bytes } => {
                if let Some(to) = self.member_at(&to, addr)
                    && let Some(delay_ns) = self.network.datagram(node, to)
                {
                    let input = Told::Mesh(Input::Packet { from, bytes: Blob(bytes) });
                    self.schedule_message(to, delay_ns, Message::Core(input));
                }
            }
            Output::SyncAsk { exchange, to, addr, bytes } => {
                let reached = self.member_at(&to, addr).filter(|to| self.network.connects_both(node, *to));
                match reached {
                    Some(to) if self.nodes.get(to).is_some_and(Node::is_running) => {
                        self.exchanges.responders.insert((node, exchange), to);
                        self.send(node, to, Message::SyncRequest { from: node, remote_exchange: exchange, bytes });
                    }
                    _ => self.set_timer(node, SYNC_TIMEOUT_MS, LocalEvent::SyncFailure(Input::SyncFailed { exchange })),
                }
            }
            Output::SyncReply { exchange, bytes } => {
                if let Some((to, incarnation, remote_exchange)) = self.exchanges.initiators.remove(&exchange) {
                    let reply = Input::SyncReplied { exchange: remote_exchange, from, bytes: Blob(bytes) };
                    self.send_to_incarnation(node, to, incarnation, Message::Core(Told::Mesh(reply)));
                }
            }
            Output::SyncPush { exchange, bytes } => {
                if let Some(to) = self.exchanges.responders.remove(&(node, exchange)) {
                    let push = Input::SyncPushed { from, bytes: Blob(bytes) };
                    self.send(node, to, Message::Core(Told::Mesh(push)));
                }
            }
            Output::Sign { kind, seq, bytes } => {
                if let Gossip::Cores { keys, .. } = &self.settings.gossip
                    && let Some(key) = keys.get(node)
                {
                    return Some(Input::Signed { kind, seq, signature: Blob(key.signer.sign(&bytes)) });
                }
            }
            Output::Event(event) => self.apply_mesh_event(node, event),
            Output::Refused { reason, .. } => self.audit.record_mesh_refusal(reason),
            Output::Member { .. } | Output::Renewed(_) | Output::Rival { .. } => {}
        }
        None
    }

    /// Handles a sync request, with which the node `from` opens an exchange.
    pub(super) fn handle_sync_request(&mut self, node: usize, from: usize, remote_exchange: u64, bytes: Vec<u8>) {
        let Some((name, incarnation)) = self.nodes.get(from).map(|node| (node.name.clone(), node.incarnation)) else {
            return;
        };
        let exchange = self.next_id();
        self.exchanges.initiators.insert(exchange, (from, incarnation, remote_exchange));
        self.post(node, Told::Mesh(Input::SyncAsked { exchange, from: name, bytes: Blob(bytes) }));
    }

    fn member_at(&self, name: &NodeName, addr: SocketAddr) -> Option<usize> {
        self.index_of(name).filter(|index| mesh_address(*index) == addr)
    }
}
