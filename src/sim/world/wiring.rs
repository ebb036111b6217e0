//! Drives a simulated node's cores, as an agent's actors do. [`host`] defines the effect of each output.

use std::collections::VecDeque;

use seam_cores::host::policy_steps::policy_said;
use seam_cores::host::{self, Step, Told};
use seam_cores::ledger::{self, Stage};
use seam_cores::{health, mesh, policy};
use seam_types::core::{Core, Mono};
use seam_types::model::{LeaseId, PathId};

use super::World;
use crate::driver::Notice;
use crate::event::{CoreName, Event, Message};
use crate::node::{LedgerRequest, PolicyRequest};

impl World {
    /// Steps a core with one input.
    pub(super) fn step(&mut self, node: usize, input: Told) {
        let core = CoreName::of(&input);
        match input {
            Told::Health(input) => self.step_health(node, input),
            Told::Policy(input) => self.step_policy(node, input),
            Told::Ledger(input) => self.step_ledger(node, input),
            Told::Mesh(input) => self.step_mesh(node, input),
        }
        self.set_tick(node, core);
    }

    /// Handles a scheduled tick.
    pub(super) fn tick(&mut self, node: usize, core: CoreName) {
        let now = self.now_of(node);
        let Some(cores) = self.cores_mut(node) else { return };
        if cores.ticks.get_mut(core as usize).and_then(|tick| tick.take_if(|at_ns| *at_ns <= now.mono.0)).is_none() {
            // Ignore this tick, because a tick with an earlier deadline has replaced it. Each handled tick schedules
            // the next, so handling both would make the ticks multiply.
            return;
        }
        match cores.deadline(core as usize) {
            Some(deadline) if deadline <= now.mono => self.step(node, core.tick()),
            // The deadline has moved since this tick was scheduled.
            _ => self.set_tick(node, core),
        }
    }

    fn set_tick(&mut self, node: usize, core: CoreName) {
        let now_ns = self.now_ns;
        let Some((incarnation, cores)) =
            self.nodes.get_mut(node).and_then(|n| Some((n.incarnation, n.cores.as_mut()?)))
        else {
            return;
        };
        let Some(deadline) = cores.deadline(core as usize) else { return };
        let at_ns = deadline.0.max(now_ns);
        let Some(tick) = cores.ticks.get_mut(core as usize) else { return };
        if tick.is_none_or(|tick| tick > at_ns) {
            *tick = Some(at_ns);
            self.queue.push(at_ns, Event::Deliver { node, incarnation, message: Message::Tick(core) });
        }
    }

    fn step_health(&mut self, node: usize, input: health::Input) {
        let now = self.now_of(node);
        let mut out = Vec::new();
        let kept = self.tapes_of(node).is_some_and(|tapes| tapes.health.record_input(now, &input));
        let Some(cores) = self.cores_mut(node) else { return };
        cores.health.step(now, input, &mut out);
        if kept && let Some(tapes) = self.tapes_of(node) {
            tapes.health.outputs.extend(out.iter().cloned());
        }
        let mut steps = Vec::new();
        for output in out {
            match &output {
                health::Output::Transition { path, from, to } => {
                    let fault = self.is_faulty(path);
                    self.audit.record_transition(self.now_ns, path.clone(), *from, *to, fault);
                }
                health::Output::Discarded { reason, .. } => self.audit.record_discard(*reason),
                health::Output::Refused(_) => self.audit.settings_refused += 1,
                health::Output::Frozen(frozen) => self.audit.record_freeze(self.now_ns, node, *frozen),
                health::Output::Report(_) | health::Output::Gone(_) | health::Output::Canary(_) => {}
            }
            if let Some(cores) = self.cores_mut(node) {
                cores.reports.health_said(&cores.health, now, output, &mut steps);
            }
        }
        self.perform(node, steps);
    }

    /// Logs an external event, if this node is being recorded.
    pub(super) fn record_event(&mut self, node: usize, event: host::Heard) {
        let now = self.now_of(node);
        if let Some(tapes) = self.tapes_of(node) {
            tapes.record_event(now, event);
        }
    }

    /// Performs a node's steps in order.
    fn perform(&mut self, node: usize, steps: Vec<Step>) {
        for step in steps {
            match step {
                Step::Tell(input) => self.post(node, input),
                Step::Offer(input) => self.post(node, Told::Policy(input)),
                Step::Call(call) => self.call(node, call),
                Step::Stop { transfer, lease, cancelled } => self.stop_write(node, &transfer, &lease, cancelled),
                Step::Void(lease) => self.void_write(node, &lease),
                Step::Canary(canary) => self.canary(node, canary),
                Step::Used(path) => self.path_used(node, &path),
                // Connections are not simulated.
                Step::Member { .. } => {}
            }
        }
    }

    /// Tells the prober that a path was chosen or is carrying a transfer.
    pub(super) fn path_used(&mut self, node: usize, path: &PathId) {
        let now = Mono(self.now_ns);
        let is_recorded = self.cores_mut(node).is_none_or(|cores| cores.hints.used(path, now));
        self.audit.left_out += u64::from(!is_recorded);
    }

