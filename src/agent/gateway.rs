//! The gateway's data plane: one address that speaks OpenAI's API for all engines.
//!
//! ```text
//! client ─▶ dispatch ─▶ intake ─▶ proxy ◀─▶ Router ◀── members, peers, and the engines' watchers
//!    ▲                             ├──▶ call: the legs, over HTTP
//!    └────────── relay ◀───────────┴──▶ leases: placements and leases, over the mesh
//! ```
//!
//! [`crate::cores::routing`] decides what to do; this module does it.

mod accounting;
mod body;
mod call;
mod choices;
mod dispatch;
mod dropped_secrets;
mod error;
mod handles;
mod headers;
mod identity;
mod intake;
mod keep_alive;
mod keys;
mod kv;
mod leases;
mod log;
mod members;
mod orphans;
mod peers;
mod proxy;
mod relay;
mod stream_start;
mod traces;
mod transfers;
mod workers;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use axum::extract::Request;
use hyper::body::Incoming;
use hyper::service::service_fn;
use tokio::sync::{Semaphore, mpsc, watch};

use crate::agent::api::{ApiError, ApiServer, Limits, serve_apart};
use crate::agent::http::Engines;
use crate::agent::links::Links;
use crate::agent::service::Service;
use crate::base::model::{Generation, NodeName, Workload, WorkloadName};
use crate::cores::routing::{RequestRecord, Span, TransferTimer};
use crate::io::config::{AgentConfig, GatewayConfig, GatewayOptions};
pub(crate) use handles::{ClientAccess, GatewayHandle, RouterHandle};
pub(crate) use keys::Keys;
pub(crate) use kv::{KvOffer, SIDE_CHANNEL};
pub(in crate::agent) use leases::ask;
pub(crate) use log::Log;
pub(crate) use members::follow;
pub(crate) use peers::stream_updates;

/// The limit on all bodies together, in KiB: ten thousand conversations of 400 KB.
const MAX_BODIES_KIB: usize = 4 << 20;

/// What all requests share.
pub(crate) struct Gateway {
    links: Arc<Links>,
    service: Service,
    node: NodeName,
    /// The start of every request name that this gateway generates.
    name_prefix: String,
    config: watch::Receiver<Arc<AgentConfig>>,
    /// The workload classes, cached for the configuration that they came from.
    classes: Mutex<(Weak<AgentConfig>, Arc<[Workload]>)>,
    pool: Engines,
    leases: leases::Leases,
    transfers: Mutex<TransferTimer>,
    handle: Arc<GatewayHandle>,
    /// One permit for each KiB of request bodies.
    body_permits: Arc<Semaphore>,
    requests: AtomicU64,
    spans: mpsc::Sender<(Span, RequestRecord)>,
}

/// Starts to listen.
///
/// # Errors
/// The address cannot be bound, or a file with keys is invalid.
pub(crate) async fn start(
    gateway: &GatewayConfig,
    config: watch::Receiver<Arc<AgentConfig>>,
    (links, service): (&Arc<Links>, Service),
    (node, generation): (NodeName, Generation),
) -> Result<ApiServer, ApiError> {
    let current = config.borrow().clone();
    let handle = Arc::new(GatewayHandle::new(ClientAccess::load(&current)?));
    let _ = links.gateway.set(handle.clone());
    let protocols = handle.protocols();
    let (spans, unsent) = mpsc::channel(traces::MAX_UNSENT);
    let shared = Arc::new(Gateway {
        leases: leases::Leases::start(links.clone(), node.clone(), generation),
        transfers: Mutex::default(),
        links: links.clone(),
        service,
        name_prefix: format!("{node}.{generation}.g"),
        node,
        classes: Mutex::default(),
        config,
        pool: Engines::new(current.gateway_options.connect_timeout()),
        handle,
        body_permits: Arc::new(Semaphore::new(MAX_BODIES_KIB)),
        requests: AtomicU64::new(0),
        spans,
    });
    tokio::spawn(transfers::report(Arc::downgrade(&shared)));
    tokio::spawn(traces::export(Arc::downgrade(&shared), unsent));
    // Boxed, so that a connection does not keep the future's memory while it streams or is idle.
    let service = service_fn(move |request: Request<Incoming>| {
        Box::pin(dispatch::handle(shared.clone(), body::lingering(request)))
    });
    let head_timeout = current.gateway_options.idle_timeout();
    let limits = Limits { connections: 16_384, head_timeout, grace: gateway.drain, ..Limits::default() };
    let names = ("gateway.bind", "gateway_connections");
    let server = serve_apart(names, (gateway.bind, protocols), service, links.metrics.clone(), limits).await?;
    tracing::info!(address = %server.address(), "gateway is listening");
    Ok(server)
}

/// Marks a response that came from an engine, and so has that engine's CORS headers.
#[derive(Clone, Copy)]
struct FromEngine;

impl Gateway {
    /// A number and a name that no other request has; the name not even on other gateways.
    fn next_request(&self) -> (u64, String) {
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        (number, [self.name_prefix.as_str(), &number.to_string()].concat())
    }

    /// Reads the current `[gateway]`.
    fn configured<T>(&self, read: impl FnOnce(&GatewayConfig) -> T) -> T {
        match &self.config.borrow().gateway {
            Some(config) => read(config),
            None => read(&GatewayConfig::default()),
        }
    }

    /// Reads the keys that were added to it since 0.2.
    fn option<T>(&self, read: impl FnOnce(&GatewayOptions) -> T) -> T {
        read(&self.config.borrow().gateway_options)
    }

    fn classes(&self) -> Arc<[Workload]> {
        let (config, mut cached) = (self.config.borrow(), self.classes.lock().unwrap_or_else(PoisonError::into_inner));
        if !std::ptr::eq(cached.0.as_ptr(), Arc::as_ptr(&config)) {
            *cached = (Arc::downgrade(&config), config.workloads().into());
        }
        cached.1.clone()
    }

    /// The class that a request is counted in if it is rejected before it has one.
    fn default_workload(&self) -> WorkloadName {
        self.configured(|config| config.workload.clone())
    }
}
