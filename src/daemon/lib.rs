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
//! [`host`](seam_cores::host) decides what passes between these parts, and this module carries that out. A module
//! imports only from the rows below its own:
//!
//! | modules | job |
//! | --- | --- |
//! | this file, `start`, `reload`, `survey` | wiring, startup, reload and shutdown |
//! | `api` | the routes of the control API |
//! | `service`, `gauges` | the API's operations, the RPC handler, and the gauges |
//! | `parts` | the list of all parts |
//! | `gateway`, `nics` | the data plane; the watch on this host's NICs |
//! | `kv_network`, `pair_reports` | the KV network's probes; the verdicts on this host's transfers |
//! | `effects` | the outputs of the cores |
//! | `engine`, `traffic` | engine polling and discovery; probes and transfers |
//! | `console` | the event history, and operators' orders |
//! | `rpc`, `supervisor`, `errors` | RPCs between agents; restarts; error types |
//! | `actors` | the owners of the cores, the mesh and the journal |
//! | `server`, `http` and the small modules | the HTTP server and client, the clock, the metrics, the decision store |

mod actors;
pub mod addresses;
pub mod api;
mod arrivals;
mod clock;
mod console;
mod effects;
pub mod engine;
mod errors;
mod exit;
pub mod folder;
pub mod gateway;
mod gauges;
pub mod http;
mod kv_network;
pub mod metrics;
mod nics;
mod pair_reports;
mod parts;
pub mod reload;
mod repoll;
mod rpc;
mod server;
pub mod service;
mod settings;
mod start;
mod store;
mod supervisor;
pub mod survey;
mod traffic;
mod wrong_output;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{BoxFuture, OptionFuture};
use ractor::ActorRef;
use ractor::concurrency::JoinHandle;
use seam_config::{ArenaConfig, Config};
use seam_cores::host::directory::Directory;
use seam_cores::ledger::Stage;
use seam_findings::Kind;
use seam_io::arena::Arena;
use seam_journal::routing::RoutingEntry;
use seam_router::EngineView;
use seam_types::model::{Mover, NodeName, PAGE_BYTES, Role};
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::metrics::Metrics;
use actors::handles::{Cores, RpcHandler};
use actors::ledger::LeaseMarker;
use actors::mesh::MeshHandle;
use actors::owner::Owner;
pub use actors::{journal, mesh};
use addresses::Addresses;
use console::{OrderApplier, OrderFile, OrderSync};
use effects::lease_calls;
use effects::steps::{self, Executor, MAX_EVENTS};
use engine::admin::EngineAdmin;
pub use errors::StartError;
pub use exit::exit;
use folder::{Folder, HeldFile};
pub use gateway::REQUEST_LOG;
use parts::Parts;
use server::ApiServer;
use service::{Holders, Service, ServiceInner};
use start::{
    address_publisher, host_record, identity, node_record, prepare_journal, random, serve_api, start_cores,
    start_gateway, start_mesh, supervise,
};
use traffic::transfer::Transfers;
use traffic::{probe, rails, transfer};

/// Timeout for releasing leases during shutdown.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long shutdown waits for outgoing transfers, and for incoming ones that have a lease.
const TRANSFER_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for flushing the journal during shutdown.
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(5);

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
    config: watch::Sender<Arc<Config>>,
    reloads: Arc<AtomicU64>,
    /// The data directory, which stays locked until the agent is dropped.
    _data_dir: Option<Folder>,
    _arena: Option<HeldFile>,
}

impl Agent {
    /// Starts the agent. On return, it serves its API and has joined the mesh or is waiting for peers.
    ///
    /// # Errors
    /// [`StartError`] names the part of the configuration that is at fault.
    pub async fn start(config: Config) -> Result<Self, StartError> {
        let agent = Self::start_quietly(config).await?;
        agent.parts.direct.logs_first_status.store(true, Ordering::Relaxed);
        Ok(agent)
    }

