//! Dispatches each event to its handler, and schedules messages and timers.

use seam_cores::host::Told;
use seam_cores::host::transfers::Ended;

use super::World;
use crate::arrivals::Then;
use crate::event::{Event, LocalEvent, Message};
use crate::node::Process;

/// The retry interval for a message on a cut edge.
const RESEND_NS: u64 = 200_000_000;
/// The maximum number of retries of one message.
const RESENDS: u32 = 25;
/// The time that a resumed process takes for each message in its backlog.
const BACKLOG_STEP_NS: u64 = 100_000;

impl World {
    /// Processes the next event if it is due by `end_ns`, and returns whether there was one.
    pub(super) fn process_next(&mut self, end_ns: u64) -> bool {
        let Some((at_ns, event)) = self.queue.pop(end_ns) else { return false };
        self.now_ns = self.now_ns.max(at_ns);
        self.dispatch(event);
        true
    }

    pub(super) fn dispatch(&mut self, event: Event) {
        match event {
            Event::Deliver { node, incarnation, message } => {
                let Some(host) = self.nodes.get_mut(node).filter(|host| host.incarnation == incarnation) else {
                    return;
                };
                match host.process {
                    Process::Running if !host.has_backlog() => self.deliver(node, message),
                    Process::Running | Process::Stopped => host.push_backlog(message),
                    Process::Dead => {}
                }
            }
            Event::Resend { from, to, message, retries_left } => self.resend(from, to, message, retries_left),
            Event::Act(action) => self.act(action),
            Event::WriteFinished { write, version } => self.finish_write(write, version),
            Event::SessionEnds { node, lease } => self.session_ends(node, lease),
            Event::DrainBacklog { node, incarnation } => self.drain_backlog(node, incarnation),
            Event::Arrive { node, incarnation } => self.handle_arrival(node, incarnation),
            Event::CheckReachability => self.check_reachability(),
        }
    }

    /// Processes the next message in a resumed process's backlog. New messages queue behind the backlog.
    pub(super) fn drain_backlog(&mut self, node: usize, incarnation: u32) {
        let Some(host) = self.nodes.get_mut(node).filter(|host| host.incarnation == incarnation) else { return };
        if let Some(message) = host.pop_backlog() {
            self.deliver(node, message);
            self.queue.push(self.now_ns + BACKLOG_STEP_NS, Event::DrainBacklog { node, incarnation });
        }
    }

    /// Delivers a message to a running process.
    pub(super) fn deliver(&mut self, node: usize, message: Message) {
        match message {
            Message::Tick(core) => self.tick(node, core),
            Message::Core(input) => self.step(node, input),
            Message::Local(local) => self.handle_local(node, local),
            Message::Rumour { from, generation, seq, record } => {
                self.receive_rumour(node, from, generation, seq, record)
            }
            Message::LeaseCall { ticket } => self.lease_called(node, ticket),
            Message::LeaseReply { ticket, reply } => self.lease_replied(ticket, reply),
            Message::ProbeArrived { probe } => self.probe_arrived(node, probe),
            Message::ProbeEcho { probe } => self.probe_ended(node, probe, Ended::Landed),
            Message::WriteRequest { write } => self.handle_write_request(node, write),
            Message::WriteLanded { write } if !self.has_agents() => self.written(write, true),
            Message::WriteLanded { write } => self.write_landed(node, write),
            Message::WriteClosed { write } => self.write_closed(node, write),
            Message::WriteResponse { write, landed } => self.handle_write_response(node, write, landed),
            Message::SyncRequest { from, remote_exchange, bytes } => {
                self.handle_sync_request(node, from, remote_exchange, bytes)
            }
        }
    }

    fn handle_local(&mut self, node: usize, local: LocalEvent) {
        match local {
            LocalEvent::ProbeRound => self.probe_round(node),
            LocalEvent::ProbeRepeat(probe) => self.probe(node, *probe),
            LocalEvent::ProbeDeadline { probe } => self.probe_ended(node, probe, Ended::TimedOut),
            LocalEvent::LeaseTimeout { ticket } => self.lease_timed_out(ticket),
            LocalEvent::LeaseCallRetry { ticket } => self.retry_lease_call(ticket),
            LocalEvent::WriteDeadline { write } if !self.has_agents() => self.written(write, false),
            LocalEvent::WriteDeadline { write } => self.write_timed_out(node, write),
            LocalEvent::ReceiverTimeout { write } | LocalEvent::WriteQuiet { write } => self.write_quiet(node, write),
            LocalEvent::ClientRequest { class, bytes } => {
                _ = self.route(node, &class, bytes, None, Then::Transfer { after_ms: 1 })
            }
            LocalEvent::Start { lease, bytes } => self.start_transfer(node, lease, bytes),
            LocalEvent::SessionEnded { lease } => self.session_ended(node, lease),
            LocalEvent::EngineReport => self.send_engine_report(node),
            LocalEvent::ContactSeeds { backoff_ms } => self.contact_seeds(node, backoff_ms),
            LocalEvent::SyncFailure(input) => self.post(node, Told::Mesh(input)),
        }
    }

    /// Sends a message on a stream to the current incarnation of `to`, retrying while the edge is cut.
    pub(super) fn send(&mut self, from: usize, to: usize, message: Message) {
        if let Some(incarnation) = self.nodes.get(to).map(|node| node.incarnation) {
            self.send_to_incarnation(from, to, incarnation, message);
        }
    }

    pub(super) fn send_to_incarnation(&mut self, from: usize, to: usize, incarnation: u32, message: Message) {
        if let Some(sender) = self.nodes.get(from).map(|node| node.incarnation) {
            self.resend((from, sender), (to, incarnation), message, RESENDS);
        }
    }

    fn resend(&mut self, from: (usize, u32), to: (usize, u32), message: Message, retries_left: u32) {
        if self.nodes.get(from.0).is_none_or(|node| node.incarnation != from.1 || node.process == Process::Dead) {
            return;
        }
        if let Some(delay_ns) = self.network.message(from.0, to.0) {
            self.queue.push(self.now_ns + delay_ns, Event::Deliver { node: to.0, incarnation: to.1, message });
        } else if retries_left > 0 {
            self.queue
                .push(self.now_ns + RESEND_NS, Event::Resend { from, to, message, retries_left: retries_left - 1 });
        }
    }

    /// Schedules a message for the current incarnation of `to`.
    pub(super) fn schedule_message(&mut self, to: usize, delay_ns: u64, message: Message) {
        if let Some(incarnation) = self.nodes.get(to).map(|node| node.incarnation) {
            self.queue.push(self.now_ns + delay_ns, Event::Deliver { node: to, incarnation, message });
        }
    }

    /// Sets a timer for a process.
    pub(super) fn set_timer(&mut self, node: usize, ms: u64, local: LocalEvent) {
        self.set_timer_ns(node, ms.saturating_mul(1_000_000), local);
    }

    pub(super) fn set_timer_ns(&mut self, node: usize, ns: u64, local: LocalEvent) {
        self.schedule_message(node, ns, Message::Local(local));
    }
}
