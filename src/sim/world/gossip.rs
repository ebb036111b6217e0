//! Direct gossip: a simplified mesh in which each record reaches every other node after a random delay.
//!
//! It is an order of magnitude cheaper than the real mesh. No record is lost and no member is suspected. A node that is
//! unreachable, even through one relay, is removed after a fixed time; this is checked four times a second.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use seam_cores::mesh::{Input, MeshEvent};
use seam_types::model::{Generation, HostRecord, LoadRecord, NodeRecord, PathsRecord};

use super::World;
use crate::event::{Event, Message, Rumour};
use crate::node::{Node, Process};
use crate::settings::Gossip;

const CHECK_INTERVAL_NS: u64 = 250_000_000;

/// Distinguishes the records that one node publishes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Load,
    Paths(u16),
    Host,
}

/// Each node's published records, and their delivery state.
pub(super) struct Direct {
    delay_ms: (u64, u64),
    down_after_ns: u64,
    rng: ChaCha8Rng,
    seq: u64,
    loads: BTreeMap<usize, (u64, LoadRecord)>,
    paths: BTreeMap<(usize, u16), (u64, PathsRecord)>,
    hosts: BTreeMap<usize, (u64, HostRecord)>,
    /// The newest sequence number delivered, by observer, origin and kind.
    seen: BTreeMap<(usize, usize, Kind), u64>,
    /// For each (observer, subject) pair, the generation of the subject that the observer knows.
    known: BTreeMap<(usize, usize), Generation>,
    /// The (observer, subject) pairs with a node record in flight.
    joining: BTreeSet<(usize, usize)>,
    last_contact_ns: BTreeMap<(usize, usize), u64>,
}

impl Direct {
    pub(super) fn new(gossip: &Gossip, seed: u64) -> Option<Self> {
        let Gossip::Direct { delay_ms, down_after_ms } = gossip else { return None };
        Some(Self {
            delay_ms: *delay_ms,
            down_after_ns: down_after_ms * 1_000_000,
            rng: ChaCha8Rng::seed_from_u64(seed),
            seq: 0,
            loads: BTreeMap::new(),
            paths: BTreeMap::new(),
            hosts: BTreeMap::new(),
            seen: BTreeMap::new(),
            known: BTreeMap::new(),
            joining: BTreeSet::new(),
            last_contact_ns: BTreeMap::new(),
        })
    }

    fn delay_ns(&mut self) -> u64 {
        let (min, max) = self.delay_ms;
        self.rng.random_range(min * 1_000_000..=max.max(min) * 1_000_000)
    }

    /// A node's current records.
    fn records(&self, node: usize) -> Vec<(u64, Rumour)> {
        let load = self.loads.get(&node).map(|(seq, load)| (*seq, Rumour::Load(load.clone())));
        let paths = self.paths.range((node, 0)..=(node, u16::MAX));
        let paths = paths.map(|(_, (seq, paths))| (*seq, Rumour::Paths(paths.clone())));
        let host = self.hosts.get(&node).map(|(seq, host)| (*seq, Rumour::Host(host.clone())));
        load.into_iter().chain(paths).chain(host).collect()
    }

    /// Resets a restarted node: it knows no members, and its earlier records are void.
    pub(super) fn restarted(&mut self, node: usize) {
        self.loads.remove(&node);
        self.hosts.remove(&node);
        self.paths.retain(|(origin, _), _| *origin != node);
        self.known.retain(|(observer, _), _| *observer != node);
        self.seen.retain(|(observer, origin, _), _| *observer != node && *origin != node);
        self.joining.retain(|(observer, subject)| *observer != node && *subject != node);
    }

    /// Restarts a resumed node's failure detector, because missing contact during its own pause does not mean that
    /// other nodes are down.
    pub(super) fn reset_detector(&mut self, node: usize, now_ns: u64) {
        self.last_contact_ns.iter_mut().filter(|((observer, _), _)| *observer == node).for_each(|(_, at)| *at = now_ns);
    }
}

