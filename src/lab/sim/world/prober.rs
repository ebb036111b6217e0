//! Sends each host's probes over the simulated network, and reports the results to its prober.

use std::collections::BTreeMap;

use super::World;
use crate::base::core::Mono;
use crate::cores::health::{self, Canary};
use crate::cores::host::probes::{Interference, Probe, Verdict};
use crate::cores::host::transfers::{Ended, Measured};
use crate::cores::host::{self, Told};
use crate::lab::sim::event::{Heard, Own};
use crate::lab::sim::fault::Drawn;
use crate::lab::sim::network::nanos;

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
    life: u32,
    probe: Probe,
    started_ns: u64,
    shared_before: u64,
    extra_ns: u64,
}

impl World {
    /// Sends a host's probes that are due, and schedules the next round.
    pub(super) fn probe_round(&mut self, node: usize) {
        let (now, silent) = (Mono(self.now_ns), self.probes.silent);
        let Some(cores) = self.cores_mut(node) else { return };
        let version = cores.directory.version();
        if cores.followed.replace(version) != Some(version) {
            cores.prober.follow(cores.directory.paths(), now);
        }
        if silent {
            return self.later(node, SILENT_MS, Own::ProbeRound);
        }
        cores.prober.read(now, &mut cores.hints);
        let (due, _) = cores.prober.due(now);
        let rest_ms = cores.prober.rest_ms(now);
        for probe in due {
            self.probe(node, probe);
        }
        self.later_ns(node, nanos(rest_ms), Own::ProbeRound);
    }

    /// Queues a canary that the health core requested.
    pub(super) fn canary(&mut self, node: usize, canary: Canary) {
        self.audit.canary(self.now_ns, canary.clone());
        let noted = self.cores_mut(node).is_some_and(|cores| cores.hints.canary(canary));
        self.audit.left_out += u64::from(!noted);
    }

    /// Sends a probe. A large one gets a share of the rail, like a write, but does not slow other traffic.
    pub(super) fn probe(&mut self, node: usize, probe: Probe) {
        let (path, bytes, deadline_ms) = (&probe.path, u64::from(probe.bytes), probe.deadline_ms);
        let drawn = self.rails.draw(&path.id, bytes);
        let shared_before = self.rails.in_flight(&path.id);
        let busy_ms = self.rails.busy_ms(path, bytes);
        let fault_ms = match drawn {
            Drawn::Delay { ms } | Drawn::Lost { ms } => ms,
            Drawn::Stall | Drawn::Refuse => 0.0,
        };
        let Some(life) = self.nodes.get(node).map(|node| node.life) else { return };
        let (id, to) = (self.next_id(), self.index_of(&path.id.destination));
        let (started_ns, extra_ns) = (self.now_ns, nanos(fault_ms + busy_ms));
        self.probes.sent.insert(id, Sent { source: node, life, probe, started_ns, shared_before, extra_ns });
        match drawn {
            Drawn::Refuse => return self.probe_ended(node, id, Ended::Refused),
            Drawn::Lost { .. } | Drawn::Stall => {}
            Drawn::Delay { .. } => {
                if let Some(to) = to
                    && let Some(delay_ns) = self.network.message(node, to)
                {
                    self.arrive(to, delay_ns, Heard::ProbeArrived { probe: id });
                }
            }
        }
        self.later(node, deadline_ms, Own::ProbeDeadline { probe: id });
    }

    /// Echoes a probe, unless its sender has restarted.
    pub(super) fn probe_arrived(&mut self, node: usize, id: u64) {
        let Some(sent) = self.probes.sent.get(&id) else { return };
        let (source, life, extra_ns) = (sent.source, sent.life, sent.extra_ns);
        if self.nodes.get(source).is_some_and(|node| node.life == life)
            && let Some(delay_ns) = self.network.message(node, source)
        {
            self.arrive(source, delay_ns + extra_ns, Heard::ProbeEcho { probe: id });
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
        // Simulated responders report no load, like those of earlier releases.
        let probed = match cores.prober.conclude(&probe, measured, Interference::default()) {
            Verdict::Report(probed) => probed,
            Verdict::Repeat { probe, at } => {
                return self.later_ns(node, at.0.saturating_sub(self.now_ns), Own::ProbeRepeat(Box::new(probe)));
            }
            Verdict::Withhold => return,
        };
        if let Some(sample) = probed.sample() {
            self.tell(node, Told::Health(health::Input::Sample(sample)));
        }
        self.heard(node, host::Heard::Probed(probed));
    }
}
