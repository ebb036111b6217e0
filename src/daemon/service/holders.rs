//! Remembers which prefill host holds each forwarded lease and request.

use std::sync::{Mutex, MutexGuard, PoisonError};

use seam_types::lru::Lru;
use seam_types::model::{LeaseId, NodeName, RequestId};

/// Maximum number of leases, and of requests, whose holder is remembered.
const MAX_HOLDERS: usize = 65_536;

#[derive(Default)]
pub(crate) struct Holders {
    pub(super) leases: HolderMap<LeaseId>,
    pub(super) requests: HolderMap<RequestId>,
}

/// A bounded map from a lease or a request to the prefill host that holds it. When the map is full, the entry that was
/// inserted least recently is evicted.
pub(super) struct HolderMap<K>(Mutex<Lru<K, NodeName>>);

impl<K: Ord> Default for HolderMap<K> {
    fn default() -> Self {
        Self(Mutex::new(Lru::new(MAX_HOLDERS)))
    }
}

impl<K: Ord + Clone> HolderMap<K> {
    pub(super) fn insert(&self, key: &K, holder: NodeName) {
        self.lock().touch(key, || holder.clone()).clone_from(&holder);
    }

    pub(super) fn get(&self, key: &K) -> Option<NodeName> {
        self.lock().get(key).cloned()
    }

    fn lock(&self) -> MutexGuard<'_, Lru<K, NodeName>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
