//! Direct engines: those that a gateway polls itself, without an agent. They are configured, added at run time, or
//! discovered.

mod registration;
mod watcher;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use seam_config::{Config, EngineSpec, MAX_ENGINES};
use seam_engines::{Credentials, EngineStatus, State};
use seam_findings::Kind;
use seam_router::{Address, EngineView, Input, StatusUpdate};
use seam_types::core::Mono;
use seam_types::model::NodeName;
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::registration::Registration;
use super::address::{resolve, unresolved};
use super::credentials;
use super::discovery::{Discovery, PodEngine, Settings};
use super::poller::{Poller, initial_status};
use super::shared::SharedPolls;
use crate::actors::handles::Cores;
use crate::console::Console;
use crate::server::ApiError;
use crate::supervisor::restarting;

/// The engines that the gateway polls itself. The gateway stops polling such an engine for as long as an agent reports
/// it.
pub struct DirectEngines {
    pub(super) cores: Arc<Cores>,
    pub(super) console: Arc<Console>,
    engines: watch::Sender<BTreeMap<NodeName, Arc<DirectEngine>>>,
    added: AtomicU64,
    /// The contents of `[engine_tls]`, which also apply to the engines that agents report.
    pub common: watch::Sender<Credentials>,
    pub discovery: Discovery,
    pub(crate) shared_polls: SharedPolls,
    /// Until this is set, an engine's first status is not logged, because the program is about to print it.
    pub(crate) logs_first_status: AtomicBool,
}

/// The part of a configuration that names direct engines, with the files that it refers to.
pub(crate) struct Loaded {
    engines: Vec<(EngineSpec, Credentials)>,
    discovery: Option<Settings>,
    common: Credentials,
}

#[derive(PartialEq, Eq)]
enum Origin {
    Configured,
    Added,
    Discovered(PodEngine),
}

struct DirectEngine {
    origin: Origin,
    spec: EngineSpec,
    credentials: Credentials,
    number: u64,
    address: Mutex<Address>,
    status: Mutex<Arc<EngineStatus>>,
    registration: Mutex<Registration>,
}

impl DirectEngine {
    fn pod(&self) -> Option<&PodEngine> {
        match &self.origin {
            Origin::Discovered(pod) => Some(pod),
            Origin::Configured | Origin::Added => None,
        }
    }

    /// Whether the pod may be a headless worker of another pod's engine. Such a pod is not listed as an engine until it
    /// has been up once.
    fn may_be_headless(&self) -> bool {
        self.pod().is_some_and(|pod| pod.is_worker)
    }

    /// The sort key for duplicates: of two entries for the same engine, the one with the lower key is kept.
    fn precedence(&self) -> (bool, bool, u64) {
        (self.pod().is_some(), self.origin == Origin::Added, self.number)
    }

    fn address(&self) -> Address {
        self.address.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn registration(&self) -> MutexGuard<'_, Registration> {
        self.registration.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a new entry with these settings may replace this one. A replacement is allowed only if this engine was
    /// added at run time, and its process has left the address.
    fn yields_to(&self, spec: &EngineSpec, credentials: &Credentials) -> bool {
        let differs = self.spec != *spec || self.credentials != *credentials;
        self.origin == Origin::Added && self.registration().is_replaceable(differs)
    }

    fn first_update(&self) -> Input {
        self.update(initial_status(&self.spec), Mono(0))
    }

    fn update(&self, mut status: EngineStatus, poll_began: Mono) -> Input {
        status.has_key = self.credentials.key.is_some();
        status.configured_facts.clone_from(&self.spec.entry.facts);
        status.configured_sessions =
            self.spec.max_sessions.filter(|_| self.spec.roles.contains(&seam_types::model::Role::Decode));
        let name = self.spec.name.clone();
        let address = self.address();
        let credentials = self.credentials.clone();
        let poll_began = Some(poll_began);
        Input::Status(Box::new(StatusUpdate { name, agent: None, address, status, poll_began, age_ms: 0, credentials }))
    }
}

/// Why an engine was not added.
#[derive(Debug, thiserror::Error)]
pub enum AddError {
    #[error("the engine {0} is already known; to replace it, remove it first")]
    Duplicate(NodeName),
    #[error("the gateway already has {MAX_ENGINES} engines")]
    Full,
}

impl DirectEngines {
    pub fn new(cores: Arc<Cores>, console: Arc<Console>) -> Self {
        Self {
            cores,
            console,
            engines: watch::Sender::default(),
            added: AtomicU64::new(0),
            common: watch::Sender::default(),
            discovery: Discovery::default(),
            shared_polls: SharedPolls::default(),
            logs_first_status: AtomicBool::new(false),
        }
    }

