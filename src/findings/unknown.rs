//! Recognises the placeholders that agents use for unknown figures, so that they are not shown as facts.

use std::collections::BTreeMap;

use seam_types::model::{NodeName, RailName};

/// A count of free KV bytes above this value is a placeholder, not a measurement. A host whose KV capacity is neither
/// configured nor reported announces 64 TiB, so that no lease is refused for being too large.
const MAX_REAL_KV_BYTES: u64 = 32 << 40;

/// For each host, the rails that have no configured bandwidth, each with the bandwidth in Gb/s that the host assumes
/// instead.
pub type AssumedGbps = BTreeMap<NodeName, BTreeMap<RailName, f64>>;

/// The free KV bytes that a host has announced; `None` if it does not know its capacity.
#[must_use]
pub fn known_kv_bytes(free: u64) -> Option<u64> {
    (free <= MAX_REAL_KV_BYTES).then_some(free)
}
