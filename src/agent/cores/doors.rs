//! Why this host takes no new work, if it does not: an operator's word to it or to the mesh, the state of its engine, or its end.
//! The ledger, and through it every peer, knows only whether there is a reason.

use std::sync::{Mutex, PoisonError};

use crate::agent::clock::wall_ms;
use crate::ledger::Input;

#[derive(Default)]
pub(crate) struct Doors(Mutex<Closed>);

#[derive(Clone, Copy, Default)]
struct Closed {
    operator: bool,
    ordered: bool,
    engine: bool,
    leaving: bool,
    /// Since when it is for any reason but its engine, in milliseconds since the Unix epoch.
    since_ms: Option<u64>,
}

impl Doors {
    /// An operator's word; `tell` tells the ledger. Whether it is a new one.
    pub(crate) fn operator(&self, closed: bool, tell: impl FnOnce(Input)) -> bool {
        self.change(tell, |now| std::mem::replace(&mut now.operator, closed) != closed)
    }

    /// What the orders say.
    pub(crate) fn ordered(&self, closed: bool, tell: impl FnOnce(Input)) {
        self.change(tell, |now| std::mem::replace(&mut now.ordered, closed) != closed);
    }

    /// What the state of its engine says.
    pub(crate) fn engine(&self, closed: bool, tell: impl FnOnce(Input)) {
        self.change(tell, |now| std::mem::replace(&mut now.engine, closed) != closed);
    }

    /// The agent ends. Its engine may live on, and be used by whoever knows it.
    pub(crate) fn leave(&self, tell: impl FnOnce(Input)) {
        self.change(tell, |now| !std::mem::replace(&mut now.leaving, true));
    }

    /// Whether an operator has closed this host.
    pub(crate) fn operator_closed(&self) -> bool {
        let closed = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        closed.operator || closed.ordered
    }

    /// Whether it takes no new work for that reason or because it ends, whatever its engine does.
    pub(crate) fn is_draining(&self) -> bool {
        self.draining_since_ms().is_some()
    }

    /// Since when, in milliseconds since the Unix epoch.
    pub(crate) fn draining_since_ms(&self) -> Option<u64> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).since_ms
    }

    fn change(&self, tell: impl FnOnce(Input), change: impl FnOnce(&mut Closed) -> bool) -> bool {
        // Told under the lock: the ledger hears the words in the order in which they were said.
        let mut closed = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let changed = change(&mut closed);
        if changed {
            let drains = closed.operator || closed.ordered || closed.leaving;
            closed.since_ms = drains.then(|| closed.since_ms.unwrap_or_else(wall_ms));
            tell(Input::Drain(drains || closed.engine));
        }
        changed
    }
}
