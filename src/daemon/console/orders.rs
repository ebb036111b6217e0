//! The orders that this agent knows. They arrive in four ways: by RPC from the issuing agent, in that agent's signed
//! record, from members that this agent polls, and from its own disk.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use seam_config::Config;
use seam_cores::policy;
use seam_cores::policy::overrides::Override;
use seam_findings::local_drains::LocalDrains;
use seam_findings::{Book, Kind, OrderLine, Taken};
use seam_router::{EngineNotes, Input, Restrictions};
use seam_types::core::Mono;
use seam_types::model::{Action, Generation, NodeName, NodeRecord, Order, PathId};
use tokio::sync::Notify;

use super::history::History;
use crate::actors::handles::Cores;
use crate::rpc::Rpc;
use crate::rpc::client::{RpcResult, call_all};
use crate::settings;

/// The changes that orders have made on this host.
#[derive(Default)]
pub(super) struct Applied {
    pub(super) holding: Vec<(Order, Mono)>,
    /// The paths that orders have taken out of service. If an order replaced an existing override of the path, the
    /// value holds that override and its expiry.
    pub(super) taken_out: BTreeMap<PathId, Option<(Override, Mono)>>,
    /// Whether any change that an order made is still in effect. That may also be because reverting the change failed,
    /// or was cancelled midway.
    pub(super) has_changes: bool,
}

pub struct Orders {
    cores: Arc<Cores>,
    history: Arc<History>,
    book: Mutex<Book>,
    local_drains: Mutex<LocalDrains>,
    /// The router's latest notes about engines, which are stored with the orders.
    engine_notes: Mutex<EngineNotes>,
    /// Notified when a new order arrives.
    pub(super) arrived: Notify,
    /// Notified when the orders or the notes differ from those on disk.
    pub(super) unsaved: Notify,
    /// Notified when a member's record arrives.
    pub(super) peer_seen: Notify,
    /// The changes applied so far. Locked while orders are being applied.
    pub(super) applied: tokio::sync::Mutex<Applied>,
}

impl Orders {
    pub(super) fn new(cores: Arc<Cores>, history: Arc<History>) -> Self {
        Self {
            cores,
            history,
            book: Mutex::default(),
            local_drains: Mutex::default(),
            engine_notes: Mutex::default(),
            arrived: Notify::new(),
            unsaved: Notify::new(),
            peer_seen: Notify::new(),
            applied: tokio::sync::Mutex::default(),
        }
    }

