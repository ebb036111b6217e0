//! The gateway's data plane: one address that speaks OpenAI's API for all engines.
//!
//! ```text
//! client ─▶ dispatch ─▶ intake ─▶ proxy ◀─▶ Router ◀── members, peers, and the engines' watchers
//!    ▲                             ├──▶ call: the legs, over HTTP
//!    └──── relay or resume ◀───────┴──▶ leases: placements and leases, over the mesh
//! ```
//!
//! [`seam_router`] decides what to do; this module does it.

mod aborts;
mod access;
mod accounting;
mod agent_call;
mod anthropic_errors;
mod body;
mod broadcast;
mod buffered;
mod call;
mod caller;
mod checks;
mod choices;
mod class_rules;
mod concurrent_legs;
mod decisions;
mod descriptors;
mod dispatch;
mod dropped_secrets;
#[cfg(test)]
mod echo_tests;
mod end_guard;
mod engine_info;
mod engine_metrics;
mod error;
mod flush;
mod forms;
mod handles;
mod handshake;
mod headers;
mod heartbeat;
mod identity;
mod intake;
mod keep_alive;
mod keys;
mod known_fields;
mod kv;
mod kv_leg;
mod leases;
mod llm_d;
mod log;
mod members;
mod models;
mod orphans;
mod pass_through;
mod pauses;
mod peers;
mod prober;
mod probes;
mod proxy;
mod relay;
mod request_line;
mod respond;
mod resume;
mod salts;
mod shares;
mod socket_frames;
mod stall;
mod stalled_stop;
mod state;
mod stored_responses;
mod stream_start;
mod token_counts;
mod tokenizer;
mod traces;
mod transfers;
mod uploads;
mod upstream;
mod verdicts;
mod websocket;
mod workers;

use std::hash::RandomState;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};

use axum::extract::Request;
use hyper::body::Incoming;
use hyper::service::service_fn;
use rustix::process::{Resource, getrlimit};
use seam_config::{Config, GatewayConfig};
use seam_types::model::{Generation, NodeName};
use tokio::sync::{Semaphore, mpsc, watch};

use crate::actors::handles::Cores;
use crate::engine::admin::EngineAdmin;
use crate::http::EngineClient;
use crate::server::{Access, ApiError, ApiServer, Limits, ServerState, Sockets};
use crate::store::Store;
use crate::supervisor::{restarting, vital};
pub use accounting::REQUEST_LOG;
use descriptors::{MAX_CONNECTIONS, max_connections};
pub use handles::{ClientAccess, GatewayHandle};
pub use keys::Keys;
pub use kv::{KvOffer, SIDE_CHANNEL};
pub use log::Log;
pub(crate) use members::follow;
pub(crate) use peers::stream_updates;
use prober::Prober;
pub use probes::{ProbeLog, Probes};
use shares::Pool;
pub(crate) use stalled_stop::await_stall;
use state::Gateway;

/// The memory limit for all request bodies together, in KiB: enough for ten thousand conversations of 400 KB.
const MAX_BODIES_KIB: usize = 4 << 20;

/// What a gateway shares with the rest of its agent.
pub struct Dependencies {
    pub cores: Arc<Cores>,
    pub handle: Arc<GatewayHandle>,
    pub log: Arc<Log>,
    pub store: Arc<Store>,
    pub engines: EngineAdmin,
}

/// Binds the gateway's address and starts serving requests.
///
/// # Errors
/// The address cannot be bound.
pub async fn start(
    gateway: &GatewayConfig,
    config: watch::Receiver<Arc<Config>>,
    dependencies: Dependencies,
    (node, generation): (NodeName, Generation),
) -> Result<ApiServer, ApiError> {
    let cores = dependencies.cores.clone();
    let descriptors = getrlimit(Resource::Nofile).current;
    let connections = max_connections(descriptors, cores.router.read(|fleet, _| fleet.engines.len()));
    let protocols = dependencies.handle.protocols();
    let shared = start_shared(config, dependencies, (node, generation), connections, None);
    let head_timeout = gateway.idle_timeout();
    let limits = Limits { connections, head_timeout, grace: gateway.drain, ..Limits::default() };
    let state = ServerState::new(cores.metrics.clone(), limits, Access::default());
    descriptors::set_limits(&shared, &state, connections);
    tokio::spawn(vital(
        "connection limit",
        descriptors::follow_engines(Arc::downgrade(&shared), state.clone(), descriptors),
    ));
    // Boxed, so that a connection does not keep the future's memory while it streams or is idle.
    let service = service_fn(move |request: Request<Incoming>| {
        Box::pin(dispatch::handle(shared.clone(), body::lingering(request)))
    });
    let sockets = Sockets::bind("gateway.bind", gateway.bind).await?;
    let server = sockets.serve(service, state, protocols, "gateway_connections");
    tracing::info!(address = %server.address(), max_connections = connections, "gateway is listening");
    Ok(server)
}

/// Starts only the output check, without a listener, and records the results of its prompts.
pub(crate) fn start_prober(config: watch::Receiver<Arc<Config>>, dependencies: Dependencies) -> Prober {
    let node = config.borrow().node.name.clone();
    Prober(start_shared(config, dependencies, (node, 0), MAX_CONNECTIONS, Some(Mutex::default())))
}

/// Creates the state that requests share, and starts the tasks that live as long as it does.
fn start_shared(
    config: watch::Receiver<Arc<Config>>,
    Dependencies { cores, handle, log, store, engines }: Dependencies,
    (node, generation): (NodeName, Generation),
    connections: usize,
    probes: Option<Mutex<ProbeLog>>,
) -> Arc<Gateway> {
    let current = config.borrow().clone();
    let (spans, unsent) = mpsc::channel(traces::MAX_UNSENT);
    let shared = Arc::new(Gateway {
        leases: Arc::new(leases::Leases::start(cores.clone(), node.clone(), generation)),
        decisions: decisions::Decisions::new(cores.clone(), store, node.clone(), generation),
        overdue: Arc::default(),
        abandoned_permits: Arc::new(Semaphore::new(kv_leg::MAX_ABANDONED)),
        abandoned_legs: AtomicU64::new(0),
        cores,
        engines,
        log,
        name_key: RandomState::new(),
        node,
        classes: Mutex::default(),
        config,
        pool: EngineClient::new(current.gateway_or_default().connect_timeout()),
        handle,
        in_flight: Pool::new(connections),
        body_memory: Pool::new(MAX_BODIES_KIB),
        response_memory: Pool::new(usize::MAX),
        merge_overdraft: Arc::new(Semaphore::new(1)),
        uploads: uploads::Uploads::new(MAX_BODIES_KIB, connections),
        known_fields: known_fields::KnownFields::default(),
        end_tokens: Default::default(),
        transcript_memory: Pool::new(resume::MAX_TRANSCRIPTS_KIB),
        requests: AtomicU64::new(0),
        spans,
        probes,
    });
    let [for_tests, for_reports, for_checks, for_pauses, for_verdicts] = [(); 5].map(|()| Arc::downgrade(&shared));
    tokio::spawn(restarting("test transfers", move || transfers::test(for_tests.clone())));
    tokio::spawn(restarting("reports of gray pairs", move || transfers::report(for_reports.clone())));
    tokio::spawn(restarting("measurement of pauses", move || pauses::measure(for_pauses.clone())));
    tokio::spawn(restarting("output checks", move || checks::run(for_checks.clone())));
    tokio::spawn(restarting("reports of wrong output", move || verdicts::report(for_verdicts.clone())));
    tokio::spawn(vital("trace export", traces::export(Arc::downgrade(&shared), unsent)));
    shared
}
