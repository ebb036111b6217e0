//! The limit on the LoRA adapters in one batch.

use std::collections::BTreeMap;

use tokio::sync::watch;

#[derive(Clone, Copy, Default)]
struct Requests {
    running: usize,
    waiting: usize,
}

/// The requests of one rank, by adapter.
#[derive(Clone, Default)]
pub(super) struct AdapterSlots(watch::Sender<BTreeMap<String, Requests>>);

/// Counts a request until it is dropped.
pub(super) struct SlotGuard {
    slots: AdapterSlots,
    adapter: String,
    is_running: bool,
}

impl AdapterSlots {
    /// Waits for a slot: until this adapter is already running, or fewer than `limit` adapters are.
    pub(super) async fn acquire(&self, adapter: &str, limit: usize) -> SlotGuard {
        let mut changes = self.0.subscribe();
        self.0.send_modify(|all| all.entry(adapter.to_owned()).or_default().waiting += 1);
        let mut guard = SlotGuard { slots: self.clone(), adapter: adapter.to_owned(), is_running: false };
        let start = |all: &mut BTreeMap<String, Requests>| {
            let others = all.iter().filter(|(name, requests)| *name != adapter && requests.running > 0).count();
            if others >= limit {
                return false;
            }
            let Some(own) = all.get_mut(adapter) else { return false };
            *own = Requests { running: own.running + 1, waiting: own.waiting - 1 };
            true
        };
        while !self.0.send_if_modified(start) {
            _ = changes.changed().await;
        }
        guard.is_running = true;
        guard
    }

    pub(super) fn waiting(&self) -> usize {
        self.0.borrow().values().map(|requests| requests.waiting).sum()
    }

    /// The adapters that have requests, separated by commas.
    pub(super) fn names(&self) -> String {
        Vec::from_iter(self.0.borrow().keys().map(String::as_str)).join(",")
    }
}

impl Drop for SlotGuard {
    fn drop(&mut self) {
        self.slots.0.send_modify(|all| {
            if let Some(own) = all.get_mut(&self.adapter) {
                *if self.is_running { &mut own.running } else { &mut own.waiting } -= 1;
            }
            all.retain(|_, requests| requests.running + requests.waiting > 0);
        });
    }
}
