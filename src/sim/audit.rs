//! The ground-truth log of a simulation: placements, transfers and invariant violations.

use std::collections::BTreeMap;
use std::sync::Arc;

use seam_cores::health::{Canary, Discard};
use seam_cores::ledger::Stage;
use seam_cores::mesh::Refusal;
use seam_cores::policy::record::DecisionRecord;
use seam_cores::policy::{RouteProblem, TransferProblem};
use seam_types::model::{
    LeaseCallReply, LeaseId, LeaseRefusal, LeaseReply, NodeName, Outcome, PathId, PathState, RequestId, WorkloadName,
};

use super::arrivals::Then;

/// The maximum number of entries kept of each kind.
const MAX_ENTRIES: usize = 1_000_000;

/// Everything recorded since the run began, oldest first. Times are in milliseconds.
#[derive(Debug, Default)]
pub struct Audit {
    /// Every decision record.
    pub decisions: Vec<Arc<DecisionRecord>>,
    /// Every decision that was given a lease.
    pub placed: Vec<Placed>,
    /// Every change of a path's state. An entry holds the time, the path, the old state, the new state, and whether
    /// there was a real fault between the path's ends at that time or in the ten seconds before.
    pub transitions: Vec<(u64, PathId, PathState, PathState, bool)>,
    /// Every ledger response to a lease request.
    pub asked: Vec<Asked>,
    /// Every change of a lease's stage. An entry holds the time, the lease, the old stage and the new stage.
    pub stages: Vec<(u64, LeaseId, Option<Stage>, Option<Stage>)>,
    /// Every transfer that was announced to a decode engine, and when.
    pub announced: Vec<(u64, LeaseId)>,
    /// Every transfer attempt.
    pub moved: Vec<Moved>,
    /// The progress and outcome of each request.
    pub requests: BTreeMap<RequestId, Fate>,
    /// Every canary, and when it was sent.
    pub canaries: Vec<(u64, Canary)>,
    /// Every time that a host froze (meaning that most of its timers were late) or recovered. An entry holds the time,
    /// the host, and whether the host is now frozen.
    pub frozen: Vec<(u64, usize, bool)>,
    /// The number of transfers whose sender learned that they were delivered.
    pub delivered: u64,
    /// Transfers that failed.
    pub failed: u64,
    /// Grants that took a decode host's sessions plus leases above its capacity.
    pub over_commits: u64,
    /// Grants of KV memory pages that still belonged to another lease.
    pub double_grants: u64,
    /// Grants of KV memory pages that an earlier transfer could still write to.
    pub late_writes: u64,
    /// Samples that the health core discarded, by reason.
    pub discarded: BTreeMap<Discard, u64>,
    /// Messages that the mesh cores refused, by reason.
    pub mesh_refusals: BTreeMap<Refusal, u64>,
    /// Health settings that were refused.
    pub settings_refused: u64,
    /// Leases whose release failed.
    pub not_handed_back: u64,
    /// Transfer attempts dropped because the simulator had too many writes in flight.
    pub writes_refused: u64,
    /// Entries dropped because a log or queue was full.
    pub left_out: u64,
    failures: BTreeMap<LeaseId, String>,
    by_lease: BTreeMap<LeaseId, RequestId>,
}

/// A decision that was given a lease.
#[derive(Clone, Debug, PartialEq)]
pub struct Placed {
    /// The time of the decision.
    pub at_ms: u64,
    /// The class.
    pub class: WorkloadName,
    /// The path.
    pub path: PathId,
    /// The path's state as the decision saw it.
    pub state: PathState,
    /// Whether the path really had a fault.
    pub faulty: bool,
    /// The attempt's number within its request, from 1.
    pub attempt: u32,
}

/// A ledger's response to a lease request.
#[derive(Clone, Debug, PartialEq)]
pub struct Asked {
    /// The time of the response.
    pub at_ms: u64,
    /// The host that requested the lease.
    pub asker: usize,
    /// The host that responded.
    pub host: usize,
    /// The reason, if the lease was refused.
    pub refusal: Option<LeaseRefusal>,
}

/// A transfer attempt.
#[derive(Clone, Debug, PartialEq)]
pub struct Moved {
    /// The start time.
    pub at_ms: u64,
    /// The transfer's id, which is the lease that it started with.
    pub transfer: LeaseId,
    /// The path.
    pub path: PathId,
    /// The transfer's size.
    pub bytes: u64,
}

/// The progress and outcome of a request.
#[derive(Clone, Debug, PartialEq)]
pub struct Fate {
    /// The arrival time.
    pub at_ms: u64,
    /// The prefill host.
    pub source: NodeName,
    /// The class.
    pub class: WorkloadName,
    /// The size of the request's KV.
    pub bytes: u64,
    /// The client's next step once it has a lease.
    pub then: Then,
    /// The time of the policy's response.
    pub answered_ms: Option<u64>,
    /// The decision's outcome, if there was a decision.
    pub outcome: Option<Outcome>,
    /// The request's first lease.
    pub lease: Option<LeaseId>,
    /// The time at which the prefill host learned that the request's KV cache was delivered.
    pub delivered_ms: Option<u64>,
    /// When its transfer failed for good.
    pub failed_ms: Option<u64>,
}

impl Audit {
    pub(super) fn record_decision(&mut self, now_ns: u64, record: Arc<DecisionRecord>, faulty: bool) {
        if record.lease.is_some()
            && let Some(candidate) = record.candidates.iter().find(|candidate| candidate.chosen)
            && let Some(path) = candidate.target.path.clone()
        {
            let placed = Placed {
                at_ms: now_ns / 1_000_000,
                class: record.workload.name.clone(),
                path,
                state: candidate.path_state,
                faulty,
                attempt: record.attempt,
            };
            push_bounded(&mut self.placed, placed, &mut self.left_out);
        }
        push_bounded(&mut self.decisions, record, &mut self.left_out);
    }

