//! The daemon: the actors that own the cores, and all I/O. No other module depends on ractor.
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
//! [`host`](crate::cores::host) decides what passes between these parts, and this module performs it. `actors` owns the
//! cores, `traffic` runs probes and transfers, `api` is the control API, and `gateway` serves clients.

mod actors;
pub(crate) mod addresses;
pub mod api;
mod arrivals;
mod clock;
mod console;
pub(crate) mod engine;
mod exit;
pub(crate) mod folder;
pub(crate) mod gateway;
mod gauges;
pub(crate) mod http;
pub(crate) mod launch;
mod links;
mod questions;
pub mod reload;
pub mod service;
mod settings;
mod start;
mod store;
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

use crate::base::model::{NodeName, PAGE_BYTES, Role};
use crate::cores::console::Kind;
use crate::cores::host::directory::Directory;
use crate::cores::ledger::Stage;
use crate::io::arena::{Arena, ArenaError};
use crate::io::config::{AgentConfig, ArenaConfig, Config};
use crate::io::metrics::Metrics;
use crate::io::net::{NetError, TlsError};
use crate::io::transport::mock::InvalidFaults;
use actors::ledger::Past;
use actors::mesh::{MeshHandle, MeshStartError};
use actors::owner::Owner;
use actors::steps::MAX_EVENTS;
pub use actors::{journal, mesh};
use actors::{lease_calls, steps};
use addresses::{Addresses, NoAddress};
use api::{ApiError, ApiServer};
pub use exit::exit;
use folder::{Folder, FolderError, HeldFile};
use links::{Answering, Links};
use service::{Agency, Holders, Service};
use start::{
    host_record, identity, keep, moved, node_record, prepare_journal, random, serve_api, start_cores, start_mesh,
};
use traffic::transfer::Transfers;
use traffic::{probe, rails, transfer};

/// The tracing target of the gateway's per-request log line.
pub const REQUEST_LOG: &str = "seam::agent::serve::gateway::account";

/// Mailbox capacity of one core, including requests that await a response.
const MAX_WAITING: usize = 16_384;
/// Timeout for releasing leases during shutdown.
const HAND_BACK_LIMIT: Duration = Duration::from_secs(2);
/// Shutdown's timeout for outgoing transfers, and for incoming ones that have a lease.
const DRAIN_LIMIT: Duration = Duration::from_secs(5);

/// Timeout for flushing the journal during shutdown.
const JOURNAL_LIMIT: Duration = Duration::from_secs(5);