    /// Suspends applying orders until the returned guard is dropped.
    pub(crate) async fn paused(&self) -> impl Send + use<'_> {
        self.applied.lock().await
    }

    pub(crate) fn book(&self) -> MutexGuard<'_, Book> {
        self.book.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn local_drains(&self) -> MutexGuard<'_, LocalDrains> {
        self.local_drains.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The hosts and engines that operators have drained, by an order or locally. They may include this host.
    pub(crate) fn drained_hosts(&self) -> BTreeSet<NodeName> {
        let now = self.cores.clock.now().mono;
        let mut hosts = self.book().drained(now, |host| self.generation_of(host));
        hosts.extend(self.local_drains().in_effect(now, |host| self.generation_of(host)));
        if self.cores.drain.is_local() {
            hosts.extend(self.cores.own_record().map(|record| record.node));
        }
        hosts
    }

    /// The incarnation of a live member, which may be this one.
    fn generation_of(&self, host: &NodeName) -> Option<Generation> {
        let peer = self.cores.read_directory(|known| Some(known.peers().get(host)?.generation));
        if peer.is_none() && self.cores.own_record()?.node == *host {
            return Some(self.cores.mesh.get()?.generation());
        }
        peer
    }

    /// Passes the orders to the router. The router then obeys each order, even if the host that the order names does
    /// not.
    pub(crate) fn restrict_router(&self) {
        // The lock keeps a concurrent call from overwriting newer restrictions.
        let cores = &self.cores;
        let book = self.book();
        let tag = |record: &NodeRecord| Some((record.node.clone(), record.compat.as_ref()?.to_string()));
        let mut tags: BTreeMap<_, _> =
            cores.read_directory(|directory| directory.peers().values().filter_map(|peer| tag(&peer.record)).collect());
        tags.extend(cores.own_record().as_ref().and_then(tag));
        let now = cores.clock.now().mono;
        let pairs = |is_meant: fn(&Order) -> bool| {
            let orders = book.holding(now).filter(|(order, _)| is_meant(order));
            BTreeSet::from_iter(orders.filter_map(|(order, _)| order.host.clone().zip(order.to.clone())))
        };
        let taken_out = pairs(|it| it.action == Action::TakeOut);
        let on_all_rails = pairs(|it| it.action == Action::TakeOut && it.rail.is_none());
        let closed = &on_all_rails - &pairs(|it| it.action == Action::PutBack);
        let drained = book.drained(now, |host| self.generation_of(host));
        let current = Restrictions { with_open_rails: &taken_out - &closed, taken_out, tags, drained };
        if cores.router.read(|fleet, _| fleet.engines.restrictions != current) {
            cores.router.report(Input::Restrictions(current));
        }
        let notes = cores.router.read(|fleet, _| fleet.engines.notes());
        let mut known = self.engine_notes();
        if *known != notes {
            *known = notes;
            self.unsaved.notify_one();
        }
    }

    pub(super) fn engine_notes(&self) -> MutexGuard<'_, EngineNotes> {
        self.engine_notes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn restore_engine_notes(&self, notes: EngineNotes) {
        if !notes.is_empty() {
            self.engine_notes().clone_from(&notes);
            self.cores.router.report(Input::StoredNotes(notes));
        }
    }

    /// Asks these members for their orders. Returns whether any of them responded.
    pub async fn fetch(&self, own: &NodeName, hosts: Vec<NodeName>) -> bool {
        let mut is_reached = false;
        for (_, result) in call_all::<Vec<(Order, u64)>>(&self.cores, own, hosts, &Rpc::Orders).await {
            if let RpcResult::Response(orders) = result {
                is_reached = true;
                orders.iter().for_each(|(order, left_ms)| _ = self.insert(order, *left_ms));
            }
        }
        is_reached
    }

    /// Stores an order that expires in `left_ms` milliseconds. Returns false if the registry is full.
    pub fn insert(&self, order: &Order, left_ms: u64) -> bool {
        let now = self.cores.clock.now();
        let taken = self.book().take(now.mono, order, left_ms);
        if taken == Taken::New {
            self.unsaved.notify_one();
        }
        match taken {
            Taken::New if left_ms == 0 => self.arrived.notify_one(),
            Taken::New => {
                let text = OrderLine::of(order, now.wall_ms, left_ms.min(order.for_ms)).text;
                tracing::warn!(by = %order.by, %text, "operator order received");
                self.history.record_shared(order.host.as_ref().unwrap_or(&order.by), Kind::Order, text);
                self.arrived.notify_one();
            }
            Taken::Known => {}
            Taken::Full => self.cores.metrics.dropped("orders"),
        }
        taken != Taken::Full
    }

    /// Stores the orders that the member `origin` has published in its record. This is the only place where an order's
    /// expiry depends on the hosts' clocks being synchronised.
    pub(crate) fn insert_published(&self, origin: &NodeName, orders: &[Order]) {
        self.peer_seen.notify_one();
        let now_ms = self.cores.clock.now().wall_ms;
        for order in orders.iter().filter(|order| order.by == *origin) {
            let left_ms = order.given_ms.saturating_add(order.for_ms).saturating_sub(now_ms);
            if left_ms > 0 || order.replaces_until_ms > now_ms {
                self.insert(order, left_ms);
            }
        }
    }

    /// The orders to share with peers, each with the milliseconds until it expires. A drain order is left out if it was
    /// meant for an earlier incarnation of its host.
    pub fn shared(&self) -> Vec<(Order, u64)> {
        let now = self.cores.clock.now();
        let mut all: Vec<_> = self.book().current(now).map(|(order, ms)| (order.clone(), ms)).collect();
        all.retain(|(it, _)| {
            it.life.is_none() || it.life >= it.host.as_ref().and_then(|host| self.generation_of(host))
        });
        all
    }

    /// The policy's settings: the configuration, with ordered modes applied.
    pub(crate) fn policy_settings(&self, config: &Config) -> policy::Settings {
        let mut settings = settings::policy(config);
        let now = self.cores.clock.now().mono;
        let book = self.book();
        for class in &mut settings.workloads {
            if let Some(mode) = book.mode(now, &config.node.name, &class.name) {
                Arc::make_mut(class).mode = mode;
            }
        }
        settings
    }
}
