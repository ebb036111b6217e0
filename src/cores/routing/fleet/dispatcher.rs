//! A request's access to the fleet.

use std::ops::Deref;

use super::{Fleet, MoveBudget, Queue};
use crate::base::core::Mono;

/// Lets a request read the fleet, wait, reserve and release capacity (`reservations.rs`), and report its outcomes
/// (`outcomes.rs`). It cannot change engines, verdicts or settings.
pub(crate) struct Dispatcher<'a> {
    pub(super) fleet: &'a mut Fleet,
}

impl Fleet {
    /// Without `now`, the time of the last input applies.
    pub(crate) fn dispatcher(&mut self, now: Option<Mono>) -> Dispatcher<'_> {
        self.now = now.unwrap_or(self.now);
        Dispatcher { fleet: self }
    }
}

impl Dispatcher<'_> {
    pub(crate) fn queue_mut(&mut self) -> &mut Queue {
        &mut self.fleet.queue
    }

    pub(crate) fn move_budget_mut(&mut self) -> &mut MoveBudget {
        &mut self.fleet.move_budget
    }
}

impl Deref for Dispatcher<'_> {
    type Target = Fleet;

    fn deref(&self) -> &Fleet {
        self.fleet
    }
}
