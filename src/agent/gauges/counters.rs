//! Turns the running totals of other components into counter increments.

use std::collections::BTreeMap;

/// The last exported totals of counters that other components own.
pub(super) struct Counted<K>(BTreeMap<K, u64>);

impl<K> Default for Counted<K> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord> Counted<K> {
    /// The increase since the last call, if any.
    pub(super) fn news(&mut self, key: K, total: u64) -> Option<u64> {
        let told = self.0.entry(key).or_default();
        let news = total.saturating_sub(std::mem::replace(told, total));
        (news > 0).then_some(news)
    }
}
