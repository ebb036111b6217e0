//! The state that all connections of one server share.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use tokio_util::sync::CancellationToken;

use super::access::Access;
use super::limits::Limits;
use crate::metrics::Metrics;

pub(crate) struct ServerState {
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) limits: Limits,
    /// Cancelled when the server starts to shut down.
    pub(crate) closing: CancellationToken,
    access: RwLock<Arc<Access>>,
    max_connections: AtomicUsize,
}

impl ServerState {
    pub(crate) fn new(metrics: Arc<Metrics>, limits: Limits, access: Access) -> Arc<Self> {
        let max_connections = AtomicUsize::new(limits.connections);
        Arc::new(Self {
            metrics,
            limits,
            closing: CancellationToken::new(),
            access: RwLock::new(access.into()),
            max_connections,
        })
    }

    pub(crate) fn max_connections(&self) -> usize {
        self.max_connections.load(Ordering::Relaxed)
    }

    /// Changes the limit on connections. Requests in flight beyond a lower limit are not interrupted.
    pub(crate) fn set_max_connections(&self, limit: usize) {
        self.max_connections.store(limit, Ordering::Relaxed);
    }

    /// The current token and certificate.
    pub(crate) fn access(&self) -> Arc<Access> {
        Arc::clone(&self.access.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Resolves when the server has shut down, and its requests have had their time to end. Never resolves if that
    /// time has no limit.
    pub(super) async fn drained(&self) {
        self.closing.cancelled().await;
        match self.limits.grace {
            Some(grace) => tokio::time::sleep(grace).await,
            None => std::future::pending().await,
        }
    }

    pub(super) fn set_access(&self, access: Access) {
        *self.access.write().unwrap_or_else(PoisonError::into_inner) = access.into();
    }
}
