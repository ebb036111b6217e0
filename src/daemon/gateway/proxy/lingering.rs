//! Keeps a prefill leg open for a moment after its client has left, so that its KV cache can be freed.
//!
//! If the engine has already finished the prompt when the connection closes, it keeps the KV cache. Only the response
//! says where that cache is, so without the response the cache would occupy memory until it expires.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt, pending};
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout_at};

/// The minimum time for which a leg stays open after it was sent. This also bounds the work that an engine wastes on an
/// abandoned leg.
const MIN_OPEN: Duration = Duration::from_secs(1);

pub(super) struct Lingering<T: Send + 'static> {
    leg: BoxFuture<'static, T>,
    /// The time until which the leg must stay open, or `None` if it may be closed at once.
    until: Option<Instant>,
    runtime: Handle,
}

impl<T: Send> Lingering<T> {
    /// Wraps a leg. If `holds_kv` is set, dropping the wrapper does not close the leg until [`MIN_OPEN`] has passed.
    pub(super) fn new(leg: impl Future<Output = T> + Send + 'static, holds_kv: bool, runtime: Handle) -> Self {
        Self { leg: leg.boxed(), until: if holds_kv { Some(Instant::now() + MIN_OPEN) } else { None }, runtime }
    }
}

impl<T: Send> Future for Lingering<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let poll = self.leg.poll_unpin(context);
        if poll.is_ready() {
            self.until = None;
        }
        poll
    }
}

impl<T: Send> Drop for Lingering<T> {
    fn drop(&mut self) {
        if let Some(until) = self.until.filter(|until| *until > Instant::now()) {
            let leg = std::mem::replace(&mut self.leg, pending().boxed());
            self.runtime.spawn(async move { _ = timeout_at(until, leg).await });
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_dropped_leg_that_holds_kv_gets_a_second_to_end() {
        for (holds_kv, takes_ms, has_ended) in [(true, 900, true), (true, 1_100, false), (false, 900, false)] {
            let (end, ended) = oneshot::channel();
            let began = Instant::now();
            let leg = sleep(Duration::from_millis(takes_ms)).map(|()| _ = end.send(()));
            let leg = Lingering::new(leg, holds_kv, Handle::current());
            assert!(timeout_at(began + Duration::from_millis(500), leg).await.is_err());
            assert_eq!(ended.await.is_ok(), has_ended, "{takes_ms} ms");
        }
    }
}
