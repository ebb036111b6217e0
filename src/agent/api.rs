//! The admin HTTP API: a server in front of [`Service`]. The gateway and the metrics endpoint reuse its listener.
//! Everything that a client controls is bounded: connections, concurrent requests, bodies, lists, streams and time.

mod access;
mod body;
mod caller;
mod console;
mod error;
mod guard;
mod handlers;
mod http2;
mod listen;
mod problem;
mod routes;
mod stream;
mod token;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use hyper_util::service::TowerToHyperService;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::agent::service::Service;
use crate::io::config::ApiConfig;
use crate::io::metrics::Metrics;

pub use access::Access;
pub(in crate::agent) use access::gateway_acceptor;
pub use error::ApiError;
pub(in crate::agent) use guard::refuse_foreign_pages;
pub(in crate::agent) use listen::Protocols;
pub use routes::route_list;
pub(in crate::agent) use token::bearer;

/// The resource limits of one server.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Maximum open connections.
    pub connections: usize,
    /// Maximum concurrent requests; further ones get 503.
    pub requests: usize,
    /// Maximum concurrent event streams of all kinds.
    pub streams: usize,
    /// Maximum number of large bodies (samples, transfers) read concurrently.
    pub large_bodies: usize,
    /// Maximum size of a body, in bytes.
    pub body_bytes: usize,
    /// Maximum size of a large body, in bytes.
    pub large_body_bytes: usize,
    /// Maximum samples in one report.
    pub samples: usize,
    /// Maximum blocks in one transfer.
    pub blocks: usize,
    /// Maximum entries in any other list.
    pub entries: usize,
    /// The timeout for an idle connection and for reading a request's headers. It must exceed the idle timeout of
    /// gateways and load balancers: closing a connection just as they reuse it fails their request.
    pub head_timeout: Duration,
    /// The timeout for reading a request's body, and for a TLS handshake.
    pub body_timeout: Duration,
    /// The time that requests in flight get to finish at shutdown.
    pub grace: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections: 4096,
            requests: 1024,
            streams: 64,
            large_bodies: 32,
            body_bytes: 1 << 20,
            large_body_bytes: 16 << 20,
            samples: 10_000,
            blocks: 100_000,
            entries: 1_000,
            head_timeout: Duration::from_secs(150),
            body_timeout: Duration::from_secs(30),
            grace: Duration::from_secs(10),
        }
    }
}

/// The state shared by all requests.
pub(crate) struct Shared {
    service: Service,
    metrics: Arc<Metrics>,
    limits: Limits,
    access: RwLock<Arc<Access>>,
    requests: Semaphore,
    large_bodies: Semaphore,
    streams: Arc<Semaphore>,
    closing: CancellationToken,
}

impl Shared {
    fn new(service: Service, metrics: Arc<Metrics>, limits: Limits, access: Access) -> Self {
        Self {
            requests: Semaphore::new(limits.requests),
            large_bodies: Semaphore::new(limits.large_bodies),
            streams: Arc::new(Semaphore::new(limits.streams)),
            closing: CancellationToken::new(),
            service,
            metrics,
            limits,
            access: RwLock::new(access.into()),
        }
    }

    /// The current token and certificate.
    fn access(&self) -> Arc<Access> {
        Arc::clone(&self.access.read().unwrap_or_else(PoisonError::into_inner))
    }
}

/// A running server.
pub struct ApiServer {
    address: SocketAddr,
    socket: Option<PathBuf>,
    shared: Arc<Shared>,
    listeners: JoinSet<()>,
}

/// Binds the API's listeners and starts serving.
///
/// # Errors
/// An address, a socket, the token file or the certificate cannot be used.
pub async fn serve(
    config: &ApiConfig,
    service: Service,
    metrics: Arc<Metrics>,
    limits: Limits,
) -> Result<ApiServer, ApiError> {
    let access = Access::load(config)?;
    let bind = |key, place: String| move |source| ApiError::Bind { key, place, source };
    let tcp = TcpListener::bind(config.bind).await.map_err(bind("api.bind", config.bind.to_string()))?;
    let address = tcp.local_addr().map_err(bind("api.bind", config.bind.to_string()))?;
    let unix = match &config.socket {
        Some(path) => Some(listen::bind_unix(path).await.map_err(bind("api.socket", path.display().to_string()))?),
        None => None,
    };

    let shared = Arc::new(Shared::new(service, metrics, limits, access));
    let current = Arc::clone(&shared);
    let protocols = Protocols { tls: Arc::new(move || current.access().tls.clone()), http2_until: None };
    let routes = routes::service(Arc::clone(&shared));
    let connections = listen::Connections::new(routes, Arc::clone(&shared), protocols, "api_connections");
    let mut listeners = JoinSet::new();
    listeners.spawn(listen::accept_tcp(tcp, connections.clone()));
    if let Some(unix) = unix {
        listeners.spawn(listen::accept_unix(unix, connections));
    }
    Ok(ApiServer { address, socket: config.socket.clone(), shared, listeners })
}

/// Serves other routes than the API's on a separate address, with the same connection handling and no API token.
///
/// # Errors
/// The address cannot be bound; the error names it by `key`.
pub(in crate::agent) async fn serve_apart(
    (key, queue): (&'static str, &'static str),
    (bind, protocols): (SocketAddr, Protocols),
    service: impl listen::Answers,
    metrics: Arc<Metrics>,
    limits: Limits,
) -> Result<ApiServer, ApiError> {
    let unbound = |source| ApiError::Bind { key, place: bind.to_string(), source };
    let tcp = TcpListener::bind(bind).await.map_err(unbound)?;
    let address = tcp.local_addr().map_err(unbound)?;
    let shared = Arc::new(Shared::new(Service::closed(), metrics, limits, Access::default()));
    let mut listeners = JoinSet::new();
    listeners.spawn(listen::accept_tcp(tcp, listen::Connections::new(service, Arc::clone(&shared), protocols, queue)));
    Ok(ApiServer { address, socket: None, shared, listeners })
}

/// Serves only the metrics, without authentication.
///
/// # Errors
/// [`ApiError::Bind`]: the address cannot be bound.
pub(crate) async fn serve_metrics(bind: SocketAddr, metrics: Arc<Metrics>) -> Result<ApiServer, ApiError> {
    let shown = Arc::clone(&metrics);
    let router =
        axum::Router::new().route("/metrics", axum::routing::get(async move || handlers::metrics_text(shown.render())));
    let limits = Limits { connections: 64, ..Limits::default() };
    let names = ("metrics.bind", "metrics_connections");
    serve_apart(names, (bind, Protocols::default()), TowerToHyperService::new(router), metrics, limits).await
}

impl ApiServer {
    /// The bound TCP address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Replaces the token and the certificate. Open connections keep their certificate.
    pub fn set_access(&self, access: Access) {
        *self.shared.access.write().unwrap_or_else(PoisonError::into_inner) = access.into();
    }

    /// Stops accepting connections, ends the event streams, gives requests in flight [`Limits::grace`] to finish, and
    /// closes the rest.
    pub async fn shutdown(mut self) {
        self.shared.closing.cancel();
        while self.listeners.join_next().await.is_some() {}
        if let Some(path) = &self.socket {
            // A leftover socket file is replaced at the next start.
            let _ = tokio::fs::remove_file(path).await;
        }
    }
}

impl Drop for ApiServer {
    fn drop(&mut self) {
        self.shared.closing.cancel();
    }
}
