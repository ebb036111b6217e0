//! This host's drain state. The causes are a local operator command, a mesh-wide order, the engine's state, and
//! shutdown. The ledger, and through it every peer, sees only whether any of them applies.

use std::sync::{Mutex, PoisonError};

use crate::agent::clock::wall_ms;
use crate::cores::ledger::Input;

#[derive(Default)]
pub(crate) struct Doors(Mutex<Closed>);

#[derive(Clone, Copy, Default)]
struct Closed {
    operator: bool,
    ordered: bool,
    engine: bool,
    leaving: bool,
    /// Start of the drain, unless only the engine causes it, in milliseconds since the Unix epoch.
    since_ms: Option<u64>,
}

impl Doors {
    /// Sets the operator's drain flag; `tell` notifies the ledger. Returns whether the flag changed.
    pub(crate) fn operator(&self, closed: bool, tell: impl FnOnce(Input)) -> bool {
        self.change(tell, |now| std::mem::replace(&mut now.operator, closed) != closed)
    }

    /// Sets whether a mesh-wide order drains this host.
    pub(crate) fn ordered(&self, closed: bool, tell: impl FnOnce(Input)) {
        self.change(tell, |now| std::mem::replace(&mut now.ordered, closed) != closed);
    }

    /// Sets whether the engine's state drains this host.
    pub(crate) fn engine(&self, closed: bool, tell: impl FnOnce(Input)) {
        self.change(tell, |now| std::mem::replace(&mut now.engine, closed) != closed);
    }

    /// Drains for shutdown. The engine may keep running and serve clients that reach it directly.
    pub(crate) fn leave(&self, tell: impl FnOnce(Input)) {
        self.change(tell, |now| !std::mem::replace(&mut now.leaving, true));
    }

    /// Whether an operator has drained this host, locally or by an order.
    pub(crate) fn operator_closed(&self) -> bool {
        let closed = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        closed.operator || closed.ordered
    }

    /// Whether an operator or shutdown drains this host, regardless of the engine's state.
    pub(crate) fn is_draining(&self) -> bool {
        self.draining_since_ms().is_some()
    }

    /// Start of the drain, in milliseconds since the Unix epoch.
    pub(crate) fn draining_since_ms(&self) -> Option<u64> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).since_ms
    }

    fn change(&self, tell: impl FnOnce(Input), change: impl FnOnce(&mut Closed) -> bool) -> bool {
        // Notify under the lock, so that the ledger receives the changes in order.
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
