//! An agent beside each engine, and the management network that connects them to each other and to the gateways.
//! The code here carries messages and keeps time, and decides nothing.

mod agent;
mod members;

use std::collections::BTreeMap;
use std::sync::Arc;

use seam_cores::host::Told;
use seam_cores::host::lease_calls::Call;
use seam_cores::host::probes::Probe;
use seam_cores::host::transfers::{Ended, Measured};
use seam_cores::ledger::{self, LongestLease};
use seam_cores::mesh::MeshEvent;
use seam_cores::policy;
use seam_cores::policy::objections::blamed_senders;
use seam_engines::EngineStatus;
use seam_router::PlacementQuery;
use seam_types::model::{
    BackendKind, Generation, LeaseCall, LeaseCallReply, LeaseId, NodeName, NodeRecord, PathHealth, RailRecord, Role,
};

pub(crate) use self::agent::Decided;
use self::agent::{Agent, Effect};
use crate::gateway::{clock, engine_name, engine_number, time_of};
use crate::incident::FaultKind;
use crate::world::{Event, MS, SECOND, Time, World};

const LATENCY: Time = 200;
/// How often an agent looks for due probes, and the mesh for faults that have begun or ended.
const ROUND: Time = 100 * MS;
/// An agent repeats an unchanged report after this long.
const HEARTBEAT: Time = SECOND;

/// A gateway's call to an agent.
pub(crate) enum Rpc {
    Route { key: u64, is_batch: bool, query: PlacementQuery },
    Lease { key: u64, from: NodeName, call: LeaseCall },
    Renew(LeaseId),
    Release(LeaseId),
    Begun(LeaseId),
    GrayPairs(Vec<(NodeName, PathHealth)>),
}

/// What the gateways learn from the agents.
pub(crate) enum Notice {
    /// A host has a new agent, which has yet to poll its engine.
    Started(usize),
    /// A host's report, and its age in milliseconds.
    Report(usize, Box<EngineStatus>, u64),
    /// The response to [`Rpc::Route`]; `None` if the agent made no decision.
    Decided(u64, Option<Decided>),
    Leased(u64, LeaseCallReply),
}

enum Message {
    Round,
    Tick,
    Gossip(MeshEvent),
    Rpc(Rpc),
    Notice(Notice),
    /// A lease call, its response or timeout, and the end of its backoff.
    Call {
        key: u64,
        from: usize,
        call: LeaseCall,
    },
    CallEnds(u64, Option<LeaseCallReply>),
    CallAgain(Call),
    ProbeEnds {
        probe: Probe,
        sent_at: Time,
        ended: Ended,
        at: Time,
    },
}

struct Host {
    record: Arc<NodeRecord>,
    agent: Option<Agent>,
    /// The incarnation that the mesh holds to be alive, and when that could last be reached.
    member: Option<Generation>,
    seen_at: Time,
    leaves_at: Time,
    has_left: bool,
    longest_lease: Option<LongestLease>,
    /// The engine's last status, and when it was last sent.
    report: Option<(EngineStatus, Time)>,
    poll_began: Time,
    tick_at: Option<Time>,
}

impl Host {
    fn prefills(&self) -> bool {
        self.record.has_role(Role::Prefill)
    }

    fn decodes(&self) -> bool {
        self.record.has_role(Role::Decode)
    }
}

/// The hosts have the numbers of their engines. One more stands for the gateways.
pub(crate) struct Mesh {
    hosts: Vec<Host>,
    /// The messages in flight, each with its receiver.
    messages: BTreeMap<usize, (usize, Message)>,
    last_message: usize,
    /// The agents' lease calls in flight, each with the incarnation of its caller.
    calls: BTreeMap<u64, (Generation, Call)>,
    /// The caller of each lease call that a ledger is answering.
    callers: BTreeMap<u64, usize>,
    last_key: u64,
    pub(crate) notices: Vec<Notice>,
}

impl Mesh {
    pub(crate) fn new(world: &mut World<'_>) -> Self {
        let host = |number: usize| {
            let role = match world.engines.get(number) {
                Some(engine) if engine.is_prefill => Role::Prefill,
                Some(_) => Role::Decode,
                None => Role::Router,
            };
            let rail = RailRecord {
                name: "mesh".parse().unwrap(),
                group: "default".parse().unwrap(),
                backend: BackendKind::Quic,
                address: number.to_string(),
                bandwidth_gbps: 100.0,
            };
            let record = NodeRecord {
                node: engine_name(number),
                roles: vec![role],
                pool: (role == Role::Decode).then(|| format!("pool-{}", world.engines[number].pool).parse().unwrap()),
                model: None,
                compat: None,
                risk_group: None,
                rails: if role == Role::Router { Vec::new() } else { vec![rail] },
                certificate: Vec::new(),
            };
            Host {
                record: Arc::new(record),
                agent: None,
                member: None,
                seen_at: 0,
                leaves_at: 0,
                has_left: false,
                longest_lease: None,
                report: None,
                poll_began: 0,
                tick_at: None,
            }
        };
        let mut mesh = Self {
            hosts: (0..=world.engines.len()).map(host).collect(),
            messages: BTreeMap::new(),
            last_message: 0,
            calls: BTreeMap::new(),
            callers: BTreeMap::new(),
            last_key: 0,
            notices: Vec::new(),
        };
        mesh.post(world, 0, mesh.gateways(), Message::Round);
        mesh
    }

