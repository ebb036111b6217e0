//! Starts the parts of an agent from its configuration. `Agent::assemble` calls these in order.

use std::net::SocketAddr;
use std::sync::Arc;

use ractor::ActorRef;
use seam_config::{ApiConfig, Config, Credentials, GatewayConfig};
use seam_cores::health::HealthCore;
use seam_cores::host::headroom::Headroom;
use seam_cores::ledger::Ledger;
use seam_cores::policy::Policy;
use seam_io::net::{NodeIdentity, ResetSecret, TlsError};
use seam_types::core::Core as _;
use seam_types::model::{Generation, HostEngine, HostRecord, NodeRecord, RailRecord};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::actors::handles::Cores;
use super::actors::journal::{self, Prepared};
use super::actors::ledger::{LeaseMarker, LedgerServer};
use super::actors::mesh::{Incarnation, MeshHandle, MeshSettings};
use super::actors::owner::Owner;
use super::addresses::Addresses;
use super::api::{self, ApiError, ApiServer, Limits};
use super::effects::health::HealthEffects;
use super::effects::ledger::LedgerEffects;
use super::effects::policy::PolicyEffects;
use super::effects::steps::Executor;
use super::engine::admin::EngineAdmin;
use super::errors::StartError;
use super::folder::{Folder, FolderError};
use super::gateway::{self, ClientAccess, Dependencies, GatewayHandle};
use super::parts::Parts;
use super::service::Service;
use super::traffic::rails;
use super::{settings, supervisor};
use crate::metrics::Metrics;

/// Mailbox capacity of one core, including requests that await a response.
const MAILBOX_CAPACITY: usize = 16_384;

pub(super) fn prepare_journal(
    config: &Config,
    current: watch::Receiver<Arc<Config>>,
    cores: &Cores,
    data_dir: Option<&Folder>,
) -> Result<Option<Prepared>, FolderError> {
    let settings = journal::Settings {
        node: config.node.name.clone(),
        journal: config.journal.clone(),
        records: config.records.clone(),
        config_hash: Box::new(move || current.borrow().hash()),
    };
    let prepared = journal::prepare_with(settings, cores.metrics.clone(), cores.clock, data_dir)?;
    Ok(if config.gateway.is_some() { prepared.map(Prepared::with_routing_log) } else { prepared })
}

/// Starts the API. If no address is configured and the default port is in use, for example by another gateway on this
/// machine, uses any free port.
pub(super) async fn serve_api(
    config: &Config,
    service: &Service,
    metrics: &Arc<Metrics>,
) -> Result<ApiServer, ApiError> {
    let serve = async |api| api::serve(api, service.clone(), metrics.clone(), Limits::default()).await;
    let any_port = ApiConfig { bind: SocketAddr::new(config.api.bind.ip(), 0), ..config.api.clone() };
    match serve(&config.api).await {
        Err(ApiError::Bind { .. }) if config.fallbacks.any_api_port => serve(&any_port).await,
        served => served,
    }
}

pub(super) fn identity(config: &Config) -> Result<NodeIdentity, TlsError> {
    let identity = load_identity(config, None)?;
    if let Some(secrets) = identity.secrets() {
        tracing::info!("loaded the cluster secret: {secrets}");
    }
    if config.fallbacks.no_data_dir {
        return Ok(identity);
    }
    Ok(identity.with_reset_secret(ResetSecret::load_or_create(&config.node.data_dir)?))
}

/// Reads the credentials that `config` names. A certificate issued from the cluster secret reuses the key of
/// `previous`.
pub(super) fn load_identity(config: &Config, previous: Option<&NodeIdentity>) -> Result<NodeIdentity, TlsError> {
    let cluster = config.node.cluster.as_str();
    let node = &config.node.name;
    if let Some(secrets) = config.secrets()? {
        return NodeIdentity::from_secrets(cluster, node, &secrets, previous);
    }
    match config.credentials() {
        Credentials::Files { ca, cert, key } => NodeIdentity::load(cluster, node, &ca, &cert, &key),
        Credentials::Dev { .. } if config.fallbacks.private_ca => NodeIdentity::private(cluster, node),
        Credentials::Dev { dir } => NodeIdentity::dev(cluster, node, &dir),
    }
}

pub(super) async fn start_mesh(
    config: &Config,
    advertise: Option<SocketAddr>,
    identity: &Arc<NodeIdentity>,
    cores: &Arc<Cores>,
    events: mpsc::Sender<seam_cores::mesh::MeshEvent>,
    prepared: Option<Prepared>,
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
    let metrics = cores.metrics.clone();
    let on_event = move |event| {
        if events.try_send(event).is_err() {
            metrics.dropped("mesh_events");
        }
    };
    let server = Arc::new(LedgerServer(cores.clone()));
    let shared = cores.clone();
    let tape = move |generation| {
        let Some(prepared) = prepared else { return Ok(None) };
        let journal = prepared.begin(generation)?;
        let tape = journal.tape();
        if let Some(recorder) = journal.routing_recorder() {
            shared.router.record_with(recorder);
        }
        // This closure runs only once, so `set` cannot fail.
        let _ = shared.journal.set(journal);
        Ok(tape)
    };
    let incarnation =
        Incarnation { clock: cores.clock, is_stored: !config.fallbacks.no_data_dir, tape: Box::new(tape) };
    Ok(MeshHandle::start_incarnation(settings, identity.clone(), Arc::new(on_event), server, incarnation).await?)
}

