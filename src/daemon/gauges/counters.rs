//! Turns the running totals of other components into counter increments.

use std::collections::BTreeMap;

/// The last exported totals of counters that other components own.
pub(super) struct Totals<K>(BTreeMap<K, u64>);

impl<K> Default for Totals<K> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord> Totals<K> {
    /// The increase since the last call, if any.
    pub(super) fn increase(&mut self, key: K, total: u64) -> Option<u64> {
        let exported = self.0.entry(key).or_default();
        let increase = total.saturating_sub(std::mem::replace(exported, total));
        (increase > 0).then_some(increase)
    }
}
