//! The segment epoch, by which the writer tells the recorders that a new segment needs their snapshots.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A counter of opened segments, which tells the recorders when a snapshot is due.
pub(super) type Epoch = Arc<AtomicU64>;

pub(super) fn first_epoch() -> Epoch {
    Arc::new(AtomicU64::new(1))
}

pub(super) fn next_epoch(epoch: &Epoch) {
    epoch.fetch_add(1, Ordering::Release);
}
