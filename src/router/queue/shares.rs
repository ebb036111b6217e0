//! Guarantees each class a minimum share of a model's running requests, so that no class can starve another.
//!
//! The share of a class is its reserve, if the operator has set one. The other classes that wait behind a more urgent
//! class divide [`COMMON_SHARE`] equally. A class below its share is *owed* a turn, and goes before more urgent ones.
//!
//! A share is rarely a whole number of requests. The class always gets the whole part. For the fraction it earns credit
//! while it waits, as in deficit round robin, and it may run one more request whenever the credit covers the time that
//! its last one took. A class that runs nothing also gets its share of the starts, because that time may be unknown.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

/// The share of the engines' time that the less urgent classes without a reserve get together.
pub(crate) const COMMON_SHARE: f64 = 0.1;
/// Keeps a share such as 0.3 of 10 requests from being rounded down to 2.
const ROUNDING: f64 = 1e-9;

/// The claim of a request's class on a share of one model's engines.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct ShareClaim {
    /// The key of the base model.
    pub pool: u64,
    pub urgency: u8,
    /// The class's own reserve, if the operator has set one.
    pub share: Option<f64>,
    /// The reserves of the more urgent classes.
    pub leaves: f64,
}

/// What one class runs and awaits in one pool.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct ClassUse {
    claim: ShareClaim,
    running: u32,
    /// The number of lanes in which requests of the class wait.
    lanes: u32,
    /// The engine time that the class has been owed during its present backlog, in milliseconds, as of `credited_at`.
    credit_ms: f64,
    credited_at: Mono,
    /// The time that the class's last request has run.
    last_request_ms: Option<u64>,
}

/// The classes by pool and urgency. Idle ones are removed, so the limit on requests bounds the map's size.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Shares(BTreeMap<(u64, u8), ClassUse>);

fn keys_of(pool: u64) -> RangeInclusive<(u64, u8)> {
    (pool, 0)..=(pool, u8::MAX)
}

impl Shares {
    pub(super) fn start(&mut self, now: Mono, claim: ShareClaim) {
        self.change(now, claim, |class| class.running += 1);
    }

    pub fn end(&mut self, now: Mono, claim: ShareClaim, started_at: Mono) {
        self.change(now, claim, |class| {
            class.running = class.running.saturating_sub(1);
            class.last_request_ms = Some(now.ms_since(started_at).max(1));
        });
    }

    pub(super) fn open_lane(&mut self, now: Mono, claim: ShareClaim) {
        self.change(now, claim, |class| class.lanes += 1);
    }

    pub(super) fn close_lane(&mut self, now: Mono, claim: ShareClaim) {
        self.change(now, claim, |class| class.lanes = class.lanes.saturating_sub(1));
    }

    fn change(&mut self, now: Mono, claim: ShareClaim, change: impl FnOnce(&mut ClassUse)) {
        self.add_credit(now, claim.pool);
        let key = (claim.pool, claim.urgency);
        let idle = ClassUse { claim, running: 0, lanes: 0, credit_ms: 0.0, credited_at: now, last_request_ms: None };
        let class = self.0.entry(key).or_insert(idle);
        class.claim = claim;
        change(class);
        if class.lanes == 0 {
            class.credit_ms = 0.0;
            class.credited_at = now;
            if class.running == 0 {
                self.0.remove(&key);
            }
        }
    }

    /// Credits each waiting class with the difference between its share and its use since the last change.
    fn add_credit(&mut self, now: Mono, pool: u64) {
        let total = self.running(pool);
        let common_share = self.common_share(pool, None);
        for (_, class) in self.0.range_mut(keys_of(pool)) {
            if class.lanes > 0 {
                let owed = class.claim.share.unwrap_or(common_share) * total - f64::from(class.running);
                class.credit_ms = (class.credit_ms + owed * now.ms_since(class.credited_at) as f64).max(0.0);
            }
            class.credited_at = now;
        }
    }

    /// The classes of a pool, from the least to the most urgent.
    fn classes(&self, pool: u64) -> impl DoubleEndedIterator<Item = &ClassUse> {
        self.0.range(keys_of(pool)).map(|(_, class)| class)
    }

    fn running(&self, pool: u64) -> f64 {
        self.classes(pool).map(|class| f64::from(class.running)).sum()
    }

    /// Each class's part of [`COMMON_SHARE`]. The class with the urgency `arriving` counts as waiting.
    fn common_share(&self, pool: u64, arriving: Option<u8>) -> f64 {
        let less_urgent = self.classes(pool).rev().skip(1);
        let waiting = less_urgent.filter(|class| class.lanes > 0 && class.claim.share.is_none());
        let others = waiting.filter(|class| Some(class.claim.urgency) != arriving).count();
        COMMON_SHARE / (others + usize::from(arriving.is_some())).max(1) as f64
    }

    fn share_of(&self, claim: ShareClaim) -> f64 {
        let has_more_urgent = self.classes(claim.pool).any(|class| class.claim.urgency > claim.urgency);
        match claim.share {
            Some(share) => share,
            None if has_more_urgent => self.common_share(claim.pool, Some(claim.urgency)),
            None => 0.0,
        }
    }

    /// Whether the class is below its minimum share. `passed_over` counts the more urgent requests that have started
    /// since the class had its last turn.
    pub(crate) fn is_owed(&self, claim: ShareClaim, passed_over: u32) -> bool {
        let share = self.share_of(claim);
        let class = self.0.get(&(claim.pool, claim.urgency));
        let running = f64::from(class.map_or(0, |class| class.running));
        let entitled = share * (self.running(claim.pool) + 1.0);
        if running + 1.0 <= entitled + ROUNDING {
            return true;
        }
        let has_credit = class.is_some_and(|it| it.last_request_ms.is_some_and(|ms| it.credit_ms >= ms as f64));
        let has_turn = running == 0.0 && share * (f64::from(passed_over) + 1.0) + ROUNDING >= 1.0;
        has_turn || has_credit && running + ROUNDING < entitled
    }

    /// The share of capacity that a class must leave free even when it is owed a turn. This is only the unused part of
    /// the more urgent classes' reserves. If the class had to leave those reserves free in full, it could never start
    /// while the more urgent classes kept the engines almost full.
    pub(crate) fn unused_reserve(&self, claim: ShareClaim) -> f64 {
        let mut most = self.unused(claim.pool, claim.leaves);
        for class in self.classes(claim.pool) {
            if class.running > 0 && class.claim.leaves < claim.leaves {
                most = most.max(self.unused(claim.pool, class.claim.leaves));
            }
        }
        if most > ROUNDING { most } else { 0.0 }
    }

    /// The part of the reserves `leaves` that the classes for which they are kept do not use.
    fn unused(&self, pool: u64, leaves: f64) -> f64 {
        let entitled = self.classes(pool).filter(|class| class.claim.leaves < leaves);
        leaves - entitled.map(|class| f64::from(class.running)).sum::<f64>() / (self.running(pool) + 1.0)
    }
}
