//! Lets a handler go on using a connection after an upgrade, within the server's limit on connections and its drain.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};

type Work = Pin<Box<dyn Future<Output = ()> + Send>>;

/// An extension of each HTTP/1.1 request that asks for an upgrade.
#[derive(Clone, Default)]
pub(in crate::agent) struct Handoff(Arc<Mutex<Option<Work>>>);

impl Handoff {
    /// Has the connection's task run `work` once the response has been sent.
    pub(in crate::agent) fn continue_with(&self, work: Work) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(work);
    }

    pub(super) fn take(&self) -> Option<Work> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

/// The connection's end of a handoff. The work may hold a copy of the other end, so it is dropped from here.
#[derive(Default)]
pub(super) struct Receiver(pub(super) Handoff);

impl Drop for Receiver {
    fn drop(&mut self) {
        drop(self.0.take());
    }
}