pub(super) fn node_record(config: &Config, identity: &NodeIdentity, rails: Vec<RailRecord>) -> NodeRecord {
    let decode = settings::ledger(config, None).and(config.decode.as_ref());
    NodeRecord {
        node: config.node.name.clone(),
        roles: config.node.roles.clone(),
        pool: decode.map(|decode| decode.pool()),
        model: config.node.model.clone(),
        compat: config.node.compat.clone(),
        risk_group: decode.and_then(|decode| decode.risk_group.clone()),
        rails,
        certificate: identity.certificate_der().to_vec(),
    }
}

/// Returns a callback that publishes changed addresses.
pub(super) fn address_publisher(parts: Arc<Parts>, config: Arc<Config>) -> impl Fn(&Addresses) {
    move |advertised| {
        let (Some(mesh), Some(rails)) = (parts.cores.mesh.get(), parts.traffic.rails.get()) else { return };
        if let Some(addr) = advertised.mesh {
            mesh.set_addr(addr);
        }
        parts.cores.update_own_record(|record| record.rails = rails::records(&config, rails, advertised));
    }
}

/// This host's record: its build and its engine.
pub(super) fn host_record(parts: &Parts) -> HostRecord {
    let engine = parts.hosted.get().map(|hosted| {
        let status = &hosted.report().status;
        HostEngine { kind: status.kind.clone(), url: status.url.clone() }
    });
    HostRecord { build: seam_journal::BUILD.to_owned(), engine, ..HostRecord::default() }
}

/// The lease marker, which the next incarnation reads. Without a data directory or an arena there is none, because a
/// forgotten lease then guards no memory.
pub(super) fn lease_marker(config: &Config) -> LeaseMarker {
    if !config.fallbacks.no_data_dir {
        return LeaseMarker::in_dir(&config.node.data_dir);
    }
    config.arena.as_ref().map(|arena| LeaseMarker::beside(&arena.path)).unwrap_or_default()
}

pub(super) async fn start_cores(
    config: &Config,
    parts: &Parts,
    executor: &Arc<Executor>,
    generation: Generation,
    own: &NodeRecord,
    supervisor: &ActorRef<supervisor::Message>,
) -> Result<(), StartError> {
    let cores = &parts.cores;
    let clock = cores.clock;
    let cell = supervisor.get_cell();
    let policy = Policy::new(generation, settings::own(config, &own.rails), settings::policy(config));
    let policy = Owner::spawn(
        cell.clone(),
        clock,
        (policy, cores.input_log()),
        PolicyEffects::new(executor.clone()),
        MAILBOX_CAPACITY,
    )
    .await?;
    policy.send(seam_cores::policy::Input::Peer { generation, record: Arc::new(own.clone()) });
    let _ = cores.policy.set(policy);
    if let Some(ledger_settings) = settings::ledger(config, None) {
        let ledger = Ledger::new(config.node.name.clone(), generation, ledger_settings);
        let marker = lease_marker(config);
        let previous_lease = marker.longest_lease();
        let headroom = Headroom::new(config.node.name.clone(), generation, host_record(parts));
        let effects = LedgerEffects::new(executor.clone(), headroom, marker);
        let ledger = Owner::spawn(cell.clone(), clock, (ledger, cores.input_log()), effects, MAILBOX_CAPACITY).await?;
        if let Some(longest) = previous_lease {
            tracing::warn!(
                "the last run did not end cleanly; granting no leases until the engine reports or the old leases expire"
            );
            ledger.send(seam_cores::ledger::Input::Recover(longest));
        }
        // The first step publishes the load to the mesh.
        ledger.send(seam_cores::ledger::Input::Tick);
        let _ = cores.ledger.set(ledger);
        // Drain until the engine reports that it is ready.
        cores.drain.set_engine(config.has_engine(), |input| cores.send_to_own_ledger(input));
    }
    let mut health = HealthCore::default();
    health.step(cores.clock.now(), seam_cores::health::Input::Configure(settings::health(config)), &mut Vec::new());
    let health =
        Owner::spawn(cell, clock, (health, cores.input_log()), HealthEffects::new(executor.clone()), MAILBOX_CAPACITY)
            .await?;
    let _ = cores.health.set(health);
    Ok(())
}

/// Loads the clients' credentials, and starts the gateway. It holds requests until `knows_drains` is cancelled.
pub(super) async fn start_gateway(
    config: &GatewayConfig,
    current: watch::Receiver<Arc<Config>>,
    parts: &Parts,
    engines: EngineAdmin,
    generation: Generation,
    knows_drains: CancellationToken,
) -> Result<ApiServer, ApiError> {
    let agent = current.borrow().clone();
    let handle = Arc::new(GatewayHandle::new(ClientAccess::load(&agent)?, knows_drains));
    let _ = parts.gateway.set(handle.clone());
    let dependencies = Dependencies {
        cores: parts.cores.clone(),
        handle,
        log: parts.gateway_log.clone(),
        store: parts.store.clone(),
        engines,
    };
    gateway::start(config, current, dependencies, (agent.node.name.clone(), generation)).await
}

pub(super) fn supervise(
    supervisor: &ActorRef<supervisor::Message>,
    name: &'static str,
    starter: supervisor::Starter,
) -> Result<(), StartError> {
    supervisor
        .send_message(supervisor::Message::Supervise(name, starter))
        .map_err(|error| StartError::Actor(ractor::SpawnErr::StartupFailed(error.to_string().into())))
}

pub(super) fn random() -> Result<u64, StartError> {
    getrandom::u64().map_err(StartError::Random)
}
