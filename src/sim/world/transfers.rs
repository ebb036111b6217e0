//! Simulated transfers: the attempts at the source, and each attempt's write at the destination.

use rand::RngExt;
use seam_cores::health;
use seam_cores::host::transfers::{Ended, Measured, Next, Tried};
use seam_cores::host::{self, Told};
use seam_cores::ledger::{self, Arrived, OpenRefusal};
use seam_cores::policy::{self, Plan, TransferProblem};
use seam_types::core::Mono;
use seam_types::model::{Extent, LeaseId};

use super::World;
use crate::driver::Notice;
use crate::event::{LocalEvent, Message};
use crate::fault::Drawn;
use crate::network::nanos;
use crate::node::{LedgerRequest, PolicyRequest, Transfer};
use crate::rails::Write;

/// A receiver's timeout for a write is this much longer than the sender's, in milliseconds.
const GRACE_MS: u64 = 500;
/// The maximum number of writes in flight, over all hosts.
const MAX_WRITES: usize = 65_536;

impl World {
    /// Starts the transfer for a lease.
    pub(super) fn start_transfer(&mut self, node: usize, lease: LeaseId, bytes: u64) {
        let key = self.next_id();
        let Some(cores) = self.cores_mut(node) else { return };
        cores.transfers.insert(lease.clone(), Transfer { bytes, write: None });
        cores.pending_policy.insert(key, PolicyRequest::Plan(lease.clone()));
        self.post(node, Told::Policy(policy::Input::TransferStart { key, lease, bytes }));
    }

    /// Handles the policy's plan for the next attempt, or the transfer's failure.
    pub(super) fn handle_plan(&mut self, node: usize, transfer: LeaseId, result: Result<Plan, TransferProblem>) {
        match result {
            Ok(plan) => self.attempt(node, transfer, plan),
            Err(problem) => {
                if let Some(cores) = self.cores_mut(node) {
                    cores.transfers.remove(&transfer);
                }
                self.audit.transfer_failed(self.now_ns, &transfer, &problem);
                self.notice(|audit| audit.request_of(&transfer).map(Notice::Failed));
            }
        }
    }

    fn attempt(&mut self, node: usize, transfer: LeaseId, plan: Plan) {
        let path = plan.path.id.clone();
        let bytes = self.cores_mut(node).and_then(|cores| cores.transfers.get(&transfer)).map_or(0, |t| t.bytes);
        if bytes == 0 {
            return;
        }
        let Some(to) = self.index_of(&path.destination) else { return };
        if self.rails.writes.len() >= MAX_WRITES {
            self.audit.writes_refused += 1;
            return;
        }
        let lease = plan.lease.id;
        let shared_before = self.rails.in_flight(&path);
        let mut write =
            Write::new(node, to, plan.path, transfer.clone(), lease.clone(), bytes, plan.deadline_ms, self.now_ns);
        write.shared_before = shared_before;
        let drawn = self.rails.draw(&path, bytes);
        if let Drawn::Delay { ms } | Drawn::Lost { ms } = drawn {
            write.extra_ns = nanos(ms);
        }
        let id = self.next_id();
        self.rails.writes.insert(id, write);
        if let Some(transfer) = self.cores_mut(node).and_then(|cores| cores.transfers.get_mut(&transfer)) {
            transfer.write = Some(id);
        }
        self.audit.record_attempt(self.now_ns, &transfer, &path, bytes);
        self.path_used(node, &path);
        match drawn {
            Drawn::Refuse => self.send_write_response(node, id, false),
            // A lost write looks like a broken connection.
            Drawn::Lost { ms } => self.set_timer_ns(node, nanos(ms), LocalEvent::WriteDeadline { write: id }),
            // A stalled write still asks the receiver to admit it, like any other write. The difference is that its
            // bytes never arrive.
            Drawn::Delay { .. } | Drawn::Stall => self.send(node, to, Message::WriteRequest { write: id }),
        }
        self.set_timer(node, plan.deadline_ms, LocalEvent::WriteDeadline { write: id });
    }

    /// Asks the destination's ledger to admit a write.
    pub(super) fn handle_write_request(&mut self, node: usize, id: u64) {
        let Some(write) = self.rails.writes.get(&id) else { return };
        let lease = write.lease.clone();
        let bytes = write.bytes;
        let Some(sender) = self.nodes.get(write.source).map(|source| source.name.clone()) else { return };
        let pending = LedgerRequest::Open { write: id };
        self.call_ledger(node, pending, |key| ledger::Input::Open { key, lease, sender, bytes });
    }

