//! Drives one request from prompt to delivery: a prefill engine fills its arena, a gateway requests a route, and Seam
//! moves the bytes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use seam_cores::policy::record::DecisionRecord;
use seam_types::api::RouteRequest;
use seam_types::model::{Extent, ModelName, Outcome, PathId, Reason, WorkloadName};
use tokio::time::Instant;

use super::audit_log::AuditLog;
use super::plan::Plan;
use super::source::{Slot, Source, key};
use super::summary::{Observation, Routed, TransferOutcome, is_degraded};
use crate::client::{Client, Undelivered};

/// The state that all requests share.
pub(crate) struct Gateway {
    /// The API and the engine of each prefill host.
    pub(crate) prefill: Vec<(Client, Arc<Source>)>,
    pub(crate) plan: Arc<Plan>,
    pub(crate) audit_log: Arc<AuditLog>,
    pub(crate) model: Option<ModelName>,
    pub(crate) seed: u64,
    pub(crate) counts: Counts,
    /// The number of times that each path was chosen.
    pub(crate) used: Mutex<BTreeMap<PathId, u64>>,
}

/// Counters for the progress line.
#[derive(Default)]
pub(crate) struct Counts {
    pub(crate) in_flight: AtomicU64,
    pub(crate) finished: AtomicU64,
    pub(crate) delivered: AtomicU64,
}

impl Gateway {
    /// Serves the request at `index`, and returns what was observed.
    pub(crate) async fn serve(&self, index: usize) -> Option<Observation> {
        let planned = self.plan.requests.get(index)?;
        let mut seen = Observation { class: planned.class, routed: None, moved: None, error: None };
        self.counts.in_flight.fetch_add(1, Ordering::Relaxed);
        if let Err(error) = self.try_serve(index, &mut seen).await {
            seen.error = Some(error);
        }
        self.counts.in_flight.fetch_sub(1, Ordering::Relaxed);
        self.counts.finished.fetch_add(1, Ordering::Relaxed);
        Some(seen)
    }

    async fn try_serve(&self, index: usize, seen: &mut Observation) -> Result<(), String> {
        let unplanned = || format!("request {index} is not in the plan");
        let planned = self.plan.requests.get(index).ok_or_else(unplanned)?;
        let (client, source) = self.prefill.get(planned.prefill).ok_or_else(unplanned)?;
        let request_id = self.audit_log.request_id(index).ok_or_else(unplanned)?;
        let slot = source.slot().await.ok_or("the prefill engine is gone")?;
        let (_slot, blocks) = self.prefill(slot, index, planned.kv_bytes).await?;

        let started = Instant::now();
        let workload = WorkloadName::new(planned.class.as_str()).map_err(|error| error.to_string())?;
        let route_request = RouteRequest {
            request_id: Some(request_id.clone()),
            model: self.model.clone(),
            ..RouteRequest::new(workload, planned.kv_bytes)
        };
        let record: DecisionRecord =
            client.post("/v1/route", &route_request).await.map_err(|error| error.to_string())?;
        if let Some(lease) = &record.lease {
            self.audit_log.granted(lease);
        }
        let routed = routed(&record, self.audit_log.now_ms());
        if let Some((path, _)) = &routed.chosen {
            *self.used.lock().unwrap_or_else(PoisonError::into_inner).entry(path.clone()).or_default() += 1;
        }
        seen.routed = Some(routed);
        let Some(lease) = record.lease else { return Ok(()) };

        let begun = Instant::now();
        let result = client.deliver(Some(&request_id), &lease.id, blocks).await;
        let elapsed_ms = started.elapsed().as_secs_f64() * 1_000.0;
        let last = result.as_ref().ok().and_then(|report| report.lease.as_ref());
        if last.is_none_or(|last| last.id != lease.id) {
            self.audit_log.ended_since(&lease.id, begun);
        }
        if let Some(last) = last {
            self.audit_log.granted(last);
        }
        let bytes = result.as_ref().map_or(0, |report| report.bytes);
        seen.moved = Some(TransferOutcome { delivered: result.is_ok(), verified: false, bytes, elapsed_ms });
        if result.is_ok() {
            self.counts.delivered.fetch_add(1, Ordering::Relaxed);
        }
        result.map(drop).map_err(|Undelivered { attempts, why }| match attempts.len() {
            0 => why,
            count => format!("{request_id}: the transfer failed after {count} attempts, the last on {why}"),
        })
    }

    /// Writes the request's bytes into `slot`, as a prefill engine would. The slot is returned to the caller, so that
    /// it stays in use.
    async fn prefill(&self, slot: Slot, index: usize, bytes: u64) -> Result<(Slot, Vec<Extent>), String> {
        let key = key(self.seed, index);
        let filled = tokio::task::spawn_blocking(move || (slot.fill(&key, bytes), slot)).await;
        let (filled, slot) = filled.map_err(|error| error.to_string())?;
        let (blocks, hash) = filled.map_err(|error| error.to_string())?;
        self.audit_log.wrote(index, hash);
        Ok((slot, blocks))
    }
}

/// Extracts the fields that the summary needs from a decision record.
fn routed(record: &DecisionRecord, at_ms: f64) -> Routed {
    let chosen = record.candidates.iter().find(|candidate| candidate.chosen);
    Routed {
        decision: record.id.to_string(),
        at_ms,
        outcome: record.outcome,
        chosen: chosen.and_then(|candidate| Some((candidate.target.path.clone()?, candidate.path_state))),
        degraded_candidate: record.candidates.iter().any(|candidate| is_degraded(candidate.path_state)),
        full_candidate: record.candidates.iter().any(|candidate| candidate.code == Reason::RejectedCapacity),
        source: record.id.node.to_string(),
        refusals: match record.outcome {
            Outcome::NoAdmissiblePool => record.candidates.iter().map(|candidate| candidate.code).collect(),
            _ => Vec::new(),
        },
    }
}
