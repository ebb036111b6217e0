//! A simulated host: its agent process and that process's cores.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use seam_cores::health::{self, HealthCore};
use seam_cores::host::Told;
use seam_cores::host::directory::Directory;
use seam_cores::host::headroom::Headroom;
use seam_cores::host::probes::{Hints, Prober};
use seam_cores::host::reports::Reports;
use seam_cores::host::stalls::Stalls;
use seam_cores::ledger::{self, Ledger};
use seam_cores::mesh::{self, MeshCore};
use seam_cores::policy::Policy;
use seam_cores::policy::view::Own;
use seam_types::core::{Core, Mono, Now};
use seam_types::model::{
    BackendKind, Generation, HostRecord, LeaseId, NodeName, NodeRecord, RailRecord, RequestId, RiskGroup, Role,
};

use super::engine::Engine;
use super::event::Message;
use super::network::mesh_address;
use super::settings::{Gossip, Settings};

/// The maximum number of messages queued for a stopped process; further ones are dropped.
const MAX_BACKLOG: usize = 65_536;

/// The state of a host's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Process {
    /// Running.
    Running,
    /// Stopped, as by SIGSTOP. Messages queue until it resumes.
    Stopped,
    /// Not started, or killed.
    Dead,
}

/// One host, with the state that survives its process.
pub(super) struct Node {
    pub(super) name: NodeName,
    pub(super) decodes: bool,
    pub(super) record: NodeRecord,
    pub(super) process: Process,
    /// The incarnation number: how many times the process has started.
    pub(super) incarnation: u32,
    pub(super) generation: Generation,
    pub(super) clock_offset_ms: i64,
    /// The ledger's record of its longest lease. It is stored on the host's disk, so it survives the process.
    pub(super) longest_lease: Option<ledger::LongestLease>,
    pub(super) engine: Engine,
    pub(super) cores: Option<Cores>,
    /// Messages queued while the process is stopped or catching up.
    backlog: VecDeque<Message>,
    /// Whether an event to process the backlog is scheduled.
    is_draining: bool,
    pub(super) backlog_dropped: u64,
    /// The periods during which the process was stopped.
    stalls: Stalls,
    stopped_ns: u64,
}

/// The state that is lost when the process dies.
pub(super) struct Cores {
    pub(super) health: HealthCore,
    pub(super) policy: Policy,
    pub(super) ledger: Option<Ledger>,
    pub(super) mesh: Option<MeshCore>,
    pub(super) directory: Directory,
    pub(super) reports: Reports,
    /// Each core's earliest scheduled tick.
    pub(super) ticks: [Option<u64>; 4],
    /// The delivery time of the newest message in each core's mailbox.
    pub(super) mail: [u64; 4],
    pub(super) headroom: Headroom,
    pub(super) prober: Prober,
    pub(super) hints: Hints,
    /// The version of the host's directory at the time when the prober last took its list of paths from it. The list is
    /// taken again when the version changes.
    pub(super) followed: Option<u64>,
    /// The requests that await a response from the policy core.
    pub(super) pending_policy: BTreeMap<u64, PolicyRequest>,
    /// The requests that await a response from the ledger core.
    pub(super) pending_ledger: BTreeMap<u64, LedgerRequest>,
    /// Transfers in flight, keyed by the lease that each started with.
    pub(super) transfers: BTreeMap<LeaseId, Transfer>,
}

/// A request that awaits the policy's response.
pub(super) enum PolicyRequest {
    Route(RequestId),
    Plan(LeaseId),
}

/// A request that awaits the ledger's response.
pub(super) enum LedgerRequest {
    Call { ticket: u64 },
    Open { write: u64 },
    Delivered { write: u64 },
    NoReply,
}

/// A transfer at its source, with the id of its current write.
pub(super) struct Transfer {
    pub(super) bytes: u64,
    pub(super) write: Option<u64>,
}

impl Node {
    /// The `index`-th host of the world, prefill hosts first; not yet started.
    pub(super) fn new(settings: &Settings, index: usize) -> Result<Self, seam_types::model::InvalidName> {
        let decodes = index >= settings.prefill;
        let text = if decodes { format!("d{}", index - settings.prefill) } else { format!("p{index}") };
        let name = NodeName::new(&text)?;
        let mut rails = Vec::new();
        for rail in 0..settings.rails {
            rails.push(RailRecord {
                name: seam_types::model::RailName::new(&format!("r{rail}"))?,
                group: seam_types::model::RailName::new("default")?,
                backend: BackendKind::Mock,
                address: format!("10.0.{}.{}:7000", index / 250, index % 250),
                bandwidth_gbps: settings.bandwidth_gbps,
            });
        }
        let certificate = match &settings.gossip {
            Gossip::Cores { keys, .. } => keys.get(index).map(|key| key.certificate.clone()).unwrap_or_default(),
            Gossip::Direct { .. } => Vec::new(),
        };
        let record = NodeRecord {
            node: name.clone(),
            roles: vec![if decodes { Role::Decode } else { Role::Prefill }],
            pool: if decodes { Some(seam_types::model::PoolName::new("pool")?) } else { None },
            model: None,
            compat: None,
            risk_group: if decodes { Some(RiskGroup::new(&text)?) } else { None },
            rails,
            certificate,
        };
        Ok(Self {
            name,
            decodes,
            record,
            process: Process::Dead,
            incarnation: 0,
            generation: 0,
            clock_offset_ms: 0,
            longest_lease: None,
            engine: Engine::default(),
            cores: None,
            backlog: VecDeque::new(),
            is_draining: false,
            backlog_dropped: 0,
            stalls: Stalls::default(),
            stopped_ns: 0,
        })
    }

