//! A mesh of real cores in a simulated world, with each member's view of the others.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, PKCS_ED25519, SanType};
use seam_cores::mesh::{
    Aged, Envelope, Input, MeshCore, MeshEvent, MeshSize, Output, RecordKind, RecordSigner, Refusal, SyncPush, node_uri,
};
use seam_sim::{Action, Gossip, Key, Link, Process, START_MS, Settings, World};
use seam_types::codec::{self, Blob};
use seam_types::core::{Mono, Now};
use seam_types::model::{
    Generation, HostRecord, LoadRecord, NodeName, ObservedPath, PathHealth, PathState, PathsRecord,
};

pub(crate) const CLUSTER: &str = "test";
pub(crate) const WALL0: u64 = START_MS;
pub(crate) const SECOND: u64 = 1_000;
/// Polling interval for conditions, in milliseconds.
const POLL_MS: u64 = 20;

/// A cluster's CA.
pub(crate) struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pub(crate) der: Vec<u8>,
}

impl Authority {
    pub(crate) fn new() -> Self {
        let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let der = params.self_signed(&key).unwrap().der().to_vec();
        Self { issuer: Issuer::new(params, key), der }
    }

    pub(crate) fn issue(&self, name: &NodeName) -> Key {
        let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
        let mut params = CertificateParams::default();
        params.subject_alt_names = vec![SanType::URI(node_uri(CLUSTER, name).try_into().unwrap())];
        let certificate = params.signed_by(&key, &self.issuer).unwrap().der().to_vec();
        Key { certificate, signer: Arc::new(RecordSigner::from_pkcs8(&key.serialize_der()).unwrap()) }
    }
}

/// One node's activity and its view of the mesh.
pub(crate) struct Node {
    pub(crate) name: NodeName,
    pub(crate) signer: Arc<RecordSigner>,
    pub(crate) nodes: BTreeMap<NodeName, Generation>,
    pub(crate) loads: BTreeMap<NodeName, (Generation, LoadRecord)>,
    pub(crate) paths: BTreeMap<(NodeName, u16), PathsRecord>,
    pub(crate) hosts: BTreeMap<NodeName, HostRecord>,
    pub(crate) refused: BTreeMap<Refusal, u32>,
    pub(crate) gone: Vec<(NodeName, Generation)>,
    pub(crate) renewals: u32,
    /// Bytes sent in its sync exchanges.
    pub(crate) sync_bytes: usize,
    /// Number of sync rounds that it started.
    pub(crate) syncs: usize,
}

pub(crate) struct Net {
    pub(crate) authority: Authority,
    pub(crate) nodes: Vec<Node>,
    pub(crate) world: World,
    outputs: Receiver<(usize, Output)>,
}

pub(crate) fn name(index: usize) -> NodeName {
    NodeName::new(&format!("p{index}")).unwrap()
}

pub(crate) fn addr(index: usize) -> SocketAddr {
    World::mesh_address(index)
}

pub(crate) fn load(active_sessions: u32) -> LoadRecord {
    LoadRecord {
        revision: 1,
        active_sessions,
        max_sessions: 64,
        soft_fraction: 0.75,
        kv_bytes_free: 1 << 30,
        inbound_bytes: 0,
        token_time_ms: Some(12.5),
        draining: false,
    }
}

impl Net {
    /// A mesh of `count` nodes that were started together.
    pub(crate) fn of(count: usize, seed: u64) -> Self {
        let authority = Authority::new();
        let keys: Vec<Key> = (0..count).map(|index| authority.issue(&name(index))).collect();
        let nodes = keys.iter().enumerate().map(|(index, key)| Node::new(index, key)).collect();
        let gossip =
            Gossip::Cores { size: MeshSize::Lan, cluster: CLUSTER.to_owned(), ca_der: authority.der.clone(), keys };
        let link = Link { latency_ms: 0.2, jitter_ms: 0.8, loss: 0.0 };
        let taped = Some(name(0).as_str().to_owned());
        let mut world = World::new(Settings { gossip, link, taped, ..Settings::new(seed, count, 0) }).unwrap();
        let (watch, outputs) = channel();
        world.watch_mesh(watch);
        Self { authority, nodes, world, outputs }
    }