    /// Handles the ledger's decision on admitting a write.
    pub(super) fn handle_admission(
        &mut self,
        node: usize,
        id: u64,
        lease: LeaseId,
        result: Result<Vec<Extent>, OpenRefusal>,
    ) {
        let Some(write) = self.rails.writes.get(&id) else {
            // The write ended while the ledger was deciding.
            if result.is_ok() {
                self.post(node, Told::Ledger(ledger::Input::Quiet { lease }));
            }
            return;
        };
        let received = self.rails.received(write.destination, &write.path.id.rail, self.now_ns);
        let Some(write) = self.rails.writes.get_mut(&id) else { return };
        match result {
            Ok(extents) => {
                write.receiving = true;
                write.extents = extents;
                write.received_before = received;
                // The sender does not wait to hear that the write was admitted, so the bytes start to arrive at once.
                write.flows = write.sending;
                let wait_ms = write.deadline_ms + GRACE_MS;
                self.set_timer(node, wait_ms, LocalEvent::ReceiverTimeout { write: id });
                self.share_rails();
            }
            Err(_) => self.send_write_response(node, id, false),
        }
    }

    /// Reports a complete, verified write to the ledger.
    pub(super) fn write_landed(&mut self, node: usize, id: u64) {
        let Some(write) = self.rails.writes.get(&id).filter(|write| write.receiving) else { return };
        let lease = write.lease.clone();
        let bytes = write.bytes;
        let pending = LedgerRequest::Delivered { write: id };
        self.call_ledger(node, pending, |key| ledger::Input::Delivered { key, lease, bytes, hash: None });
    }

    /// Handles the ledger's decision on a delivered write.
    pub(super) fn handle_delivery(&mut self, node: usize, id: u64, result: Result<Arrived, OpenRefusal>) {
        let landed = result.is_ok();
        let Some(write) = self.rails.writes.get(&id) else { return };
        if landed {
            let transfer = write.transfer.clone();
            let lease = write.lease.clone();
            self.notice(|audit| Some(Notice::Landed(audit.request_of(&transfer)?, lease.clone())));
            self.audit.record_announcement(self.now_ns, &lease);
            self.begin_session(node, lease);
        }
        self.send_write_response(node, id, landed);
        self.write_quiet(node, id);
    }

    /// Aborts the writes in flight under a lease that has ended. Each can still touch memory for a short, random time.
    pub(super) fn void_write(&mut self, node: usize, lease: &LeaseId) {
        let into = |write: &&mut Write| write.destination == node && write.receiving && write.lease == *lease;
        let mut ended = Vec::new();
        for (id, write) in &mut self.rails.writes {
            if into(&write) {
                write.flows = false;
                ended.push(*id);
            }
        }
        for id in ended {
            let moment_ns = self.rails.rng.random_range(50_000..1_000_000);
            self.set_timer_ns(node, moment_ns, LocalEvent::WriteQuiet { write: id });
            self.send_write_response(node, id, false);
            self.share_rails();
        }
    }

    /// Handles the sender closing a write.
    pub(super) fn write_closed(&mut self, node: usize, id: u64) {
        if self.rails.writes.get(&id).is_some_and(|write| write.receiving) {
            self.write_quiet(node, id);
        }
    }

    /// Tells the ledger that no further byte of a write can arrive.
    pub(super) fn write_quiet(&mut self, node: usize, id: u64) {
        let Some(write) = self.rails.writes.get_mut(&id).filter(|write| write.receiving) else { return };
        write.receiving = false;
        write.flows = false;
        let lease = write.lease.clone();
        self.post(node, Told::Ledger(ledger::Input::Quiet { lease }));
        self.forget_write(id);
        self.share_rails();
    }

    fn send_write_response(&mut self, node: usize, id: u64, landed: bool) {
        if let Some(source) = self.rails.writes.get(&id).map(|write| write.source) {
            self.send(node, source, Message::WriteResponse { write: id, landed });
        }
    }

    /// Handles the destination's final response at the sender.
    pub(super) fn handle_write_response(&mut self, node: usize, id: u64, landed: bool) {
        self.end_write(node, id, if landed { Ended::Landed } else { Ended::Refused });
    }

    /// Ends a write whose deadline passed or whose connection broke.
    pub(super) fn write_timed_out(&mut self, node: usize, id: u64) {
        let Some(write) = self.rails.writes.get(&id) else { return };
        let due_ns = write.started_ns + write.deadline_ms * 1_000_000;
        let ended = if self.now_ns >= due_ns { Ended::TimedOut } else { Ended::PeerGone };
        self.end_write(node, id, ended);
    }

