//! A bounded map that evicts the least recently written entries.

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

use super::sharded_map::ShardedMap;

/// The number of entries in one generation. The table keeps two generations, so it remembers at least this many of the
/// newest entries, and at most twice as many.
const GENERATION: usize = 65_536;
/// An entry that is evicted within this many milliseconds of its last write counts as dropped early.
const NEEDED_FOR_MS: u64 = 600_000;
/// The number of entries that one client may add within [`NEEDED_FOR_MS`]. Its further entries go to the separate
/// `overflow` table.
const CLIENT_SHARE: usize = GENERATION / 8;

/// Two generations, keyed by hashes. When the new one is full, it replaces the old one.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(bound(deserialize = "V: Clone + Deserialize<'de>"))]
pub(crate) struct Recent<V> {
    new: ShardedMap<V>,
    old: ShardedMap<V>,
    old_since: Mono,
    dropped_early: u64,
    /// The entries that clients added beyond their share. They are kept apart, so that a flood from one client evicts
    /// only other excess entries.
    overflow: Option<Box<Recent<V>>>,
    /// The entries that each client has added to `new` since `counted_since`.
    added: ShardedMap<usize>,
    counted_since: Mono,
}

impl<V> Default for Recent<V> {
    fn default() -> Self {
        let (new, old, added) = Default::default();
        Self { new, old, old_since: Mono(0), dropped_early: 0, overflow: None, added, counted_since: Mono(0) }
    }
}

impl<V: Copy> Recent<V> {
    pub(super) fn get(&self, key: u64) -> Option<V> {
        let found = self.new.get(key).or_else(|| self.old.get(key)).copied();
        found.or_else(|| self.overflow.as_ref()?.get(key))
    }

    pub(super) fn get_mut(&mut self, key: u64) -> Option<&mut V> {
        let found = self.new.get_mut(key).or_else(|| self.old.get_mut(key));
        found.or_else(|| self.overflow.as_mut()?.get_mut(key))
    }

    /// Writes an entry that counts towards a client's share.
    pub(super) fn insert_for(&mut self, client: u64, now: Mono, key: u64, value: V) {
        if now.ms_since(self.counted_since) >= NEEDED_FOR_MS {
            self.added = ShardedMap::default();
            self.counted_since = now;
        }
        if self.new.get(key).is_none() {
            self.remove(key);
            let added = self.added.get(client).copied().unwrap_or(0);
            if added >= CLIENT_SHARE || self.added.len() >= GENERATION {
                return self.overflow.get_or_insert_default().insert(now, key, value);
            }
            self.added.insert(client, added + 1);
        }
        self.insert(now, key, value);
    }

    pub(super) fn insert(&mut self, now: Mono, key: u64, value: V) {
        self.old.remove(key);
        self.new.insert(key, value);
        if self.new.len() >= GENERATION {
            let is_early = now.ms_since(std::mem::replace(&mut self.old_since, now)) < NEEDED_FOR_MS;
            self.dropped_early += if is_early { self.old.len() as u64 } else { 0 };
            self.old = std::mem::take(&mut self.new);
            self.added = ShardedMap::default();
        }
    }

    pub(super) fn remove(&mut self, key: u64) {
        self.new.remove(key);
        self.old.remove(key);
        self.overflow.iter_mut().for_each(|overflow| overflow.remove(key));
    }

    /// Changes each value. The order is arbitrary, so `change` cannot keep state.
    pub(super) fn change_all(&mut self, change: &impl Fn(&mut V)) {
        self.new.values_mut().chain(self.old.values_mut()).for_each(change);
        self.overflow.iter_mut().for_each(|overflow| overflow.change_all(change));
    }

    /// The entries that were dropped while they may still have been needed.
    pub(super) fn dropped_early(&self) -> u64 {
        self.dropped_early + self.overflow.as_ref().map_or(0, |overflow| overflow.dropped_early)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_entries_are_dropped_and_counted_unless_they_had_aged() {
        let mut map = Recent::default();
        let size = GENERATION as u64;
        (0..size).for_each(|key| map.insert(Mono(0), key, key));
        map.insert(Mono(0), 0, 7);
        (size..2 * size).for_each(|key| map.insert(Mono(0), key, key));
        assert_eq!([0, 1, size].map(|key| map.get(key)), [Some(7), None, Some(size)]);
        assert_eq!(map.dropped_early(), size - 1);
        (2 * size..3 * size).for_each(|key| map.insert(Mono(0).plus_ms(NEEDED_FOR_MS), key, key));
        assert_eq!((map.get(0), map.dropped_early()), (None, size - 1));
    }

    #[test]
    fn a_flood_from_one_client_evicts_no_entry_of_another() {
        let mut map = Recent::default();
        let size = GENERATION as u64;
        map.insert_for(1, Mono(0), 0, 0);
        (1..=4 * size).for_each(|key| map.insert_for(2, Mono(0), key, key));
        assert_eq!([0, size, 3 * size].map(|key| map.get(key)), [Some(0), None, Some(3 * size)]);
        assert!(map.dropped_early() > 0);
        map.insert_for(2, Mono(0).plus_ms(NEEDED_FOR_MS), 3 * size, 7);
        assert_eq!(map.new.get(3 * size), Some(&7), "a client's share is renewed");
        map.remove(3 * size);
        assert_eq!(map.get(3 * size), None);
    }
}