    pub(super) fn record_transition(
        &mut self,
        now_ns: u64,
        path: PathId,
        from: PathState,
        to: PathState,
        faulty: bool,
    ) {
        push_bounded(&mut self.transitions, (now_ns / 1_000_000, path, from, to, faulty), &mut self.left_out);
    }

    pub(super) fn record_discard(&mut self, reason: Discard) {
        *self.discarded.entry(reason).or_default() += 1;
    }

    pub(super) fn record_canary(&mut self, now_ns: u64, canary: Canary) {
        push_bounded(&mut self.canaries, (now_ns / 1_000_000, canary), &mut self.left_out);
    }

    pub(super) fn record_freeze(&mut self, now_ns: u64, node: usize, frozen: bool) {
        push_bounded(&mut self.frozen, (now_ns / 1_000_000, node, frozen), &mut self.left_out);
    }

    pub(super) fn record_mesh_refusal(&mut self, reason: Refusal) {
        *self.mesh_refusals.entry(reason).or_default() += 1;
    }

    pub(super) fn record_lease_response(&mut self, now_ns: u64, asker: usize, host: usize, reply: &LeaseCallReply) {
        let refusal = match reply {
            LeaseCallReply::Lease(LeaseReply::Refused { refusal, .. }) => Some(*refusal),
            LeaseCallReply::Lease(LeaseReply::Granted { .. }) | LeaseCallReply::Changed(_) => None,
        };
        push_bounded(&mut self.asked, Asked { at_ms: now_ns / 1_000_000, asker, host, refusal }, &mut self.left_out);
    }

    pub(super) fn record_stage(&mut self, now_ns: u64, lease: LeaseId, from: Option<Stage>, to: Option<Stage>) {
        push_bounded(&mut self.stages, (now_ns / 1_000_000, lease, from, to), &mut self.left_out);
    }

    pub(super) fn record_announcement(&mut self, now_ns: u64, lease: &LeaseId) {
        push_bounded(&mut self.announced, (now_ns / 1_000_000, lease.clone()), &mut self.left_out);
    }

    pub(super) fn record_attempt(&mut self, now_ns: u64, transfer: &LeaseId, path: &PathId, bytes: u64) {
        let moved = Moved { at_ms: now_ns / 1_000_000, transfer: transfer.clone(), path: path.clone(), bytes };
        push_bounded(&mut self.moved, moved, &mut self.left_out);
    }

    pub(super) fn record_request(
        &mut self,
        now_ns: u64,
        request: RequestId,
        source: NodeName,
        class: WorkloadName,
        bytes: u64,
        then: Then,
    ) {
        if self.requests.len() >= MAX_ENTRIES {
            self.left_out += 1;
            return;
        }
        let fate = Fate {
            at_ms: now_ns / 1_000_000,
            source,
            class,
            bytes,
            then,
            answered_ms: None,
            outcome: None,
            lease: None,
            delivered_ms: None,
            failed_ms: None,
        };
        self.requests.insert(request, fate);
    }

    /// Records the policy's response, and returns the client's next step.
    pub(super) fn record_route(
        &mut self,
        now_ns: u64,
        request: &RequestId,
        result: &Result<Arc<DecisionRecord>, RouteProblem>,
    ) -> Option<Then> {
        let fate = self.requests.get_mut(request)?;
        fate.answered_ms = Some(now_ns / 1_000_000);
        if let Ok(record) = result {
            fate.outcome = Some(record.outcome);
            fate.lease = record.lease.as_ref().map(|lease| lease.id.clone());
            if let Some(lease) = &fate.lease {
                self.by_lease.insert(lease.clone(), request.clone());
            }
        }
        Some(fate.then)
    }

    pub(super) fn transfer_ended(&mut self, now_ns: u64, transfer: &LeaseId, delivered: bool) {
        if delivered {
            self.delivered += 1;
        } else {
            self.failed += 1;
        }
        if let Some(fate) = self.by_lease.get(transfer).and_then(|request| self.requests.get_mut(request)) {
            let at = if delivered { &mut fate.delivered_ms } else { &mut fate.failed_ms };
            *at = Some(now_ns / 1_000_000);
        }
    }

    pub(super) fn transfer_failed(&mut self, now_ns: u64, transfer: &LeaseId, problem: &TransferProblem) {
        self.transfer_ended(now_ns, transfer, false);
        if self.failures.len() < MAX_ENTRIES {
            self.failures.insert(transfer.clone(), problem.to_string());
        }
    }

    pub(super) fn request_of(&self, transfer: &LeaseId) -> Option<RequestId> {
        self.by_lease.get(transfer).cloned()
    }

    /// The error message of a failed transfer.
    #[must_use]
    pub fn failure(&self, transfer: &LeaseId) -> Option<&str> {
        self.failures.get(transfer).map(String::as_str)
    }

    /// The number of times that a path left HEALTHY without a real fault between its ends.
    #[must_use]
    pub fn false_exclusions(&self) -> usize {
        self.transitions.iter().filter(|(_, _, from, _, faulty)| *from == PathState::Healthy && !faulty).count()
    }
}

fn push_bounded<T>(log: &mut Vec<T>, entry: T, left_out: &mut u64) {
    if log.len() < MAX_ENTRIES {
        log.push(entry);
    } else {
        *left_out += 1;
    }
}
