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
//! [`host`](crate::cores::host) decides what passes between these parts, and this module performs it. A module imports
//! only from the rows below its own:
//!
//! | modules | job |
//! | --- | --- |
//! | this file, `start`, `reload`, `launch` | wiring, startup, reload and shutdown |
//! | `api` | the routes of the control API |
//! | `service`, `gauges` | the API's operations, the RPC handler, and gauges |
//! | `parts` | the list of all parts |
//! | `gateway`, `effects` | the data plane; the outputs of the cores |
//! | `engine`, `traffic` | engine polling and discovery; probes and transfers |
//! | `console` | the event history, and operators' orders |
//! | `rpc`, `supervisor`, `errors` | RPCs between agents; restarts; error types |
//! | `actors` | the owners of the cores, the mesh and the journal |
//! | `server`, `http` and the small modules | the HTTP server and client, the clock, the decision store |

mod actors;
pub(crate) mod addresses;
pub mod api;
mod arrivals;
mod clock;
mod console;
mod effects;
pub(crate) mod engine;
mod errors;
mod exit;
pub(crate) mod folder;
pub(crate) mod gateway;
mod gauges;
pub(crate) mod http;
pub(crate) mod launch;
mod parts;
pub mod reload;
mod rpc;
mod server;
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
use crate::io::arena::Arena;
use crate::io::config::{AgentConfig, ArenaConfig, Config};
use crate::io::metrics::Metrics;
use actors::handles::{Answering, Links};
use actors::ledger::Past;
use actors::mesh::MeshHandle;
use actors::owner::Owner;
pub use actors::{journal, mesh};
use addresses::Addresses;
use console::OrderApplier;
use effects::lease_calls;
use effects::steps::{self, Executor, MAX_EVENTS};
use engine::admin::EngineAdmin;
pub use errors::StartError;
pub use exit::exit;
use folder::{Folder, HeldFile};
pub use gateway::REQUEST_LOG;
use parts::Parts;
use server::ApiServer;
use service::{Agency, Holders, Service};
use start::{
    host_record, identity, keep, moved, node_record, prepare_journal, random, serve_api, start_cores, start_gateway,
    start_mesh,
};
use traffic::transfer::Transfers;
use traffic::{probe, rails, transfer};

/// Timeout for releasing leases during shutdown.
const HAND_BACK_LIMIT: Duration = Duration::from_secs(2);
/// Shutdown's timeout for outgoing transfers, and for incoming ones that have a lease.
const DRAIN_LIMIT: Duration = Duration::from_secs(5);

/// Timeout for flushing the journal during shutdown.
const JOURNAL_LIMIT: Duration = Duration::from_secs(5);

