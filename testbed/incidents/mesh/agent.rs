//! One process of an agent: the real health, policy and ledger cores, connected by `seam_cores::host` as in `src/daemon`.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use seam_cores::health::{self, HealthCore};
use seam_cores::host::directory::Directory;
use seam_cores::host::headroom::Headroom;
use seam_cores::host::lease_calls::{Call, Next};
use seam_cores::host::policy_steps::policy_said;
use seam_cores::host::probes::{Hints, Probe, Prober, Rates};
use seam_cores::host::reports::Reports;
use seam_cores::host::transfers::Measured;
use seam_cores::host::{Step, Told};
use seam_cores::ledger::{self, EngineWord, Ledger, LongestLease};
use seam_cores::mesh::{self, MeshEvent};
use seam_cores::policy::forecast::Forecast;
use seam_cores::policy::limits::Limits;
use seam_cores::policy::objections::{Objection, has_objections, objections};
use seam_cores::policy::record::DecisionRecord;
use seam_cores::policy::view::Own;
use seam_cores::policy::{self, Policy};
use seam_engines::{EngineStatus, State};
use seam_router::PlacementQuery;
use seam_types::api::RouteRequest;
use seam_types::core::{Core as _, Mono, Now};
use seam_types::model::{
    Generation, HostRecord, LeaseCallReply, LeaseId, Mover, NodeName, NodeRecord, ObservedPath, PathHealth,
    PathsRecord, RequestId, Role,
};

/// The ledger gets a poll without metrics only after this many milliseconds.
const MAX_LEASE_WAIT_MS: u64 = 5_000;

/// An agent's response to a placement query.
pub(crate) struct Decided {
    pub(crate) record: Arc<DecisionRecord>,
    pub(crate) objections: Option<Vec<(NodeName, Objection)>>,
}

/// What an agent wants from the network.
pub(super) enum Effect {
    Call(Call),
    Reply(u64, LeaseCallReply),
    Decided(u64, Option<Decided>),
    Publish(MeshEvent),
    Persist(LongestLease),
}

pub(super) struct Agent {
    pub(super) generation: Generation,
    record: Arc<NodeRecord>,
    health: HealthCore,
    pub(super) policy: Policy,
    ledger: Option<(Ledger, ledger::Settings)>,
    directory: Directory,
    reports: Reports,
    headroom: Headroom,
    prober: Prober,
    hints: Hints,
    /// The version of the directory that the prober knows.
    followed: u64,
    /// The leases whose requests have begun since the last poll, and when the ledger got that poll.
    unpolled: Vec<LeaseId>,
    polled_at: Mono,
    /// The costs of each placement query that has no response yet.
    costs: BTreeMap<u64, Vec<(NodeName, u32)>>,
    pub(super) is_leaving: bool,
    /// The newest record of each kind, for members that join.
    pub(super) published: BTreeMap<u8, MeshEvent>,
    pub(super) effects: Vec<Effect>,
}

impl Agent {
    /// `longest` is what a killed predecessor has left on the disk.
    pub(super) fn start(
        now: Now,
        generation: Generation,
        record: Arc<NodeRecord>,
        longest: Option<LongestLease>,
    ) -> Self {
        let defaults = seam_sim::Settings::new(0, 0, 0);
        let (node, decodes) = (record.node.clone(), record.has_role(Role::Decode));
        let rails = if record.has_role(Role::Prefill) { record.rails.clone() } else { Vec::new() };
        let own = Own { node: node.clone(), rails: rails.clone(), model: None, compat: None };
        let policy = policy::Settings { mover: Mover::Engine, max_kv_bytes: u64::MAX / 2, ..defaults.policy };
        let terms = ledger::Settings { arena_bytes: None, kv_bytes: u64::MAX / 2, ..defaults.ledger };
        let rates = Rates {
            interval_ms: defaults.probing.interval_ms,
            payload_bytes: defaults.probing.payload_bytes as u32,
            budget_per_s: 200,
            min_samples: defaults.health.thresholds.min_samples,
            bulk_bytes: 0,
            bulk_interval_ms: 10_000,
            bulk_budget_bytes: 0,
            seed: generation,
        };
        let mut agent = Self {
            generation,
            health: HealthCore::default(),
            policy: Policy::new(generation, own, policy),
            ledger: decodes.then(|| (Ledger::new(node.clone(), generation, terms.clone()), terms)),
            directory: Directory::new(node.clone(), rails, decodes),
            reports: Reports::default(),
            headroom: Headroom::new(node, generation, HostRecord::default()),
            prober: Prober::new(rates, now.mono),
            hints: Hints::default(),
            followed: 0,
            unpolled: Vec::new(),
            polled_at: now.mono,
            costs: BTreeMap::new(),
            is_leaving: false,
            published: BTreeMap::from([(0, MeshEvent::Node { generation, record: record.clone() })]),
            effects: Vec::new(),
            record: record.clone(),
        };
        agent.tell(now, Told::Policy(policy::Input::Peer { generation, record }));
        agent.tell(now, Told::Health(health::Input::Configure(defaults.health)));
        if let Some(longest) = longest {
            agent.tell(now, Told::Ledger(ledger::Input::Recover(longest)));
        }
        agent.tell(now, Told::Ledger(ledger::Input::Drain(true)));
        agent
    }