impl World {
    /// Publishes a record that the node's mesh core would otherwise spread.
    pub(super) fn publish_direct(&mut self, node: usize, input: Input) {
        match input {
            Input::PublishLoad(record) => self.publish(node, Rumour::Load(record)),
            Input::PublishPaths(chunks) => self.publish_paths(node, chunks),
            Input::PublishHost(record) => self.publish(node, Rumour::Host(record)),
            // Ignore other inputs. In particular, a node's own record needs no publishing here, because it is sent to
            // each peer when the node joins.
            _ => {}
        }
    }

    /// Stores a node's record and sends it to the others.
    fn publish(&mut self, node: usize, record: Rumour) {
        let Some(direct) = &mut self.direct else { return };
        direct.seq += 1;
        match &record {
            Rumour::Node(_) => {}
            Rumour::Load(load) => {
                direct.loads.insert(node, (direct.seq, load.clone()));
            }
            Rumour::Paths(paths) => {
                direct.paths.insert((node, paths.chunk), (direct.seq, paths.clone()));
            }
            Rumour::Host(host) => {
                direct.hosts.insert(node, (direct.seq, host.clone()));
            }
        }
        let seq = direct.seq;
        // In a driven world, send only to prefill hosts. Decode hosts make no routing decisions, and their updates
        // would be half of all events.
        let recipients = if self.outside.is_some() { self.settings.prefill } else { self.nodes.len() };
        for to in 0..recipients {
            if to != node {
                self.spread(node, to, seq, record.clone());
            }
        }
    }

    /// Publishes a node's unhealthy paths, which are split into numbered chunks. If there are fewer chunks than before,
    /// publishes an empty record for each chunk that is no longer used.
    fn publish_paths(&mut self, node: usize, chunks: Vec<PathsRecord>) {
        let Some(direct) = &self.direct else { return };
        let count = chunks.len();
        let records = direct.paths.range((node, 0)..=(node, u16::MAX));
        let gone: Vec<u16> = records
            .filter(|((_, chunk), (_, record))| usize::from(*chunk) >= count && !record.paths.is_empty())
            .map(|((_, chunk), _)| *chunk)
            .collect();
        let emptied = gone.into_iter().map(|chunk| PathsRecord { chunk, paths: Vec::new() });
        for record in chunks.into_iter().chain(emptied) {
            self.publish(node, Rumour::Paths(record));
        }
    }

    fn spread(&mut self, from: usize, to: usize, seq: u64, record: Rumour) {
        let Some(generation) = self.nodes.get(from).map(|node| node.generation) else { return };
        let Some(incarnation) =
            self.nodes.get(to).filter(|node| node.process != Process::Dead).map(|node| node.incarnation)
        else {
            return;
        };
        let Some(delay_ns) = self.direct.as_mut().map(Direct::delay_ns) else { return };
        let message = Message::Rumour { from, generation, seq, record };
        self.queue.push(self.now_ns + delay_ns, Event::Deliver { node: to, incarnation, message });
    }

    /// Handles a record that arrives at `node` from the node `from`.
    pub(super) fn receive_rumour(
        &mut self,
        node: usize,
        from: usize,
        generation: Generation,
        seq: u64,
        record: Rumour,
    ) {
        let reached = self.reaches(from, node);
        let muted = self.network.is_muted(from) && matches!(record, Rumour::Load(_));
        let Some(direct) = &mut self.direct else { return };
        if let Rumour::Node(record) = record {
            if direct.joining.remove(&(node, from)) && reached {
                self.join(node, from, generation, record);
            }
            return;
        }
        // Drop the record if its origin is unknown or unreachable. This is safe, because all of the origin's records
        // are delivered again when it joins.
        if direct.known.get(&(node, from)) != Some(&generation) || !reached || muted {
            return;
        }
        let kind = match &record {
            Rumour::Load(_) | Rumour::Node(_) => Kind::Load,
            Rumour::Paths(paths) => Kind::Paths(paths.chunk),
            Rumour::Host(_) => Kind::Host,
        };
        if direct.seen.get(&(node, from, kind)).is_some_and(|seen| *seen >= seq) {
            return;
        }
        direct.seen.insert((node, from, kind), seq);
        let Some(name) = self.nodes.get(from).map(|node| node.name.clone()) else { return };
        match record {
            Rumour::Load(record) => self.apply_mesh_event(node, MeshEvent::Load { node: name, generation, record }),
            Rumour::Paths(record) => self.apply_mesh_event(node, MeshEvent::Paths { observer: name, record }),
            Rumour::Host(record) => self.apply_mesh_event(node, MeshEvent::Host { node: name, generation, record }),
            Rumour::Node(_) => {}
        }
    }

