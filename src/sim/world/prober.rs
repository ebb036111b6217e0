//! Sends each host's probes over the simulated network, and reports the results to its prober.

use std::collections::BTreeMap;

use seam_cores::health::{self, Canary};
use seam_cores::host::probes::{Interference, Probe, Verdict};
use seam_cores::host::transfers::{Ended, Measured};
use seam_cores::host::{self, Told};
use seam_types::core::Mono;

use super::World;
use crate::event::{LocalEvent, Message};
use crate::fault::Drawn;
use crate::network::nanos;

/// The interval at which a host checks whether probing has been re-enabled, in milliseconds.
const SILENT_MS: u64 = 100;

/// The probes in flight.
#[derive(Default)]
pub(super) struct Probes {
    sent: BTreeMap<u64, Sent>,
    /// Whether probing is disabled.
    pub(super) silent: bool,
}

struct Sent {
    source: usize,
    incarnation: u32,
    probe: Probe,
    started_ns: u64,
    shared_before: u64,
    extra_ns: u64,
}

impl World {
    /// Sends a host's probes that are due, and schedules the next round.
    pub(super) fn probe_round(&mut self, node: usize) {
        let now = Mono(self.now_ns);
        let silent = self.probes.silent;
        let Some(cores) = self.cores_mut(node) else { return };
        let version = cores.directory.version();
        if cores.followed.replace(version) != Some(version) {
            cores.prober.follow(cores.directory.paths(), now);
        }
        if silent {
            return self.set_timer(node, SILENT_MS, LocalEvent::ProbeRound);
        }
        cores.prober.read(now, &mut cores.hints);
        let (due, _) = cores.prober.due(now);
        let rest_ms = cores.prober.rest_ms(now);
        for probe in due {
            self.probe(node, probe);
        }
        self.set_timer_ns(node, nanos(rest_ms), LocalEvent::ProbeRound);
    }

    /// Queues a canary probe that the health core requested.
    pub(super) fn canary(&mut self, node: usize, canary: Canary) {
        self.audit.record_canary(self.now_ns, canary.clone());
        let is_recorded = self.cores_mut(node).is_some_and(|cores| cores.hints.canary(canary));
        self.audit.left_out += u64::from(!is_recorded);
    }

    /// Sends a probe. A large one gets a share of the rail, like a write, but does not slow other traffic.
    pub(super) fn probe(&mut self, node: usize, probe: Probe) {
        let path = &probe.path;
        let bytes = u64::from(probe.bytes);
        let deadline_ms = probe.deadline_ms;
        let drawn = self.rails.draw(&path.id, bytes);
        let shared_before = self.rails.in_flight(&path.id);
        let busy_ms = self.rails.busy_ms(path, bytes);
        let fault_ms = match drawn {
            Drawn::Delay { ms } | Drawn::Lost { ms } => ms,
            Drawn::Stall | Drawn::Refuse => 0.0,
        };
        let Some(incarnation) = self.nodes.get(node).map(|node| node.incarnation) else { return };
        let id = self.next_id();
        let to = self.index_of(&path.id.destination);
        let started_ns = self.now_ns;
        let extra_ns = nanos(fault_ms + busy_ms);
        self.probes.sent.insert(id, Sent { source: node, incarnation, probe, started_ns, shared_before, extra_ns });
        match drawn {
            Drawn::Refuse => return self.probe_ended(node, id, Ended::Refused),
            Drawn::Lost { .. } | Drawn::Stall => {}
            Drawn::Delay { .. } => {
                if let Some(to) = to
                    && let Some(delay_ns) = self.network.message(node, to)
                {
                    self.schedule_message(to, delay_ns, Message::ProbeArrived { probe: id });
                }
            }
        }
        self.set_timer(node, deadline_ms, LocalEvent::ProbeDeadline { probe: id });
    }

    /// Echoes a probe, unless its sender has restarted.
    pub(super) fn probe_arrived(&mut self, node: usize, id: u64) {
        let Some(sent) = self.probes.sent.get(&id) else { return };
        let source = sent.source;
        let incarnation = sent.incarnation;
        let extra_ns = sent.extra_ns;
        if self.nodes.get(source).is_some_and(|node| node.incarnation == incarnation)
            && let Some(delay_ns) = self.network.message(node, source)
        {
            self.schedule_message(source, delay_ns + extra_ns, Message::ProbeEcho { probe: id });
        }
    }

    /// Drops the pending probes of a process that died.
    pub(super) fn probes_died(&mut self, node: usize) {
        self.probes.sent.retain(|_, sent| sent.source != node);
    }

    pub(super) fn probe_ended(&mut self, node: usize, id: u64, ended: Ended) {
        let Some(Sent { probe, started_ns, shared_before, .. }) = self.probes.sent.remove(&id) else { return };
        let Some(late_ms) = self.nodes.get(node).map(|node| node.late_ms(started_ns, self.now_ns)) else { return };
        let measured = Measured {
            ended,
            elapsed_ms: self.now_ns.saturating_sub(started_ns) as f64 / 1e6,
            bytes: u64::from(probe.bytes),
            shared_here: shared_before.max(self.rails.in_flight(&probe.path.id)),
            shared_there: 0,
            late_ms,
            at: Mono(self.now_ns),
        };
        let Some(cores) = self.cores_mut(node) else { return };
        // Simulated responders report no load.
        let is_receiving = cores.directory.is_receiving(&probe.path.id.destination);
        let probed = match cores.prober.conclude(&probe, measured, Interference { is_receiving, ..Default::default() })
        {
            Verdict::Report(probed) => probed,
            Verdict::Repeat { probe, at } => {
                return self.set_timer_ns(
                    node,
                    at.0.saturating_sub(self.now_ns),
                    LocalEvent::ProbeRepeat(Box::new(probe)),
                );
            }
            Verdict::Withhold => return,
        };
        if let Some(sample) = probed.sample() {
            self.post(node, Told::Health(health::Input::Sample(sample)));
        }
        self.record_event(node, host::Heard::Probed(probed));
    }
}
