//! The daemon: actors that own the cores, and everything that does I/O. The only code that knows
//! ractor.
//!
//! ```text
//!              HTTP ── api ── service
//!                               │
//!   ┌──────────┬────────────────┼──────────────┐
//! health ──▶ policy ──Ask──▶ (mesh) ──▶ ledger of another host
//!   ▲          │ Plan                       ▲
//! probe     transfer ──▶ rails ──bytes──▶ rails of another host ──▶ landing ──▶ its ledger
//!   ▲          ▲
//!   └────── directory ◀── mesh events
//! ```
//!
//! What passes between these parts stands in [`host`](crate::host): here it is done. `cores` owns the cores, `traffic`
//! measures and moves, `serve` answers others.

pub(crate) mod addresses;
mod clock;
mod cores;
mod exit;
pub(crate) mod folder;
pub(crate) mod launch;
mod links;
pub mod reload;
mod serve;
mod settings;
mod supervisor;
mod traffic;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{BoxFuture, OptionFuture};
use ractor::ActorRef;
use ractor::concurrency::JoinHandle;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use crate::arena::{Arena, ArenaError};
use crate::config::{AgentConfig, ApiConfig, ArenaConfig, Config, Credentials};
use crate::console::Kind;
use crate::core::Core as _;
use crate::health::HealthCore;
use crate::host::directory::Directory;
use crate::host::headroom::Headroom;
use crate::ledger::{Ledger, Stage};
use crate::metrics::Metrics;
use crate::model::{Generation, HostEngine, HostRecord, NodeName, NodeRecord, PAGE_BYTES, RailRecord, Role};
use crate::net::{NetError, NodeIdentity, ResetSecret, TlsError};
use crate::policy::Policy;
use crate::transport::mock::InvalidFaults;
use addresses::{Addresses, NoAddress};
use cores::health::HealthEffects;
use cores::journal::Prepared;
use cores::ledger::{LedgerDoor, LedgerEffects, Past};
use cores::mesh::{Life, MeshHandle, MeshSettings, MeshStartError};
use cores::owner::Owner;
use cores::policy::PolicyEffects;
use cores::steps::MAX_EVENTS;
pub use cores::{journal, mesh};
use cores::{lease_calls, steps};
pub use exit::exit;
use folder::{Folder, FolderError, HeldFile};
use links::{Answering, Links};
use serve::api::{ApiError, ApiServer, Limits};
use serve::service::{Agency, Holders, Service};
pub use serve::{api, service};
use serve::{console, gauges};
pub(crate) use serve::{engine, gateway, http};
use traffic::transfer::Transfers;
use traffic::{probe, rails, transfer};

/// The target of the line that a gateway logs for each request.
pub const REQUEST_LOG: &str = "seam::agent::serve::gateway::account";

/// Messages that may wait for one core, open questions included.
const MAX_WAITING: usize = 16_384;
/// How long it may take to hand back leases then.
const HAND_BACK_LIMIT: Duration = Duration::from_secs(2);
/// How long transfers from here, and those that this host has granted a place for, may go on after a stop was asked for.
const DRAIN_LIMIT: Duration = Duration::from_secs(5);

/// How long it may take to bring the journal to the disk at the end.
const JOURNAL_LIMIT: Duration = Duration::from_secs(5);

