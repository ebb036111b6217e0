//! The signal from a request's leg that the router wants a copy of the request.

use std::sync::{Mutex, PoisonError};

use tokio::sync::Notify;
use tokio::sync::futures::Notified;

#[derive(Default)]
pub(super) struct Stall {
    raised: Notify,
    why: Mutex<String>,
}

impl Stall {
    /// Has no effect while nobody waits, which is while a copy is running.
    pub(super) fn raise(&self, why: String) {
        *self.why.lock().unwrap_or_else(PoisonError::into_inner) = why;
        self.raised.notify_waiters();
    }

    /// Completes at the next signal after this call, even if that comes before the first poll.
    pub(super) fn raised(&self) -> Notified<'_> {
        self.raised.notified()
    }

    pub(super) fn why(&self) -> String {
        self.why.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
