//! The retry loop of one transfer. The policy plans each attempt.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use seam_cores::health;
use seam_cores::host::Heard;
use seam_cores::host::transfers::{Ended, Measured, Next, Tried};
use seam_cores::policy::{Input, Plan, TransferProblem};
use seam_io::transport::{Blocks, PathError, Write, ended};
use seam_types::api::{TransferAttempt, TransferReport, TransferResult};
use seam_types::model::{Checksum, LeaseId};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::handle::Job;
use crate::actors::responses::PolicyResponse;
use crate::errors::ServiceError;
use crate::metrics::{Direction, MoveResult};
use crate::traffic::rails::{Rail, peer};
use crate::traffic::state::TrafficState;

/// How often the policy is told that a transfer is waiting for chunks. The interval is short enough that no lease
/// expires between two reports.
const WAIT_REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// Waits for a stop signal for the attempt on `lease`. Returns whether the request is cancelled.
async fn stopped(stop: &mut watch::Receiver<Option<(LeaseId, bool)>>, lease: &LeaseId) -> bool {
    let signal = stop.wait_for(|stop| stop.as_ref().is_some_and(|(stopped, _)| stopped == lease)).await;
    let cancelled = signal.map(|stop| stop.as_ref().is_some_and(|(_, cancelled)| *cancelled)).ok();
    match cancelled {
        Some(cancelled) => cancelled,
        // The sender is gone, so no signal can come.
        None => std::future::pending().await,
    }
}

pub(super) async fn run(
    traffic: &TrafficState,
    job: Job,
    mut stop: watch::Receiver<Option<(LeaseId, bool)>>,
) -> Result<TransferReport, ServiceError> {
    let begun = Instant::now();
    let id = job.lease.clone();
    let lease = job.lease.clone();
    let bytes = job.bytes();
    let mut plan = request_plan(traffic, move |key| Input::TransferStart { key, lease, bytes }).await??;
    let chunk_timeout = job.chunk_timeout;
    let checksum = job.checksum;
    let source = Source { checksum, chunk_timeout, blocks: job.blocks(&plan.lease), reported_ms: AtomicU64::new(0) };
    let bytes = source.blocks.bytes();
    let mut attempts = Vec::new();
    let report = |plan: &Plan, attempts: Vec<TransferAttempt>, result: TransferResult, hash: Option<[u8; 32]>| {
        let landed = matches!(result, TransferResult::Delivered);
        TransferReport {
            id: id.clone(),
            request_id: plan.request_id.clone(),
            result,
            attempts,
            lease: landed.then(|| plan.lease.clone()),
            bytes: if landed { bytes } else { 0 },
            hash: hash.map(|hash| blake3::Hash::from_bytes(hash).to_hex().to_string()),
            elapsed_ms: millis(begun.elapsed()),
        }
    };
    loop {
        let start = Instant::now();
        let (tried, hash) = attempt(traffic, &plan, &source, &mut stop).await;
        let result = match tried.measured.ended {
            Ended::Landed => TransferResult::Delivered,
            Ended::Cancelled => TransferResult::Cancelled,
            _ => TransferResult::Failed,
        };
        attempts.push(TransferAttempt {
            decision: plan.decision.to_string(),
            path: plan.path.id.clone(),
            lease: plan.lease.id.clone(),
            result,
            error: (!tried.detail.is_empty()).then(|| tried.detail.to_string()),
            elapsed_ms: millis(start.elapsed()),
        });
        traffic.cores.record_event(|| Heard::Tried(tried.clone()));
        if let Some(sample) = tried.sample() {
            traffic.cores.offer_to_health(health::Input::Sample(sample));
        }
        let (lease, detail) = match tried.next() {
            Next::Over(input) => {
                traffic.cores.send_to_policy(input);
                return Ok(report(&plan, attempts, result, hash));
            }
            Next::Again { lease, detail } => (lease, detail),
        };
        let next = match request_plan(traffic, move |key| Input::TransferFailed { key, lease, detail }).await {
            Ok(next) => next,
            // The policy is unavailable; still report the attempts so far.
            Err(error) => Err(TransferProblem::Exhausted(error.to_string())),
        };
        match next {
            Ok(next) => plan = next,
            Err(TransferProblem::Cancelled) => return Ok(report(&plan, attempts, TransferResult::Cancelled, None)),
            Err(problem) => {
                tracing::warn!(request = %plan.request_id, %problem, "transfer failed");
                if let Some(last) = attempts.last_mut() {
                    let error = last.error.take().unwrap_or_default();
                    last.error = Some(format!("{error}; {problem}"));
                }
                return Ok(report(&plan, attempts, TransferResult::Failed, None));
            }
        }
    }
}