    /// Stops a transfer's current attempt, at the policy's request.
    pub(super) fn stop_write(&mut self, node: usize, transfer: &LeaseId, lease: &LeaseId, cancelled: bool) {
        let write = self.cores_mut(node).and_then(|cores| cores.transfers.get(transfer)).and_then(|t| t.write);
        if let Some(id) = write
            && self.rails.writes.get(&id).is_some_and(|write| write.lease == *lease)
        {
            self.end_write(node, id, if cancelled { Ended::Cancelled } else { Ended::PeerGone });
        }
    }

    fn end_write(&mut self, node: usize, id: u64, ended: Ended) {
        let now_ns = self.now_ns;
        let Some(write) = self.rails.writes.get_mut(&id).filter(|write| write.sending) else { return };
        write.sending = false;
        write.flows = false;
        let transfer = write.transfer.clone();
        let to = write.destination;
        let Some(attempt) = self.attempt_result(id, ended) else { return };
        if ended == Ended::Landed {
            let beside = self
                .rails
                .writes
                .values_mut()
                .filter(|other| other.source == node && other.path.id.rail == attempt.path.id.rail);
            beside.for_each(|other| other.landed_beside += attempt.measured.bytes);
        } else {
            self.notice(|_| Some(Notice::Broke(attempt.path.id.clone())));
            self.send(node, to, Message::WriteClosed { write: id });
        }
        self.forget_write(id);
        self.share_rails();
        if let Some(sample) = attempt.sample() {
            self.post(node, Told::Health(health::Input::Sample(sample)));
        }
        self.record_event(node, host::Heard::Tried(attempt.clone()));
        let key = self.next_id();
        let Some(cores) = self.cores_mut(node) else { return };
        if let Some(transfer) = cores.transfers.get_mut(&transfer) {
            transfer.write = None;
        }
        let input = match attempt.next() {
            Next::Over(input) => {
                cores.transfers.remove(&transfer);
                self.audit.transfer_ended(now_ns, &transfer, ended == Ended::Landed);
                input
            }
            Next::Again { lease, detail } => {
                cores.pending_policy.insert(key, PolicyRequest::Plan(transfer));
                policy::Input::TransferFailed { key, lease, detail }
            }
        };
        self.post(node, Told::Policy(input));
    }

    /// Builds the result of an attempt that has ended at its sender.
    fn attempt_result(&self, id: u64, ended: Ended) -> Option<Tried> {
        let write = self.rails.writes.get(&id)?;
        let others = self.rails.in_flight(&write.path.id);
        // Compute what a real receiver would report: how many bytes of other writes it received while this write was in
        // progress.
        let received = self.rails.received(write.destination, &write.path.id.rail, self.now_ns) - write.received_before;
        let measured = Measured {
            ended,
            elapsed_ms: self.now_ns.saturating_sub(write.started_ns) as f64 / 1e6,
            bytes: write.bytes,
            shared_here: write.shared_before.max(others).max(if ended == Ended::Landed {
                write.landed_beside
            } else {
                0
            }),
            shared_there: if ended == Ended::Landed { (received - write.bytes as f64).max(0.0) as u64 } else { 0 },
            late_ms: self.nodes.get(write.source)?.late_ms(write.started_ns, self.now_ns),
            at: Mono(self.now_ns),
        };
        Some(Tried {
            lease: write.lease.clone(),
            path: write.path.clone(),
            deadline_ms: write.deadline_ms,
            measured,
            detail: describe(ended).into(),
        })
    }

    fn forget_write(&mut self, id: u64) {
        if self.rails.writes.get(&id).is_some_and(|write| !write.sending && !write.receiving) {
            self.rails.update_progress(id, self.now_ns);
            self.rails.writes.remove(&id);
        }
    }

    /// Handles a process's death: its outgoing writes time out at their receivers, and its incoming writes are dropped.
    pub(super) fn writes_died(&mut self, node: usize) {
        let idle_ms = self.settings.idle_ms;
        let mut orphans = Vec::new();
        for (id, write) in &mut self.rails.writes {
            if write.source == node {
                write.sending = false;
                write.flows = false;
                orphans.push((*id, write.destination, write.receiving));
            }
            if write.destination == node {
                write.receiving = false;
                write.flows = false;
            }
        }
        for (id, to, receiving) in orphans {
            if receiving {
                self.set_timer(to, idle_ms, LocalEvent::ReceiverTimeout { write: id });
            }
        }
        self.rails.writes.retain(|_, write| write.sending || write.receiving);
        self.share_rails();
    }
}

fn describe(ended: Ended) -> &'static str {
    match ended {
        Ended::TimedOut => "timed out",
        Ended::Refused => "refused",
        _ => "the peer is gone",
    }
}