    /// As [`of`](Self::of), but the nodes from `first` on have yet to start.
    pub(crate) fn of_which_started(count: usize, first: usize, seed: u64) -> Self {
        let mut net = Self::of(count, seed);
        (first..count).for_each(|index| net.kill(index));
        net
    }

    pub(crate) fn start(&mut self, index: usize, generation: Generation) {
        let node = &mut self.nodes[index];
        node.nodes.clear();
        node.loads.clear();
        node.paths.clear();
        node.hosts.clear();
        self.world.start_in(index, generation);
    }

    pub(crate) fn kill(&mut self, index: usize) {
        self.world.act(Action::Kill(index));
    }

    pub(crate) fn now(&self) -> Now {
        Now { mono: Mono(self.now_ms() * 1_000_000), wall_ms: WALL0 + self.now_ms() }
    }

    pub(crate) fn now_ms(&self) -> u64 {
        self.world.now_ms()
    }

    pub(crate) fn set_clock(&mut self, node: usize, offset_ms: i64) {
        self.world.act(Action::Clock { node, offset_ms });
    }

    /// Drops this fraction of a node's datagrams, in both directions.
    pub(crate) fn lose(&mut self, node: usize, loss: f64) {
        for other in (0..self.nodes.len()).filter(|other| *other != node) {
            for (from, to) in [(node, other), (other, node)] {
                self.world.act(Action::Loss { from, to, loss: Some(loss) });
            }
        }
    }

    /// Drops this fraction of all datagrams.
    pub(crate) fn lose_everywhere(&mut self, loss: f64) {
        (0..self.nodes.len()).for_each(|node| self.lose(node, loss));
    }

    /// Cuts the link between two nodes in both directions.
    pub(crate) fn sever(&mut self, one: usize, other: usize) {
        self.world.act(Action::Cut { from: one, to: other });
        self.world.act(Action::Cut { from: other, to: one });
    }

    pub(crate) fn core(&self, index: usize) -> &MeshCore {
        self.world.mesh(index).unwrap()
    }

    pub(crate) fn runs(&self, index: usize) -> bool {
        self.world.process(index) == Process::Running
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().enumerate().filter(|(index, _)| self.runs(*index)).map(|(_, node)| node)
    }

    pub(crate) fn refusals(&self, reason: Refusal) -> u32 {
        self.nodes.iter().filter_map(|node| node.refused.get(&reason)).sum()
    }

    /// Whether the mesh has converged: each running node has the records of exactly the other running nodes.
    pub(crate) fn converged(&self) -> bool {
        let all: BTreeSet<_> = self.running().map(|node| &node.name).collect();
        let live = |index: usize| !self.runs(index) || self.core(index).live_count() + 1 == all.len();
        (0..self.nodes.len()).all(live)
            && self.running().all(|node| node.nodes.keys().chain([&node.name]).collect::<BTreeSet<_>>() == all)
    }

    /// Whether every running node knows this load of another one.
    pub(crate) fn load_is_known_everywhere(&self, of: usize, sessions: u32) -> bool {
        let known = |node: &Node| node.loads.get(&name(of)).is_some_and(|(_, load)| load.active_sessions == sessions);
        self.running().all(|node| node.name == name(of) || known(node))
    }

    /// Whether every running node knows this load of every other one.
    pub(crate) fn know_all_loads(&self, sessions: u32) -> bool {
        let others = self.running().count() - 1;
        let known = |node: &Node| node.loads.values().filter(|(_, load)| load.active_sessions == sessions).count();
        self.running().all(|node| known(node) == others)
    }

    /// Pushes records from one node to another, as the last message of a sync exchange.
    pub(crate) fn push(&mut self, from: usize, to: usize, records: Vec<Envelope>) {
        self.push_aged(from, to, records.into_iter().map(|envelope| Aged { age_ms: 0, envelope }).collect());
    }

    /// As [`Net::push`], with ages set by the relaying node.
    pub(crate) fn push_aged(&mut self, from: usize, to: usize, records: Vec<Aged>) {
        let bytes = Blob(codec::encode(&SyncPush { records }).unwrap());
        self.give(to, Input::SyncPushed { from: name(from), bytes });
    }

    /// Delivers a sync request from one node to another and drops the response.
    pub(crate) fn ask(&mut self, from: usize, to: usize, bytes: Vec<u8>) {
        self.give(to, Input::SyncAsked { exchange: u64::MAX, from: name(from), bytes: Blob(bytes) });
    }