    /// Replaces the configured engines. Engines added at run time are kept.
    pub(crate) fn configure(&self, Loaded { engines: configured, discovery, common }: Loaded) {
        self.set_common(common);
        self.discovery.configure(discovery);
        let known = self.engines.borrow().clone();
        for (name, engine) in known.iter().filter(|(_, engine)| engine.origin == Origin::Configured) {
            if !configured.iter().any(|(spec, _)| spec.name == *name && spec.entry.url == engine.spec.entry.url) {
                self.remove(name);
            }
        }
        for (spec, credentials) in configured {
            let current = known.get(&spec.name);
            if current.is_none_or(|engine| engine.spec != spec || engine.credentials != credentials) {
                let address = current.filter(|it| it.spec.entry.url == spec.entry.url).map(|engine| engine.address());
                let address = address.unwrap_or_else(|| unresolved(&spec.entry.url));
                let engine = self.create(Origin::Configured, address, spec, credentials);
                self.engines.send_modify(|engines| {
                    self.cores.router.report(engine.first_update());
                    engines.insert(engine.spec.name.clone(), engine);
                });
            }
        }
    }

    /// Stores the credentials from `[engine_tls]`, and applies them to the engines that were added at run time. Those
    /// engines need this to get renewed certificates, because a reload does not replace them.
    fn set_common(&self, common: Credentials) {
        if *self.common.borrow() == common {
            return;
        }
        self.engines.send_modify(|engines| {
            for engine in engines.values_mut().filter(|engine| engine.origin == Origin::Added) {
                let mut own = engine.credentials.clone();
                own.ca.take_if(|_| engine.spec.entry.ca.is_none());
                let renewed = credentials::with_common(own, &common);
                if renewed != engine.credentials {
                    let registration = *engine.registration();
                    *engine = self.create(Origin::Added, engine.address(), engine.spec.clone(), renewed);
                    *engine.registration() = registration;
                }
            }
        });
        self.common.send_replace(common);
    }

    /// Adds an engine at run time. It is untrusted: it is only ever sent the API key that it was added with.
    ///
    /// If an engine was added at the same address earlier and its process has exited, the new engine replaces it.
    pub async fn add(&self, spec: EngineSpec, credentials: Credentials) -> Result<(), AddError> {
        let address = resolve(&spec.entry.url).await;
        let engine =
            self.create(Origin::Added, address.clone(), spec, Credentials { is_untrusted: true, ..credentials });
        let name = engine.spec.name.clone();
        let is_same = |other: &DirectEngine| other.spec.name == name || other.address().is_same_engine(&address);
        let known = self.engines.borrow().values().find(|it| is_same(it)).cloned();
        if let Some(known) = known
            && known.origin == Origin::Added
            && !known.yields_to(&engine.spec, &engine.credentials)
        {
            self.check_registration(&known).await;
        }
        let mut result = Ok(());
        self.engines.send_if_modified(|engines| {
            if engines.values().filter(|old| is_same(old)).all(|old| old.yields_to(&engine.spec, &engine.credentials)) {
                self.remove_replaced(engines, &is_same);
            }
            result = match engines.values().find(|it| is_same(it)) {
                Some(other) => Err(AddError::Duplicate(other.spec.name.clone())),
                None if engines.len() >= MAX_ENGINES => Err(AddError::Full),
                None => {
                    tracing::info!(engine = %engine.spec.name, url = %engine.spec.address, "engine added");
                    self.cores.router.report(engine.first_update());
                    engines.insert(engine.spec.name.clone(), engine);
                    Ok(())
                }
            };
            result.is_ok()
        });
        result
    }

    /// Polls an engine immediately, because its process may have exited since the last poll.
    async fn check_registration(&self, engine: &DirectEngine) {
        let mut poller = Poller::new(&engine.spec);
        let status = Box::pin(poller.poll(&engine.spec, &engine.credentials, || self.cores.clock.now())).await.status;
        if !status.is_late {
            engine.registration().record(&status);
        }
    }

