//! The signal from a request's leg that the router wants a copy of the request.

use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::Notify;
use tokio::sync::futures::Notified;

#[derive(Clone, Default)]
pub(super) struct Stall(Arc<Signal>);

#[derive(Default)]
struct Signal {
    raised: Notify,
    why: Mutex<String>,
}

impl Stall {
    /// Has no effect while nobody waits, which is while a copy is running.
    pub(super) fn raise(&self, why: String) {
        *self.0.why.lock().unwrap_or_else(PoisonError::into_inner) = why;
        self.0.raised.notify_waiters();
    }

    /// Completes at the next signal after this call, even if that comes before the first poll.
    pub(super) fn raised(&self) -> Notified<'_> {
        self.0.raised.notified()
    }

    pub(super) fn why(&self) -> String {
        self.0.why.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
