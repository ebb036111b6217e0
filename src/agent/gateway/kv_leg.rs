//! Keeps a decode leg open while its KV cache is in flight, also if nobody waits for it any more.
//!
//! No engine cancels a transfer when its request is aborted. vLLM with LMCache crashes when that transfer ends, and
//! SGLang may give its pages to another request while they are still being written.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::body;
use super::call::OwnedCall;
use super::state::Gateway;
use crate::cores::routing::{Input, LegEnd};

/// The limits on abandoned legs. A transfer that takes longer has most likely stopped for good.
const MAX_OPEN: Duration = Duration::from_secs(120);
const MAX_ABANDONED: usize = 4_096;
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The abandoned legs of one gateway.
pub(super) struct AbandonedLegs {
    permits: Arc<Semaphore>,
    next_id: AtomicU64,
}

impl Default for AbandonedLegs {
    fn default() -> Self {
        Self { permits: Arc::new(Semaphore::new(MAX_ABANDONED)), next_id: AtomicU64::new(0) }
    }
}

/// The outcome of a decode leg.
pub(super) trait Arrival: Send + 'static {
    /// Whether its response has begun without an error.
    fn has_arrived(&self) -> bool;
}

impl Arrival for bool {
    fn has_arrived(&self) -> bool {
        *self
    }
}

/// A decode leg until its first token or its error. If it is dropped before that, it goes on in a task of its own.
pub(super) struct KvLeg<T: Arrival> {
    call: Arc<OwnedCall>,
    /// `None` once the leg has ended.
    running: Option<BoxFuture<'static, T>>,
    /// Makes a gateway that stops wait for the leg.
    in_flight: TaskTrackerToken,
}

impl<T: Arrival> KvLeg<T> {
    pub(super) fn new(call: Arc<OwnedCall>, leg: impl Future<Output = T> + Send + 'static) -> Self {
        Self { in_flight: call.gateway.handle.kv_legs.token(), call, running: Some(leg.boxed()) }
    }
}

impl<T: Arrival> Future for KvLeg<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let Some(running) = &mut self.running else { return Poll::Pending };
        let outcome = ready!(running.poll_unpin(context));
        self.running = None;
        Poll::Ready(outcome)
    }
}

impl<T: Arrival> Drop for KvLeg<T> {
    fn drop(&mut self) {
        let Some(running) = self.running.take() else { return };
        let OwnedCall { gateway, caller, request, .. } = &*self.call;
        let mut leg = Abandoned::report(self.call.clone(), self.in_flight.clone());
        let permit = gateway.abandoned.permits.clone().try_acquire_owned().ok();
        let Some(capacity) = permit.zip(body::reserve(gateway, caller.client, request.len()).ok()) else { return };
        leg.result = "timeout";
        gateway.cores.runtime.spawn(async move {
            leg.finish(running).await;
            drop(capacity);
        });
    }
}

/// The record of an abandoned leg. Dropping it reports the leg's end.
struct Abandoned {
    call: Arc<OwnedCall>,
    /// Its id in the router, which knows only the legs of clients' requests.
    id: Option<u64>,
    end: LegEnd,
    /// The label of its counter.
    result: &'static str,
    _in_flight: TaskTrackerToken,
}

impl Abandoned {
    fn report(call: Arc<OwnedCall>, in_flight: TaskTrackerToken) -> Self {
        let mut id = None;
        if let Some(request) = call.number {
            let leg = call.gateway.abandoned.next_id.fetch_add(1, Ordering::Relaxed);
            call.gateway.cores.router.step(Input::LegAbandoned { request, leg });
            id = Some(leg);
        }
        Self { call, id, end: LegEnd::Cut, result: "overflow", _in_flight: in_flight }
    }

    async fn finish(mut self, running: impl Future<Output: Arrival>) {
        let Gateway { cores, .. } = &*self.call.gateway;
        let may_close = || self.id.is_some_and(|id| cores.router.read(|fleet, _| fleet.may_close_leg(id)));
        self.end = keep_open(running, may_close).await;
        if self.end != LegEnd::Cut {
            self.result = "finished";
        }
    }
}

impl Drop for Abandoned {
    fn drop(&mut self) {
        let OwnedCall { gateway, target, attempt, .. } = &*self.call;
        if self.end == LegEnd::Cut {
            tracing::warn!(
                request_id = attempt, engine = %target, reason = self.result,
                "closing an abandoned decode leg whose KV cache may still be in flight"
            );
        }
        if let Some(id) = self.id {
            gateway.cores.router.step(Input::LegEnded(id, self.end));
        }
        gateway.cores.metrics.gateway_abandoned_leg(self.result);
    }
}

async fn keep_open(running: impl Future<Output: Arrival>, may_close: impl Fn() -> bool) -> LegEnd {
    let needless = async move {
        while !may_close() {
            sleep(CHECK_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        outcome = timeout_at(Instant::now() + MAX_OPEN, running) => match outcome {
            Ok(outcome) if outcome.has_arrived() => LegEnd::Arrived,
            Ok(_) => LegEnd::Over,
            Err(_) => LegEnd::Cut,
        },
        () = needless => LegEnd::Over,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_abandoned_leg_stays_open_until_its_outcome_or_the_time_limit() {
        for (takes_s, succeeds, may_close, expected) in [
            (119, true, false, LegEnd::Arrived),
            (119, false, false, LegEnd::Over),
            (121, true, false, LegEnd::Cut),
            (121, true, true, LegEnd::Over),
        ] {
            let leg = sleep(Duration::from_secs(takes_s)).map(|()| succeeds);
            assert_eq!(keep_open(leg, || may_close).await, expected, "{takes_s} s");
        }
    }
}
