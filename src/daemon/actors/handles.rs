//! The handles on an agent's cores and on the mesh. Each is set once, when its actor has started. A message to an actor
//! that has not started, or whose mailbox is full, is counted as dropped.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock, Weak};

use futures_util::future::BoxFuture;
use seam_cores::health::HealthCore;
use seam_cores::host::Heard;
use seam_cores::host::directory::Directory;
use seam_cores::ledger::Ledger;
use seam_cores::policy::Policy;
use seam_cores::{health, ledger, policy};
use seam_types::model::{Generation, NodeName, NodeRecord, PoolName};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::drain::DrainState;
use super::journal::{Journal, Recorded, TapeOf};
use super::mesh::MeshHandle;
use super::owner::{Owned, Owner};
use super::responses::{LedgerResponse, PolicyResponse};
use super::router::RouterHandle;
use crate::clock::Clock;
use crate::metrics::Metrics;

/// The handle to a core's actor, set once the actor has started.
type OwnerSlot<C, A> = OnceLock<Owner<C, A>>;

/// Handles JSON requests from other agents.
pub(crate) trait RpcHandler: Send + Sync {
    /// Handles one request, with one response or a stream of them.
    fn handle(self: Arc<Self>, request: Vec<u8>, responses: mpsc::Sender<Vec<u8>>) -> BoxFuture<'static, ()>;
}

/// The cores of one agent, its view of the mesh, and the clock, metrics and journal that they use. It refers to none of
/// the components that depend on the cores, so each of them can hold it without a reference cycle.
pub struct Cores {
    /// The agent's main runtime. The mesh has its own.
    pub runtime: Handle,
    pub clock: Clock,
    pub metrics: Arc<Metrics>,
    pub journal: OnceLock<Journal>,
    pub health: OwnerSlot<HealthCore, Infallible>,
    pub policy: OwnerSlot<Policy, PolicyResponse>,
    pub ledger: OwnerSlot<Ledger, LedgerResponse>,
    /// Empty unless this agent has a gateway or the role `router`.
    pub router: RouterHandle,
    pub drain: DrainState,
    pub mesh: OnceLock<MeshHandle>,
    /// The other members that are alive, and the paths to them.
    pub directory: OnceLock<RwLock<Directory>>,
    /// This node's published record.
    pub(crate) own_record: OnceLock<Mutex<NodeRecord>>,
    /// The handler for other agents' requests.
    pub(crate) rpc_handler: OnceLock<Weak<dyn RpcHandler>>,
}

impl Cores {
    pub fn new(metrics: Arc<Metrics>) -> Self {
        let clock = Clock::start();
        Self {
            runtime: Handle::current(),
            clock,
            router: RouterHandle::new(clock, &metrics),
            metrics,
            journal: OnceLock::new(),
            health: OnceLock::new(),
            policy: OnceLock::new(),
            ledger: OnceLock::new(),
            drain: DrainState::default(),
            mesh: OnceLock::new(),
            directory: OnceLock::new(),
            own_record: OnceLock::new(),
            rpc_handler: OnceLock::new(),
        }
    }

    /// The input log for one core, if the journal is enabled.
    pub(crate) fn input_log<C: Recorded>(&self) -> TapeOf<C> {
        self.journal.get().and_then(Journal::tape)
    }

    pub fn pool_of(&self, node: &NodeName) -> Option<PoolName> {
        self.read_directory(|directory| directory.peers().get(node)?.record.pool.clone())
    }

    pub(crate) fn own_record(&self) -> Option<NodeRecord> {
        Some(self.own_record.get()?.lock().unwrap_or_else(PoisonError::into_inner).clone())
    }

    pub(crate) fn own_pool(&self) -> Option<PoolName> {
        self.own_record.get()?.lock().unwrap_or_else(PoisonError::into_inner).pool.clone()
    }

    /// Changes this node's record. If the result differs from the old record, publishes and returns the new one.
    pub(crate) fn update_own_record(&self, change: impl FnOnce(&mut NodeRecord)) -> Option<NodeRecord> {
        // Published under the lock, so that the mesh gets concurrent changes in order.
        let mut record = self.own_record.get()?.lock().unwrap_or_else(PoisonError::into_inner);
        let mut changed = record.clone();
        change(&mut changed);
        if changed == *record {
            return None;
        }
        self.mesh.get()?.publish_node(changed.clone());
        record.clone_from(&changed);
        Some(changed)
    }

    /// The other members that match `filter`, with their generations.
    pub fn hosts(&self, filter: impl Fn(&NodeRecord) -> bool) -> BTreeMap<NodeName, Generation> {
        self.read_directory(|directory| {
            let peers = directory.peers().iter().filter(|(_, peer)| filter(&peer.record));
            peers.map(|(node, peer)| (node.clone(), peer.generation)).collect()
        })
    }

    /// Whether a member recently left the mesh cleanly.
    pub fn has_left(&self, node: &NodeName) -> bool {
        self.mesh.get().is_some_and(|mesh| mesh.has_left(node))
    }

    /// Reads the directory, or returns the default before it exists.
    pub(crate) fn read_directory<T: Default>(&self, read: impl FnOnce(&Directory) -> T) -> T {
        let directory = self.directory.get().map(|lock| lock.read().unwrap_or_else(PoisonError::into_inner));
        directory.map_or_else(T::default, |directory| read(&directory))
    }

    /// Records an external event (the result of a probe, transfer or lease call), if the journal is enabled.
    pub(crate) fn record_event(&self, event: impl FnOnce() -> Heard) {
        if let Some(journal) = self.journal.get() {
            journal.record_event(self.clock.now(), event);
        }
    }

    /// Sends the health core an input that must not be dropped.
    pub(crate) fn send_to_health(&self, input: health::Input) {
        send("health", &self.metrics, &self.health, input);
    }

    /// Sends the health core an input such as a sample, which is dropped and counted if the mailbox is full.
    pub(crate) fn offer_to_health(&self, input: health::Input) {
        offer("health", &self.metrics, &self.health, input);
    }

    /// Sends the policy an input that must not be dropped.
    pub(crate) fn send_to_policy(&self, input: policy::Input) {
        send("policy", &self.metrics, &self.policy, input);
    }

    /// Sends the policy a report, which may be dropped because the next one repeats it.
    pub(crate) fn offer_to_policy(&self, input: policy::Input) {
        offer("policy", &self.metrics, &self.policy, input);
    }

    /// As [`send_to_ledger`](Self::send_to_ledger), but does nothing if this host has no ledger.
    pub(crate) fn send_to_own_ledger(&self, input: ledger::Input) {
        if self.ledger.get().is_some() {
            self.send_to_ledger(input);
        }
    }

    /// Sends the ledger an input that must not be dropped.
    pub(crate) fn send_to_ledger(&self, input: ledger::Input) {
        send("ledger", &self.metrics, &self.ledger, input);
    }
}

fn send<C: Owned, A: Send + 'static>(queue: &'static str, metrics: &Metrics, owner: &OwnerSlot<C, A>, input: C::Input) {
    match owner.get() {
        Some(owner) => owner.send(input),
        None => metrics.dropped(queue),
    }
}

fn offer<C: Owned, A: Send + 'static>(
    queue: &'static str,
    metrics: &Metrics,
    owner: &OwnerSlot<C, A>,
    input: C::Input,
) {
    if owner.get().is_none_or(|owner| owner.offer(input).is_err()) {
        metrics.dropped(queue);
    }
}
