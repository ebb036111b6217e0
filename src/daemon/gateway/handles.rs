//! How the rest of the agent reaches its gateway.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};
use std::time::Duration;

use seam_config::Config;
use seam_router::{Phase, Router};
use seam_types::api::Unready;
use seam_types::diagnosis::{Fault, Topic};
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::class_rules;
use super::keys::Keys;
use super::llm_d::IgnoredHeaders;
use crate::actors::handles::Cores;
use crate::server::{Access, ApiError, Protocols, gateway_acceptor};

/// The credentials that admit clients to the gateway.
pub struct ClientAccess {
    /// The clients' API keys, or `None` if clients are not authenticated.
    pub(super) keys: Option<Keys>,
    /// The class rules that can have no effect with these keys.
    rule_findings: Vec<Fault>,
    /// The admin API's credentials. Its token also lets an operator change the gateway's workers.
    pub(super) api: Access,
    tls: Option<TlsAcceptor>,
    /// The secret for the cache salts of tenants without a key. It is empty unless the mesh has a secret.
    pub(super) salt_secret: Vec<u8>,
}

impl ClientAccess {
    /// Reads the files that the configuration names.
    pub fn load(config: &Config) -> Result<Self, ApiError> {
        let keys = config.gateway.as_ref().map_or(Ok(None), Keys::of)?;
        let rule_findings = class_rules::without_effect(config, keys.as_ref());
        rule_findings.iter().for_each(|finding| tracing::warn!("{finding}"));
        Ok(Self {
            keys,
            rule_findings,
            api: Access::load(&config.api)?,
            tls: config.gateway_or_default().tls.as_ref().map(gateway_acceptor).transpose()?,
            // The mesh reads the same secrets, and reports any error.
            salt_secret: config.secrets().ok().flatten().map(|secrets| secrets.salt_secret()).unwrap_or_default(),
        })
    }
}

/// How long a lack of file descriptors is reported.
const SHORTAGE_SHOWN_FOR: Duration = Duration::from_secs(60);

pub struct GatewayHandle {
    access: RwLock<ClientAccess>,
    /// Cancelled when the gateway is told to stop. It still serves the requests that it has accepted.
    draining: CancellationToken,
    /// Set once the last of those requests has ended.
    is_stopping: AtomicBool,
    /// Cancelled once the gateway knows which engines are drained, or has given up waiting for its peers.
    knows_drains: CancellationToken,
    pub(super) started: Instant,
    pub(super) ignored_headers: IgnoredHeaders,
    /// Tracks the decode legs whose KV caches may be in flight, and the tasks that may still send such a leg.
    pub(super) kv_legs: TaskTracker,
    /// The last time that the gateway had no file descriptor or memory for a connection to an engine.
    short_at: Mutex<Option<Instant>>,
    /// The requests in each [`Phase`].
    phases: [AtomicUsize; Phase::ALL.len()],
}

impl GatewayHandle {
    pub fn new(access: ClientAccess, knows_drains: CancellationToken) -> Self {
        Self {
            access: RwLock::new(access),
            draining: CancellationToken::new(),
            is_stopping: AtomicBool::new(false),
            knows_drains,
            started: Instant::now(),
            ignored_headers: IgnoredHeaders::default(),
            kv_legs: TaskTracker::new(),
            short_at: Mutex::default(),
            phases: Default::default(),
        }
    }

    pub(super) fn access(&self) -> RwLockReadGuard<'_, ClientAccess> {
        self.access.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_access(&self, access: ClientAccess) {
        *self.access.write().unwrap_or_else(PoisonError::into_inner) = access;
    }

    pub(super) fn record_shortage(&self) {
        *self.short_at.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }

    /// The class rules and the clients' headers that have no effect, and the gateway's own lack of resources.
    pub(crate) fn faults(&self) -> Vec<Fault> {
        let mut all = self.access().rule_findings.clone();
        all.extend(self.ignored_headers.faults());
        let short_at = *self.short_at.lock().unwrap_or_else(PoisonError::into_inner);
        if short_at.is_some_and(|at| at.elapsed() < SHORTAGE_SHOWN_FOR) {
            let advice = "raise its limit on open files (ulimit -n, or LimitNOFILE in systemd)";
            let found =
                Fault::note(Topic::Agent, "the gateway has run out of file descriptors or socket memory", advice);
            all.push(
                found.with_figures(
                    "it could not connect to an engine in the last minute, which counts against no engine",
                ),
            );
        }
        all
    }

    pub(super) fn protocols(self: &Arc<Self>) -> Protocols {
        let handle = self.clone();
        Protocols { tls: Arc::new(move || handle.access().tls.clone()), http2_until: Some(self.draining.clone()) }
    }

    /// Why the gateway fails its readiness check, if it does.
    pub(crate) fn why_unready(&self, cores: &Cores, config: &Config) -> Option<Unready> {
        if self.is_draining() {
            Some(Unready::Stopping)
        } else if cores.drain.is_operator_drained() {
            Some(Unready::Drained)
        } else if !self.knows_drains() || super::peers::is_joining(cores, config, self.started) {
            Some(Unready::Starting)
        } else if cores.router.read_router(Router::is_ready) {
            None
        } else {
            Some(Unready::NoEngine)
        }
    }

    /// From now on, fails the readiness check and asks clients to close their connections.
    pub(crate) fn mark_draining(&self) {
        self.draining.cancel();
    }

    /// Ends the output checks and the test transfers. Accepted requests depend on them, so call this after those.
    pub(crate) fn mark_stopping(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    /// Waits until no decode leg has its KV cache in flight.
    pub(crate) async fn await_kv_legs(&self) {
        self.kv_legs.close();
        if !self.kv_legs.is_empty() {
            tracing::info!(legs = self.kv_legs.len(), "waiting for KV transfers in flight");
        }
        self.kv_legs.wait().await;
    }

    pub(super) fn knows_drains(&self) -> bool {
        self.knows_drains.is_cancelled()
    }

    /// Waits until the gateway knows which engines are drained.
    pub(super) async fn await_drains(&self) {
        self.knows_drains.cancelled().await;
    }

    pub(super) async fn await_draining(&self) {
        self.draining.cancelled().await;
    }

    pub(super) fn is_draining(&self) -> bool {
        self.draining.is_cancelled()
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }

    /// Moves a request between the per-phase counters. The phase is `None` before the request begins and after it ends.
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
