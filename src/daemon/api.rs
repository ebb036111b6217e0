//! The admin HTTP API: the routes in front of [`Service`], and the metrics endpoint.
//! Everything that a client controls is bounded: connections, concurrent requests, bodies, lists, streams and time.

mod body;
mod console;
mod guard;
mod handlers;
mod problem;
mod routes;
mod state;
mod stream;

use std::net::SocketAddr;
use std::sync::Arc;

use hyper_util::service::TowerToHyperService;
use seam_config::ApiConfig;

use crate::metrics::Metrics;
use crate::server::{Protocols, ServerState, Sockets};
use crate::service::Service;
use state::ApiState;

pub use crate::server::gateway_acceptor;
pub use crate::server::{Access, ApiError, ApiServer, Limits};
pub use routes::route_list;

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
    let mut sockets = Sockets::bind("api.bind", config.bind).await?;
    if let Some(path) = &config.socket {
        sockets.bind_unix("api.socket", path).await?;
    }
    let server = ServerState::new(metrics, limits, access);
    let current = Arc::clone(&server);
    let protocols = Protocols { tls: Arc::new(move || current.access().tls.clone()), http2_until: None };
    let routes = routes::service(Arc::new(ApiState::new(service, Arc::clone(&server))));
    Ok(sockets.serve(routes, server, protocols, "api_connections"))
}

/// Serves only the metrics, without authentication.
///
/// # Errors
/// [`ApiError::Bind`]: the address cannot be bound.
pub(crate) async fn serve_metrics(bind: SocketAddr, metrics: Arc<Metrics>) -> Result<ApiServer, ApiError> {
    let shown = Arc::clone(&metrics);
    let router =
        axum::Router::new().route("/metrics", axum::routing::get(async move || handlers::metrics_text(shown.render())));
    let sockets = Sockets::bind("metrics.bind", bind).await?;
    let server = ServerState::new(metrics, Limits { connections: 64, ..Limits::default() }, Access::default());
    Ok(sockets.serve(TowerToHyperService::new(router), server, Protocols::default(), "metrics_connections"))
}
