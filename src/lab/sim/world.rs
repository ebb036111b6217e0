//! The simulated world: its hosts, its event queue and its virtual clock.

use std::collections::BTreeMap;

use super::arrivals::{Streams, Then};
use super::audit::Audit;
use super::engines::Engines;
use super::event::{Event, Heard, Own};
use super::gossip::Direct;
use super::lease_calls::Call;
use super::mailboxes::Delays;
use super::members::Members;
use super::mesh::Exchanges;
use super::network::Network;
use super::node::{Cores, Node, Process};
use super::outside::Outside;
use super::prober::Probes;
use super::queue::Queue;
use super::rails::Rails;
use super::settings::{Gossip, Settings};
use super::tape::Tapes;
use crate::base::core::Now;
use crate::base::model::{NodeName, PathId};
use crate::cores::health::HealthCore;
use crate::cores::host::Told;
use crate::cores::host::transfers::Ended;
use crate::cores::ledger::Ledger;
use crate::cores::mesh::MeshCore;
use crate::cores::policy::Policy;

/// The retry interval for a message on a cut edge.
const RESEND_NS: u64 = 200_000_000;
/// The most retries of one message.
const RESENDS: u32 = 25;
/// The time that a resumed process takes for each message in its backlog.
const MISSED_NS: u64 = 100_000;
/// The interval, in virtual time, at which `run_until` checks its condition.
const LOOK_NS: u64 = 10_000_000;

/// A whole mesh in virtual time: see the [module documentation](super).
pub struct World {
    pub(super) settings: Settings,
    pub(super) now_ns: u64,
    pub(super) queue: Queue<Event>,
    pub(super) nodes: Vec<Node>,
    names: BTreeMap<NodeName, usize>,
    pub(super) network: Network,
    pub(super) direct: Option<Direct>,
    pub(super) exchanges: Exchanges,
    pub(super) members: Members,
    pub(super) rails: Rails,
    pub(super) probes: Probes,
    pub(super) delays: Delays,
    pub(super) engines: Engines,
    pub(super) streams: Streams,
    pub(super) calls: BTreeMap<u64, Call>,
    pub(super) audit: Audit,
    pub(super) outside: Option<Outside>,
    tapes: Option<(usize, Tapes)>,
    /// The time of the last action on each host, and on each edge.
    troubles_ns: BTreeMap<usize, u64>,
    mended_ns: BTreeMap<(usize, usize), u64>,
    ids: u64,
}

impl World {
    /// Creates a world at time zero, with every process just started.
    ///
    /// # Errors
    /// Names the setting that is out of range, what was found and what is allowed.
    pub fn new(settings: Settings) -> Result<Self, String> {
        Self::begin(settings, None)
    }

    pub(super) fn begin(settings: Settings, outside: Option<Outside>) -> Result<Self, String> {
        check(&settings)?;
        let count = settings.prefill + settings.decode;
        let seed = |part: u64| settings.seed.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(part);
        let mut nodes = Vec::new();
        for index in 0..count {
            nodes.push(Node::new(&settings, index).map_err(|error| error.to_string())?);
        }
        let names = nodes.iter().enumerate().map(|(index, node)| (node.name.clone(), index)).collect();
        let taped = nodes.iter().position(|node| settings.taped.as_deref() == Some(node.name.as_str()));
        let mut world = Self {
            now_ns: 0,
            queue: Queue::new(),
            nodes,
            names,
            network: Network::new(settings.link, seed(1)),
            direct: Direct::new(&settings.gossip, seed(2)),
            exchanges: Exchanges::default(),
            members: Members::default(),
            rails: Rails::new(seed(3)),
            probes: Probes::default(),
            delays: Delays::new(seed(4)),
            engines: Engines::new(seed(5)),
            streams: Streams::new(seed(6)),
            calls: BTreeMap::new(),
            audit: Audit::default(),
            outside,
            tapes: taped.map(|node| (node, Tapes::default())),
            troubles_ns: BTreeMap::new(),
            mended_ns: BTreeMap::new(),
            ids: 0,
            settings,
        };
        world.queue.push(0, Event::Beat);
        for node in 0..count {
            world.start(node);
        }
        world.troubles_ns.clear();
        Ok(world)
    }

