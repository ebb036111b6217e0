//! Matches one peer's completion announcements with the tasks that wait for them.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::oneshot;

/// The maximum number of announcements (notices that a put is complete) that are kept because nothing is waiting for
/// them yet. Beyond this limit, the oldest is dropped.
const MAX_EARLY: usize = 1_024;

/// The waiters and the early announcements, by number.
#[derive(Default)]
pub(crate) struct Arrivals {
    inner: Mutex<Inner>,
    /// The number of waiters, which may be shared between instances.
    awaited: Arc<AtomicUsize>,
}

#[derive(Default)]
struct Inner {
    waiting: HashMap<u64, oneshot::Sender<()>>,
    early: VecDeque<u64>,
}

impl Arrivals {
    /// Creates an instance that counts its waiters in `awaited`.
    #[cfg(any(feature = "nixl", feature = "ucx"))]
    pub(crate) fn counted(awaited: &Arc<AtomicUsize>) -> Self {
        Self { inner: Mutex::default(), awaited: Arc::clone(awaited) }
    }

    /// Waits for `number`, which must have no other waiter. Calls `on_registered` once the waiter is registered.
    pub(crate) async fn arrived(&self, number: u64, on_registered: impl FnOnce()) {
        let (sender, receiver) = oneshot::channel();
        {
            let mut inner = self.lock();
            if let Some(at) = inner.early.iter().position(|early| *early == number) {
                inner.early.remove(at);
                return;
            }
            if inner.waiting.insert(number, sender).is_none() {
                self.awaited.fetch_add(1, Ordering::Relaxed);
            }
        }
        let _guard = Waiting { arrivals: self, number };
        on_registered();
        if receiver.await.is_err() {
            // The announcement can no longer arrive. Wait until the caller's deadline cancels this future.
            std::future::pending::<()>().await;
        }
    }

    /// Records an announcement and wakes its waiter.
    pub(crate) fn deliver(&self, number: u64) {
        let mut inner = self.lock();
        match inner.waiting.remove(&number) {
            Some(sender) => {
                self.awaited.fetch_sub(1, Ordering::Relaxed);
                // Fails only if the waiter has just given up.
                let _ = sender.send(());
            }
            None => {
                if inner.early.len() >= MAX_EARLY {
                    inner.early.pop_front();
                }
                inner.early.push_back(number);
            }
        }
    }

    /// Whether `number` has been announced. Does not wait.
    #[cfg(test)]
    pub(crate) async fn has_arrived(&self, number: u64) -> bool {
        tokio::select! {
            biased;
            () = self.arrived(number, || {}) => true,
            () = std::future::ready(()) => false,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // No update can panic halfway, so a poisoned lock is safe to use.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Deregisters a waiter on drop.
struct Waiting<'a> {
    arrivals: &'a Arrivals,
    number: u64,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if self.arrivals.lock().waiting.remove(&self.number).is_some() {
            self.arrivals.awaited.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn awaited(arrivals: &Arrivals) -> usize {
        arrivals.awaited.load(Ordering::Relaxed)
    }

    #[tokio::test]
    async fn an_announcement_is_delivered_once_whether_early_or_awaited() {
        let arrivals = Arrivals::default();
        arrivals.deliver(7);
        assert!(arrivals.has_arrived(7).await);
        assert!(!arrivals.has_arrived(7).await, "delivered twice");
        assert_eq!(awaited(&arrivals), 0);
        let waits = arrivals.arrived(8, || {
            assert_eq!(awaited(&arrivals), 1);
            arrivals.deliver(8);
        });
        waits.await;
        assert_eq!(awaited(&arrivals), 0);
        assert!(!arrivals.has_arrived(8).await, "delivered twice");
    }

    #[tokio::test]
    async fn the_oldest_early_announcement_is_evicted_first() {
        let arrivals = Arrivals::default();
        (0..=MAX_EARLY as u64).rev().for_each(|number| arrivals.deliver(number));
        assert!(!arrivals.has_arrived(MAX_EARLY as u64).await && arrivals.has_arrived(0).await);
    }
}