/// Why an agent did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Its certificate cannot be used.
    #[error("tls: {0}")]
    Tls(#[from] TlsError),
    /// A folder of it cannot be had: another agent has it, or it cannot be written.
    #[error(transparent)]
    Folder(#[from] FolderError),
    /// Its arena cannot be had.
    #[error("arena: {0}")]
    Arena(#[from] ArenaError),
    /// Others could not be told where it is.
    #[error(transparent)]
    Address(#[from] NoAddress),
    /// It cannot join.
    #[error("mesh: {0}")]
    Mesh(#[from] MeshStartError),
    /// A rail cannot be had.
    #[error("rails.{rail}: {source}")]
    Rail {
        /// Which.
        rail: String,
        /// Why.
        source: NetError,
    },
    /// A rail's faults make no sense.
    #[error("rails.{rail}: {source}")]
    Faults {
        /// Which.
        rail: String,
        /// Why.
        source: InvalidFaults,
    },
    /// No rail's backend starts.
    #[error("rails.{rail}.backend: {detail}; no other rail started")]
    Backend {
        /// Which rail, of several the last.
        rail: String,
        /// Why.
        detail: String,
    },
    /// The HTTP API cannot be served.
    #[error("{0}")]
    Api(#[from] ApiError),
    /// An actor did not start.
    #[error("actor: {0}")]
    Actor(#[from] ractor::SpawnErr),
    /// The system gives no random numbers.
    #[error("random numbers: {0}")]
    Random(getrandom::Error),
}

/// A running agent.
pub struct Agent {
    node: NodeName,
    links: Arc<Links>,
    service: Service,
    api: ApiServer,
    gateway: Option<ApiServer>,
    metrics: Option<ApiServer>,
    supervisor: ActorRef<supervisor::Message>,
    tasks: JoinSet<()>,
    watch: AbortHandle,
    config: watch::Sender<Arc<AgentConfig>>,
    reloads: Arc<AtomicU64>,
    /// Held until the agent has ended.
    _data_dir: Option<Folder>,
    _arena: Option<HeldFile>,
}

impl Agent {
    /// Starts everything; when this returns, the agent is a member or waits to be joined, and
    /// answers on its API.
    ///
    /// # Errors
    /// [`StartError`] names the part of the configuration that is at fault.
    pub async fn start(config: Config) -> Result<Self, StartError> {
        let agent = Self::start_boxed(config.into()).await?;
        agent.links.direct.logs_first_status.store(true, Ordering::Relaxed);
        Ok(agent)
    }

    /// An `async fn` is compiled into each crate that awaits it, with every task that it spawns. Behind a trait object
    /// the agent is compiled once, and not again for each program and test.
    #[inline(never)]
    fn start_boxed(config: AgentConfig) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(async move {
            let metrics = Arc::new(Metrics::new(config.policy.profile.as_str(), config.metrics.max_paths));
            let links = Arc::new(Links::new(metrics));
            let (supervisor, ended) = supervisor::start().await?;
            let agent = Self::assemble(Arc::new(config), links.clone(), supervisor.clone(), ended).await;
            if agent.is_err() {
                take_down(&links, &supervisor).await;
            }
            agent
        })
    }

    async fn assemble(
        config: Arc<AgentConfig>,
        links: Arc<Links>,
        supervisor: ActorRef<supervisor::Message>,
        supervisor_ended: JoinHandle<()>,
    ) -> Result<Self, StartError> {
        let node = config.node.name.clone();
        config.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        let hold = || Folder::hold("node.data_dir", &config.node.data_dir, &node);
        let data_dir = (!config.fallbacks.no_data_dir).then(hold).transpose()?;
        let identity = Arc::new(identity(&config)?);
        // Two ledgers would hand out the same pages.
        let held = |arena: &ArenaConfig| HeldFile::hold("arena.path", &arena.path, &node);
        let held_arena = config.arena.as_ref().map(held).transpose()?;
        let arena = match &config.arena {
            Some(configured) => Arc::new(Arena::open(&configured.path, configured.size)?),
            // An engine moves the bytes: probes alone need no memory to land in.
            None => Arc::new(Arena::anonymous(PAGE_BYTES)?),
        };
        let (running, current) = watch::channel(config.clone());
        links.metrics.configured(config.policy.profile.as_str(), &config.hash());
        let mut tasks = JoinSet::new();
        tasks.spawn(supervisor::vital("lateness", links.lateness.clone().watch(!config.rails.is_empty())));

        let (events, heard) = mpsc::channel(MAX_EVENTS);
        let kept = prepare_journal(&config, current.clone(), &links, data_dir.as_ref())?;
        let told = Addresses::of(&config, &addresses::System).await?;
        let mesh = start_mesh(&config, told.mesh, &identity, &links, events, kept).await?;
        let generation = mesh.generation();
        let _ = links.mesh.set(mesh);
        let rails = rails::start(&config, &identity, &arena, &links)?;
        let _ = links.rails.set(rails.clone());
        if let Some(hosted) = engine::HostedEngines::new(&config)? {
            let _ = links.hosted.set(hosted);
        }
        let records = rails::records(&config, &rails, &told);
        let own_record = node_record(&config, &identity, records.clone());
        start_cores(&config, &links, generation, &own_record, &supervisor).await?;

        let rails = settings::own(&config, &records).rails;
        let directory = Directory::new(node.clone(), rails, links.ledger.get().is_some());
        tasks.spawn(supervisor::vital("directory", steps::follow(links.clone(), directory, heard)));
        let transfers = Transfers::default();
        keep(&supervisor, "transfer", transfer::starter(transfers.clone(), links.clone()))?;
        let _ = links.transfers.set(transfers);
        let prober = probe::Settings { config: current.clone(), seed: random()? };
        keep(&supervisor, "probe", probe::starter(links.clone(), prober))?;
        tasks.spawn(supervisor::vital("gauges", gauges::keep(links.clone(), node.clone())));
        let moved = moved(links.clone(), config.clone(), own_record.clone());
        let follow = addresses::follow(Arc::new(config.base.clone()), told, addresses::System, moved);
        tasks.spawn(supervisor::vital("addresses", follow));
        if let Some(mesh) = links.mesh.get() {
            mesh.publish_node(own_record.clone());
            if links.ledger.get().is_none() {
                // A ledger's first word says it, and whether the host recovers.
                mesh.publish_host(host_record(&links));
            }
        }

        let reloads = Arc::new(AtomicU64::new(0));
        let agency = Arc::new(Agency {
            links: links.clone(),
            arena_bytes: config.arena.as_ref().map(|_| arena.size()),
            node: node.clone(),
            record: own_record,
            generation,
            started: Instant::now(),
            closing: AtomicBool::new(false),
            made_up_ids: AtomicU64::new(1),
            holders: Holders::default(),
            config: current.clone(),
            reloads: reloads.clone(),
        });
        // Weak: what the use cases work with has the links in it.
        let answering: Weak<dyn Answering> = Arc::downgrade(&agency) as Weak<dyn Answering>;
        let _ = links.answering.set(answering);
        links.console.memory.note(&node, Kind::Start, format!("{node} started"));
        tasks.spawn(supervisor::vital("console", console::keep(agency.clone())));
        let service = Service::of(agency);
        links.router.configure(&config);
        if links.hosted.get().is_some() {
            tasks.spawn(supervisor::vital("engine", engine::hosted::watch(links.clone(), current.clone())));
        }
        if config.gateway.is_some() {
            links.direct.configure(&links, engine::direct::load(&config)?);
            tasks.spawn(supervisor::vital("direct engines", engine::direct::watch(links.clone())));
        }
        if links.hosted.get().is_some() || config.gateway.is_some() {
            tasks.spawn(supervisor::vital("trials", engine::trial::run(links.clone(), current.clone())));
        }
        if config.gateway.is_some() || config.has_role(Role::Router) {
            tasks.spawn(supervisor::vital("hosts", gateway::follow(links.clone(), node.clone())));
        }
        let gateway = match &config.gateway {
            Some(gateway) => {
                Some(gateway::start(gateway, current, (&links, service.clone()), (node.clone(), generation)).await?)
            }
            None => None,
        };
        let metrics = match config.metrics.bind {
            Some(bind) => Some(api::serve_metrics(bind, links.metrics.clone()).await?),
            None => None,
        };
        let api = serve_api(&config, &service, &links.metrics).await?;
        let watch = tasks.spawn(supervisor::watch(supervisor_ended, links.clone()));
        tracing::info!(%node, generation, api = %api.address(), config = %config.hash(), "started");
        Ok(Self {
            node,
            links,
            service,
            api,
            gateway,
            metrics,
            supervisor,
            tasks,
            watch,
            config: running,
            reloads,
            _data_dir: data_dir,
            _arena: held_arena,
        })
    }

    /// Its name.
    #[must_use]
    pub fn node(&self) -> &NodeName {
        &self.node
    }

    /// Where its API listens.
    #[must_use]
    pub fn api_addr(&self) -> SocketAddr {
        self.api.address()
    }

    /// Where its gateway listens, if it is one.
    #[must_use]
    pub fn gateway_addr(&self) -> Option<SocketAddr> {
        self.gateway.as_ref().map(ApiServer::address)
    }

    /// Where its metrics are read without a token, if anywhere.
    #[must_use]
    pub fn metrics_addr(&self) -> Option<SocketAddr> {
        self.metrics.as_ref().map(ApiServer::address)
    }

    /// Where its mesh endpoint listens.
    #[must_use]
    pub fn mesh_addr(&self) -> Option<SocketAddr> {
        self.links.mesh.get().map(MeshHandle::addr)
    }

    /// Its metrics.
    #[must_use]
    pub fn metrics(&self) -> &Metrics {
        &self.links.metrics
    }

    /// Its use cases, without HTTP.
    #[must_use]
    pub fn service(&self) -> &Service {
        &self.service
    }

    /// Takes no new work, lets transfers end, hands back leases, leaves the mesh and stops.
    pub async fn shutdown(mut self) {
        if let Some(gateway) = self.gateway.take() {
            if let Some(link) = self.links.gateway.get() {
                link.mark_stopping();
            }
            // It serves for as long as whoever sends requests may need to hear of it.
            let notice = self.config.borrow().gateway.as_ref().map(|gateway| gateway.notice);
            tokio::time::sleep(notice.unwrap_or_default()).await;
            gateway.shutdown().await;
        }
        self.service.close();
        self.links.doors.leave(|word| self.links.tell_own_ledger(word));
        let ended = Instant::now() + DRAIN_LIMIT;
        while awaits_bytes(&self.links).await && Instant::now() < ended {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.api.shutdown().await;
        if let Some(metrics) = self.metrics.take() {
            metrics.shutdown().await;
        }
        // What is not handed back within the limit ends by its time to live.
        let _ = tokio::time::timeout(HAND_BACK_LIMIT, hand_back(&self.links, &self.service, &self.node)).await;
        self.watch.abort();
        if let Some(rails) = self.links.rails.get() {
            rails.close().await;
        }
        let data_dir = self.config.borrow().node.data_dir.clone();
        end_life(&self.links, &Past::of(&data_dir)).await;
        self.tasks.shutdown().await;
        take_down(&self.links, &self.supervisor).await;
    }

    /// Whether every core still takes its turns. Waits for them; whoever asks sets a limit.
    pub async fn alive(&self) -> bool {
        let Links { health, policy, ledger, .. } = &*self.links;
        let health = async { OptionFuture::from(health.get().map(Owner::turn)).await != Some(false) };
        let policy = async { OptionFuture::from(policy.get().map(Owner::turn)).await != Some(false) };
        let ledger = async { OptionFuture::from(ledger.get().map(Owner::turn)).await != Some(false) };
        let (health, policy, ledger) = tokio::join!(health, policy, ledger);
        health && policy && ledger
    }
}

/// Whether a transfer from here is under way, or one to here is or may begin at any moment.
async fn awaits_bytes(links: &Links) -> bool {
    if links.transfers.get().is_some_and(|transfers| transfers.running() > 0) {
        return true;
    }
    let Some(ledger) = links.ledger.get() else { return false };
    let granted = ledger.read(|ledger, _| ledger.held().any(|held| held.stage == Stage::Granted)).await;
    matches!(granted, Ok(Some(true)))
}

/// Notes, once no stream writes any more, that this life leaves no lease behind, if it is so.
async fn end_life(links: &Links, past: &Past) {
    let Some(ledger) = links.ledger.get() else { return };
    if let Ok(Some(true)) = ledger.read(|ledger, _| ledger.leaves_nothing()).await {
        past.forget();
    }
}

/// Ends whatever has been started.
async fn take_down(links: &Links, supervisor: &ActorRef<supervisor::Message>) {
    if let Some(rails) = links.rails.get() {
        rails.close().await;
    }
    if let Some(mesh) = links.mesh.get() {
        mesh.leave().await;
    }
    supervisor.stop(None);
    if let Some(journal) = links.journal.get().cloned() {
        let closed = tokio::task::spawn_blocking(move || journal.close(JOURNAL_LIMIT)).await;
        if !matches!(closed, Ok(true)) {
            tracing::error!("the journal is not closed in time");
        }
    }
}

fn prepare_journal(
    config: &Config,
    current: watch::Receiver<Arc<AgentConfig>>,
    links: &Links,
    data_dir: Option<&Folder>,
) -> Result<Option<Prepared>, FolderError> {
    let settings = journal::Settings {
        node: config.node.name.clone(),
        journal: config.journal.clone(),
        records: config.records.clone(),
        config_hash: Box::new(move || current.borrow().hash()),
    };
    journal::prepare_with(settings, links.metrics.clone(), links.clock, data_dir)
}

/// Releases every lease that this node holds on others, all at once.
async fn hand_back(links: &Arc<Links>, service: &Service, node: &NodeName) {
    let Ok(leases) = service.leases().await else { return };
    let held = leases.into_iter().map(|lease| lease.id).filter(|lease| lease.node != *node);
    let each = held.map(async |lease| lease_calls::hand_back(links, lease).await);
    futures_util::future::join_all(each).await;
}

/// Without a configured address, a second gateway on one machine takes any free port.
async fn serve_api(config: &AgentConfig, service: &Service, metrics: &Arc<Metrics>) -> Result<ApiServer, ApiError> {
    let serve = async |api| api::serve(api, service.clone(), metrics.clone(), Limits::default()).await;
    let any_port = ApiConfig { bind: SocketAddr::new(config.api.bind.ip(), 0), ..config.api.clone() };
    match serve(&config.api).await {
        Err(ApiError::Bind { .. }) if config.fallbacks.any_api_port => serve(&any_port).await,
        served => served,
    }
}

fn identity(config: &AgentConfig) -> Result<NodeIdentity, TlsError> {
    let (cluster, node) = (config.node.cluster.as_str(), &config.node.name);
    let identity = match config.credentials() {
        Credentials::Files { ca, cert, key } => NodeIdentity::load(cluster, node, &ca, &cert, &key),
        Credentials::Dev { .. } if config.fallbacks.private_ca => NodeIdentity::private(cluster, node),
        Credentials::Dev { dir } => NodeIdentity::dev(cluster, node, &dir),
    };
    if config.fallbacks.no_data_dir {
        return identity;
    }
    Ok(identity?.with_reset_secret(ResetSecret::load_or_create(&config.node.data_dir)?))
}

async fn start_mesh(
    config: &AgentConfig,
    advertise: Option<SocketAddr>,
    identity: &Arc<NodeIdentity>,
    links: &Arc<Links>,
    events: mpsc::Sender<crate::mesh::MeshEvent>,
    kept: Option<Prepared>,
) -> Result<MeshHandle, StartError> {
    let settings = MeshSettings {
        node: config.node.name.clone(),
        cluster: config.node.cluster.clone(),
        bind: config.mesh.bind,
        advertise,
        seeds: config.mesh.seeds.clone(),
        size: config.mesh.size,
        data_dir: config.node.data_dir.clone(),
        seed: random()?,
    };
    let metrics = links.metrics.clone();
    let hear = move |event| {
        if events.try_send(event).is_err() {
            metrics.dropped("mesh_events");
        }
    };
    let door = Arc::new(LedgerDoor(links.clone()));
    let shared = links.clone();
    let tape = move |generation| {
        let Some(kept) = kept else { return Ok(None) };
        let journal = kept.begin(generation)?;
        let tape = journal.tape();
        // Set once: this is called once.
        let _ = shared.journal.set(journal);
        Ok(tape)
    };
    let life = Life { clock: links.clock, is_stored: !config.fallbacks.no_data_dir, tape: Box::new(tape) };
    Ok(MeshHandle::start_life(settings, identity.clone(), Arc::new(hear), door, life).await?)
}

fn node_record(config: &Config, identity: &NodeIdentity, rails: Vec<RailRecord>) -> NodeRecord {
    let decode = settings::ledger(config, None).and(config.decode.as_ref());
    NodeRecord {
        node: config.node.name.clone(),
        roles: config.node.roles.clone(),
        pool: decode.map(|decode| decode.pool.clone()),
        model: config.node.model.clone(),
        compat: config.node.compat.clone(),
        risk_group: decode.and_then(|decode| decode.risk_group.clone()),
        rails,
        certificate: identity.certificate_der().to_vec(),
    }
}

/// Tells the others where this host is from now on.
fn moved(links: Arc<Links>, config: Arc<AgentConfig>, record: NodeRecord) -> impl Fn(&Addresses) {
    move |told| {
        let (Some(mesh), Some(rails)) = (links.mesh.get(), links.rails.get()) else { return };
        if let Some(addr) = told.mesh {
            mesh.set_addr(addr);
        }
        mesh.publish_node(NodeRecord { rails: rails::records(&config, rails, told), ..record.clone() });
    }
}

/// What this host says of itself beyond its record as a node.
fn host_record(links: &Links) -> HostRecord {
    let engine = links.hosted.get().map(|hosted| {
        let status = &hosted.report().status;
        HostEngine { kind: status.kind.clone(), url: status.url.clone() }
    });
    HostRecord { build: crate::BUILD.to_owned(), engine, ..HostRecord::default() }
}

async fn start_cores(
    config: &AgentConfig,
    links: &Arc<Links>,
    generation: Generation,
    own: &NodeRecord,
    supervisor: &ActorRef<supervisor::Message>,
) -> Result<(), StartError> {
    let (clock, cell) = (links.clock, supervisor.get_cell());
    let policy = Policy::new(generation, settings::own(config, &own.rails), settings::policy(config));
    let policy =
        Owner::spawn(cell.clone(), clock, (policy, links.tape()), PolicyEffects::new(links.clone()), MAX_WAITING)
            .await?;
    policy.tell(crate::policy::Input::Peer { generation, record: Arc::new(own.clone()) });
    let _ = links.policy.set(policy);
    if let Some(terms) = settings::ledger(config, None) {
        let ledger = Ledger::new(config.node.name.clone(), generation, terms);
        let past = Past::of(&config.node.data_dir);
        let lost = past.longest_lease();
        let headroom = Headroom::new(config.node.name.clone(), generation, host_record(links));
        let effects = LedgerEffects::new(links.clone(), headroom, past);
        let ledger = Owner::spawn(cell.clone(), clock, (ledger, links.tape()), effects, MAX_WAITING).await?;
        if let Some(longest) = lost {
            tracing::warn!(
                "the earlier life did not end cleanly: no lease is granted until its engine reports or its leases are over"
            );
            ledger.tell(crate::ledger::Input::Recover(longest));
        }
        // The first turn tells the mesh what there is.
        ledger.tell(crate::ledger::Input::Tick);
        let _ = links.ledger.set(ledger);
        // Nothing is taken in before its engine has said that it can.
        links.doors.engine(config.engine.is_some(), |word| links.tell_own_ledger(word));
    }
    let mut health = HealthCore::default();
    health.step(links.clock.now(), crate::health::Input::Configure(settings::health(config)), &mut Vec::new());
    let health =
        Owner::spawn(cell, clock, (health, links.tape()), HealthEffects::new(links.clone()), MAX_WAITING).await?;
    let _ = links.health.set(health);
    Ok(())
}

fn keep(
    supervisor: &ActorRef<supervisor::Message>,
    name: &'static str,
    starter: supervisor::Starter,
) -> Result<(), StartError> {
    supervisor
        .send_message(supervisor::Message::Keep(name, starter))
        .map_err(|error| StartError::Actor(ractor::SpawnErr::StartupFailed(error.to_string().into())))
}

fn random() -> Result<u64, StartError> {
    getrandom::u64().map_err(StartError::Random)
}