    /// The number of a prefill host.
    #[must_use]
    pub fn prefill(&self, which: usize) -> usize {
        which
    }

    /// The number of a decode host.
    #[must_use]
    pub fn decode(&self, which: usize) -> usize {
        self.settings.prefill + which
    }

    /// Milliseconds since the run began.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        self.now_ns / 1_000_000
    }

    /// The audit log of the run so far.
    #[must_use]
    pub fn audit(&self) -> &Audit {
        &self.audit
    }

    /// The network's current state.
    #[must_use]
    pub fn network(&self) -> &Network {
        &self.network
    }

    /// The recorded inputs and outputs of the node named by `Settings::taped`.
    #[must_use]
    pub fn tapes(&self) -> Option<&Tapes> {
        self.tapes.as_ref().map(|(_, tapes)| tapes)
    }

    /// A host's name.
    #[must_use]
    pub fn name(&self, node: usize) -> Option<&NodeName> {
        self.nodes.get(node).map(|node| &node.name)
    }

    /// The state of a host's process.
    #[must_use]
    pub fn process(&self, node: usize) -> Process {
        self.nodes.get(node).map_or(Process::Dead, |node| node.process)
    }

    /// The generation of a host's latest process.
    #[must_use]
    pub fn generation(&self, node: usize) -> u64 {
        self.nodes.get(node).map_or(0, |node| node.generation)
    }

    /// A host's policy; `None` if its process is dead.
    #[must_use]
    pub fn policy(&self, node: usize) -> Option<&Policy> {
        self.cores_of(node).map(|cores| &cores.policy)
    }

    /// A host's health core; `None` if its process is dead.
    #[must_use]
    pub fn health(&self, node: usize) -> Option<&HealthCore> {
        self.cores_of(node).map(|cores| &cores.health)
    }

    /// A decode host's ledger; `None` if its process is dead.
    #[must_use]
    pub fn ledger(&self, node: usize) -> Option<&Ledger> {
        self.cores_of(node)?.ledger.as_ref()
    }

    /// A host's mesh core; `None` if its process is dead, or with direct gossip.
    #[must_use]
    pub fn mesh(&self, node: usize) -> Option<&MeshCore> {
        self.cores_of(node)?.mesh.as_ref()
    }

    /// The path from one host to another over the first rail.
    #[must_use]
    pub fn path(&self, from: usize, to: usize) -> Option<PathId> {
        self.path_over(from, to, 0)
    }

    /// The path from one host to another over the given rail.
    #[must_use]
    pub fn path_over(&self, from: usize, to: usize, rail: usize) -> Option<PathId> {
        let (from, to) = (self.nodes.get(from)?, self.nodes.get(to)?);
        let rail = from.record.rails.get(rail)?;
        Some(PathId {
            source: from.name.clone(),
            destination: to.name.clone(),
            rail: rail.name.clone(),
            backend: rail.backend,
        })
    }

    /// The total of events, messages and audit entries dropped at the simulator's limits.
    #[must_use]
    pub fn refused(&self) -> u64 {
        let backlogs: u64 = self.nodes.iter().map(|node| node.backlog_dropped).sum();
        self.queue.refused() + backlogs + self.audit.left_out + self.audit.writes_refused
    }

    /// Runs for `ms` milliseconds of virtual time.
    pub fn run(&mut self, ms: u64) {
        self.run_until(ms, |_| false);
    }

    /// Runs until `until` is true, and returns the elapsed milliseconds; `None` if `at_most_ms` passes first.
    pub fn run_until(&mut self, at_most_ms: u64, mut until: impl FnMut(&Self) -> bool) -> Option<u64> {
        let start_ms = self.now_ms();
        let end_ns = self.now_ns.saturating_add(at_most_ms * 1_000_000);
        let mut look_ns = self.now_ns;
        loop {
            if self.now_ns >= look_ns {
                if until(self) {
                    return Some(self.now_ms() - start_ms);
                }
                look_ns = self.now_ns + LOOK_NS;
            }
            if !self.next_by(end_ns) {
                break;
            }
        }
        self.now_ns = end_ns;
        until(self).then(|| self.now_ms() - start_ms)
    }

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

    pub(super) fn now_of(&self, node: usize) -> Now {
        self.nodes.get(node).map(|node| node.now(self.now_ns)).unwrap_or_default()
    }

    pub(super) fn cores_of(&self, node: usize) -> Option<&Cores> {
        self.nodes.get(node)?.cores.as_ref()
    }

    pub(super) fn cores_mut(&mut self, node: usize) -> Option<&mut Cores> {
        self.nodes.get_mut(node)?.cores.as_mut()
    }

    pub(super) fn tapes_of(&mut self, node: usize) -> Option<&mut Tapes> {
        self.tapes.as_mut().filter(|(taped, _)| *taped == node).map(|(_, tapes)| tapes)
    }

    pub(super) fn index_of(&self, name: &NodeName) -> Option<usize> {
        self.names.get(name).copied()
    }

    pub(super) fn next_id(&mut self) -> u64 {
        self.ids += 1;
        self.ids
    }

    pub(super) fn trouble(&mut self, node: usize) {
        self.troubles_ns.insert(node, self.now_ns);
    }

    /// Whether a host is not running, or was not within the last `ms` milliseconds.
    pub(super) fn troubled(&self, node: usize, ms: u64) -> bool {
        self.process(node) != Process::Running || self.within(self.troubles_ns.get(&node), ms)
    }

    pub(super) fn mended(&mut self, from: usize, to: usize) {
        self.mended_ns.insert((from, to), self.now_ns);
    }

    /// Whether an edge was changed within the last `ms` milliseconds.
    pub(super) fn was_mended(&self, from: usize, to: usize, ms: u64) -> bool {
        self.within(self.mended_ns.get(&(from, to)), ms)
    }

    fn within(&self, at_ns: Option<&u64>, ms: u64) -> bool {
        at_ns.is_some_and(|at_ns| self.now_ns.saturating_sub(*at_ns) < ms * 1_000_000)
    }
}

