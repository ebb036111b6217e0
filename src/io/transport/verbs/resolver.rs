//! Runs the calls that resolve a peer's address, each on a thread of its own.
//!
//! On RoCE, moving a queue pair to RTR blocks for a second if the peer does not answer ARP or neighbour discovery. The
//! runtime's blocking pool is not used, because a failed switch could fill it.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::sync::{Semaphore, oneshot};

/// The maximum number of resolver threads per port.
const MAX_THREADS: usize = 32;

type PeerLock = tokio::sync::Mutex<()>;

/// Runs at most [`MAX_THREADS`] calls at once, and at most one for each peer, so that one unreachable peer cannot take
/// all the threads. Further calls wait. Each waiting call holds a queue pair, so the limit on queue pairs also limits
/// the number of waiting calls.
pub(super) struct Resolver {
    threads: Arc<Semaphore>,
    /// The lock of each GID that has calls running or waiting.
    peers: Mutex<HashMap<[u8; 16], Weak<PeerLock>>>,
}

impl Resolver {
    pub(super) fn new() -> Self {
        Self { threads: Arc::new(Semaphore::new(MAX_THREADS)), peers: Mutex::default() }
    }

    /// Runs a call for the peer with this GID. A call that has started counts against the limits until it returns, even
    /// if this future is dropped.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        gid: [u8; 16],
        call: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let peer_guard = self.peer_lock(gid).lock_owned().await;
        let permit = Arc::clone(&self.threads).acquire_owned().await.map_err(io::Error::other)?;
        let (sender, result) = oneshot::channel();
        let run = move || {
            let _held_until_return = (peer_guard, permit);
            // Fails only if the caller has stopped waiting.
            let _ = sender.send(call());
        };
        std::thread::Builder::new().name("seam-verbs-rtr".to_owned()).spawn(run)?;
        result.await.map_err(|_| io::Error::other("the thread panicked"))
    }

    fn peer_lock(&self, gid: [u8; 16]) -> Arc<PeerLock> {
        // No update can panic halfway, so a poisoned lock is safe to use.
        let mut peers = self.peers.lock().unwrap_or_else(PoisonError::into_inner);
        peers.retain(|_, lock| lock.strong_count() > 0);
        let lock = peers.get(&gid).and_then(Weak::upgrade).unwrap_or_default();
        peers.insert(gid, Arc::downgrade(&lock));
        lock
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures_util::FutureExt as _;

    use super::*;

    /// Polls a call once and abandons it. If it has started, it blocks until the returned sender is dropped.
    fn abandon_call(resolver: &Resolver, peer: u8) -> mpsc::Sender<()> {
        let (release, blocked) = mpsc::channel();
        let call = tokio::task::unconstrained(resolver.run([peer; 16], move || blocked.recv()));
        assert!(call.now_or_never().is_none());
        release
    }

    #[tokio::test]
    async fn an_unreachable_peer_takes_one_thread_and_does_not_delay_others() {
        let resolver = Resolver::new();
        let _calls = Vec::from_iter((0..2 * MAX_THREADS).map(|_| abandon_call(&resolver, 1)));
        assert_eq!(resolver.threads.available_permits(), MAX_THREADS - 1);
        assert_eq!(resolver.run([2; 16], || 7).await.unwrap(), 7);
    }

    #[tokio::test]
    async fn a_call_beyond_the_limit_waits_for_a_thread() {
        let resolver = Resolver::new();
        let mut calls = Vec::from_iter((0..).take(MAX_THREADS).map(|peer| abandon_call(&resolver, peer)));
        assert!(abandon_call(&resolver, 100).send(()).is_err(), "the call was dropped without having started");
        let mut waiting = Box::pin(resolver.run([100; 16], || 7));
        assert!(waiting.as_mut().now_or_never().is_none());
        calls.pop();
        assert_eq!(waiting.await.unwrap(), 7);
    }
}
