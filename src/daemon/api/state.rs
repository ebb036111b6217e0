//! The state that all API requests share.

use std::sync::Arc;

use tokio::sync::Semaphore;

use crate::server::ServerState;
use crate::service::Service;

/// The service, and one semaphore for each of the API's concurrency limits.
pub(super) struct ApiState {
    pub(super) service: Service,
    pub(super) server: Arc<ServerState>,
    pub(super) requests: Semaphore,
    pub(super) large_bodies: Semaphore,
    pub(super) streams: Arc<Semaphore>,
}

impl ApiState {
    pub(super) fn new(service: Service, server: Arc<ServerState>) -> Self {
        Self {
            requests: Semaphore::new(server.limits.requests),
            large_bodies: Semaphore::new(server.limits.large_bodies),
            streams: Arc::new(Semaphore::new(server.limits.streams)),
            service,
            server,
        }
    }
}
