//! Recognises the placeholders that agents use for unknown figures, so that they are not shown as facts.

use std::collections::BTreeMap;

use crate::base::model::{NodeName, RailName};

/// Free KV bytes above this are a placeholder. A host whose KV capacity is neither configured nor reported announces 64
/// TiB, so that no lease is refused for its size.
const MAX_REAL_KV_BYTES: u64 = 32 << 40;

/// For each host, its rails without a configured bandwidth, and the Gb/s that it assumes for them.
pub type AssumedGbps = BTreeMap<NodeName, BTreeMap<RailName, f64>>;

/// The free KV bytes that a host has announced; `None` if it does not know its capacity.
#[must_use]
pub fn known_kv_bytes(free: u64) -> Option<u64> {
    (free <= MAX_REAL_KV_BYTES).then_some(free)
}