    /// Like [`start`](Self::start), for a caller that prints the [`first_statuses`](Self::first_statuses) of the
    /// engines. They are not logged until that call returns.
    // The future is boxed, because an `async fn` is compiled into each crate that awaits it, with every task that it
    // spawns. Behind a trait object the agent is compiled once, and not again for each program and test.
    #[inline(never)]
    pub fn start_quietly(config: Config) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(async move {
            let metrics = Arc::new(Metrics::new(config.policy.profile.as_str(), config.metrics.max_paths));
            let parts = Arc::new(Parts::new(metrics));
            let (supervisor, ended) = supervisor::start().await?;
            let agent = Self::assemble(Arc::new(config), parts.clone(), supervisor.clone(), ended).await;
            if agent.is_err() {
                stop_parts(&parts, &supervisor).await;
            }
            agent
        })
    }

    async fn assemble(
        config: Arc<Config>,
        parts: Arc<Parts>,
        supervisor: ActorRef<supervisor::Message>,
        supervisor_ended: JoinHandle<()>,
    ) -> Result<Self, StartError> {
        let node = config.node.name.clone();
        let cores = parts.cores.clone();
        config.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        let hold = || Folder::hold("node.data_dir", &config.node.data_dir, &node);
        let data_dir = (!config.fallbacks.no_data_dir).then(hold).transpose()?;
        let identity = Arc::new(identity(&config)?);
        // Lock the arena: two agents that shared it would lease out the same pages.
        let held = |arena: &ArenaConfig| HeldFile::hold("arena.path", &arena.path, &node);
        let held_arena = config.arena.as_ref().map(held).transpose()?;
        let arena = match &config.arena {
            Some(configured) => Arc::new(Arena::open(&configured.path, configured.size)?),
            // No arena is configured, so the engines transfer the KV caches. One page is enough as a placeholder.
            None => Arc::new(Arena::anonymous(PAGE_BYTES)?),
        };
        let (running, current) = watch::channel(config.clone());
        cores.metrics.configured(config.policy.profile.as_str(), &config.hash());
        let mut tasks = JoinSet::new();
        tasks.spawn(supervisor::vital("lateness", parts.traffic.lateness.clone().watch(!config.rails.is_empty())));

        let (events, event_receiver) = mpsc::channel(MAX_EVENTS);
        let prepared = prepare_journal(&config, current.clone(), &cores, data_dir.as_ref())?;
        let advertised = Addresses::resolve(&config, &addresses::System).await?;
        let mesh = start_mesh(&config, advertised.mesh, &identity, &cores, events, prepared).await?;
        let generation = mesh.generation();
        let _ = cores.mesh.set(mesh);
        let rails =
            rails::start(&config, &advertised, &identity, &arena, &cores, &parts.inbound, &parts.traffic.lateness)?;
        let _ = parts.traffic.rails.set(rails.clone());
        if let Some(hosted) = engine::HostedEngines::new(&config)? {
            let _ = parts.hosted.set(hosted);
        }
        let records = rails::records(&config, &rails, &advertised);
        let own_record = node_record(&config, &identity, records.clone());
        let executor = Arc::new(Executor::new(
            cores.clone(),
            parts.store.clone(),
            parts.console.clone(),
            parts.inbound.clone(),
            parts.traffic.clone(),
        ));
        start_cores(&config, &parts, &executor, generation, &own_record, &supervisor).await?;

        let rails = settings::own(&config, &records).rails;
        let directory = Directory::new(node.clone(), rails, cores.ledger.get().is_some());
        tasks.spawn(supervisor::vital("directory", steps::follow(executor.clone(), directory, event_receiver)));
        let transfers = Transfers::default();
        supervise(
            &supervisor,
            "transfer",
            transfer::starter(transfers.clone(), parts.traffic.clone(), parts.store.clone()),
        )?;
        let _ = parts.traffic.transfers.set(transfers);
        let hosted = parts.hosted.get().cloned();
        let prober = probe::Settings { config: current.clone(), seed: random()?, has_hosted_engines: hosted.is_some() };
        supervise(&supervisor, "probe", probe::starter(parts.traffic.clone(), prober))?;
        tasks.spawn(supervisor::vital("gauges", gauges::run(parts.clone(), node.clone())));
        if config.has_role(Role::Prefill) {
            let probed = parts.kv_network.gray_pairs.subscribe();
            let reports = parts.pair_reports.clone().apply(probed, executor.clone(), current.clone());
            tasks.spawn(supervisor::vital("pair reports", reports));
        }
        if config.has_role(Role::Prefill) || config.has_role(Role::Decode) {
            let handles = Arc::new(parts.network_handles());
            tasks.spawn(supervisor::vital("nics", nics::watch(handles.clone(), executor, current.clone())));
            if config.transfer.mover == Mover::Engine {
                tasks.spawn(supervisor::vital("KV survey", kv_network::survey::run(handles.clone(), current.clone())));
                let probes = kv_network::prober::run(handles, current.clone(), random()?);
                tasks.spawn(supervisor::vital("KV probes", probes));
            }
        }
        let _ = cores.own_record.set(own_record.clone().into());
        let order_file = match &data_dir {
            Some(dir) => Some(OrderFile::in_data_dir(dir, &parts.console.orders)),
            None => {
                config.gateway_state_dir().and_then(|dir| OrderFile::in_state_dir(dir, &node, &parts.console.orders))
            }
        };
        let order_applier = Arc::new(OrderApplier {
            cores: cores.clone(),
            console: parts.console.clone(),
            config: current.clone(),
            node: node.clone(),
            generation,
        });
        // Apply the stored orders before peers learn that this host accepts work.
        order_applier.apply().await;
        let order_sync = Arc::new(OrderSync::new(order_applier.clone(), order_file));
        let address_publisher = address_publisher(parts.clone(), config.clone());
        let follow = addresses::follow(running.clone(), advertised, addresses::System, address_publisher);
        tasks.spawn(supervisor::vital("addresses", follow));
        if let Some(mesh) = cores.mesh.get() {
            mesh.publish_node(own_record.clone());
            if cores.ledger.get().is_none() {
                // A host with a ledger does not publish its host record here. The ledger's first output publishes that
                // record instead, together with the ledger's recovery state.
                mesh.publish_host(host_record(&parts));
            }
        }

        let reloads = Arc::new(AtomicU64::new(0));
        let engine_admin = EngineAdmin { direct: parts.direct.clone(), config: current.clone() };
        let inner = Arc::new(ServiceInner {
            parts: parts.clone(),
            cores: cores.clone(),
            engine_admin: engine_admin.clone(),
            order_applier: order_applier.clone(),
            order_sync: order_sync.clone(),
            arena_bytes: config.arena.as_ref().map(|_| arena.size()),
            node: node.clone(),
            record: own_record,
            generation,
            started: Instant::now(),
            closing: AtomicBool::new(false),
            generated_ids: AtomicU64::new(1),
            holders: Holders::default(),
            config: current.clone(),
            reloads: reloads.clone(),
        });
        // Weak, to avoid a cycle: `ServiceInner` holds the cores.
        let rpc_handler: Weak<dyn RpcHandler> = Arc::downgrade(&inner) as Weak<dyn RpcHandler>;
        let _ = cores.rpc_handler.set(rpc_handler);
        parts.console.history.record(&node, Kind::Start, format!("{node} started"));
        tasks.spawn(supervisor::vital("console", order_applier.run()));
        tasks.spawn(supervisor::vital("orders", order_sync.clone().run()));
        let service = Service::new(inner);
        cores.router.configure(&config);
        let journaled = Arc::downgrade(&parts.cores);
        parts.console.history.copy_to(move |event| {
            if let Some(cores) = journaled.upgrade() {
                cores.router.record(|| RoutingEntry::Event { ts: event.ts, text: event.text.clone() });
            }
        });
        cores.metrics.set_target_shares(&config.policy.workloads);
        if let Some(hosted) = hosted.clone() {
            let cores = cores.clone();
            let history = parts.console.history.clone();
            let config = current.clone();
            let nics = parts.nics.subscribe();
            tasks.spawn(supervisor::restarting("engine", move || {
                let cores = cores.clone();
                let hosted = hosted.clone();
                let history = history.clone();
                engine::hosted::watch(cores, hosted, history, generation, config.clone(), nics.clone())
            }));
        }
        let has_gateway = config.gateway.is_some();
        if has_gateway {
            parts.direct.configure(engine::direct::load(&config)?);
            tasks.spawn(supervisor::vital("direct engines", engine::direct::watch(parts.direct.clone())));
            tasks.spawn(supervisor::vital("discovery", engine::discovery::run(parts.direct.clone())));
        }
        if let Some(hosted) = &hosted {
            let trials = engine::trial::slow_hosts::run(cores.clone(), hosted.clone(), current.clone());
            tasks.spawn(supervisor::vital("trials", trials));
        }
        if has_gateway || config.has_role(Role::Router) {
            let follow = gateway::follow(
                cores.clone(),
                parts.console.clone(),
                hosted,
                node.clone(),
                has_gateway,
                parts.direct.clone(),
            );
            tasks.spawn(supervisor::vital("hosts", follow));
        }
        let gateway = match &config.gateway {
            Some(gateway) => {
                order_sync.await_drains(&config).await;
                let knows_drains = CancellationToken::new();
                if order_sync.may_lack_drains(&config) {
                    let order_sync = order_sync.clone();
                    let knows_drains = knows_drains.clone();
                    tasks.spawn(async move {
                        order_sync.await_slow_peers().await;
                        knows_drains.cancel();
                    });
                } else {
                    knows_drains.cancel();
                }
                Some(start_gateway(gateway, current, &parts, engine_admin, generation, knows_drains).await?)
            }
            None => None,
        };
        let metrics = match config.metrics.bind {
            Some(bind) => Some(api::serve_metrics(bind, cores.metrics.clone()).await?),
            None => None,
        };
        let api = serve_api(&config, &service, &cores.metrics).await?;
        let watch = tasks.spawn(supervisor::watch(supervisor_ended, cores.clone()));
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
        self.parts.cores.mesh.get().map(MeshHandle::addr)
    }

    /// The agent's metrics.
    #[must_use]
    pub fn metrics(&self) -> &Metrics {
        &self.parts.cores.metrics
    }

    /// The API's operations, callable without HTTP.
    #[must_use]
    pub fn service(&self) -> &Service {
        &self.service
    }

    /// Waits up to `timeout` until every direct engine has been polled once, and returns the gateway's engines.
    pub async fn first_statuses(&self, timeout: Duration) -> Vec<EngineView> {
        let engines = self.parts.direct.first_statuses(timeout).await;
        self.parts.direct.logs_first_status.store(true, Ordering::Relaxed);
        engines
    }

    /// Stops the gateway, if there is one, and waits for every request that it has accepted. The wait ends early after
    /// `gateway.drain`, or if the engines have stalled. This is the first step of [`shutdown`](Self::shutdown), and the
    /// only one without a time limit of its own.
    pub async fn stop_gateway(&mut self) {
        let Some(server) = self.gateway.take() else { return };
        let Some(handle) = self.parts.gateway.get() else { return };
        let config = self.config.borrow().gateway.clone().unwrap_or_default();
        handle.mark_draining();
        // Keep serving for the notice period, so that load balancers see the shutdown first.
        tokio::time::sleep(config.notice).await;
        self.parts.cores.router.step(seam_router::Input::Stop);
        let finish = async {
            let began = Instant::now();
            server.shutdown().await;
            handle.mark_stopping();
            match config.drain {
                Some(limit) => _ = tokio::time::timeout_at(began + limit, handle.await_kv_legs()).await,
                None => handle.await_kv_legs().await,
            }
        };
        let is_advancing = || self.parts.cores.router.read(|fleet, _| fleet.is_advancing());
        tokio::select! {
            () = finish => {}
            () = gateway::await_stall(is_advancing), if config.drain.is_none() => handle.mark_stopping(),
        }
    }

    /// Shuts down gracefully: refuses new work, finishes the gateway's requests, waits for transfers, releases leases
    /// and leaves the mesh.
    pub async fn shutdown(mut self) {
        self.stop_gateway().await;
        self.service.close();
        self.parts.cores.drain.set_leaving(|input| self.parts.cores.send_to_own_ledger(input));
        let deadline = Instant::now() + TRANSFER_DRAIN_TIMEOUT;
        while has_transfers(&self.parts).await && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.api.shutdown().await;
        if let Some(metrics) = self.metrics.take() {
            metrics.shutdown().await;
        }
        // Leases that are not released in time expire by their TTL.
        let _ =
            tokio::time::timeout(RELEASE_TIMEOUT, release_leases(&self.parts.cores, &self.service, &self.node)).await;
        self.watch.abort();
        if let Some(rails) = self.parts.traffic.rails.get() {
            rails.close().await;
        }
        let marker = start::lease_marker(&self.config.borrow());
        remove_unneeded_marker(&self.parts.cores, &marker).await;
        self.tasks.shutdown().await;
        stop_parts(&self.parts, &self.supervisor).await;
    }

    /// Liveness check: whether every core still processes its inputs. The caller must apply a timeout.
    pub async fn alive(&self) -> bool {
        let Cores { health, policy, ledger, .. } = &*self.parts.cores;
        let health = async { OptionFuture::from(health.get().map(Owner::ping)).await != Some(false) };
        let policy = async { OptionFuture::from(policy.get().map(Owner::ping)).await != Some(false) };
        let ledger = async { OptionFuture::from(ledger.get().map(Owner::ping)).await != Some(false) };
        let (health, policy, ledger) = tokio::join!(health, policy, ledger);
        health && policy && ledger
    }
}

