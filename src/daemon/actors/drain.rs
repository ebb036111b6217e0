//! This host's drain state. The causes are a local operator command, a mesh-wide order, the engine's state, and
//! shutdown. The ledger, and through it every peer, sees only whether any of them applies.

use std::sync::{Mutex, PoisonError};

use seam_cores::ledger::Input;

use crate::clock::wall_ms;

#[derive(Default)]
pub struct DrainState(Mutex<Causes>);

#[derive(Clone, Copy, Default)]
struct Causes {
    operator: bool,
    ordered: bool,
    engine: bool,
    leaving: bool,
    /// When the drain began, in milliseconds since the Unix epoch. `None` if the engine's state is its only cause.
    since_ms: Option<u64>,
}

impl DrainState {
    /// Sets the operator's drain flag, and returns whether the flag changed. The caller supplies `notify`, which is
    /// used to tell the ledger about a change.
    pub(crate) fn set_operator(&self, is_on: bool, notify: impl FnOnce(Input)) -> bool {
        self.change(notify, |causes| std::mem::replace(&mut causes.operator, is_on) != is_on)
    }

    /// Sets whether a mesh-wide order drains this host.
    pub(crate) fn set_ordered(&self, is_on: bool, notify: impl FnOnce(Input)) {
        self.change(notify, |causes| std::mem::replace(&mut causes.ordered, is_on) != is_on);
    }

    /// Sets whether the engine's state drains this host.
    pub(crate) fn set_engine(&self, is_on: bool, notify: impl FnOnce(Input)) {
        self.change(notify, |causes| std::mem::replace(&mut causes.engine, is_on) != is_on);
    }

    /// Drains for shutdown. The engine may keep running and serve clients that reach it directly.
    pub(crate) fn set_leaving(&self, notify: impl FnOnce(Input)) {
        self.change(notify, |causes| !std::mem::replace(&mut causes.leaving, true));
    }

    /// Whether this host has a local drain, which `seamctl drain` starts when it is given no host name.
    pub(crate) fn is_local(&self) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).operator
    }

    /// Whether an operator has drained this host, locally or by an order.
    pub(crate) fn is_operator_drained(&self) -> bool {
        let causes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        causes.operator || causes.ordered
    }

    /// Whether an operator or shutdown drains this host, regardless of the engine's state.
    pub fn is_draining(&self) -> bool {
        self.draining_since_ms().is_some()
    }

    /// Start of the drain, in milliseconds since the Unix epoch.
    pub(crate) fn draining_since_ms(&self) -> Option<u64> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).since_ms
    }

    fn change(&self, notify: impl FnOnce(Input), change: impl FnOnce(&mut Causes) -> bool) -> bool {
        // Notify under the lock, so that the ledger receives the changes in order.
        let mut causes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let changed = change(&mut causes);
        if changed {
            let drains = causes.operator || causes.ordered || causes.leaving;
            causes.since_ms = drains.then(|| causes.since_ms.unwrap_or_else(wall_ms));
            notify(Input::Drain(drains || causes.engine));
        }
        changed
    }
}