    /// Gives a node an input now.
    pub(crate) fn give(&mut self, index: usize, input: Input) {
        self.world.mesh_hears(index, input);
        self.learn();
    }

    /// Runs until the condition `until` is true, and returns the milliseconds elapsed, or `None` after `at_most_ms`.
    pub(crate) fn run_until(&mut self, at_most_ms: u64, until: impl Fn(&Self) -> bool) -> Option<u64> {
        let start = self.now_ms();
        self.learn();
        while !until(self) {
            let left_ms = (start + at_most_ms).saturating_sub(self.now_ms());
            if left_ms == 0 {
                return None;
            }
            self.world.run(left_ms.min(POLL_MS));
            self.learn();
        }
        Some(self.now_ms() - start)
    }

    pub(crate) fn run(&mut self, ms: u64) {
        self.world.run(ms);
        self.learn();
    }

    /// Every mesh input of the first node since the simulation began.
    pub(crate) fn inputs_of_first(&self) -> &[(Now, Input)] {
        &self.world.tapes().unwrap().mesh.inputs
    }

    fn learn(&mut self) {
        for (index, output) in self.outputs.try_iter() {
            self.nodes[index].record_output(output);
        }
    }

    pub(crate) fn has_record(&self, index: usize, origin: &NodeName, kind: RecordKind) -> bool {
        let mut records = self.core(index).records(self.now());
        records.any(|record| record.envelope.origin == *origin && record.envelope.kind == kind)
    }

    pub(crate) fn record(&self, index: usize, origin: &NodeName, kind: RecordKind) -> Envelope {
        let mut records = self.core(index).records(self.now()).map(|record| record.envelope);
        records.find(|record| record.origin == *origin && record.kind == kind).unwrap().clone()
    }
}

impl Node {
    fn new(index: usize, key: &Key) -> Self {
        Self {
            name: name(index),
            signer: key.signer.clone(),
            nodes: BTreeMap::new(),
            loads: BTreeMap::new(),
            paths: BTreeMap::new(),
            hosts: BTreeMap::new(),
            refused: BTreeMap::new(),
            gone: Vec::new(),
            renewals: 0,
            sync_bytes: 0,
            syncs: 0,
        }
    }

    fn record_output(&mut self, output: Output) {
        match output {
            Output::Packet { bytes, .. } => assert!(bytes.len() <= seam_cores::mesh::MAX_PACKET),
            Output::SyncAsk { bytes, .. } => {
                self.sync_bytes += bytes.len();
                self.syncs += 1;
            }
            Output::SyncReply { bytes, .. } => {
                self.sync_bytes += bytes.len();
            }
            Output::SyncPush { bytes, .. } => {
                self.sync_bytes += bytes.len();
            }
            Output::Event(event) => self.learn(event),
            Output::Refused { reason, .. } => *self.refused.entry(reason).or_default() += 1,
            Output::Renewed(_) => self.renewals += 1,
            Output::Sign { .. } | Output::Member { .. } | Output::Rival { .. } => {}
        }
    }

    fn learn(&mut self, event: MeshEvent) {
        match event {
            MeshEvent::Node { generation, record } => {
                self.nodes.insert(record.node.clone(), generation);
            }
            MeshEvent::Load { node, generation, record } => {
                self.loads.insert(node, (generation, record));
            }
            MeshEvent::Paths { observer, record } => {
                self.paths.insert((observer, record.chunk), record);
            }
            MeshEvent::Host { node, record, .. } => {
                self.hosts.insert(node, record);
            }
            MeshEvent::Gone { node, generation } => {
                self.hosts.remove(&node);
                self.gone.push((node.clone(), generation));
                self.nodes.remove(&node);
                self.loads.remove(&node);
                self.paths.retain(|(observer, _), _| *observer != node);
            }
        }
    }
}

/// A chunk of `count` degraded paths out of `source`.
pub(crate) fn paths(chunk: u16, source: &NodeName, count: usize) -> PathsRecord {
    let health = PathHealth { state: PathState::DegradedUsable, gfs: 0.3, ..PathHealth::UNKNOWN };
    let path = |index| format!("{source}>d{index}/r0/quic").parse().unwrap();
    PathsRecord { chunk, paths: (0..count).map(|index| ObservedPath { path: path(index), health }).collect() }
}
