//! An LRU cache whose values are created by one task at a time per key. Holds connections and links.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A cache entry. The async lock is held while its value is being created.
pub(super) type Slot<V> = Arc<tokio::sync::Mutex<Option<V>>>;

/// A bounded map of entries.
pub(super) struct Slots<K, V> {
    most: usize,
    table: Mutex<Table<K, V>>,
}

struct Table<K, V> {
    kept: HashMap<K, Kept<V>>,
    uses: u64,
}

struct Kept<V> {
    slot: Slot<V>,
    used: u64,
}

impl<K: Clone + Eq + Hash, V> Slots<K, V> {
    pub(super) fn new(most: usize) -> Self {
        Self { most, table: Mutex::new(Table { kept: HashMap::new(), uses: 0 }) }
    }

    /// Returns the entry for `key`, inserting an empty one if needed.
    pub(super) fn slot(&self, key: K) -> Slot<V> {
        let mut table = self.table();
        table.uses += 1;
        let used = table.uses;
        if let Some(kept) = table.kept.get_mut(&key) {
            kept.used = used;
            return Arc::clone(&kept.slot);
        }
        if table.kept.len() >= self.most {
            let oldest = table.kept.iter().min_by_key(|(_, kept)| kept.used).map(|(key, _)| key.clone());
            if let Some(oldest) = oldest {
                table.kept.remove(&oldest);
            }
        }
        let slot = Slot::default();
        table.kept.insert(key, Kept { slot: Arc::clone(&slot), used });
        slot
    }

    /// Removes the entries whose key matches `gone`.
    pub(super) fn forget(&self, gone: impl Fn(&K) -> bool) {
        self.table().kept.retain(|key, _| !gone(key));
    }

    /// Removes every entry.
    pub(super) fn clear(&self) {
        self.table().kept.clear();
    }

    fn table(&self) -> MutexGuard<'_, Table<K, V>> {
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
        assert_eq!(*slots.slot(2).lock().await, None, "2 made room for 3");
        slots.forget(|key| *key == 2);
        assert_eq!(*slots.slot(1).lock().await, Some(1));
        slots.clear();
        assert_eq!(*slots.slot(1).lock().await, None);
    }
}
