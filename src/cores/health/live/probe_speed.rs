//! Compares a *short* bulk probe with the path's earlier ones.
//!
//! On a fast rail a bulk probe needs less than a millisecond, too little to measure bandwidth. But it does show that a
//! path has lost most of its bandwidth, and usually before a transfer does.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::MIN_BULK_WIRE_MS;

/// The number of probes whose median is the baseline.
const BASELINE_SIZE: usize = 8;
/// A probe that takes this many times as long as another is *far slower*. Other hosts' transfers explain less than that.
const FAR_SLOWER: f64 = 6.0;

/// Whether a probe of `ms` is far slower than one of `other_ms`, and by more than this host's timing noise.
pub(crate) fn is_far_slower(ms: f64, other_ms: f64) -> bool {
    ms >= other_ms * FAR_SLOWER && ms - other_ms >= MIN_BULK_WIRE_MS
}

/// The times of a path's recent bulk probes of one size, while it was healthy.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Baseline {
    bytes: u64,
    times_ms: VecDeque<f64>,
    /// The last probe was far slower than these.
    is_suspect: bool,
}

impl Baseline {
    /// Returns the probe's speed as a fraction of the baseline, if it is evidence. On a healthy path it is only if it
    /// and the one before are far slower. On a degraded one each is, because an avoided path has no other evidence.
    pub(super) fn relative_speed(&mut self, bytes: u64, ms: f64, is_healthy: bool) -> Option<f64> {
        if is_healthy && std::mem::replace(&mut self.bytes, bytes) != bytes {
            self.times_ms.clear();
        }
        let mut times_ms = Vec::from(self.times_ms.clone());
        times_ms.sort_by(f64::total_cmp);
        let usual_ms = times_ms.get(times_ms.len() / 2).copied().filter(|_| self.bytes == bytes);
        let was_suspect =
            std::mem::replace(&mut self.is_suspect, usual_ms.is_some_and(|usual_ms| is_far_slower(ms, usual_ms)));
        if !is_healthy || self.is_suspect {
            return usual_ms.filter(|_| !is_healthy || was_suspect).map(|usual_ms| (usual_ms / ms).min(1.0));
        }
        if self.times_ms.len() == BASELINE_SIZE {
            self.times_ms.pop_front();
        }
        self.times_ms.push_back(ms);
        None
    }
}
