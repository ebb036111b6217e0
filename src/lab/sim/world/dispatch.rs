//! Dispatches each event to its handler, and schedules messages and timers.

use super::World;
use crate::cores::host::transfers::Ended;
use crate::lab::sim::arrivals::Then;
use crate::lab::sim::event::{Event, Heard, Own};
use crate::lab::sim::node::Process;

/// The retry interval for a message on a cut edge.
const RESEND_NS: u64 = 200_000_000;
/// The most retries of one message.
const RESENDS: u32 = 25;
/// The time that a resumed process takes for each message in its backlog.
const MISSED_NS: u64 = 100_000;

impl World {
    /// Processes the next event if it is due by `end_ns`, and returns whether there was one.
    pub(super) fn next_by(&mut self, end_ns: u64) -> bool {
        let Some((at_ns, event)) = self.queue.pop(end_ns) else { return false };
        self.now_ns = self.now_ns.max(at_ns);
        self.happens(event);
        true
    }

    pub(super) fn happens(&mut self, event: Event) {
        match event {
            Event::At { node, life, heard } => {
                let Some(host) = self.nodes.get_mut(node).filter(|host| host.life == life) else { return };
                match host.process {
                    Process::Running if !host.is_behind() => self.hear(node, heard),
                    Process::Running | Process::Stopped => host.keep(heard),
                    Process::Dead => {}
                }
            }
            Event::Resend { from, to, heard, tries } => self.resend(from, to, heard, tries),
            Event::Act(action) => self.act(action),
            Event::Moved { write, version } => self.moved(write, version),
            Event::SessionEnds { node, lease } => self.session_ends(node, lease),
            Event::WorksOff { node, life } => self.works_off(node, life),
            Event::Arrive { node, life } => self.arrives(node, life),
            Event::Beat => self.beat(),
        }
    }

    /// Processes the next message in a resumed process's backlog. New messages queue behind the backlog.
    pub(super) fn works_off(&mut self, node: usize, life: u32) {
        let Some(host) = self.nodes.get_mut(node).filter(|host| host.life == life) else { return };
        if let Some(heard) = host.next_missed() {
            self.hear(node, heard);
            self.queue.push(self.now_ns + MISSED_NS, Event::WorksOff { node, life });
        }
    }

    /// Delivers a message to a running process.
    pub(super) fn hear(&mut self, node: usize, heard: Heard) {
        match heard {
            Heard::Tick(core) => self.tick(node, core),
            Heard::Core(told) => self.step(node, told),
            Heard::Own(own) => self.own(node, own),
            Heard::Rumour { from, generation, seq, record } => self.rumour(node, from, generation, seq, record),
            Heard::LeaseCall { ticket } => self.lease_called(node, ticket),
            Heard::LeaseReply { ticket, reply } => self.lease_replied(ticket, reply),
            Heard::ProbeArrived { probe } => self.probe_arrived(node, probe),
            Heard::ProbeEcho { probe } => self.probe_ended(node, probe, Ended::Landed),
            Heard::WriteAsked { write } => self.write_asked(node, write),
            Heard::WriteLanded { write } if !self.has_agents() => self.written(write, true),
            Heard::WriteLanded { write } => self.write_landed(node, write),
            Heard::WriteClosed { write } => self.write_closed(node, write),
            Heard::WriteAnswered { write, landed } => self.write_answered(node, write, landed),
            Heard::MeshAsk { from, theirs, bytes } => self.mesh_asked(node, from, theirs, bytes),
        }
    }

    fn own(&mut self, node: usize, own: Own) {
        match own {
            Own::ProbeRound => self.probe_round(node),
            Own::ProbeRepeat(probe) => self.probe(node, *probe),
            Own::ProbeDeadline { probe } => self.probe_ended(node, probe, Ended::TimedOut),
            Own::LeaseTimeout { ticket } => self.lease_timed_out(ticket),
            Own::LeaseCallAgain { ticket } => self.lease_call_again(ticket),
            Own::WriteDeadline { write } if !self.has_agents() => self.written(write, false),
            Own::WriteDeadline { write } => self.write_timed_out(node, write),
            Own::WriteGivenUp { write } | Own::WriteQuiet { write } => self.write_quiet(node, write),
            Own::Asked { class, bytes } => _ = self.route(node, &class, bytes, None, Then::Transfer { after_ms: 1 }),
            Own::Start { lease, bytes } => self.start_transfer(node, lease, bytes),
            Own::SessionEnded { lease } => self.session_ended(node, lease),
            Own::EngineReads => self.engine_reads(node),
            Own::LooksForSeeds { again_ms } => self.look_for_seeds(node, again_ms),
            Own::MeshFails(input) => self.tell(node, Told::Mesh(input)),
        }
    }

    /// Sends a message on a stream to the current incarnation of `to`, retrying while the edge is cut.
    pub(super) fn send(&mut self, from: usize, to: usize, heard: Heard) {
        if let Some(life) = self.nodes.get(to).map(|node| node.life) {
            self.send_to_life(from, to, life, heard);
        }
    }

    pub(super) fn send_to_life(&mut self, from: usize, to: usize, life: u32, heard: Heard) {
        if let Some(sender) = self.nodes.get(from).map(|node| node.life) {
            self.resend((from, sender), (to, life), heard, RESENDS);
        }
    }

    fn resend(&mut self, from: (usize, u32), to: (usize, u32), heard: Heard, tries: u32) {
        if self.nodes.get(from.0).is_none_or(|node| node.life != from.1 || node.process == Process::Dead) {
            return;
        }
        if let Some(delay_ns) = self.network.message(from.0, to.0) {
            self.queue.push(self.now_ns + delay_ns, Event::At { node: to.0, life: to.1, heard });
        } else if tries > 0 {
            self.queue.push(self.now_ns + RESEND_NS, Event::Resend { from, to, heard, tries: tries - 1 });
        }
    }

    /// Schedules a message for the current incarnation of `to`.
    pub(super) fn arrive(&mut self, to: usize, delay_ns: u64, heard: Heard) {
        if let Some(life) = self.nodes.get(to).map(|node| node.life) {
            self.queue.push(self.now_ns + delay_ns, Event::At { node: to, life, heard });
        }
    }

    /// Sets a timer for a process.
    pub(super) fn later(&mut self, node: usize, ms: u64, own: Own) {
        self.later_ns(node, ms.saturating_mul(1_000_000), own);
    }

    pub(super) fn later_ns(&mut self, node: usize, ns: u64, own: Own) {
        self.arrive(node, ns, Heard::Own(own));
    }
}
