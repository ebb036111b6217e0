//! A bounded map that evicts the least recently used entry. It iterates in key order, which is deterministic and
//! therefore safe to use in cores.

use std::borrow::Borrow;
use std::collections::BTreeMap;

/// An LRU map with a capacity of at least one entry.
pub struct Lru<K, V> {
    capacity: usize,
    uses: u64,
    entries: BTreeMap<K, (u64, V)>,
    by_use: BTreeMap<u64, K>,
}

impl<K: Ord, V> Lru<K, V> {
    pub fn new(capacity: usize) -> Self {
        Self { capacity: capacity.max(1), uses: 0, entries: BTreeMap::new(), by_use: BTreeMap::new() }
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The values in key order.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.entries.values().map(|(_, value)| value)
    }

    /// Looks up a value without marking it as used.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.entries.get(key).map(|(_, value)| value)
    }

    /// Looks up a value mutably without marking it as used.
    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        self.entries.get_mut(key).map(|(_, value)| value)
    }

    /// Marks an entry as used, inserting `fresh()` if it is absent.
    pub fn touch<Q>(&mut self, key: &Q, fresh: impl FnOnce() -> V) -> &mut V
    where
        K: Borrow<Q>,
        Q: Ord + ToOwned<Owned = K> + ?Sized,
    {
        if self.entries.len() >= self.capacity && !self.entries.contains_key(key) {
            self.evict_oldest();
        }
        self.uses += 1;
        let (used, value) = self.entries.entry(key.to_owned()).or_insert_with(|| (0, fresh()));
        let key = self.by_use.remove(used).unwrap_or_else(|| key.to_owned());
        self.by_use.insert(self.uses, key);
        *used = self.uses;
        value
    }

    /// Removes the entries whose key `keep` rejects.
    pub fn retain(&mut self, keep: impl Fn(&K) -> bool) {
        self.entries.retain(|key, _| keep(key));
        self.by_use.retain(|_, key| keep(key));
    }

    /// Evicts the least recently used entry.
    pub fn evict_oldest(&mut self) {
        if let Some((_, key)) = self.by_use.pop_first() {
            self.entries.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_least_recently_used_entry_is_evicted_first() {
        let mut map: Lru<String, u32> = Lru::new(2);
        map.touch("a", || 1);
        map.touch("b", || 2);
        assert_eq!(*map.touch("a", || 9), 1);
        map.touch("c", || 3);
        assert_eq!((map.get("a"), map.get("b"), map.get("c")), (Some(&1), None, Some(&3)));
    }

    #[test]
    fn a_lookup_does_not_count_as_use() {
        let mut map: Lru<u64, ()> = Lru::new(2);
        map.touch(&1, || ());
        map.touch(&2, || ());
        assert!(map.get(&1).is_some() && map.get_mut(&1).is_some());
        map.touch(&3, || ());
        assert!(map.get(&1).is_none());
    }

    proptest! {
        #[test]
        fn it_holds_the_last_distinct_keys_used(bound in 1_usize..6, keys in prop::collection::vec(0_u64..9, 0..60)) {
            let mut map: Lru<u64, u64> = Lru::new(bound);
            let mut order: Vec<u64> = Vec::new();
            for key in keys {
                prop_assert_eq!(*map.touch(&key, || key), key);
                order.retain(|known| *known != key);
                order.push(key);
                order.drain(..order.len().saturating_sub(bound));
                let mut held = order.clone();
                held.sort_unstable();
                prop_assert_eq!(map.values().copied().collect::<Vec<_>>(), held);
                prop_assert_eq!(map.len(), map.by_use.len());
            }
        }
    }
}
