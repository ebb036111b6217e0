//! The signal that tells a request that one of its legs has stalled, and that the router wants a second (hedged) copy
//! to be sent.

use std::sync::{Arc, Mutex, PoisonError};

use seam_router::Remedy;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

#[derive(Clone, Default)]
pub(super) struct Stall(Arc<Signal>);

#[derive(Default)]
struct Signal {
    raised: Notify,
    remedy: Mutex<Option<Remedy>>,
}

impl Stall {
    /// Raises the signal. This has no effect while a copy is already running, because nothing waits for the signal
    /// then.
    pub(super) fn raise(&self, remedy: Remedy) {
        *self.0.remedy.lock().unwrap_or_else(PoisonError::into_inner) = Some(remedy);
        self.0.raised.notify_waiters();
    }

    /// Returns a future that completes when the signal is next raised, even if that happens before the future is first
    /// polled.
    pub(super) fn raised(&self) -> Notified<'_> {
        self.0.raised.notified()
    }

    /// The kind of copy that the last signal asked for.
    pub(super) fn take_remedy(&self) -> Option<Remedy> {
        self.0.remedy.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}