    fn step_policy(&mut self, node: usize, input: policy::Input) {
        let now = self.now_of(node);
        let mut out = Vec::new();
        let kept = self.tapes_of(node).is_some_and(|tapes| tapes.policy.record_input(now, &input));
        let Some(cores) = self.cores_mut(node) else { return };
        cores.policy.step(now, input, &mut out);
        if kept && let Some(tapes) = self.tapes_of(node) {
            tapes.policy.outputs.extend(out.iter().cloned());
        }
        for output in out {
            match output {
                policy::Output::Decided(record) if self.outside.is_some() => {
                    self.notice(|_| Some(Notice::Decided(record)))
                }
                policy::Output::Decided(record) => {
                    let chosen = record.chosen.as_ref().and_then(|chosen| chosen.path.as_ref());
                    let fault = chosen.is_some_and(|path| self.is_faulty(path));
                    self.audit.record_decision(self.now_ns, record, fault);
                }
                policy::Output::Answer { key, result } => {
                    let pending = self.cores_mut(node).and_then(|cores| cores.pending_policy.remove(&key));
                    if let Some(PolicyRequest::Route(request)) = pending {
                        self.handle_route_result(node, request, result);
                    }
                }
                policy::Output::Plan { key, result } => {
                    let pending = self.cores_mut(node).and_then(|cores| cores.pending_policy.remove(&key));
                    if let Some(PolicyRequest::Plan(transfer)) = pending {
                        self.handle_plan(node, transfer, result);
                    }
                }
                other => {
                    let mut steps = Vec::new();
                    policy_said(other, &mut steps);
                    self.perform(node, steps);
                }
            }
        }
    }

    fn step_ledger(&mut self, node: usize, input: ledger::Input) {
        let now = self.now_of(node);
        let mut out = Vec::new();
        let kept = self.tapes_of(node).is_some_and(|tapes| tapes.ledger.record_input(now, &input));
        let Some(ledger) = self.cores_mut(node).and_then(|cores| cores.ledger.as_mut()) else { return };
        ledger.step(now, input, &mut out);
        if kept && let Some(tapes) = self.tapes_of(node) {
            tapes.ledger.outputs.extend(out.iter().cloned());
        }
        for output in out {
            match output {
                ledger::Output::Reply { key, reply } => {
                    if let Some(LedgerRequest::Call { ticket }) = self.take_ledger_request(node, key) {
                        self.reply_lease(node, ticket, reply);
                    }
                }
                ledger::Output::Opened { key, lease, result } => {
                    if let Some(LedgerRequest::Open { write }) = self.take_ledger_request(node, key) {
                        self.handle_admission(node, write, lease, result);
                    }
                }
                ledger::Output::Accepted { key, result } => {
                    if let Some(LedgerRequest::Delivered { write }) = self.take_ledger_request(node, key) {
                        self.handle_delivery(node, write, result);
                    }
                }
                ledger::Output::Longest(longest) => {
                    if let Some(host) = self.nodes.get_mut(node) {
                        host.longest_lease = Some(longest);
                    }
                }
                other => {
                    if let ledger::Output::Staged { lease, from, to } = &other {
                        self.handle_stage_change(node, lease, *from, *to);
                    }
                    let mut steps = Vec::new();
                    if let Some(cores) = self.cores_mut(node)
                        && let Some(ledger) = &cores.ledger
                    {
                        cores.headroom.ledger_said(ledger, other, &mut steps);
                    }
                    self.perform(node, steps);
                }
            }
        }
    }

    fn take_ledger_request(&mut self, node: usize, key: u64) -> Option<LedgerRequest> {
        self.cores_mut(node)?.pending_ledger.remove(&key)
    }

    /// Sends a request to a node's ledger. `pending` identifies who gets the response.
    pub(super) fn call_ledger(
        &mut self,
        node: usize,
        pending: LedgerRequest,
        input: impl FnOnce(u64) -> ledger::Input,
    ) {
        let key = self.next_id();
        if let Some(cores) = self.cores_mut(node) {
            cores.pending_ledger.insert(key, pending);
            self.post(node, Told::Ledger(input(key)));
        }
    }

    fn handle_stage_change(&mut self, node: usize, lease: &LeaseId, from: Option<Stage>, to: Option<Stage>) {
        if from.is_none() && to == Some(Stage::Granted) {
            self.audit_sessions(node);
            self.audit_pages(node, lease);
        }
        if to.is_none()
            && let Some(host) = self.nodes.get_mut(node)
        {
            host.engine.end_session(lease);
        }
        self.audit.record_stage(self.now_ns, lease.clone(), from, to);
    }

    /// Steps the mesh core. A signature that it requests is fed back before any other input.
    fn step_mesh(&mut self, node: usize, input: mesh::Input) {
        let now = self.now_of(node);
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            let mut out = Vec::new();
            let kept = self.tapes_of(node).is_some_and(|tapes| tapes.mesh.record_input(now, &input));
            let Some(mesh) = self.cores_mut(node).and_then(|cores| cores.mesh.as_mut()) else { return };
            mesh.step(now, input, &mut out);
            if kept && let Some(tapes) = self.tapes_of(node) {
                tapes.mesh.outputs.extend(out.iter().cloned());
            }
            for output in out {
                self.notify_mesh_watch(node, &output);
                inputs.extend(self.handle_mesh_output(node, output));
            }
        }
    }

    /// Applies a mesh event: another node joined, published a record or left.
    pub(super) fn apply_mesh_event(&mut self, node: usize, event: mesh::MeshEvent) {
        let mut steps = Vec::new();
        if let Some(cores) = self.cores_mut(node) {
            cores.directory.mesh_said(event, &mut steps);
        }
        self.perform(node, steps);
    }
}