    fn join(&mut self, node: usize, from: usize, generation: Generation, record: Arc<NodeRecord>) {
        let Some(direct) = &mut self.direct else { return };
        direct.last_contact_ns.insert((node, from), self.now_ns);
        let before = direct.known.insert((node, from), generation);
        let records = direct.records(from);
        if let Some(generation) = before.filter(|before| *before != generation) {
            direct.seen.retain(|(observer, origin, _), _| (*observer, *origin) != (node, from));
            self.apply_mesh_event(node, MeshEvent::Gone { node: record.node.clone(), generation });
        }
        self.apply_mesh_event(node, MeshEvent::Node { generation, record });
        for (seq, record) in records {
            self.receive_rumour(node, from, generation, seq, record);
        }
    }

    /// Checks reachability between every pair of nodes.
    pub(super) fn check_reachability(&mut self) {
        if self.direct.is_none() || !self.has_agents() {
            return;
        }
        for observer in 0..self.nodes.len() {
            if !self.nodes.get(observer).is_some_and(Node::is_running) {
                continue;
            }
            for subject in 0..self.nodes.len() {
                if subject != observer {
                    self.check_pair(observer, subject);
                }
            }
        }
        self.queue.push(self.now_ns + CHECK_INTERVAL_NS, Event::CheckReachability);
    }

    fn check_pair(&mut self, observer: usize, subject: usize) {
        let Some(other) = self.nodes.get(subject) else { return };
        let alive = other.is_running();
        let generation = other.generation;
        let reached = alive && self.reaches(subject, observer) && self.reaches(observer, subject);
        let now_ns = self.now_ns;
        let Some(direct) = &mut self.direct else { return };
        let pair = (observer, subject);
        if reached {
            let before_ns = direct.last_contact_ns.insert(pair, now_ns).unwrap_or(0);
            if direct.known.get(&pair) != Some(&generation) {
                if direct.joining.insert(pair) {
                    self.spread(subject, observer, 0, Rumour::Node(Arc::new(other.record.clone())));
                }
            } else if now_ns.saturating_sub(before_ns) > 2 * CHECK_INTERVAL_NS {
                self.repair(subject, observer);
            }
            return;
        }
        direct.joining.remove(&pair);
        let silent_ns = now_ns.saturating_sub(direct.last_contact_ns.get(&pair).copied().unwrap_or(0));
        if silent_ns >= direct.down_after_ns
            && let Some(generation) = direct.known.remove(&pair)
        {
            direct.seen.retain(|(one, origin, _), _| (*one, *origin) != pair);
            self.apply_mesh_event(observer, MeshEvent::Gone { node: other.name.clone(), generation });
        }
    }

    /// Resends a node's current records after an interruption.
    pub(super) fn repair(&mut self, from: usize, to: usize) {
        let Some(direct) = &self.direct else { return };
        for (seq, record) in direct.records(from) {
            self.spread(from, to, seq, record);
        }
    }

    /// Whether records can travel from one host to the other, directly or through one relay.
    fn reaches(&self, from: usize, to: usize) -> bool {
        let network = &self.network;
        network.connects(from, to)
            || (network.any_cut()
                && self.nodes.iter().enumerate().any(|(over, node)| {
                    over != from
                        && over != to
                        && node.is_running()
                        && network.connects(from, over)
                        && network.connects(over, to)
                }))
    }
}
