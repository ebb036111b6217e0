//! Lets a handler keep using a connection after an upgrade. The connection still counts against the server's limit, and
//! is still drained at shutdown.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};

type Work = Pin<Box<dyn Future<Output = ()> + Send>>;

/// An extension of each HTTP/1.1 request that asks for an upgrade.
#[derive(Clone, Default)]
pub(crate) struct Handoff(Arc<Mutex<Option<Work>>>);

impl Handoff {
    /// Has the connection's task run `work` once the response has been sent.
    pub(crate) fn continue_with(&self, work: Work) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(work);
    }

    pub(super) fn take(&self) -> Option<Work> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

/// The connection's end of a handoff. Dropping it drops the work explicitly, because the work may hold a clone of the
/// `Handoff`, which would form a reference cycle.
#[derive(Default)]
pub(super) struct Receiver(pub(super) Handoff);

impl Drop for Receiver {
    fn drop(&mut self) {
        drop(self.0.take());
    }
}
