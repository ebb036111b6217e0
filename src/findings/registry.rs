//! The registry of orders that an agent has received. For each target the latest order wins, regardless of the sequence
//! in which they arrive.

use std::collections::BTreeSet;

use seam_types::core::{Mono, Now};
use seam_types::model::{Action, Generation, Mode, NodeName, Order, PathId, WorkloadName};

/// Maximum number of orders in effect at a time.
pub const MAX_ORDERS: usize = 1_024;

/// The value of [`Order::life`] for a drain that stays in effect when its host restarts. In every Seam release, a drain
/// applies to all of the host's incarnations up to the number in that field, so a very large number covers them all.
/// This value is the largest integer that all JSON parsers represent exactly.
pub const EVERY_INCARNATION: Generation = (1 << 53) - 1;

/// The result of adding an order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Taken {
    /// The order is new and was stored.
    New,
    /// The order is a duplicate, or a later one has replaced it.
    Known,
    /// The registry is full of unexpired orders.
    Full,
}

/// The orders that this agent knows, each with its expiry time on this host's clock. An expired order is kept until its
/// slot is needed. Otherwise an old mesh record could bring back that order, or an order that it had replaced.
#[derive(Clone, Debug, Default)]
pub struct Book(Vec<(Order, Mono)>);

impl Book {
    /// Adds an order that expires in `left_ms` milliseconds.
    pub fn take(&mut self, now: Mono, order: &Order, left_ms: u64) -> Taken {
        if self.0.iter().any(|(known, _)| known.covers(order) && recency(known) >= recency(order)) {
            return Taken::Known;
        }
        self.0.retain(|(known, _)| !order.covers(known) || recency(known) > recency(order));
        if self.0.len() >= MAX_ORDERS {
            let Some(expired) = self.0.iter().position(|(_, ends)| *ends <= now) else { return Taken::Full };
            self.0.remove(expired);
        }
        self.0.push((order.clone(), now.plus_ms(left_ms.min(order.for_ms))));
        Taken::New
    }

    /// The orders in effect, each with its expiry.
    pub fn holding(&self, now: Mono) -> impl Iterator<Item = (&Order, Mono)> + Clone {
        self.0.iter().filter(move |(_, ends)| *ends > now).map(|(order, ends)| (order, *ends))
    }

    /// The orders to share with peers, each with its remaining milliseconds: see [`Order::replaces_until_ms`].
    pub fn current(&self, now: Now) -> impl Iterator<Item = (&Order, u64)> {
        let all = self.0.iter().map(move |(order, ends)| (order, ends.ms_since(now.mono)));
        all.filter(move |(order, left_ms)| *left_ms > 0 || order.replaces_until_ms > now.wall_ms)
    }

    /// The timestamp for an order given at `wall_ms`: later than all known orders, despite clock skew.
    #[must_use]
    pub(crate) fn next_given_ms(&self, wall_ms: u64) -> u64 {
        self.0.iter().map(|(known, _)| known.given_ms.saturating_add(1)).fold(wall_ms, u64::max)
    }

    /// The mode that an order sets for a class on a host; `None` if the configured mode applies.
    #[must_use]
    pub fn mode(&self, now: Mono, host: &NodeName, class: &WorkloadName) -> Option<Mode> {
        let applies = |order: &Order| {
            order.host.as_ref().is_none_or(|its| its == host) && order.class.as_ref().is_none_or(|its| its == class)
        };
        self.latest(now, Action::Normal, applies)?.0.action.mode()
    }

    /// Whether an order drains this incarnation of a host.
    #[must_use]
    pub fn drains(&self, now: Mono, host: &NodeName, life: Generation) -> bool {
        self.latest(now, Action::Undrain, |order| order.host.as_ref() == Some(host))
            .is_some_and(|(order, _)| order.action == Action::Drain && order.life >= Some(life))
    }

    /// The hosts and engines that an order drains. `alive` gives the incarnation of a live member.
    pub fn drained(&self, now: Mono, alive: impl Fn(&NodeName) -> Option<Generation>) -> BTreeSet<NodeName> {
        // There is no need to look for a later `undrain`, because it would have replaced the host's drain order.
        let drains = self.holding(now).filter(|(order, _)| order.action == Action::Drain);
        drains.filter_map(|(order, _)| order.host.clone().filter(|host| order.life >= alive(host))).collect()
    }

    /// The order that takes a path out of service, and its expiry.
    #[must_use]
    pub fn takes_out(&self, now: Mono, path: &PathId) -> Option<(&Order, Mono)> {
        self.latest(now, Action::PutBack, |order| order.meets(path)).filter(|(order, _)| !order.action.is_end())
    }

    fn latest(&self, now: Mono, end: Action, applies: impl Fn(&Order) -> bool) -> Option<(&Order, Mono)> {
        let meant = self.holding(now).filter(|(order, _)| order.action.end() == end && applies(order));
        meant.max_by_key(|(order, _)| recency(order))
    }
}

/// The sort key of an order. A later order compares greater.
fn recency(order: &Order) -> (u64, &NodeName) {
    (order.given_ms, &order.by)
}