/// A running agent.
pub struct Agent {
    node: NodeName,
    parts: Arc<Parts>,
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
        agent.parts.direct.logs_first_status.store(true, Ordering::Relaxed);
        Ok(agent)
    }

    /// An `async fn` is compiled into each crate that awaits it, with every task that it spawns. Behind a trait object
    /// the agent is compiled once, and not again for each program and test.
    #[inline(never)]
    fn start_boxed(config: AgentConfig) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(async move {
            let metrics = Arc::new(Metrics::new(config.policy.profile.as_str(), config.metrics.max_paths));
            let parts = Arc::new(Parts::new(metrics));
            let (supervisor, ended) = supervisor::start().await?;
            let agent = Self::assemble(Arc::new(config), parts.clone(), supervisor.clone(), ended).await;
            if agent.is_err() {
                take_down(&parts, &supervisor).await;
            }
            agent
        })
    }

    async fn assemble(
        config: Arc<AgentConfig>,
        parts: Arc<Parts>,
        supervisor: ActorRef<supervisor::Message>,
        supervisor_ended: JoinHandle<()>,
    ) -> Result<Self, StartError> {
        let (node, links) = (config.node.name.clone(), parts.links.clone());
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
        tasks.spawn(supervisor::vital("lateness", parts.traffic.lateness.clone().watch(!config.rails.is_empty())));

        let (events, heard) = mpsc::channel(MAX_EVENTS);
        let kept = prepare_journal(&config, current.clone(), &links, data_dir.as_ref())?;
        let told = Addresses::of(&config, &addresses::System).await?;
        let mesh = start_mesh(&config, told.mesh, &identity, &links, events, kept).await?;
        let generation = mesh.generation();
        let _ = links.mesh.set(mesh);
        let rails = rails::start(&config, &identity, &arena, &links, &parts.inbound, &parts.traffic.lateness)?;
        let _ = parts.traffic.rails.set(rails.clone());
        if let Some(hosted) = engine::HostedEngines::new(&config)? {
            let _ = parts.hosted.set(hosted);
        }
        let records = rails::records(&config, &rails, &told);
        let own_record = node_record(&config, &identity, records.clone());
        let executor = Arc::new(Executor::new(
            links.clone(),
            parts.store.clone(),
            parts.console.clone(),
            parts.inbound.clone(),
            parts.traffic.clone(),
        ));
        start_cores(&config, &parts, &executor, generation, &own_record, &supervisor).await?;

        let rails = settings::own(&config, &records).rails;
        let directory = Directory::new(node.clone(), rails, links.ledger.get().is_some());
        tasks.spawn(supervisor::vital("directory", steps::follow(executor, directory, heard)));
        let transfers = Transfers::default();
        keep(
            &supervisor,
            "transfer",
            transfer::starter(transfers.clone(), parts.traffic.clone(), parts.store.clone()),
        )?;
        let _ = parts.traffic.transfers.set(transfers);
        let hosted = parts.hosted.get().cloned();
        let prober = probe::Settings { config: current.clone(), seed: random()?, has_hosted_engines: hosted.is_some() };
        keep(&supervisor, "probe", probe::starter(parts.traffic.clone(), prober))?;
        tasks.spawn(supervisor::vital("gauges", gauges::keep(parts.clone(), node.clone())));
        let _ = links.own_record.set(own_record.clone().into());
        let moved = moved(parts.clone(), config.clone());
        let follow = addresses::follow(Arc::new(config.base.clone()), told, addresses::System, moved);
        tasks.spawn(supervisor::vital("addresses", follow));
        if let Some(mesh) = links.mesh.get() {
            mesh.publish_node(own_record.clone());
            if links.ledger.get().is_none() {
                // With a ledger, its first output publishes the host record, including the recovery state.
                mesh.publish_host(host_record(&parts));
            }
        }

        let reloads = Arc::new(AtomicU64::new(0));
        let engine_admin = EngineAdmin { direct: parts.direct.clone(), config: current.clone() };
        let order_applier = Arc::new(OrderApplier {
            links: links.clone(),
            console: parts.console.clone(),
            config: current.clone(),
            node: node.clone(),
            generation,
        });
        let agency = Arc::new(Agency {
            parts: parts.clone(),
            links: links.clone(),
            engine_admin: engine_admin.clone(),
            order_applier: order_applier.clone(),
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
        parts.console.memory.note(&node, Kind::Start, format!("{node} started"));
        tasks.spawn(supervisor::vital("console", order_applier.run()));
        let service = Service::of(agency);
        links.router.configure(&config);
        if let Some(hosted) = hosted.clone() {
            let memory = parts.console.memory.clone();
            let watch = engine::hosted::watch(links.clone(), hosted, memory, generation, current.clone());
            tasks.spawn(supervisor::vital("engine", watch));
        }
        let has_gateway = config.gateway.is_some();
        if has_gateway {
            parts.direct.configure(engine::direct::load(&config)?);
            tasks.spawn(supervisor::vital("direct engines", engine::direct::watch(parts.direct.clone())));
            tasks.spawn(supervisor::vital("discovery", engine::discovery::run(parts.direct.clone())));
        }
        if hosted.is_some() || has_gateway {
            let trials = engine::trial::schedule::run(links.clone(), hosted.clone(), current.clone());
            tasks.spawn(supervisor::vital("trials", trials));
        }
        if has_gateway || config.has_role(Role::Router) {
            tasks.spawn(supervisor::vital("hosts", gateway::follow(links.clone(), hosted, node.clone(), has_gateway)));
        }
        let gateway = match &config.gateway {
            Some(gateway) => Some(start_gateway(gateway, current, &parts, engine_admin, generation).await?),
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
            parts,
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
        self.parts.links.mesh.get().map(MeshHandle::addr)
    }

    /// The agent's metrics.
    #[must_use]
    pub fn metrics(&self) -> &Metrics {
        &self.parts.links.metrics
    }

    /// The API's operations, callable without HTTP.
    #[must_use]
    pub fn service(&self) -> &Service {
        &self.service
    }

    /// Shuts down gracefully: refuses new work, waits for transfers, releases leases and leaves the mesh.
    pub async fn shutdown(mut self) {
        if let Some(gateway) = self.gateway.take() {
            if let Some(link) = self.parts.gateway.get() {
                link.mark_stopping();
            }
            // Keep serving for the notice period, so that load balancers see the shutdown first.
            let notice = self.config.borrow().gateway.as_ref().map(|gateway| gateway.notice);
            tokio::time::sleep(notice.unwrap_or_default()).await;
            gateway.shutdown().await;
        }
        self.service.close();
        self.parts.links.doors.leave(|word| self.parts.links.tell_own_ledger(word));
        let ended = Instant::now() + DRAIN_LIMIT;
        while awaits_bytes(&self.parts).await && Instant::now() < ended {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.api.shutdown().await;
        if let Some(metrics) = self.metrics.take() {
            metrics.shutdown().await;
        }
        // Leases that are not released in time expire by their TTL.
        let _ = tokio::time::timeout(HAND_BACK_LIMIT, hand_back(&self.parts.links, &self.service, &self.node)).await;
        self.watch.abort();
        if let Some(rails) = self.parts.traffic.rails.get() {
            rails.close().await;
        }
        let past = start::past(&self.config.borrow());
        end_life(&self.parts.links, &past).await;
        self.tasks.shutdown().await;
        take_down(&self.parts, &self.supervisor).await;
    }

    /// Liveness check: whether every core still takes steps. The caller must apply a timeout.
    pub async fn alive(&self) -> bool {
        let Links { health, policy, ledger, .. } = &*self.parts.links;
        let health = async { OptionFuture::from(health.get().map(Owner::turn)).await != Some(false) };
        let policy = async { OptionFuture::from(policy.get().map(Owner::turn)).await != Some(false) };
        let ledger = async { OptionFuture::from(ledger.get().map(Owner::turn)).await != Some(false) };
        let (health, policy, ledger) = tokio::join!(health, policy, ledger);
        health && policy && ledger
    }
}

/// Whether an outgoing transfer is in flight, or an incoming one is in flight or may start.
async fn awaits_bytes(parts: &Parts) -> bool {
    if parts.traffic.transfers.get().is_some_and(|transfers| transfers.running() > 0) {
        return true;
    }
    let Some(ledger) = parts.links.ledger.get() else { return false };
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
async fn take_down(parts: &Parts, supervisor: &ActorRef<supervisor::Message>) {
    let links = &parts.links;
    if let Some(rails) = parts.traffic.rails.get() {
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