/// The source of a transfer's blocks.
struct Source {
    blocks: Blocks,
    checksum: Checksum,
    /// Timeout for each chunk.
    chunk_timeout: Duration,
    /// Milliseconds of waiting already reported to the policy.
    reported_ms: AtomicU64,
}

impl Source {
    /// Counts the bytes in flight on the rail, and reports time spent waiting for chunks to the policy. Returns only if
    /// a chunk times out.
    async fn track(&self, traffic: &TrafficState, lease: &LeaseId, rail: &Rail) {
        let Some(mut waits) = self.blocks.waits() else {
            let _in_flight = rail.sending(self.blocks.bytes());
            return std::future::pending().await;
        };
        let mut arrived = 0;
        let mut in_flight = None;
        loop {
            let given = self.blocks.bytes_so_far();
            match self.blocks.waiting() {
                Some(waiting) if waiting >= self.chunk_timeout => return,
                // The transfer is waiting for its next chunk, so count all blocks supplied so far as arrived and none
                // as in flight.
                Some(_) => {
                    arrived = given;
                    in_flight = None;
                }
                None => drop(in_flight.replace(rail.sending(given - arrived))),
            }
            // A timeout only means that the next report is due.
            let _ = timeout(WAIT_REPORT_INTERVAL, waits.changed()).await;
            self.report_waiting(traffic, lease);
        }
    }

    /// Tells the policy how long the transfer has waited for chunks since the last report. That time does not count as
    /// transfer time.
    fn report_waiting(&self, traffic: &TrafficState, lease: &LeaseId) {
        let waited_ms = u64::try_from(self.blocks.waited().as_millis()).unwrap_or(u64::MAX);
        let ms = waited_ms.saturating_sub(self.reported_ms.swap(waited_ms, Ordering::Relaxed));
        if ms > 0 {
            traffic.cores.send_to_policy(Input::TransferWaited { lease: lease.clone(), ms });
        }
    }
}