    fn gateways(&self) -> usize {
        self.hosts.len() - 1
    }

    /// A number for a call, which no other has.
    pub(crate) fn next_key(&mut self) -> u64 {
        self.last_key += 1;
        self.last_key
    }

    pub(crate) fn is_running(&self, host: usize) -> bool {
        self.hosts[host].agent.is_some()
    }

    pub(crate) fn is_member(&self, host: usize) -> bool {
        self.hosts[host].member.is_some()
    }

    pub(crate) fn has_left(&self, host: usize) -> bool {
        self.hosts[host].has_left
    }

    /// The prefill hosts that a gateway's policy blames for their paths.
    pub(crate) fn blamed(&self) -> Vec<NodeName> {
        self.hosts[self.gateways()].agent.iter().flat_map(|agent| blamed_senders(&agent.policy)).collect()
    }

    fn faults(world: &World<'_>, host: usize, time: Time) -> impl Iterator<Item = FaultKind> {
        let faults = world.incident.faults.iter().filter(move |fault| fault.covers(time));
        faults.filter(move |fault| world.first_engine(fault.pool) + fault.engine == host).map(|fault| fault.kind)
    }

    fn has(&self, world: &World<'_>, host: usize, kind: FaultKind) -> bool {
        Self::faults(world, host, world.now).any(|other| other == kind)
    }

    /// The first time from `time` on at which a host's agent gets the CPU.
    pub(crate) fn runs_at(world: &World<'_>, host: usize, time: Time) -> Time {
        let period = |kind| if let FaultKind::SlowAgent(ms) = kind { Time::from(ms) * MS } else { 1 };
        let period = Self::faults(world, host, time).map(period).max().unwrap_or(1);
        let phase = host as Time * 37 * MS;
        (time + phase).next_multiple_of(period) - phase
    }

    fn is_cut(&self, world: &World<'_>, one: usize, other: usize) -> bool {
        let cut = if one.max(other) == self.gateways() { FaultKind::CutFromGateways } else { FaultKind::CutFromAgents };
        let mut faults = Self::faults(world, one, world.now).chain(Self::faults(world, other, world.now));
        faults.any(|kind| kind == cut || kind == FaultKind::IsolatedAgent || kind == FaultKind::PowerLoss)
    }

    fn post(&mut self, world: &mut World<'_>, time: Time, to: usize, message: Message) {
        self.last_message += 1;
        self.messages.insert(self.last_message, (to, message));
        world.at(Self::runs_at(world, to, time), Event::Message(self.last_message));
    }

    fn send(&mut self, world: &mut World<'_>, from: usize, to: usize, message: Message) {
        if !self.is_cut(world, from, to) {
            self.post(world, world.now + LATENCY, to, message);
        }
    }

    pub(crate) fn call(&mut self, world: &mut World<'_>, host: &NodeName, rpc: Rpc) {
        self.send(world, self.gateways(), engine_number(host), Message::Rpc(rpc));
    }

    /// Takes a poll that a host's agent has made.
    pub(crate) fn on_poll(&mut self, world: &mut World<'_>, number: usize, began: Time, status: EngineStatus) {
        let host = &mut self.hosts[number];
        let Some(agent) = &mut host.agent else { return };
        host.poll_began = began;
        agent.read_engine(clock(world.now), &status);
        if host.report.as_ref().is_none_or(|(last, _)| *last != status) {
            self.report(world, number, status);
        }
        self.perform_effects(world, number);
    }

    fn report(&mut self, world: &mut World<'_>, number: usize, status: EngineStatus) {
        self.hosts[number].report = Some((status.clone(), world.now));
        if self.is_member(number) {
            let age_ms = (world.now - self.hosts[number].poll_began) / MS;
            self.send(
                world,
                number,
                self.gateways(),
                Message::Notice(Notice::Report(number, Box::new(status), age_ms)),
            );
        }
    }

