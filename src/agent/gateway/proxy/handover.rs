//! Keeps a leg open for a moment after its client has left, so that a KV cache in transit is freed.
//!
//! A prefill engine keeps the cache if it has finished the prompt when the connection closes. A decode engine frees it only
//! if it has taken the request by then. Otherwise the cache blocks memory until it expires.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt, pending};
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout_at};

use super::super::call::Call;
use super::super::caller::Caller;
use super::super::stall::Stall;
use super::super::state::Gateway;
use super::{Attempt, Proxy};
use crate::cores::routing::{Request, Target};

/// A leg is not closed for this long after it was sent, which is also the most work that an engine wastes on it.
const MIN_OPEN: Duration = Duration::from_secs(1);

/// A [`Call`] that can outlive its request.
pub(super) struct OwnedCall {
    pub(super) gateway: Arc<Gateway>,
    pub(super) target: Target,
    pub(super) request: Arc<Request>,
    pub(super) caller: Arc<Caller>,
    pub(super) attempt: String,
    needs_new_connection: bool,
    number: u64,
    stall: Option<Stall>,
}

impl OwnedCall {
    pub(super) fn call(&self) -> Call<'_> {
        let mut call = Call::new(&self.gateway, &self.target, &self.request, &self.caller, &self.attempt);
        (call.needs_new_connection, call.number, call.stall) =
            (self.needs_new_connection, Some(self.number), self.stall.as_ref());
        call
    }
}

impl Proxy {
    /// Runs a leg. If it `moves_kv`, dropping the result does not close it before [`MIN_OPEN`] has passed.
    pub(super) fn run_leg<F: Future<Output: Send + 'static> + Send + 'static>(
        &self,
        (attempt, target): (Attempt<'_>, &Target),
        moves_kv: bool,
        leg: impl FnOnce(OwnedCall) -> F,
    ) -> Lingering<F::Output> {
        let call = OwnedCall {
            gateway: self.gateway.clone(),
            target: target.clone(),
            request: attempt.request.clone(),
            caller: self.caller.clone(),
            attempt: attempt.name.to_owned(),
            needs_new_connection: self.needs_new_connection,
            number: self.id,
            stall: attempt.stall.cloned(),
        };
        let until = moves_kv.then(|| Instant::now() + MIN_OPEN);
        Lingering { leg: leg(call).boxed(), until, runtime: self.gateway.cores.runtime.clone() }
    }
}

pub(super) struct Lingering<T: Send + 'static> {
    leg: BoxFuture<'static, T>,
    /// `None` once nothing is left to protect.
    until: Option<Instant>,
    runtime: Handle,
}

impl<T: Send> Future for Lingering<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let poll = self.leg.poll_unpin(context);
        self.until = self.until.filter(|_| poll.is_pending());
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
    async fn a_dropped_leg_that_moves_kv_gets_a_second_to_end() {
        for (moves_kv, takes_ms, has_ended) in [(true, 900, true), (true, 1_100, false), (false, 900, false)] {
            let ((end, ended), began) = (oneshot::channel(), Instant::now());
            let leg = sleep(Duration::from_millis(takes_ms)).map(|()| _ = end.send(())).boxed();
            let leg = Lingering { leg, until: moves_kv.then(|| began + MIN_OPEN), runtime: Handle::current() };
            assert!(timeout_at(began + Duration::from_millis(500), leg).await.is_err());
            assert_eq!(ended.await.is_ok(), has_ended, "{takes_ms} ms");
        }
    }
}