/// Runs one attempt. Returns its result, and the data's BLAKE3 hash if that has verified a delivery.
async fn attempt(
    traffic: &TrafficState,
    plan: &Plan,
    source: &Source,
    stop: &mut watch::Receiver<Option<(LeaseId, bool)>>,
) -> (Tried, Option<[u8; 32]>) {
    let start = Instant::now();
    let waited_before = source.blocks.waited();
    let blocks = source.blocks.clone();
    let bytes = source.blocks.bytes();
    let tried = |ended, elapsed: Duration, detail: String, shared_here, shared_there| Tried {
        lease: plan.lease.id.clone(),
        path: plan.path.clone(),
        deadline_ms: plan.deadline_ms,
        measured: Measured {
            ended,
            elapsed_ms: millis(elapsed),
            bytes,
            shared_here,
            shared_there,
            late_ms: traffic.lateness.since(start),
            at: traffic.cores.clock.now().mono,
        },
        detail: detail.into(),
    };
    let Some(rail) = traffic.rails.get().and_then(|rails| rails.get(&plan.path.id.rail)) else {
        let gone = PathError::Local(format!("rail {} is gone", plan.path.id.rail));
        return (tried(Ended::Local, Duration::ZERO, gone.to_string(), 0, 0), None);
    };
    let deadline = Duration::from_millis(plan.deadline_ms);
    let write = Write { lease: plan.lease.id.clone(), blocks, checksum: source.checksum, deadline };
    let shared_before = rail.in_flight_bytes();
    let landed_before = rail.landed(0);
    let to = peer(&plan.path);
    traffic.path_used(&plan.path.id);
    let given_up = |ended, detail| {
        traffic.cores.metrics.transfer_ended(rail.kind, move_result(ended), start.elapsed());
        (tried(ended, start.elapsed(), detail, 0, 0), None)
    };
    let result = tokio::select! {
            biased;
            cancelled = stopped(stop, &plan.lease.id) => if cancelled {
    return given_up(Ended::Cancelled, String::new());
    } else {
    Err(PathError::PeerGone { peer: to.node.clone(), detail: "it left the mesh".to_owned() })
    },
            () = source.track(traffic, &plan.lease.id, rail) => {
                let silence = humantime::format_duration(source.chunk_timeout);
                let detail = format!("the next chunk did not come within transfer.lease_ttl, {silence}");
                return given_up(Ended::Silent, detail);
            }
            result = rail.backend.write(&to, write) => result,
        };
    source.report_waiting(traffic, &plan.lease.id);
    let spent = || start.elapsed().saturating_sub(source.blocks.waited().saturating_sub(waited_before));
    let elapsed = result.as_ref().map_or_else(|_| spent(), |written| written.elapsed);
    traffic.cores.metrics.transfer_ended(rail.kind, move_result(ended(&result)), elapsed);
    if result.is_ok() {
        traffic.cores.metrics.moved(rail.kind, Direction::Sent, bytes);
    }
    // Estimate how many bytes shared the rail with this transfer, from the other transfers that completed meanwhile.
    // Scale those bytes down to exclude the time that this transfer spent waiting for chunks.
    let meanwhile = rail.landed(if result.is_ok() { bytes } else { 0 }).wrapping_sub(landed_before);
    let beside = if result.is_ok() { (meanwhile as f64 * elapsed.div_duration_f64(start.elapsed())) as u64 } else { 0 };
    let shared_here = shared_before.max(rail.in_flight_bytes()).max(beside);
    let shared_there = result.as_ref().map_or(0, |written| written.shared_bytes);
    let detail = result.as_ref().err().map(ToString::to_string).unwrap_or_default();
    let tried = tried(ended(&result), elapsed, detail, shared_here, shared_there);
    (tried, result.ok().and_then(|written| written.hash))
}

fn move_result(ended: Ended) -> MoveResult {
    match ended {
        Ended::Landed => MoveResult::Delivered,
        Ended::TimedOut => MoveResult::TimedOut,
        Ended::PeerGone => MoveResult::PeerGone,
        Ended::Refused => MoveResult::Refused,
        Ended::Corrupt => MoveResult::Corrupt,
        Ended::Local | Ended::Silent => MoveResult::Local,
        Ended::Cancelled => MoveResult::Cancelled,
    }
}

/// Asks the policy for a plan.
async fn request_plan(
    traffic: &TrafficState,
    make_input: impl FnOnce(u64) -> Input + Send + 'static,
) -> Result<Result<Plan, TransferProblem>, ServiceError> {
    let policy = traffic.cores.policy.get().ok_or(ServiceError::ShuttingDown)?;
    let response = policy.request(make_input).await.map_err(|full| {
        traffic.cores.metrics.dropped("policy");
        ServiceError::Overloaded { what: "policy", limit: full.limit }
    });
    match response? {
        Some(PolicyResponse::Plan(plan)) => Ok(plan),
        Some(PolicyResponse::Route(_) | PolicyResponse::Done(_)) | None => Err(ServiceError::ShuttingDown),
    }
}

fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn early_stop_applies_only_to_its_own_attempt() {
        let lease = |number: u64| LeaseId { node: "d0".parse().unwrap(), generation: 1, number };
        let (control, mut stop) = watch::channel(None);
        control.send_replace(Some((lease(2), true)));
        assert!(stopped(&mut stop, &lease(2)).await);
        let other = lease(3);
        assert!(tokio::time::timeout(Duration::from_secs(1), stopped(&mut stop, &other)).await.is_err());
        control.send_replace(Some((lease(3), false)));
        assert!(!stopped(&mut stop, &lease(3)).await, "failed, not cancelled");
    }
}