fn check(settings: &Settings) -> Result<(), String> {
    let whole = |field: &str, found: usize, least: usize, most: usize| match (least..=most).contains(&found) {
        true => Ok(()),
        false => Err(format!("{field}: found {found}, allowed {least} to {most}")),
    };
    let above = |field: &str, found: f64| match found.is_finite() && found > 0.0 {
        true => Ok(()),
        false => Err(format!("{field}: found {found}, allowed a finite number above 0")),
    };
    whole("prefill", settings.prefill, 0, 1_000)?;
    whole("decode", settings.decode, 0, 1_000)?;
    whole("rails", settings.rails, 1, 16)?;
    above("bandwidth_gbps", settings.bandwidth_gbps)?;
    above("session_ms", settings.session_ms)?;
    whole("probing.interval_ms", usize::try_from(settings.probing.interval_ms).unwrap_or(0), 1, 3_600_000)?;
    if let Some(arrivals) = &settings.arrivals {
        above("arrivals.per_s", arrivals.per_s)?;
    }
    if let Gossip::Cores { keys, .. } = &settings.gossip
        && keys.len() != settings.prefill + settings.decode
    {
        let (found, allowed) = (keys.len(), settings.prefill + settings.decode);
        return Err(format!("gossip.keys: found {found}, allowed {allowed}, one for each host"));
    }
    Ok(())
}
