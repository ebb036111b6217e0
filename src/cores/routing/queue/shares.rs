//! Guarantees each class a minimum share of a model's running requests. The share equals the class's reserve.
//!
//! A class below that share is *owed* a turn, and goes before more urgent ones. Shares round down to whole requests. If
//! a share rounds to zero, the class gets that share of the turns instead, for one request at a time.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Keeps a share such as 0.3 of 10 requests from being rounded down to 2.
const ROUNDING: f64 = 1e-9;

/// The claim of a request's class on a share of one model's engines.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct ShareClaim {
    /// The key of the base model.
    pub(crate) pool: u64,
    pub(crate) urgency: u8,
    /// The class's own reserve.
    pub(crate) share: f64,
    /// The reserves of the more urgent classes.
    pub(crate) leaves: f64,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Running {
    requests: u32,
    leaves: f64,
}

/// The running requests by pool and urgency. Empty entries are removed, so the limit on requests bounds the map's size.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Shares(BTreeMap<(u64, u8), Running>);

impl Shares {
    pub(super) fn start(&mut self, claim: ShareClaim) {
        let running = self.0.entry((claim.pool, claim.urgency)).or_default();
        *running = Running { requests: running.requests + 1, leaves: claim.leaves };
    }

    pub(crate) fn end(&mut self, claim: ShareClaim) {
        let key = (claim.pool, claim.urgency);
        if let Some(running) = self.0.remove(&key).filter(|it| it.requests > 1) {
            self.0.insert(key, Running { requests: running.requests - 1, ..running });
        }
    }

    fn classes(&self, pool: u64) -> impl Iterator<Item = &Running> {
        self.0.range((pool, 0)..=(pool, u8::MAX)).map(|(_, running)| running)
    }

    /// The running requests of a pool, and one that is about to start.
    fn total_with_next(&self, pool: u64) -> f64 {
        self.classes(pool).map(|it| f64::from(it.requests)).sum::<f64>() + 1.0
    }

    /// Whether the class is below its minimum share. `passed_over` counts the more urgent requests that have started
    /// since the class had its last turn.
    pub(crate) fn is_owed(&self, claim: ShareClaim, passed_over: u32) -> bool {
        let own = self.0.get(&(claim.pool, claim.urgency)).map_or(0, |it| it.requests);
        let has_share_of = |total: f64| f64::from(own + 1) <= claim.share * total + ROUNDING;
        has_share_of(self.total_with_next(claim.pool)) || own == 0 && has_share_of(f64::from(passed_over) + 1.0)
    }

    /// The share of capacity that a class must leave free even when it is owed a turn. This is only the unused part of
    /// the more urgent classes' reserves. If the class had to leave those reserves free in full, it could never start
    /// while the more urgent classes kept the engines almost full.
    pub(crate) fn unused_reserve(&self, claim: ShareClaim) -> f64 {
        let total = self.total_with_next(claim.pool);
        let unused = |leaves: f64| {
            let entitled = self.classes(claim.pool).filter(|it| it.leaves < leaves);
            leaves - entitled.map(|it| f64::from(it.requests)).sum::<f64>() / total
        };
        let levels = self.classes(claim.pool).map(|it| it.leaves).filter(|leaves| *leaves < claim.leaves);
        let most = levels.map(unused).fold(unused(claim.leaves), f64::max);
        if most > ROUNDING { most } else { 0.0 }
    }
}
