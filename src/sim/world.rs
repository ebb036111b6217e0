//! The simulated world: its hosts, its event queue and its virtual clock.
//!
//! Each submodule holds the event handlers for one subject, and `dispatch` maps events to those handlers. The handlers
//! act on models of the hosts, the network, the rails and the audit log. Those models live in sibling modules, and do
//! not depend on `World`.

mod actions;
mod bandwidth;
mod dispatch;
mod driven;
mod gossip;
mod invariants;
mod lease_calls;
mod mailboxes;
mod mesh;
mod mesh_hooks;
mod prober;
mod requests;
mod sessions;
mod transfers;
mod wiring;

use std::collections::BTreeMap;
use std::sync::mpsc::Sender;

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use seam_cores::health::HealthCore;
use seam_cores::ledger::Ledger;
use seam_cores::mesh::{MeshCore, Output};
use seam_cores::policy::Policy;
use seam_types::core::Now;
use seam_types::model::{NodeName, PathId};

use super::audit::Audit;
use super::driver::Outside;
use super::event::Event;
use super::network::Network;
use super::node::{Cores, Node, Process};
use super::queue::Queue;
use super::rails::Rails;
use super::settings::{Settings, check};
use super::tape::Tapes;
use gossip::Direct;
use lease_calls::Call;
use mesh::Exchanges;
use prober::Probes;

/// The interval, in virtual time, at which `run_until` checks its condition.
const POLL_INTERVAL_NS: u64 = 10_000_000;

/// A whole mesh in virtual time: see the [module documentation](super).
pub struct World {
    settings: Settings,
    now_ns: u64,
    queue: Queue<Event>,
    nodes: Vec<Node>,
    names: BTreeMap<NodeName, usize>,
    network: Network,
    direct: Option<Direct>,
    exchanges: Exchanges,
    /// If set, receives every mesh core's outputs, each with its host's index.
    mesh_watch: Option<Sender<(usize, Output)>>,
    rails: Rails,
    probes: Probes,
    /// Each purpose has its own random generator, so that an extra draw for one purpose does not change the values
    /// drawn for another.
    mailbox_rng: ChaCha8Rng,
    session_rng: ChaCha8Rng,
    arrival_rng: ChaCha8Rng,
    calls: BTreeMap<u64, Call>,
    audit: Audit,
    outside: Option<Outside>,
    tapes: Option<(usize, Tapes)>,
    /// The time of the last action on each host, and on each edge.
    disrupted_ns: BTreeMap<usize, u64>,
    edge_changed_ns: BTreeMap<(usize, usize), u64>,
    ids: u64,
}

impl World {
    /// Creates a world at time zero, with every process just started.
    ///
    /// # Errors
    /// Names the setting that is out of range, what was found and what is allowed.
    pub fn new(settings: Settings) -> Result<Self, String> {
        Self::begin(settings, None)
    }

    fn begin(settings: Settings, outside: Option<Outside>) -> Result<Self, String> {
        check(&settings)?;
        let count = settings.prefill + settings.decode;
        let seed = |part: u64| settings.seed.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(part);
        let mut nodes = Vec::new();
        for index in 0..count {
            nodes.push(Node::new(&settings, index).map_err(|error| error.to_string())?);
        }
        let names = nodes.iter().enumerate().map(|(index, node)| (node.name.clone(), index)).collect();
        let taped = nodes.iter().position(|node| settings.taped.as_deref() == Some(node.name.as_str()));
        let mut world = Self {
            now_ns: 0,
            queue: Queue::default(),
            nodes,
            names,
            network: Network::new(settings.link, seed(1)),
            direct: Direct::new(&settings.gossip, seed(2)),
            exchanges: Exchanges::default(),
            mesh_watch: None,
            rails: Rails::new(seed(3)),
            probes: Probes::default(),
            mailbox_rng: ChaCha8Rng::seed_from_u64(seed(4)),
            session_rng: ChaCha8Rng::seed_from_u64(seed(5)),
            arrival_rng: ChaCha8Rng::seed_from_u64(seed(6)),
            calls: BTreeMap::new(),
            audit: Audit::default(),
            outside,
            tapes: taped.map(|node| (node, Tapes::default())),
            disrupted_ns: BTreeMap::new(),
            edge_changed_ns: BTreeMap::new(),
            ids: 0,
            settings,
        };
        world.queue.push(0, Event::CheckReachability);
        for node in 0..count {
            world.start(node);
        }
        world.disrupted_ns.clear();
        Ok(world)
    }

    /// The host index of prefill host number `which`.
    #[must_use]
    pub fn prefill(&self, which: usize) -> usize {
        which
    }

    /// The host index of decode host number `which`. Decode hosts come after the prefill hosts.
    #[must_use]
    pub fn decode(&self, which: usize) -> usize {
        self.settings.prefill + which
    }