    pub(super) fn is_running(&self) -> bool {
        self.process == Process::Running
    }

    pub(super) fn now(&self, now_ns: u64) -> Now {
        let wall_ms = (super::START_MS + now_ns / 1_000_000).saturating_add_signed(self.clock_offset_ms);
        Now { mono: Mono(now_ns), wall_ms }
    }

    /// Starts a new process with empty state. The process gets `generation` if that is given, and otherwise a
    /// generation higher than that of the previous process.
    pub(super) fn start(&mut self, settings: &Settings, index: usize, now_ns: u64, generation: Option<Generation>) {
        self.incarnation += 1;
        self.process = Process::Running;
        let next = self.generation.saturating_add(1).max(self.now(now_ns).wall_ms);
        self.generation = generation.unwrap_or(next);
        self.backlog.clear();
        self.stalls = Stalls::default();
        let own = Own {
            node: self.name.clone(),
            rails: if self.decodes { Vec::new() } else { self.record.rails.clone() },
            model: None,
            compat: None,
        };
        let mesh = match &settings.gossip {
            Gossip::Cores { size, cluster, ca_der, .. } => Some(MeshCore::new(mesh::Settings {
                node: self.name.clone(),
                cluster: cluster.clone(),
                ca_der: ca_der.clone(),
                addr: mesh_address(index),
                generation: self.generation,
                size: *size,
                seed: settings.seed,
            })),
            Gossip::Direct { .. } => None,
        };
        let ledger = Ledger::new(self.name.clone(), self.generation, settings.ledger.clone());
        // Stagger probes across hosts and incarnations.
        let probing_seed = settings.seed ^ ((index as u64) << 32) ^ u64::from(self.incarnation);
        let mut prober = Prober::new(settings.rates(probing_seed), Mono(now_ns));
        prober.confirm_for(&settings.health);
        self.cores = Some(Cores {
            health: HealthCore::default(),
            policy: Policy::new(self.generation, own.clone(), settings.policy.clone()),
            ledger: self.decodes.then_some(ledger),
            mesh,
            directory: Directory::new(self.name.clone(), own.rails, self.decodes),
            reports: Reports::default(),
            ticks: [None; 4],
            mail: [0; 4],
            headroom: Headroom::new(self.name.clone(), self.generation, HostRecord::default()),
            prober,
            hints: Hints::default(),
            followed: None,
            pending_policy: BTreeMap::new(),
            pending_ledger: BTreeMap::new(),
            transfers: BTreeMap::new(),
        });
    }

    /// The cores' initial inputs. As in an agent, the policy learns of its own host from the host's node record.
    pub(super) fn initial_inputs(&self, settings: &Settings) -> Vec<Told> {
        let record = Arc::new(self.record.clone());
        let mut inputs = vec![
            Told::Policy(seam_cores::policy::Input::Peer { generation: self.generation, record }),
            Told::Health(health::Input::Configure(settings.health.clone())),
        ];
        if self.decodes {
            inputs.extend(self.longest_lease.map(|longest| Told::Ledger(ledger::Input::Recover(longest))));
            inputs.push(Told::Ledger(ledger::Input::Tick));
        }
        inputs
    }

    pub(super) fn kill(&mut self) {
        self.process = Process::Dead;
        self.cores = None;
        self.backlog.clear();
        self.is_draining = false;
    }

    pub(super) fn stop(&mut self, now_ns: u64) {
        if self.process == Process::Running {
            self.process = Process::Stopped;
            self.stopped_ns = now_ns;
        }
    }

    /// Resumes a stopped process. Returns whether the caller must start processing its backlog.
    pub(super) fn resume(&mut self, now_ns: u64) -> bool {
        if self.process != Process::Stopped {
            return false;
        }
        self.process = Process::Running;
        self.stalls.add(Mono(self.stopped_ns), Mono(now_ns));
        !std::mem::replace(&mut self.is_draining, true)
    }

    /// Whether the backlog has messages.
    pub(super) fn has_backlog(&self) -> bool {
        !self.backlog.is_empty()
    }

    /// Pops the oldest queued message; `None` if the backlog is empty or the process is not running.
    pub(super) fn pop_backlog(&mut self) -> Option<Message> {
        let next = if self.is_running() { self.backlog.pop_front() } else { None };
        self.is_draining = next.is_some();
        next
    }

    /// Adds a message to the backlog, or drops it if the backlog is full.
    pub(super) fn push_backlog(&mut self, message: Message) {
        if self.backlog.len() < MAX_BACKLOG {
            self.backlog.push_back(message);
        } else {
            self.backlog_dropped += 1;
        }
    }

    /// How long the process has spent stopped since `start_ns`, in milliseconds.
    pub(super) fn late_ms(&self, start_ns: u64, now_ns: u64) -> f64 {
        self.stalls.late_ms(Mono(start_ns), Mono(now_ns), None)
    }
}

impl Cores {
    /// The time at which a core next needs a tick.
    pub(super) fn deadline(&self, core: usize) -> Option<Mono> {
        match core {
            0 => self.health.deadline(),
            1 => self.policy.deadline(),
            2 => self.ledger.as_ref().and_then(Core::deadline),
            _ => self.mesh.as_ref().and_then(Core::deadline),
        }
    }
}
