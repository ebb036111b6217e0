//! How the rest of the agent reaches its gateway and its router.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};

use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use super::keys::Keys;
use crate::agent::api::{Access, ApiError, Protocols, gateway_acceptor};
use crate::agent::clock::Clock;
use crate::base::core::{Core as _, Mono};
use crate::cores::routing::{Fleet, Input, Output, Phase, Router};
use crate::io::config::AgentConfig;

/// The credentials that admit clients to the gateway.
pub(crate) struct ClientAccess {
    /// Without keys, clients are not authenticated.
    pub(super) keys: Option<Keys>,
    /// The API's token also lets an operator change workers.
    pub(super) api: Access,
    tls: Option<TlsAcceptor>,
}

impl ClientAccess {
    /// Reads the files that the configuration names.
    pub(crate) fn load(config: &AgentConfig) -> Result<Self, ApiError> {
        Ok(Self {
            keys: config.gateway.as_ref().map_or(Ok(None), Keys::of)?,
            api: Access::load(&config.api)?,
            tls: config.gateway_options.tls.as_ref().map(gateway_acceptor).transpose()?,
        })
    }
}

pub(crate) struct GatewayHandle {
    access: RwLock<ClientAccess>,
    stopping: CancellationToken,
    /// The requests in each [`Phase`].
    phases: [AtomicUsize; Phase::ALL.len()],
}

impl GatewayHandle {
    pub(super) fn new(access: ClientAccess) -> Self {
        Self { access: RwLock::new(access), stopping: CancellationToken::new(), phases: Default::default() }
    }

    pub(super) fn access(&self) -> RwLockReadGuard<'_, ClientAccess> {
        self.access.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_access(&self, access: ClientAccess) {
        *self.access.write().unwrap_or_else(PoisonError::into_inner) = access;
    }

    pub(super) fn protocols(self: &Arc<Self>) -> Protocols {
        let handle = self.clone();
        Protocols { tls: Arc::new(move || handle.access().tls.clone()), http2_until: Some(self.stopping.clone()) }
    }

    /// From now on, fails the readiness check and asks clients to close their connections.
    pub(crate) fn mark_stopping(&self) {
        self.stopping.cancel();
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.stopping.is_cancelled()
    }

    /// Counts a request in another phase; `None` before it begins and after it ends.
    pub(super) fn change_phase(&self, from: Option<Phase>, to: Option<Phase>) {
        let counter = |phase: Phase| self.phases.get(phase as usize);
        if let Some(counter) = from.and_then(counter) {
            counter.fetch_sub(1, Ordering::Relaxed);
        }
        if let Some(counter) = to.and_then(counter) {
            counter.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(crate) fn requests_by_phase(&self) -> impl Iterator<Item = (Phase, usize)> {
        Phase::ALL.iter().zip(&self.phases).map(|(phase, count)| (*phase, count.load(Ordering::Relaxed)))
    }
}

/// The owner of the [`Router`].
///
/// The other cores are actors. This one is behind a mutex, because a step takes microseconds and a request has four, each
/// of which would otherwise wait for another task. The clock is read under the lock, so that steps are in time order.
pub(crate) struct RouterHandle {
    clock: Clock,
    /// With a buffer for its outputs.
    router: Mutex<(Router, Vec<Output>)>,
    changed: watch::Sender<()>,
}

impl RouterHandle {
    pub(crate) fn new(clock: Clock) -> Self {
        let router = Router::new(getrandom::u64().unwrap_or_default());
        Self { clock, router: Mutex::new((router, Vec::new())), changed: watch::Sender::default() }
    }

    fn lock(&self) -> MutexGuard<'_, (Router, Vec<Output>)> {
        self.router.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Steps the router. No input has more than one output.
    pub(crate) fn step(&self, input: Input) -> Option<Output> {
        let (router, outputs) = &mut *self.lock();
        router.step(self.clock.now(), input, outputs);
        outputs.pop()
    }

    /// Steps the router with an input that may have freed capacity, and wakes the requests that wait.
    pub(crate) fn report(&self, input: Input) -> Option<Output> {
        let output = self.step(input);
        self.changed.send_replace(());
        output
    }

    pub(crate) fn configure(&self, config: &AgentConfig) {
        self.step(Input::Configure(config.rules(), Box::new(config.policy.thresholds.clone())));
        self.step(Input::ConfiguredModels(config.gateway_options.models.iter().cloned().collect()));
    }

    pub(crate) fn read<T>(&self, read: impl FnOnce(&Fleet, Mono) -> T) -> T {
        self.read_router(|router| read(router.fleet(), self.clock.now().mono))
    }

    pub(super) fn read_router<T>(&self, read: impl FnOnce(&Router) -> T) -> T {
        read(&self.lock().0)
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }
}
