//! An LRU cache for connections and links. For each key, only one task at a time may create the value.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use seam_types::lru::Lru;

/// A cache entry. The async lock is held while its value is being created.
pub(super) type Slot<V> = Arc<tokio::sync::Mutex<Option<V>>>;

/// A bounded map of entries.
pub(super) struct Slots<K, V> {
    table: Mutex<Lru<K, Slot<V>>>,
}

impl<K: Clone + Ord, V> Slots<K, V> {
    pub(super) fn new(capacity: usize) -> Self {
        Self { table: Mutex::new(Lru::new(capacity)) }
    }

    /// Returns the entry for `key`, inserting an empty one if needed.
    pub(super) fn slot(&self, key: K) -> Slot<V> {
        Arc::clone(self.table().touch(&key, Slot::default))
    }

    /// Removes the entries whose key matches `is_gone`.
    pub(super) fn forget(&self, is_gone: impl Fn(&K) -> bool) {
        self.table().retain(|key| !is_gone(key));
    }

    /// Removes every entry.
    pub(super) fn clear(&self) {
        self.table().retain(|_| false);
    }

    fn table(&self) -> MutexGuard<'_, Lru<K, Slot<V>>> {
        // No update can panic halfway, so a poisoned lock is safe to use.
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_least_recently_used_entry_is_evicted() {
        let slots: Slots<u8, u8> = Slots::new(2);
        for key in [1, 2] {
            *slots.slot(key).lock().await = Some(key);
        }
        assert_eq!(*slots.slot(1).lock().await, Some(1));
        assert_eq!(*slots.slot(3).lock().await, None);
        assert_eq!(*slots.slot(1).lock().await, Some(1));
        assert_eq!(*slots.slot(2).lock().await, None, "2 was evicted for 3");
        slots.forget(|key| *key == 2);
        assert_eq!(*slots.slot(1).lock().await, Some(1));
        slots.clear();
        assert_eq!(*slots.slot(1).lock().await, None);
    }
}
