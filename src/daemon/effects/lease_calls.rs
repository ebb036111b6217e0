//! Sends lease RPCs to the ledgers of other hosts, with retries.

use std::sync::Arc;
use std::time::Duration;

use seam_cores::host::Heard;
use seam_cores::host::lease_calls::{Call, Next};
use seam_types::model::{LeaseCall, LeaseId, LeaseReply};
use tokio::sync::Semaphore;

use crate::actors::handles::Cores;

/// Retries a lease call until it gets a response or runs out of attempts. If the policy needs the result, sends the
/// result to it. A call must hold one of `backoff_permits` to pause between attempts, and is dropped if none is free.
pub(crate) async fn run(cores: Arc<Cores>, backoff_permits: Arc<Semaphore>, mut call: Call) {
    let mut permit = None;
    loop {
        match attempt(&cores, &mut call).await {
            Next::Again => {}
            Next::Later(pause_ms) => {
                if permit.is_none() {
                    log_no_response(&call);
                    permit = backoff_permits.try_acquire().ok();
                }
                if permit.is_none() {
                    return cores.metrics.dropped("hand_backs");
                }
                tokio::time::sleep(Duration::from_millis(pause_ms)).await;
            }
            Next::Heard => return,
            Next::GivenUp => return log_no_response(&call),
            next @ Next::Answer { .. } => {
                if let Next::Answer { reply, .. } = &next {
                    cores.metrics.lease_requested(match reply {
                        LeaseReply::Granted { .. } => None,
                        LeaseReply::Refused { refusal, .. } => Some(*refusal),
                    });
                }
                return next.told().into_iter().for_each(|input| cores.send_to_policy(input));
            }
        }
    }
}

/// Releases a lease, with immediate retries only.
pub(crate) async fn release(cores: &Cores, lease: LeaseId) {
    let mut call = Call::about(lease.node.clone(), LeaseCall::Release(lease));
    loop {
        match attempt(cores, &mut call).await {
            Next::Again => {}
            Next::Heard => return,
            Next::Later(_) | Next::GivenUp | Next::Answer { .. } => return log_no_response(&call),
        }
    }
}

fn log_no_response(call: &Call) {
    if let Some(lease) = call.lease() {
        tracing::warn!(%lease, call = call.call.name(), "lease call failed: no response from the lease's host");
    }
}

async fn attempt(cores: &Cores, call: &mut Call) -> Next {
    let reply = match cores.mesh.get() {
        Some(mesh) => mesh.call_lease(&call.node, call.call.clone(), Duration::from_millis(call.timeout_ms)).await,
        None => None,
    };
    cores.record_event(|| Heard::Called { node: call.node.clone(), call: call.call.clone(), reply: reply.clone() });
    call.answered(reply)
}