/// Whether an outgoing transfer is in flight, or an incoming one is in flight or may start.
async fn has_transfers(parts: &Parts) -> bool {
    if parts.traffic.transfers.get().is_some_and(|transfers| transfers.running() > 0) {
        return true;
    }
    let Some(ledger) = parts.cores.ledger.get() else { return false };
    let granted = ledger.read(|ledger, _| ledger.held().any(|held| held.stage == Stage::Granted)).await;
    matches!(granted, Ok(Some(true)))
}

/// Removes the lease marker if the next incarnation needs no crash recovery, because no lease outlives this one. Call
/// this after all streams have stopped writing.
async fn remove_unneeded_marker(cores: &Cores, marker: &LeaseMarker) {
    let Some(ledger) = cores.ledger.get() else { return };
    if let Ok(Some(true)) = ledger.read(|ledger, _| ledger.leaves_nothing()).await {
        marker.remove();
    }
}

/// Stops whatever has been started.
async fn stop_parts(parts: &Parts, supervisor: &ActorRef<supervisor::Message>) {
    let cores = &parts.cores;
    if let Some(rails) = parts.traffic.rails.get() {
        rails.close().await;
    }
    if let Some(mesh) = cores.mesh.get() {
        mesh.leave().await;
    }
    supervisor.stop(None);
    if let Some(journal) = cores.journal.get().cloned() {
        let closed = tokio::task::spawn_blocking(move || journal.close(JOURNAL_TIMEOUT)).await;
        if !matches!(closed, Ok(true)) {
            tracing::error!("journal close failed: timeout");
        }
    }
}

/// Releases, concurrently, every lease that this node holds on other nodes.
async fn release_leases(cores: &Arc<Cores>, service: &Service, node: &NodeName) {
    let Ok(leases) = service.leases().await else { return };
    let held = leases.into_iter().map(|lease| lease.id).filter(|lease| lease.node != *node);
    let each = held.map(async |lease| lease_calls::release(cores, lease).await);
    futures_util::future::join_all(each).await;
}