    pub(super) fn deadline(&self) -> Option<Mono> {
        let of_ledger = self.ledger.as_ref().and_then(|(ledger, _)| ledger.deadline());
        [self.health.deadline(), self.policy.deadline(), of_ledger].into_iter().flatten().min()
    }

    pub(super) fn tick(&mut self, now: Now) {
        if self.health.deadline().is_some_and(|at| at <= now.mono) {
            self.tell(now, Told::Health(health::Input::Tick));
        }
        self.tell(now, Told::Policy(policy::Input::Tick));
        self.tell(now, Told::Ledger(ledger::Input::Tick));
    }

    pub(super) fn tell(&mut self, now: Now, input: Told) {
        self.perform(now, vec![Step::Tell(input)]);
    }

    pub(super) fn hear(&mut self, now: Now, event: MeshEvent) {
        let mut steps = Vec::new();
        self.directory.mesh_said(event, &mut steps);
        self.perform(now, steps);
    }

    /// Decides on a gateway's placement query.
    pub(super) fn place(&mut self, now: Now, key: u64, is_batch: bool, query: PlacementQuery) {
        let (class, Limits { transfer_sla_ms, .. }) =
            Limits::builtin(if is_batch { "batch" } else { "interactive" }).unwrap();
        let request = RouteRequest {
            workload: class.name.clone(),
            kv_bytes: query.kv_bytes,
            request_id: None,
            model: None,
            source: None,
            exclude: query.exclude,
            transfer_budget_ms: None,
            dry_run: false,
        };
        let request_id = RequestId::new(&format!("r{key}")).unwrap();
        let (mut outputs, mut steps) = (Vec::new(), Vec::new());
        let forecast =
            Forecast { workload: class.into(), transfer_sla_ms, hosts: query.estimates, preferred: query.cheapest };
        self.costs.insert(key, forecast.costs());
        let forecast = Some(forecast.into());
        let input = policy::Input::Serve { key, request_id, request, traceparent: None, forecast };
        self.policy.step(now, input, &mut outputs);
        self.on_policy_outputs(outputs, &mut steps);
        self.perform(now, steps);
    }

    /// Ends an attempt of a lease call. Returns the milliseconds after which it is repeated, if it is.
    pub(super) fn end_call(&mut self, now: Now, call: &mut Call, reply: Option<LeaseCallReply>) -> Option<u64> {
        match call.answered(reply) {
            Next::Again => return Some(0),
            Next::Later(ms) => return Some(ms),
            next => next.told().into_iter().for_each(|input| self.tell(now, Told::Policy(input))),
        }
        None
    }

    pub(super) fn mark_begun(&mut self, now: Now, lease: LeaseId) {
        self.tell(now, Told::Ledger(ledger::Input::Begun(vec![lease.clone()])));
        self.unpolled.push(lease);
    }

    /// Gives the policy a gateway's verdicts on the transfers to these hosts.
    pub(super) fn limit_paths(&mut self, now: Now, pairs: &[(NodeName, PathHealth)]) {
        let paths = self.directory.paths().filter_map(|path| {
            let (_, health) = pairs.iter().find(|(to, _)| *to == path.id.destination)?;
            Some(ObservedPath { path: path.id.clone(), health: *health })
        });
        let input = policy::Input::Faults { fault: policy::PathFault::GrayPair, paths: paths.collect() };
        self.tell(now, Told::Policy(input));
    }