    pub(crate) fn deliver(&mut self, world: &mut World<'_>, message: usize) {
        let (to, message) = self.messages.remove(&message).unwrap();
        let (now, gateways) = (clock(world.now), self.gateways());
        let host = &mut self.hosts[to];
        let Some(agent) = &mut host.agent else {
            if let Message::Round = message
                && to == gateways
            {
                self.begin_round(world);
            }
            return;
        };
        match message {
            Message::Round if to == gateways => self.begin_round(world),
            Message::Round => self.run_round(world, to),
            Message::Tick => {
                if host.tick_at.take_if(|at| *at <= world.now).is_some() {
                    agent.tick(now);
                }
            }
            Message::Gossip(event) => agent.hear(now, event),
            Message::Notice(notice) => self.notices.push(notice),
            Message::Rpc(Rpc::Route { key, is_batch, query }) => agent.place(now, key, is_batch, query),
            Message::Rpc(Rpc::Lease { key, from, call }) => {
                self.callers.insert(key, gateways);
                agent.tell(now, Told::Ledger(ledger::Input::Call { key, from, call }));
            }
            Message::Rpc(Rpc::Renew(lease)) => {
                let ttl_ms = agent.policy.settings().lease_ttl_ms;
                agent.tell(now, Told::Policy(policy::Input::Renewed { lease: lease.clone(), ttl_ms }));
                agent.effects.push(Effect::Call(Call::about(lease.node.clone(), LeaseCall::Renew { lease, ttl_ms })));
            }
            Message::Rpc(Rpc::Release(lease)) if lease.node == host.record.node => {
                agent.tell(now, Told::Ledger(ledger::Input::EngineRelease { key: 0, lease }));
            }
            Message::Rpc(Rpc::Release(lease)) => {
                agent.tell(now, Told::Policy(policy::Input::Release { key: 0, lease }))
            }
            Message::Rpc(Rpc::GrayPairs(pairs)) => agent.limit_paths(now, &pairs),
            Message::Rpc(Rpc::Begun(lease)) => agent.mark_begun(now, lease),
            Message::Call { key, from, call } => {
                self.callers.insert(key, from);
                agent.tell(now, Told::Ledger(ledger::Input::Call { key, from: engine_name(from), call }));
            }
            Message::CallEnds(key, reply) => {
                if let Some((generation, mut call)) = self.calls.remove(&key)
                    && generation == agent.generation
                    && let Some(ms) = agent.end_call(now, &mut call, reply)
                {
                    self.post(world, world.now + ms * MS, to, Message::CallAgain(call));
                }
            }
            Message::CallAgain(call) => agent.effects.push(Effect::Call(call)),
            Message::ProbeEnds { probe, sent_at, ended, at } => {
                let (elapsed_ms, late_ms) = ((world.now - sent_at) as f64 / 1e3, (world.now - at) as f64 / 1e3);
                let bytes = probe.bytes.into();
                let measured =
                    Measured { ended, elapsed_ms, bytes, shared_here: 0, shared_there: 0, late_ms, at: now.mono };
                agent.end_probe(now, &probe, measured);
            }
        }
        self.perform_effects(world, to);
    }

    fn begin_round(&mut self, world: &mut World<'_>) {
        for number in 0..self.gateways() {
            self.supervise(world, number);
            self.post(world, world.now, number, Message::Round);
        }
        self.supervise(world, self.gateways());
        self.post(world, world.now + ROUND, self.gateways(), Message::Round);
    }

    /// Sends an agent's probes and its heartbeat, if they are due.
    fn run_round(&mut self, world: &mut World<'_>, number: usize) {
        let host = &mut self.hosts[number];
        let probes = host.agent.as_mut().unwrap().due_probes(clock(world.now));
        if let Some((status, _)) = host.report.take_if(|(_, sent_at)| world.now + ROUND > *sent_at + HEARTBEAT) {
            self.report(world, number, status);
        }
        for probe in probes {
            let to = engine_number(&probe.path.id.destination);
            let echoed_at = Self::runs_at(world, to, world.now + LATENCY) + LATENCY;
            let deadline = world.now + probe.deadline_ms * MS;
            let is_lost = echoed_at > deadline || !self.is_running(to) || self.is_cut(world, number, to);
            let (ended, at) = if is_lost { (Ended::TimedOut, deadline) } else { (Ended::Landed, echoed_at) };
            self.post(world, at, number, Message::ProbeEnds { probe, sent_at: world.now, ended, at });
        }
    }

    fn perform_effects(&mut self, world: &mut World<'_>, number: usize) {
        let Some(agent) = &mut self.hosts[number].agent else { return };
        let (generation, deadline, gateways) = (agent.generation, agent.deadline().map(time_of), world.engines.len());
        for effect in std::mem::take(&mut agent.effects) {
            match effect {
                Effect::Call(call) => {
                    let key = self.next_key();
                    let message = Message::Call { key, from: number, call: call.call.clone() };
                    self.send(world, number, engine_number(&call.node), message);
                    self.post(world, world.now + call.timeout_ms * MS, number, Message::CallEnds(key, None));
                    self.calls.insert(key, (generation, call));
                }
                Effect::Reply(key, reply) => match self.callers.remove(&key) {
                    Some(to) if to == gateways => {
                        self.send(world, number, to, Message::Notice(Notice::Leased(key, reply)))
                    }
                    Some(to) => self.send(world, number, to, Message::CallEnds(key, Some(reply))),
                    None => {}
                },
                Effect::Decided(key, record) => {
                    self.send(world, number, gateways, Message::Notice(Notice::Decided(key, record)));
                }
                Effect::Publish(event) => self.publish(world, number, &event),
                Effect::Persist(longest) => self.hosts[number].longest_lease = Some(longest),
            }
        }
        if let Some(at) = deadline
            && self.hosts[number].tick_at.is_none_or(|planned| at < planned)
        {
            self.hosts[number].tick_at = Some(at);
            self.post(world, at.max(world.now), number, Message::Tick);
        }
    }
}
