//! A bounded map that evicts the least recently written entries.

use std::collections::HashMap;

use foldhash::fast::FixedState;
use serde::{Deserialize, Serialize};

use crate::base::core::Mono;

/// The entries of one generation. At least this many are kept, and at most twice as many.
const GENERATION: usize = 65_536;
/// An entry that is evicted within this many milliseconds of its last write counts as dropped early.
const NEEDED_FOR_MS: u64 = 600_000;

/// Two generations, keyed by hashes. When the new one is full, it replaces the old one.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Recent<V> {
    new: HashMap<u64, V, FixedState>,
    old: HashMap<u64, V, FixedState>,
    old_since: Mono,
    dropped_early: u64,
}

impl<V> Default for Recent<V> {
    fn default() -> Self {
        Self { new: HashMap::default(), old: HashMap::default(), old_since: Mono(0), dropped_early: 0 }
    }
}

impl<V: Copy> Recent<V> {
    pub(super) fn get(&self, key: u64) -> Option<V> {
        self.new.get(&key).or_else(|| self.old.get(&key)).copied()
    }

    pub(super) fn insert(&mut self, now: Mono, key: u64, value: V) {
        self.old.remove(&key);
        self.new.insert(key, value);
        if self.new.len() >= GENERATION {
            let is_early = now.ms_since(std::mem::replace(&mut self.old_since, now)) < NEEDED_FOR_MS;
            self.dropped_early += if is_early { self.old.len() as u64 } else { 0 };
            self.old = std::mem::take(&mut self.new);
        }
    }

    pub(super) fn remove(&mut self, key: u64) {
        self.new.remove(&key);
        self.old.remove(&key);
    }

    /// Changes each value. The order is arbitrary, so `change` cannot keep state.
    pub(super) fn change_all(&mut self, change: impl Fn(&mut V)) {
        self.new.values_mut().chain(self.old.values_mut()).for_each(change);
    }

    /// The entries that were dropped while they may still have been needed.
    pub(super) fn dropped_early(&self) -> u64 {
        self.dropped_early
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_entries_are_dropped_and_counted_unless_they_had_aged() {
        let (mut map, size) = (Recent::default(), GENERATION as u64);
        (0..size).for_each(|key| map.insert(Mono(0), key, key));
        map.insert(Mono(0), 0, 7);
        (size..2 * size).for_each(|key| map.insert(Mono(0), key, key));
        assert_eq!([0, 1, size].map(|key| map.get(key)), [Some(7), None, Some(size)]);
        assert_eq!(map.dropped_early(), size - 1);
        (2 * size..3 * size).for_each(|key| map.insert(Mono(0).plus_ms(NEEDED_FOR_MS), key, key));
        assert_eq!((map.get(0), map.dropped_early()), (None, size - 1));
    }
}
