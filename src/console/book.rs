//! The orders that an agent has heard of. Of several about the same the latest holds, in whatever order they came.

use crate::core::{Mono, Now};
use crate::model::{Action, Generation, Mode, NodeName, Order, PathId, WorkloadName};

/// Orders that hold at a time at most.
pub const MAX_ORDERS: usize = 1_024;

/// What came of hearing an order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Taken {
    /// It holds now.
    New,
    /// It is known, or a later one has replaced it.
    Known,
    /// As many hold as may.
    Full,
}

/// Orders, each with its end by this host's own clock. One that is over stays while there is room, so that neither it
/// nor what it replaced comes back with an old record.
#[derive(Clone, Debug, Default)]
pub struct Book(Vec<(Order, Mono)>);

impl Book {
    /// Takes an order that has so many milliseconds left.
    pub fn take(&mut self, now: Mono, order: &Order, left_ms: u64) -> Taken {
        if self.0.iter().any(|(known, _)| known.covers(order) && age(known) >= age(order)) {
            return Taken::Known;
        }
        self.0.retain(|(known, _)| !order.covers(known) || age(known) > age(order));
        if self.0.len() >= MAX_ORDERS {
            let Some(over) = self.0.iter().position(|(_, ends)| *ends <= now) else { return Taken::Full };
            self.0.remove(over);
        }
        self.0.push((order.clone(), now.plus_ms(left_ms.min(order.for_ms))));
        Taken::New
    }

    /// Those that hold, each with its end.
    pub fn holding(&self, now: Mono) -> impl Iterator<Item = (&Order, Mono)> + Clone {
        self.0.iter().filter(move |(_, ends)| *ends > now).map(|(order, ends)| (order, *ends))
    }

    /// Those that others are to know, each with the milliseconds that it has left: see [`Order::replaces_until_ms`].
    pub fn current(&self, now: Now) -> impl Iterator<Item = (&Order, u64)> {
        let all = self.0.iter().map(move |(order, ends)| (order, ends.ms_since(now.mono)));
        all.filter(move |(order, left_ms)| *left_ms > 0 || order.replaces_until_ms > now.wall_ms)
    }

    /// When an order that is given at `wall_ms` counts as given: after all that are known, whatever clocks say.
    #[must_use]
    pub fn next_given_ms(&self, wall_ms: u64) -> u64 {
        self.0.iter().map(|(known, _)| known.given_ms.saturating_add(1)).fold(wall_ms, u64::max)
    }

    /// The mode that a class has on a host, where that is not the configured one.
    #[must_use]
    pub fn mode(&self, now: Mono, host: &NodeName, class: &WorkloadName) -> Option<Mode> {
        let is_meant = |order: &Order| {
            order.host.as_ref().is_none_or(|its| its == host) && order.class.as_ref().is_none_or(|its| its == class)
        };
        self.latest(now, Action::Normal, is_meant)?.0.action.mode()
    }

    /// Whether this life of a host is to take no new work.
    #[must_use]
    pub fn drains(&self, now: Mono, host: &NodeName, life: Generation) -> bool {
        self.latest(now, Action::Undrain, |order| order.host.as_ref() == Some(host))
            .is_some_and(|(order, _)| order.action == Action::Drain && order.life >= Some(life))
    }

    /// The order that takes a path out, and its end.
    #[must_use]
    pub fn takes_out(&self, now: Mono, path: &PathId) -> Option<(&Order, Mono)> {
        self.latest(now, Action::PutBack, |order| order.meets(path)).filter(|(order, _)| !order.action.is_end())
    }

    fn latest(&self, now: Mono, end: Action, is_meant: impl Fn(&Order) -> bool) -> Option<(&Order, Mono)> {
        let meant = self.holding(now).filter(|(order, _)| order.action.end() == end && is_meant(order));
        meant.max_by_key(|(order, _)| age(order))
    }
}

/// The larger, the later.
fn age(order: &Order) -> (u64, &NodeName) {
    (order.given_ms, &order.by)
}
