//! A large map whose keys are hashes.
//!
//! One hash table of that size would hold the router's lock for tens of milliseconds whenever it doubles, and whenever
//! it is copied after a snapshot. Here each shard grows, and is copied, on its own.

use std::collections::HashMap;

use foldhash::fast::FixedState;
use serde::ser::SerializeMap as _;
use serde::{Deserialize, Serialize, Serializer};

use super::copy_on_write::CopyOnWrite;

const SHARDS: usize = 256;

type Table<V> = HashMap<u64, V, FixedState>;

/// It is serialized as one map.
#[derive(Clone, Debug, Deserialize)]
#[serde(from = "Table<V>", bound(deserialize = "V: Clone + Deserialize<'de>"))]
pub(crate) struct ShardedMap<V> {
    /// Empty until the first entry is inserted.
    shards: Vec<CopyOnWrite<Table<V>>>,
    len: usize,
}

impl<V> Default for ShardedMap<V> {
    fn default() -> Self {
        Self { shards: Vec::new(), len: 0 }
    }
}

impl<V: Clone> ShardedMap<V> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn get(&self, key: u64) -> Option<&V> {
        self.shards.get(shard_of(key))?.get(&key)
    }

    pub(crate) fn get_mut(&mut self, key: u64) -> Option<&mut V> {
        self.shard_with(key)?.get_mut(&key)
    }

    pub(crate) fn insert(&mut self, key: u64, value: V) {
        self.shards.resize_with(SHARDS, || Table::default().into());
        if self.shards.get_mut(shard_of(key)).is_some_and(|shard| shard.insert(key, value).is_none()) {
            self.len += 1;
        }
    }

    pub(crate) fn remove(&mut self, key: u64) {
        if self.shard_with(key).and_then(|shard| shard.remove(&key)).is_some() {
            self.len -= 1;
        }
    }

    /// The order is arbitrary.
    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.shards.iter_mut().flat_map(|shard| shard.values_mut())
    }

    /// The shard that has this key. Looks before it writes, because a write copies a shard that a snapshot shares.
    fn shard_with(&mut self, key: u64) -> Option<&mut Table<V>> {
        let shard = self.shards.get_mut(shard_of(key))?;
        if shard.contains_key(&key) { Some(shard) } else { None }
    }
}

fn shard_of(key: u64) -> usize {
    key as usize % SHARDS
}

impl<V: Clone> From<Table<V>> for ShardedMap<V> {
    fn from(entries: Table<V>) -> Self {
        let mut map = Self::default();
        for (key, value) in entries {
            map.insert(key, value);
        }
        map
    }
}

impl<V: Serialize> Serialize for ShardedMap<V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.len))?;
        for (key, value) in self.shards.iter().flat_map(|shard| shard.iter()) {
            map.serialize_entry(key, value)?;
        }
        map.end()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_write_after_a_clone_copies_only_the_shard_that_it_changes() {
        let mut live = ShardedMap::default();
        (0..10_000).for_each(|key| live.insert(key, key));
        let snapshot = live.clone();
        live.insert(7, 0);
        live.remove(20_000);
        assert_eq!(live.get_mut(20_001), None);
        let copied = live.shards.iter().zip(&snapshot.shards).filter(|(own, old)| !std::ptr::eq(&***own, &***old));
        assert_eq!((copied.count(), live.get(7), snapshot.get(7)), (1, Some(&0), Some(&7)));
    }

    proptest! {
        #[test]
        fn it_is_stored_and_restored_like_one_map(
            changes in prop::collection::vec((0..600_u64, prop::option::of(0..9_u8)), 0..900),
        ) {
            let mut sharded = ShardedMap::default();
            let mut plain = BTreeMap::new();
            for (key, value) in changes {
                if let Some(value) = value {
                    sharded.insert(key, value);
                    plain.insert(key, value);
                } else {
                    sharded.remove(key);
                    plain.remove(&key);
                }
            }
            let stored = rmp_serde::to_vec(&sharded).unwrap();
            prop_assert_eq!(&rmp_serde::from_slice::<BTreeMap<u64, u8>>(&stored).unwrap(), &plain);
            let restored: ShardedMap<u8> = rmp_serde::from_slice(&stored).unwrap();
            prop_assert_eq!(restored.len(), plain.len());
            prop_assert!((0..600).all(|key| restored.get(key) == plain.get(&key)));
        }
    }
}
