//! The orders that this agent knows. They arrive in three ways: by RPC from the issuing agent, in that agent's signed
//! record, and from members that this agent polls.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

use super::history::History;
use crate::agent::actors::handles::Cores;
use crate::agent::settings;
use crate::base::core::Mono;
use crate::base::model::{NodeName, Order, PathId};
use crate::cores::console::{Book, Kind, OrderLine, Taken};
use crate::cores::policy;
use crate::cores::policy::overrides::Override;
use crate::io::config::AgentConfig;

/// The changes that orders have made on this host.
#[derive(Default)]
pub(super) struct Applied {
    pub(super) holding: Vec<(Order, Mono)>,
    /// The paths taken out, each with the override that the order displaced and that override's expiry.
    pub(super) taken_out: BTreeMap<PathId, Option<(Override, Mono)>>,
    /// Some change is still applied, possibly because reverting it failed or was cancelled midway.
    pub(super) has_changes: bool,
}

pub(crate) struct Orders {
    cores: Arc<Cores>,
    history: Arc<History>,
    book: Mutex<Book>,
    /// Notified when a new order arrives.
    pub(super) arrived: Notify,
    /// The changes applied so far. Locked while orders are being applied.
    pub(super) applied: tokio::sync::Mutex<Applied>,
}

impl Orders {
    pub(super) fn new(cores: Arc<Cores>, history: Arc<History>) -> Self {
        Self { cores, history, book: Mutex::default(), arrived: Notify::new(), applied: tokio::sync::Mutex::default() }
    }

    /// Suspends applying orders until the returned guard is dropped.
    pub(crate) async fn paused(&self) -> impl Send + use<'_> {
        self.applied.lock().await
    }

    pub(crate) fn book(&self) -> MutexGuard<'_, Book> {
        self.book.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stores an order that expires in `left_ms` milliseconds. Returns false if the registry is full.
    pub(crate) fn insert(&self, order: &Order, left_ms: u64) -> bool {
        let now = self.cores.clock.now();
        let taken = self.book().take(now.mono, order, left_ms);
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

    /// Stores the orders in a member's record. This is the only place where expiry depends on synchronised clocks.
    pub(crate) fn insert_published(&self, origin: &NodeName, orders: &[Order]) {
        let now_ms = self.cores.clock.now().wall_ms;
        for order in orders.iter().filter(|order| order.by == *origin) {
            let left_ms = order.given_ms.saturating_add(order.for_ms).saturating_sub(now_ms);
            if left_ms > 0 || order.replaces_until_ms > now_ms {
                self.insert(order, left_ms);
            }
        }
    }

    /// The orders to share with peers, each with its remaining milliseconds. Omits drains of past incarnations.
    pub(crate) fn shared(&self) -> Vec<(Order, u64)> {
        let now = self.cores.clock.now();
        let mut all: Vec<_> = self.book().current(now).map(|(order, ms)| (order.clone(), ms)).collect();
        all.retain(|(order, _)| {
            let generation =
                || self.cores.read_directory(|known| Some(known.peers().get(order.host.as_ref()?)?.generation));
            order.life.is_none() || order.life >= generation()
        });
        all
    }

    /// The policy's settings: the configuration, with ordered modes applied.
    pub(crate) fn policy_settings(&self, config: &AgentConfig) -> policy::Settings {
        let (mut settings, now) = (settings::policy(config), self.cores.clock.now().mono);
        let book = self.book();
        for class in &mut settings.workloads {
            if let Some(mode) = book.mode(now, &config.node.name, &class.name) {
                Arc::make_mut(class).mode = mode;
            }
        }
        settings
    }
}