    fn remove_replaced(
        &self,
        engines: &mut BTreeMap<NodeName, Arc<DirectEngine>>,
        is_replaced: &dyn Fn(&DirectEngine) -> bool,
    ) {
        engines.retain(|name, engine| {
            if !is_replaced(engine) {
                return true;
            }
            tracing::info!(engine = %name, "engine removed, because a new one has its address");
            self.cores.router.report(Input::EngineRemoved(name.clone()));
            false
        });
    }

    /// Replaces the discovered engines, skipping any whose name or address another engine already has. `gone` lists the
    /// addresses of pods that will not come back.
    pub(super) fn discover(&self, found: Vec<(PodEngine, EngineSpec, Credentials)>, gone: &[SocketAddr]) {
        self.engines.send_modify(|engines| {
            let wanted = BTreeMap::from_iter(found.iter().map(|(pod, spec, _)| (&spec.name, pod)));
            engines.retain(|name, engine| {
                let stays = engine.pod().is_none_or(|pod| wanted.get(name) == Some(&pod));
                if !stays {
                    tracing::info!(engine = %name, "the engine's pod is no longer ready; it gets no new requests");
                    self.console.history.record_shared(name, Kind::Engine, format!("{name}: engine removed"));
                    self.cores.router.report(Input::EngineRemoved(name.clone()));
                }
                stays
            });
            for socket in gone {
                self.cores.router.report(Input::PodGone(*socket));
            }
            self.remove_replaced(engines, &|old| {
                found.iter().any(|(_, spec, credentials)| {
                    old.origin == Origin::Added
                        && old.spec.entry.role != spec.entry.role
                        && old.address().is_same_engine(&unresolved(&spec.entry.url))
                        && old.yields_to(spec, credentials)
                })
            });
            let listed = Vec::from_iter(engines.values().filter(|it| it.pod().is_none()).map(|it| it.address()));
            for (pod, spec, credentials) in found {
                let current = engines.get(&spec.name);
                let address = unresolved(&spec.entry.url);
                let is_outdated = |it: &Arc<DirectEngine>| {
                    it.pod() == Some(&pod) && (it.spec != spec || it.credentials != credentials)
                };
                if !current.is_none_or(is_outdated) || listed.iter().any(|other| other.is_same_engine(&address)) {
                    continue;
                }
                if current.is_none() {
                    if engines.len() >= MAX_ENGINES {
                        self.cores.metrics.dropped("gateway_engines");
                        continue;
                    }
                    let name = &spec.name;
                    let role = spec.entry.role;
                    tracing::info!(engine = %name, url = %spec.address, %role, "engine discovered");
                    self.console.history.record_shared(name, Kind::Engine, format!("{name}: engine discovered"));
                }
                let engine = self.create(Origin::Discovered(pod), address, spec, credentials);
                if !engine.may_be_headless() {
                    self.cores.router.report(engine.first_update());
                }
                engines.insert(engine.spec.name.clone(), engine);
            }
        });
    }

    pub(crate) fn is_discovered(&self, name: &NodeName) -> bool {
        self.engines.borrow().get(name).is_some_and(|engine| engine.pod().is_some())
    }

    fn create(
        &self,
        origin: Origin,
        address: Address,
        spec: EngineSpec,
        credentials: Credentials,
    ) -> Arc<DirectEngine> {
        let number = self.added.fetch_add(1, Ordering::Relaxed);
        Arc::new(DirectEngine {
            origin,
            spec,
            credentials,
            number,
            address: Mutex::new(address),
            status: Mutex::default(),
            registration: Mutex::default(),
        })
    }

    /// Removes an engine, so that it gets no new requests. Returns false if no engine has this name.
    pub fn remove(&self, name: &NodeName) -> bool {
        self.engines.send_if_modified(|engines| {
            let was_known = engines.remove(name).is_some();
            if was_known {
                self.cores.router.report(Input::EngineRemoved(name.clone()));
            }
            was_known
        })
    }

    /// The name of the engine that has this name or URL.
    pub fn find(&self, name_or_url: &str) -> Option<NodeName> {
        let url = name_or_url.parse().ok();
        let engines = self.engines.borrow();
        let is_meant = |spec: &&EngineSpec| spec.name.as_str() == name_or_url || url.as_ref() == Some(&spec.entry.url);
        engines.values().map(|engine| &engine.spec).find(is_meant).map(|spec| spec.name.clone())
    }

