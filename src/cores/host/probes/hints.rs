//! Hints for the prober: the paths in use, and the canaries that the health core requests.

use std::collections::BTreeMap;

use seam_types::core::Mono;
use seam_types::model::PathId;

use crate::health::Canary;

/// The time for which a path counts as in use after it was chosen or moved data, in milliseconds.
const IN_USE_MS: u64 = 60_000;
/// Maximum paths tracked as in use.
const MAX_USED: usize = 4_096;
/// Maximum queued canaries.
const MAX_CANARIES: usize = 1_024;

/// Shared hints, which the prober reads in every round.
#[derive(Clone, Debug, Default)]
pub struct Hints {
    used: BTreeMap<PathId, Mono>,
    pub(super) canaries: Vec<Canary>,
}

impl Hints {
    /// Marks a path as in use. Returns false if the table is full.
    #[must_use]
    pub fn used(&mut self, path: &PathId, now: Mono) -> bool {
        if let Some(at) = self.used.get_mut(path) {
            *at = now;
            return true;
        }
        if self.used.len() >= MAX_USED {
            self.forget_old(now);
        }
        let has_capacity = self.used.len() < MAX_USED;
        if has_capacity {
            self.used.insert(path.clone(), now);
        }
        has_capacity
    }

    /// Queues a canary, replacing a queued one for the same path. Returns false if the queue is full.
    #[must_use]
    pub fn canary(&mut self, canary: Canary) -> bool {
        self.canaries.retain(|waiting| waiting.path != canary.path);
        let has_capacity = self.canaries.len() < MAX_CANARIES;
        if has_capacity {
            self.canaries.push(canary);
        }
        has_capacity
    }

    pub(super) fn forget_old(&mut self, now: Mono) {
        self.used.retain(|_, at| now.ms_since(*at) < IN_USE_MS);
    }

    pub(super) fn is_in_use(&self, path: &PathId) -> bool {
        self.used.contains_key(path)
    }
}