    /// Gives the ledger a poll of the engine, as `src/daemon/engine/hosted.rs` does.
    pub(super) fn read_engine(&mut self, now: Now, status: &EngineStatus) {
        let Some((_, terms)) = &mut self.ledger else { return };
        let load = &status.load;
        let is_read = load.is_read && status.state != State::Dead;
        if is_read || status.state == State::Dead || now.mono.ms_since(self.polled_at) >= MAX_LEASE_WAIT_MS {
            terms.max_sessions = load.max_sessions.max(1);
            if load.kv_tokens > 0 {
                terms.kv_bytes = load.kv_tokens * load.bytes_per_token;
            }
            let settings = Box::new(terms.clone());
            let mut word = EngineWord::default();
            if is_read {
                word.active_sessions = load.running + load.waiting;
                word.kv_bytes_free = Some(load.kv_tokens_free * load.bytes_per_token);
                word.token_time_ms = load.token_time_ms;
            }
            let contained = std::mem::take(&mut self.unpolled);
            self.tell(now, Told::Ledger(ledger::Input::Configure(settings)));
            self.tell(now, Told::Ledger(ledger::Input::Read { word, contained }));
            self.polled_at = now.mono;
        }
        let drains = status.state != State::Up || status.draining || self.is_leaving;
        self.tell(now, Told::Ledger(ledger::Input::Drain(drains)));
    }

    pub(super) fn due_probes(&mut self, now: Now) -> Vec<Probe> {
        if std::mem::replace(&mut self.followed, self.directory.version()) != self.followed {
            self.prober.follow(self.directory.paths(), now.mono);
        }
        self.prober.read(now.mono, &mut self.hints);
        self.prober.due(now.mono).0
    }

    pub(super) fn end_probe(&mut self, now: Now, probe: &Probe, measured: Measured) {
        if let Some(sample) = self.prober.ended(probe, measured).and_then(|probed| probed.sample()) {
            self.tell(now, Told::Health(health::Input::Sample(sample)));
        }
    }

    fn perform(&mut self, now: Now, steps: Vec<Step>) {
        let mut queue = VecDeque::from(steps);
        while let Some(step) = queue.pop_front() {
            let mut steps = Vec::new();
            match step {
                Step::Tell(Told::Health(input)) => {
                    let mut outputs = Vec::new();
                    self.health.step(now, input, &mut outputs);
                    outputs.into_iter().for_each(|it| self.reports.health_said(&self.health, now, it, &mut steps));
                }
                Step::Tell(Told::Policy(input)) | Step::Offer(input) => {
                    let mut outputs = Vec::new();
                    self.policy.step(now, input, &mut outputs);
                    self.on_policy_outputs(outputs, &mut steps);
                }
                Step::Tell(Told::Ledger(input)) => self.step_ledger(now, input, &mut steps),
                Step::Tell(Told::Mesh(input)) => self.publish(input),
                Step::Call(call) => self.effects.push(Effect::Call(call)),
                Step::Canary(canary) => _ = self.hints.canary(canary),
                Step::Used(path) => _ = self.hints.used(&path, now.mono),
                // The engines move the bytes, and connections are not modelled.
                Step::Stop { .. } | Step::Void(_) | Step::Member { .. } => {}
            }
            queue.extend(steps);
        }
    }

    fn on_policy_outputs(&mut self, outputs: Vec<policy::Output>, steps: &mut Vec<Step>) {
        for output in outputs {
            match output {
                policy::Output::Answer { key, result } => {
                    let costs = self.costs.remove(&key).unwrap();
                    let decided = result.ok().map(|record| Decided {
                        objections: has_objections(&record, &costs).then(|| objections(&self.policy, &record, &costs)),
                        record,
                    });
                    self.effects.push(Effect::Decided(key, decided));
                }
                output => policy_said(output, steps),
            }
        }
    }

    fn step_ledger(&mut self, now: Now, input: ledger::Input, steps: &mut Vec<Step>) {
        let Some((ledger, _)) = &mut self.ledger else { return };
        let mut outputs = Vec::new();
        ledger.step(now, input, &mut outputs);
        for output in outputs {
            match output {
                ledger::Output::Reply { key, reply } => self.effects.push(Effect::Reply(key, reply)),
                ledger::Output::Longest(longest) => self.effects.push(Effect::Persist(longest)),
                output => self.headroom.ledger_said(ledger, output, steps),
            }
        }
    }

    fn publish(&mut self, input: mesh::Input) {
        let (node, generation) = (self.record.node.clone(), self.generation);
        let (kind, event) = match input {
            mesh::Input::PublishLoad(record) => (1, MeshEvent::Load { node, generation, record }),
            mesh::Input::PublishHost(record) => (2, MeshEvent::Host { node, generation, record }),
            // So few paths fit in one chunk.
            mesh::Input::PublishPaths(mut chunks) => {
                let record = chunks.pop().unwrap_or(PathsRecord { chunk: 0, paths: Vec::new() });
                (3, MeshEvent::Paths { observer: node, record })
            }
            other => panic!("the wiring has published {other:?}"),
        };
        self.published.insert(kind, event.clone());
        self.effects.push(Effect::Publish(event));
    }
}
