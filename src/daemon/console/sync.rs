//! Keeps this agent's orders in step with its peers and its disk, and tells the peers of its local drain.

use std::sync::Arc;
use std::time::Duration;

use seam_config::Config;
use seam_findings::local_drains::ANNOUNCE_INTERVAL_MS;
use seam_types::model::Role;
use tokio::sync::{Mutex, watch};
use tokio::time::{sleep, timeout};

use super::apply::OrderApplier;
use super::order_file::OrderFile;
use crate::rpc::client::{RpcResult, call_all};
use crate::rpc::{Ack, Rpc};

/// The number of peers that a new agent asks for their orders at once. It asks several, because some of them may have
/// just restarted too.
const FIRST_PEERS: usize = 4;
/// The schedule on which this agent polls other members for their orders, as (number of initial polls, seconds between
/// later polls). The initial polls are one second apart. Polling finds the orders whose issuer is gone, and those that
/// this host issued before a restart.
const ANTI_ENTROPY_PACE: (usize, u64) = (5, 30);
/// How long a starting agent waits for its peers. The wait is short, because there may be no peers. It still covers the
/// 1.5 s that running peers need to reconnect to a seed.
const START_TIMEOUT: Duration = Duration::from_secs(2);
/// How much longer a gateway holds its requests if no peer has responded yet. This applies only to a gateway that has
/// seeds and no stored orders.
const SLOW_PEERS_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct OrderSync {
    applier: Arc<OrderApplier>,
    /// The file in which the orders are stored, or `None` if there is no directory for it.
    pub(crate) file: Option<OrderFile>,
    /// Whether a peer's orders have been applied since this agent started.
    is_caught_up: watch::Sender<bool>,
    /// Held during an announcement, so that peers get the changes of the local drain in order.
    announcing: Mutex<()>,
}

impl OrderSync {
    pub(crate) fn new(applier: Arc<OrderApplier>, file: Option<OrderFile>) -> Self {
        Self { applier, file, is_caught_up: watch::Sender::new(false), announcing: Mutex::default() }
    }

    /// Polls peers for their orders, stores changes, and repeats the announcement of the local drain. Runs until
    /// dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        tokio::join!(self.poll_peers(), self.store_changes(), self.repeat_local_drain());
    }

    /// Waits briefly until this agent has applied a peer's orders.
    pub(crate) async fn await_orders(&self) {
        let _ = timeout(START_TIMEOUT, self.is_caught_up.subscribe().wait_for(|is_so| *is_so)).await;
    }

    /// Delays the start of a gateway that could otherwise route to an engine before it knows of the engine's drain.
    pub(crate) async fn await_drains(&self, config: &Config) {
        if polls_engines(config) && may_have_peers(config) {
            self.await_orders().await;
            self.await_drained_hosts().await;
        }
    }

    /// Whether this gateway may be unaware of some drains, because it has no stored orders and no peer has responded
    /// yet.
    pub(crate) fn may_lack_drains(&self, config: &Config) -> bool {
        let has_other_seeds = self.applier.cores.mesh.get().is_some_and(|mesh| !mesh.is_only_seed());
        let has_stored_orders = self.file.as_ref().is_some_and(|file| file.was_found);
        polls_engines(config) && has_other_seeds && !has_stored_orders && !*self.is_caught_up.borrow()
    }

    /// Like [`await_drains`](Self::await_drains), but with a longer timeout. Use it if `may_lack_drains` is true.
    pub(crate) async fn await_slow_peers(&self) {
        tracing::warn!("no member has sent the current drains yet; holding requests for up to {SLOW_PEERS_TIMEOUT:?}");
        if timeout(SLOW_PEERS_TIMEOUT, self.is_caught_up.subscribe().wait_for(|is_so| *is_so)).await.is_err() {
            tracing::warn!("no member has responded; routing to all engines, although some may be drained");
        }
        self.await_drained_hosts().await;
    }

    async fn await_drained_hosts(&self) {
        // Wait for the drained hosts' reports, because only they show which of the gateway's direct engines run on
        // those hosts.
        let OrderApplier { cores, console, .. } = &*self.applier;
        let mut hosts = cores.hosts(|record| record.has_role(Role::Prefill) || record.has_role(Role::Decode));
        let drained = console.orders.drained_hosts();
        hosts.retain(|host, _| drained.contains(host));
        let have_reported =
            || cores.router.read(|fleet, _| hosts.keys().all(|host| fleet.engines.agent_hosts().any(|it| it == host)));
        let mut changes = cores.router.subscribe();
        let _ = timeout(START_TIMEOUT, async { while !have_reported() && changes.changed().await.is_ok() {} }).await;
    }

    /// Tells every member whether this host has a local drain. Returns true if the announcement ended a drain that some
    /// member still had on record.
    pub(crate) async fn announce_local_drain(&self) -> bool {
        let OrderApplier { cores, node, generation, .. } = &*self.applier;
        let _in_order = self.announcing.lock().await;
        let rpc = Rpc::LocalDrain { host: node.clone(), generation: *generation, is_on: cores.drain.is_local() };
        let results = call_all::<Ack>(cores, node, cores.hosts(|_| true).into_keys(), &rpc).await;
        results.iter().any(|(_, result)| matches!(result, RpcResult::Response(Ack { changed: 1.. })))
    }

    async fn repeat_local_drain(&self) {
        loop {
            sleep(Duration::from_millis(ANNOUNCE_INTERVAL_MS)).await;
            if self.applier.cores.drain.is_local() {
                self.announce_local_drain().await;
            }
        }
    }

    async fn store_changes(&self) {
        let (Some(file), orders) = (&self.file, &self.applier.console.orders) else { return };
        loop {
            orders.unsaved.notified().await;
            if let Err(error) = file.save(orders).await {
                tracing::error!(%error, "storing the orders failed");
            }
        }
    }

    async fn poll_peers(&self) {
        let OrderApplier { cores, console, node, generation, .. } = &*self.applier;
        // Each agent starts with a different peer.
        let mut next = usize::try_from(*generation).unwrap_or_default();
        let mut next_peers = |count: usize| {
            let peers = cores.hosts(|_| true);
            let first = next.checked_rem(peers.len()).unwrap_or_default();
            next = next.wrapping_add(count);
            Vec::from_iter(peers.keys().cycle().skip(first).take(count.min(peers.len())).cloned())
        };
        while !console.orders.fetch(node, next_peers(FIRST_PEERS)).await {
            let _ = timeout(Duration::from_secs(1), console.orders.peer_seen.notified()).await;
        }
        self.applier.apply().await;
        self.is_caught_up.send_replace(true);
        for polls in 0..usize::MAX {
            sleep(Duration::from_secs(if polls < ANTI_ENTROPY_PACE.0 { 1 } else { ANTI_ENTROPY_PACE.1 })).await;
            console.orders.fetch(node, next_peers(1)).await;
        }
    }
}

fn polls_engines(config: &Config) -> bool {
    !config.engines.is_empty() || config.engine.is_some() || config.gateway_or_default().discovery.is_some()
}

/// Whether this member may have peers. Even if it has no seeds, others can use it as their seed, provided that its port
/// is fixed and they can share its credentials.
fn may_have_peers(config: &Config) -> bool {
    !config.mesh.seeds.is_empty() || config.mesh.bind.port() != 0 && !config.fallbacks.private_ca
}
