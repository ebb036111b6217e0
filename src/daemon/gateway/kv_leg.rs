//! Keeps a decode leg open while its KV cache is in flight, even if nobody waits for it any more.
//!
//! No engine cancels a transfer when its request is aborted. vLLM with LMCache crashes when that transfer ends, and
//! SGLang may give its pages to another request while they are still being written.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt};
use seam_router::{Input, Leg, LegEnd};
use tokio::time::timeout;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::body;
use super::call::{CallError, Outcome, OwnedCall, Started};
use super::state::Gateway;

/// How long an abandoned leg is kept open. A transfer that takes longer has most likely stopped for good.
const MAX_OPEN: Duration = Duration::from_secs(120);
pub(super) const MAX_ABANDONED: usize = 4_096;
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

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

impl Arrival for Result<Outcome<Started>, CallError> {
    fn has_arrived(&self) -> bool {
        matches!(self, Ok(Outcome::Served(started)) if started.parts.status.is_success())
    }
}

/// Sends a decode leg that loads its KV cache from a cache which both engines share.
pub(super) async fn load_from_cache(decode: Arc<OwnedCall>) -> Result<Outcome<Started>, CallError> {
    let call = decode.clone();
    let leg = KvLeg::new(decode.clone(), async move { call.unwatched().start(Leg::Aggregated).await });
    decode.call().unless_lost(leg).await
}

/// A decode leg that has not yet returned its first token or an error. If it is dropped before then, it continues in a
/// background task.
pub(super) struct KvLeg<T: Arrival> {
    call: Arc<OwnedCall>,
    /// `None` once the leg has ended.
    running: Option<BoxFuture<'static, T>>,
    /// Makes the gateway's shutdown wait for this leg.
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
        let permit = gateway.abandoned_permits.clone().try_acquire_owned().ok();
        let Some(capacity) = permit.zip(body::reserve(gateway, caller.client, request.len()).ok()) else {
            leg.end = Some(LegEnd::Cut);
            return;
        };
        gateway.cores.runtime.spawn(async move {
            leg.finish(running).await;
            drop(capacity);
        });
    }
}

/// The record of an abandoned leg. Dropping it reports the leg's end.
struct Abandoned {
    call: Arc<OwnedCall>,
    /// The leg's id in the router. `None` unless the leg belongs to a client's request, because the router tracks no
    /// others.
    id: Option<u64>,
    /// How the leg ended. `None` while it is running, or if it timed out.
    end: Option<LegEnd>,
    _in_flight: TaskTrackerToken,
}

impl Abandoned {
    fn report(call: Arc<OwnedCall>, in_flight: TaskTrackerToken) -> Self {
        let mut id = None;
        if let Some(request) = call.number {
            let leg = call.gateway.abandoned_legs.fetch_add(1, Ordering::Relaxed);
            call.gateway.cores.router.step(Input::LegAbandoned { request, leg });
            id = Some(leg);
        }
        Self { call, id, end: None, _in_flight: in_flight }
    }

    async fn finish(mut self, running: impl Future<Output: Arrival>) {
        let Gateway { cores, .. } = &*self.call.gateway;
        let early_end = || cores.router.read(|fleet, _| fleet.early_end_of_leg(self.id?));
        self.end = keep_open(running, early_end).await;
    }
}

impl Drop for Abandoned {
    fn drop(&mut self) {
        let OwnedCall { gateway, target, attempt, .. } = &*self.call;
        let (end, result) = match self.end {
            None => (LegEnd::Cut, "timeout"),
            Some(LegEnd::Cut) => (LegEnd::Cut, "overflow"),
            Some(end @ (LegEnd::Arrived | LegEnd::Over)) => (end, "finished"),
        };
        if end == LegEnd::Cut {
            tracing::warn!(
                request_id = attempt, engine = %target, reason = result,
                "closing an abandoned decode leg whose KV cache may still be in flight"
            );
        }
        if let Some(id) = self.id {
            gateway.cores.router.step(Input::LegEnded(id, end));
        }
        gateway.cores.metrics.gateway_abandoned_leg(result);
    }
}

/// Drives an abandoned leg until it ends or `early_end` returns a result. Returns `None` on a timeout.
async fn keep_open(running: impl Future<Output: Arrival>, early_end: impl Fn() -> Option<LegEnd>) -> Option<LegEnd> {
    let mut running = pin!(timeout(MAX_OPEN, running));
    loop {
        if let Some(end) = early_end() {
            return Some(end);
        }
        if let Ok(outcome) = timeout(CHECK_INTERVAL, &mut running).await {
            return Some(if outcome.ok()?.has_arrived() { LegEnd::Arrived } else { LegEnd::Over });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_abandoned_leg_stays_open_until_its_outcome_or_the_time_limit() {
        for (takes_s, succeeds, early_end, expected) in [
            (119, true, None, Some(LegEnd::Arrived)),
            (119, false, None, Some(LegEnd::Over)),
            (121, true, None, None),
            (121, true, Some(LegEnd::Over), Some(LegEnd::Over)),
        ] {
            let leg = tokio::time::sleep(Duration::from_secs(takes_s)).map(|()| succeeds);
            assert_eq!(keep_open(leg, || early_end).await, expected, "{takes_s} s");
        }
    }
}