/// An error that prevents an agent from starting.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The certificate is unusable.
    #[error("tls: {0}")]
    Tls(#[from] TlsError),
    /// A directory is locked by another agent, or is not writable.
    #[error(transparent)]
    Folder(#[from] FolderError),
    /// The arena could not be opened.
    #[error("arena: {0}")]
    Arena(#[from] ArenaError),
    /// An advertised name does not resolve.
    #[error(transparent)]
    Address(#[from] NoAddress),
    /// The mesh failed to start.
    #[error("mesh: {0}")]
    Mesh(#[from] MeshStartError),
    /// A rail's endpoint could not be opened.
    #[error("rails.{rail}: {source}")]
    Rail {
        /// The rail's name.
        rail: String,
        /// The cause.
        source: NetError,
    },
    /// A rail's fault injection settings are invalid.
    #[error("rails.{rail}: {source}")]
    Faults {
        /// The rail's name.
        rail: String,
        /// The cause.
        source: InvalidFaults,
    },
    /// Every rail's backend failed to start.
    #[error("rails.{rail}.backend: {detail}; no other rail started")]
    Backend {
        /// The last rail that failed.
        rail: String,
        /// The cause.
        detail: String,
    },
    /// The HTTP API failed to start.
    #[error("{0}")]
    Api(#[from] ApiError),
    /// An actor did not start.
    #[error("actor: {0}")]
    Actor(#[from] ractor::SpawnErr),
    /// The system's random number source failed.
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
    /// Locked until the agent is dropped.
    _data_dir: Option<Folder>,
    _arena: Option<HeldFile>,
}

impl Agent {
    /// Starts the agent. On return, it serves its API and has joined the mesh or is waiting for peers.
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
            // An engine transfers the data, and probes need no arena.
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
        let _ = links.own_record.set(own_record.clone().into());
        let moved = moved(links.clone(), config.clone());
        let follow = addresses::follow(Arc::new(config.base.clone()), told, addresses::System, moved);
        tasks.spawn(supervisor::vital("addresses", follow));
        if let Some(mesh) = links.mesh.get() {
            mesh.publish_node(own_record.clone());
            if links.ledger.get().is_none() {
                // With a ledger, its first output publishes the host record, including the recovery state.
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
        // Weak, to avoid a cycle: `Agency` holds the links.
        let answering: Weak<dyn Answering> = Arc::downgrade(&agency) as Weak<dyn Answering>;
        let _ = links.answering.set(answering);
        links.console.memory.note(&node, Kind::Start, format!("{node} started"));
        tasks.spawn(supervisor::vital("console", console::keep(agency.clone())));
        let service = Service::of(agency);
        links.router.configure(&config);
        if links.hosted.get().is_some() {
            tasks.spawn(supervisor::vital("engine", engine::hosted::watch(links.clone(), generation, current.clone())));
        }
        if config.gateway.is_some() {
            links.direct.configure(&links, engine::direct::load(&config)?);
            tasks.spawn(supervisor::vital("direct engines", engine::direct::watch(links.clone())));
            tasks.spawn(supervisor::vital("discovery", engine::discovery::run(links.clone())));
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

    /// The node's name.
    #[must_use]
    pub fn node(&self) -> &NodeName {
        &self.node
    }

    /// The API's listen address.
    #[must_use]
    pub fn api_addr(&self) -> SocketAddr {
        self.api.address()
    }

    /// The gateway's listen address, if a gateway is configured.
    #[must_use]
    pub fn gateway_addr(&self) -> Option<SocketAddr> {
        self.gateway.as_ref().map(ApiServer::address)
    }

    /// The address of the unauthenticated metrics listener, if one is configured.
    #[must_use]
    pub fn metrics_addr(&self) -> Option<SocketAddr> {
        self.metrics.as_ref().map(ApiServer::address)
    }

    /// The address at which peers reach the mesh endpoint.
    #[must_use]
    pub fn mesh_addr(&self) -> Option<SocketAddr> {
        self.links.mesh.get().map(MeshHandle::addr)
    }

    /// The agent's metrics.
    #[must_use]
    pub fn metrics(&self) -> &Metrics {
        &self.links.metrics
    }

    /// The API's operations, callable without HTTP.
    #[must_use]
    pub fn service(&self) -> &Service {
        &self.service
    }

    /// Shuts down gracefully: refuses new work, waits for transfers, releases leases and leaves the mesh.
    pub async fn shutdown(mut self) {
        if let Some(gateway) = self.gateway.take() {
            if let Some(link) = self.links.gateway.get() {
                link.mark_stopping();
            }
            // Keep serving for the notice period, so that load balancers see the shutdown first.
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
        // Leases that are not released in time expire by their TTL.
        let _ = tokio::time::timeout(HAND_BACK_LIMIT, hand_back(&self.links, &self.service, &self.node)).await;
        self.watch.abort();
        if let Some(rails) = self.links.rails.get() {
            rails.close().await;
        }
        let past = start::past(&self.config.borrow());
        end_life(&self.links, &past).await;
        self.tasks.shutdown().await;
        take_down(&self.links, &self.supervisor).await;
    }

    /// Liveness check: whether every core still takes steps. The caller must apply a timeout.
    pub async fn alive(&self) -> bool {
        let Links { health, policy, ledger, .. } = &*self.links;
        let health = async { OptionFuture::from(health.get().map(Owner::turn)).await != Some(false) };
        let policy = async { OptionFuture::from(policy.get().map(Owner::turn)).await != Some(false) };
        let ledger = async { OptionFuture::from(ledger.get().map(Owner::turn)).await != Some(false) };
        let (health, policy, ledger) = tokio::join!(health, policy, ledger);
        health && policy && ledger
    }
}

/// Whether an outgoing transfer is in flight, or an incoming one is in flight or may start.
async fn awaits_bytes(links: &Links) -> bool {
    if links.transfers.get().is_some_and(|transfers| transfers.running() > 0) {
        return true;
    }
    let Some(ledger) = links.ledger.get() else { return false };
    let granted = ledger.read(|ledger, _| ledger.held().any(|held| held.stage == Stage::Granted)).await;
    matches!(granted, Ok(Some(true)))
}

/// Removes the lease marker if no lease outlives this incarnation. Call it after all streams have stopped writing.
async fn end_life(links: &Links, past: &Past) {
    let Some(ledger) = links.ledger.get() else { return };
    if let Ok(Some(true)) = ledger.read(|ledger, _| ledger.leaves_nothing()).await {
        past.forget();
    }
}

/// Stops whatever has been started.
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
            tracing::error!("journal close failed: timeout");
        }
    }
}

/// Releases every lease that this node holds on others, all at once.
async fn hand_back(links: &Arc<Links>, service: &Service, node: &NodeName) {
    let Ok(leases) = service.leases().await else { return };
    let held = leases.into_iter().map(|lease| lease.id).filter(|lease| lease.node != *node);
    let each = held.map(async |lease| lease_calls::hand_back(links, lease).await);
    futures_util::future::join_all(each).await;
}