    /// Whether the engine has been neither removed nor replaced.
    fn has(&self, engine: &Arc<DirectEngine>) -> bool {
        self.engines.borrow().get(&engine.spec.name).is_some_and(|current| Arc::ptr_eq(current, engine))
    }

    fn report(&self, engine: &Arc<DirectEngine>, status: EngineStatus, poll_began: Mono) {
        // Hold the lock while reporting, so that a status cannot bring back an engine that is being removed.
        let engines = self.engines.borrow();
        match engines.get(&engine.spec.name) {
            Some(current) if Arc::ptr_eq(current, engine) => {
                self.cores.router.report(engine.update(status, poll_began))
            }
            Some(_) => None,
            None => self.cores.router.report(Input::StatusOfRemoved(engine.spec.name.clone(), Box::new(status))),
        };
    }

    /// Waits up to `timeout` until every direct engine has been polled once, and returns the gateway's engines.
    pub async fn first_statuses(&self, timeout: Duration) -> Vec<EngineView> {
        let views = || self.cores.router.read(|fleet, now| fleet.views(now));
        let mut changes = self.cores.router.subscribe();
        let is_pending = |engine: &EngineView| engine.agent.is_none() && engine.state == State::Unknown;
        let all_polled = async {
            self.discovery.first_result().await;
            while views().iter().any(is_pending) && changes.changed().await.is_ok() {}
        };
        let _ = tokio::time::timeout(timeout, all_polled).await;
        views()
    }

    /// The result of an engine's last poll; `None` if it is not listed.
    pub fn status(&self, name: &NodeName) -> Option<Arc<EngineStatus>> {
        Some(self.engines.borrow().get(name)?.status.lock().unwrap_or_else(PoisonError::into_inner).clone())
    }

    /// An engine's `stuck_after`; `None` if it is not listed.
    pub fn stuck_after(&self, name: &NodeName) -> Option<Duration> {
        self.engines.borrow().get(name).map(|engine| engine.spec.entry.stuck_after())
    }

    /// Resolves an engine's host name. If another entry turns out to be the same engine, removes one of the two.
    async fn resolve(&self, engine: &DirectEngine) {
        let address = resolve(&engine.spec.entry.url).await;
        if address.ips.is_empty() {
            return;
        }
        engine.address.lock().unwrap_or_else(PoisonError::into_inner).clone_from(&address);
        let is_twin = |other: &&Arc<DirectEngine>| {
            other.spec.name != engine.spec.name && other.address().is_same_engine(&address)
        };
        let Some(twin) = self.engines.borrow().values().find(is_twin).cloned() else { return };
        let (kept, dropped) = if twin.precedence() < engine.precedence() {
            (&twin.spec, &engine.spec)
        } else {
            (&engine.spec, &twin.spec)
        };
        if self.remove(&dropped.name) {
            tracing::warn!(
                "duplicate engine {}: it is the same as {}; using the first entry",
                dropped.address,
                kept.address
            );
        }
    }
}

/// Reads the credentials of the configured engines and of discovery.
pub(crate) fn load(config: &Config) -> Result<Loaded, ApiError> {
    let specs = config.direct_engines();
    let credentials = credentials::load_all(&specs)?;
    let common = credentials::load_common(&config.engine_tls)?;
    Ok(Loaded { common, engines: specs.into_iter().zip(credentials).collect(), discovery: Settings::load(config)? })
}

/// Runs one task for each direct engine; never returns.
pub(crate) async fn watch(direct: Arc<DirectEngines>) {
    let mut wanted = direct.engines.subscribe();
    let mut tasks = JoinSet::new();
    let mut started = BTreeSet::new();
    loop {
        let engines: BTreeMap<_, _> = wanted.borrow_and_update().values().map(|it| (it.number, it.clone())).collect();
        started.retain(|number| engines.contains_key(number));
        for (_, engine) in engines.into_iter().filter(|(number, _)| started.insert(*number)) {
            let direct = direct.clone();
            tasks.spawn(restarting("engine poller", move || watcher::run(direct.clone(), engine.clone())));
        }
        while tasks.try_join_next().is_some() {}
        // Cannot fail: `direct` owns the sender.
        let _ = wanted.changed().await;
    }
}
