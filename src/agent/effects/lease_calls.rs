//! Sends lease RPCs to the ledgers of other hosts, with retries.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;

use crate::agent::actors::handles::Links;
use crate::base::model::{LeaseCall, LeaseId, LeaseReply};
use crate::cores::host::Heard;
use crate::cores::host::lease_calls::{Call, Next};

/// Retries a call until it gets a response or gives up, and passes the result to the policy if it needs it. A call
/// backs off only while it has one of `backoff_permits`.
pub(crate) async fn make(links: Arc<Links>, backoff_permits: Arc<Semaphore>, mut call: Call) {
    let mut place = None;
    loop {
        match once(&links, &mut call).await {
            Next::Again => {}
            Next::Later(pause_ms) => {
                if place.is_none() {
                    unanswered(&call);
                    place = backoff_permits.try_acquire().ok();
                }
                if place.is_none() {
                    return links.metrics.dropped("hand_backs");
                }
                tokio::time::sleep(Duration::from_millis(pause_ms)).await;
            }
            Next::Heard => return,
            Next::GivenUp => return unanswered(&call),
            next @ Next::Answer { .. } => {
                if let Next::Answer { reply, .. } = &next {
                    links.metrics.lease_requested(match reply {
                        LeaseReply::Granted { .. } => None,
                        LeaseReply::Refused { refusal, .. } => Some(*refusal),
                    });
                }
                return next.told().into_iter().for_each(|told| links.tell_policy(told));
            }
        }
    }
}

/// Releases a lease, with immediate retries only.
pub(crate) async fn hand_back(links: &Links, lease: LeaseId) {
    let mut call = Call::about(lease.node.clone(), LeaseCall::Release(lease));
    loop {
        match once(links, &mut call).await {
            Next::Again => {}
            Next::Heard => return,
            Next::Later(_) | Next::GivenUp | Next::Answer { .. } => return unanswered(&call),
        }
    }
}

fn unanswered(call: &Call) {
    if let Some(lease) = call.lease() {
        tracing::warn!(%lease, call = call.call.name(), "lease call failed: no response from the lease's host");
    }
}

async fn once(links: &Links, call: &mut Call) -> Next {
    let reply = match links.mesh.get() {
        Some(mesh) => mesh.call_lease(&call.node, call.call.clone(), Duration::from_millis(call.timeout_ms)).await,
        None => None,
    };
    links.heard(|| Heard::Called { node: call.node.clone(), call: call.call.clone(), reply: reply.clone() });
    call.answered(reply)
}