    /// Milliseconds since the run began.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        self.now_ns / 1_000_000
    }

    /// The audit log of the run so far.
    #[must_use]
    pub fn audit(&self) -> &Audit {
        &self.audit
    }

    /// The network's current state.
    #[must_use]
    pub fn network(&self) -> &Network {
        &self.network
    }

    /// The recorded inputs and outputs of the node named by `Settings::taped`.
    #[must_use]
    pub fn tapes(&self) -> Option<&Tapes> {
        self.tapes.as_ref().map(|(_, tapes)| tapes)
    }

    /// A host's name.
    #[must_use]
    pub fn name(&self, node: usize) -> Option<&NodeName> {
        self.nodes.get(node).map(|node| &node.name)
    }

    /// The state of a host's process.
    #[must_use]
    pub fn process(&self, node: usize) -> Process {
        self.nodes.get(node).map_or(Process::Dead, |node| node.process)
    }

    /// The generation of a host's latest process.
    #[must_use]
    pub fn generation(&self, node: usize) -> u64 {
        self.nodes.get(node).map_or(0, |node| node.generation)
    }

    /// A host's policy; `None` if its process is dead.
    #[must_use]
    pub fn policy(&self, node: usize) -> Option<&Policy> {
        self.cores_of(node).map(|cores| &cores.policy)
    }

    /// A host's health core; `None` if its process is dead.
    #[must_use]
    pub fn health(&self, node: usize) -> Option<&HealthCore> {
        self.cores_of(node).map(|cores| &cores.health)
    }

    /// A decode host's ledger; `None` if its process is dead.
    #[must_use]
    pub fn ledger(&self, node: usize) -> Option<&Ledger> {
        self.cores_of(node)?.ledger.as_ref()
    }

    /// A host's mesh core; `None` if its process is dead, or with direct gossip.
    #[must_use]
    pub fn mesh(&self, node: usize) -> Option<&MeshCore> {
        self.cores_of(node)?.mesh.as_ref()
    }

    /// The path from one host to another over the first rail.
    #[must_use]
    pub fn path(&self, from: usize, to: usize) -> Option<PathId> {
        self.path_over(from, to, 0)
    }

    /// The path from one host to another over the given rail.
    #[must_use]
    pub fn path_over(&self, from: usize, to: usize, rail: usize) -> Option<PathId> {
        let from = self.nodes.get(from)?;
        let to = self.nodes.get(to)?;
        let rail = from.record.rails.get(rail)?;
        Some(PathId {
            source: from.name.clone(),
            destination: to.name.clone(),
            rail: rail.name.clone(),
            backend: rail.backend,
        })
    }

    /// The total of events, messages and audit entries dropped at the simulator's limits.
    #[must_use]
    pub fn refused(&self) -> u64 {
        let backlogs: u64 = self.nodes.iter().map(|node| node.backlog_dropped).sum();
        self.queue.refused() + backlogs + self.audit.left_out + self.audit.writes_refused
    }

    /// Runs for `ms` milliseconds of virtual time.
    pub fn run(&mut self, ms: u64) {
        self.run_until(ms, |_| false);
    }

    /// Runs until `until` is true, and returns the elapsed milliseconds; `None` if `at_most_ms` passes first.
    pub fn run_until(&mut self, at_most_ms: u64, mut until: impl FnMut(&Self) -> bool) -> Option<u64> {
        let start_ms = self.now_ms();
        let end_ns = self.now_ns.saturating_add(at_most_ms * 1_000_000);
        let mut poll_ns = self.now_ns;
        loop {
            if self.now_ns >= poll_ns {
                if until(self) {
                    return Some(self.now_ms() - start_ms);
                }
                poll_ns = self.now_ns + POLL_INTERVAL_NS;
            }
            if !self.process_next(end_ns) {
                break;
            }
        }
        self.now_ns = end_ns;
        until(self).then(|| self.now_ms() - start_ms)
    }

    fn now_of(&self, node: usize) -> Now {
        self.nodes.get(node).map(|node| node.now(self.now_ns)).unwrap_or_default()
    }

    fn cores_of(&self, node: usize) -> Option<&Cores> {
        self.nodes.get(node)?.cores.as_ref()
    }

    fn cores_mut(&mut self, node: usize) -> Option<&mut Cores> {
        self.nodes.get_mut(node)?.cores.as_mut()
    }

    fn tapes_of(&mut self, node: usize) -> Option<&mut Tapes> {
        self.tapes.as_mut().filter(|(taped, _)| *taped == node).map(|(_, tapes)| tapes)
    }

    fn index_of(&self, name: &NodeName) -> Option<usize> {
        self.names.get(name).copied()
    }

    fn next_id(&mut self) -> u64 {
        self.ids += 1;
        self.ids
    }

    fn mark_disrupted(&mut self, node: usize) {
        self.disrupted_ns.insert(node, self.now_ns);
    }

    /// Whether a host is not running now, or was started, stopped, resumed or killed in the last `ms` milliseconds.
    fn was_disrupted(&self, node: usize, ms: u64) -> bool {
        self.process(node) != Process::Running || self.within(self.disrupted_ns.get(&node), ms)
    }

    fn mark_edge_changed(&mut self, from: usize, to: usize) {
        self.edge_changed_ns.insert((from, to), self.now_ns);
    }

    /// Whether an edge was changed within the last `ms` milliseconds.
    fn edge_changed_within(&self, from: usize, to: usize, ms: u64) -> bool {
        self.within(self.edge_changed_ns.get(&(from, to)), ms)
    }

    fn within(&self, at_ns: Option<&u64>, ms: u64) -> bool {
        at_ns.is_some_and(|at_ns| self.now_ns.saturating_sub(*at_ns) < ms * 1_000_000)
    }
}
