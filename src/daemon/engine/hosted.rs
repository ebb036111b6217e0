//! Hosted engines: those that this agent polls and reports to the mesh. They share the agent's paths and its ledger,
//! which tracks their combined load.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;
use seam_config::{Config, EngineSpec};
use seam_cores::ledger::{self, EngineWord, Input};
use seam_cores::nics::Nic;
use seam_cores::nics::ranks::{self, EngineLayout};
use seam_engines::{Credentials, EngineStatus, Health, LinkFault, Load, State};
use seam_findings::Kind;
use seam_types::model::{Generation, LeaseId, NodeName, Role};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};

use super::limits::POLL_INTERVAL;
use super::poller::Poller;
use super::poller::{Polled, initial_status, session_limit};
use super::status_log::{is_worth_logging, log_status};
use super::{credentials, pool};
use crate::actors::handles::Cores;
use crate::console::History;
use crate::server::ApiError;
use crate::settings::{self, millis};

/// The maximum number of leases whose requests have not appeared in a poll yet. It is at least as large as the total
/// number of leases that a ledger can hold.
const MAX_UNPOLLED_LEASES: usize = 65_536;
/// How long a lease is kept while waiting for its request to appear in the engine's metrics. The ledger does not expire
/// such a lease by itself.
const MAX_LEASE_WAIT: Duration = Duration::from_secs(5);

/// The report of an agent's engines that is sent to gateways.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct EngineReport {
    /// The engine's name; `None` if it is the agent's own name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<NodeName>,
    #[serde(flatten)]
    pub status: EngineStatus,
    #[serde(flatten)]
    pub credentials: Credentials,
    /// The agent's other engines.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) siblings: Vec<Self>,
    /// The milliseconds since the poll of all these engines began.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub age_ms: Option<u64>,
}

impl EngineReport {
    fn of(engines: impl IntoIterator<Item = (NodeName, EngineStatus, Credentials)>) -> Option<Self> {
        let report = |(name, status, credentials)| Self { name: Some(name), status, credentials, ..Self::default() };
        let mut engines = engines.into_iter().map(report);
        let first = engines.next()?;
        Some(Self { siblings: engines.collect(), ..first })
    }

    /// This engine and its siblings.
    pub fn engines(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.siblings)
    }
}

/// What the rest of the agent knows about its engines.
pub struct HostedEngines {
    report: watch::Sender<Arc<EngineReport>>,
    shared: Mutex<Shared>,
}

#[derive(Default)]
struct Shared {
    /// The credentials of each engine, in configuration order.
    credentials: Vec<Credentials>,
    /// The leases whose requests were sent after the last poll began.
    unpolled_leases: Vec<LeaseId>,
    /// The combined KV capacity in bytes (0 if unknown) and the combined session limit of the decode engines. `None`
    /// until they have been polled.
    capacity: Option<(u64, u32)>,
    link_faults: Vec<LinkFault>,
    /// When the last poll began. The report is current as of this time, even if that poll changed nothing.
    poll_began: Option<Instant>,
}

impl HostedEngines {
    /// Loads the engines' credentials, and builds the initial report. Returns `None` if the agent hosts no engine.
    pub fn new(config: &Config) -> Result<Option<Arc<Self>>, ApiError> {
        let specs = config.hosted_engines();
        let shared = Mutex::new(Shared { credentials: credentials::load_all(&specs)?, ..Shared::default() });
        let report = EngineReport::of(
            specs.iter().map(|spec| (spec.name.clone(), initial_status(spec), Credentials::default())),
        );
        Ok(report.map(|report| Arc::new(Self { report: watch::channel(Arc::new(report)).0, shared })))
    }

    fn shared(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_credentials(&self, credentials: Vec<Credentials>) {
        self.shared().credentials = credentials;
    }

    /// Sets the KV network faults to include in the next report of each prefill engine.
    pub(crate) fn set_link_faults(&self, faults: Vec<LinkFault>) {
        self.shared().link_faults = faults;
    }

    pub fn subscribe(&self) -> watch::Receiver<Arc<EngineReport>> {
        self.report.subscribe()
    }

    pub fn report(&self) -> Arc<EngineReport> {
        self.report.borrow().clone()
    }

    /// The report to send to a gateway. It includes its age, because the same report is resent between polls, which can
    /// be seconds apart.
    pub(crate) fn report_with_age(&self) -> EngineReport {
        let shared = self.shared();
        EngineReport { age_ms: shared.poll_began.map(|at| millis(at.elapsed())), ..(*self.report()).clone() }
    }

    /// Stores the result of a poll, and wakes the subscribers if the report has changed.
    fn publish(&self, report: EngineReport, poll_began: Instant) {
        let mut shared = self.shared();
        shared.poll_began = Some(poll_began);
        if report != *self.report() {
            self.report.send_replace(Arc::new(report));
        }
    }

    /// The status of all engines as one: up if any is, with the sum of their loads.
    pub fn summary(&self) -> EngineStatus {
        let report = self.report();
        if report.siblings.is_empty() {
            return EngineStatus { load: total_load([&report.status].into_iter()), ..report.status.clone() };
        }
        let up = || report.engines().map(|engine| &engine.status).filter(|status| status.state == State::Up);
        let problems = report.engines().filter(|engine| !engine.status.detail.is_empty());
        let problems: Vec<_> =
            problems.map(|engine| format!("{}: {}", engine.status.url, engine.status.detail)).collect();
        EngineStatus {
            detail: problems.join("; "),
            load: total_load(up()),
            ..up().next().unwrap_or(&report.status).clone()
        }
    }

    /// The ledger's settings, with the capacity that the engines have reported.
    pub(crate) fn ledger_settings(&self, config: &Config) -> Option<ledger::Settings> {
        let Some((kv_bytes, max_sessions)) = self.shared().capacity else { return settings::ledger(config, None) };
        let settings = settings::ledger(config, Some(kv_bytes).filter(|bytes| *bytes > 0))?;
        Some(ledger::Settings { max_sessions: max_sessions.clamp(1, settings::MAX_SESSIONS), ..settings })
    }

    /// Records that the requests of these leases were sent to an engine, which means that the load in the next poll
    /// includes them. Call this after notifying the ledger.
    pub(crate) fn add_unpolled(&self, cores: &Cores, leases: Vec<LeaseId>) {
        let unpolled = &mut self.shared().unpolled_leases;
        let free = MAX_UNPOLLED_LEASES.saturating_sub(unpolled.len());
        if leases.len() > free {
            cores.metrics.dropped_many("engine_leases", (leases.len() - free) as u64);
        }
        unpolled.extend(leases.into_iter().take(free));
    }

    /// Sends the ledger the load that the engines themselves report. The requests of `polled_leases` are part of that
    /// load from now on. An engine whose load was not read counts as having no load.
    fn update_ledger(
        &self,
        cores: &Cores,
        config: &Config,
        decodes: &[(&EngineSpec, EngineStatus)],
        polled_leases: Vec<LeaseId>,
    ) {
        // Count only the engines that are up. If none is, count the stuck and sleeping ones as the best estimate; the
        // host grants no leases then anyway.
        let has_one_up = decodes.iter().any(|(_, status)| status.state == State::Up);
        let counts =
            |status: &&EngineStatus| if has_one_up { status.state == State::Up } else { status.state != State::Dead };
        let serving = || decodes.iter().map(|(_, status)| status).filter(counts);
        let bytes = |tokens: fn(&Load) -> u64| {
            let loads = serving().map(current_load);
            loads.map(|load| tokens(&load).saturating_mul(load.bytes_per_token)).fold(0, u64::saturating_add)
        };
        let limits = decodes.iter().map(|(spec, it)| {
            // An engine whose ranks are unknown has no session limit, but the ledger needs one. Assume a large number
            // of ranks.
            let ranks = if it.state == State::Up && it.load.max_sessions == 0 { UNKNOWN_RANKS } else { it.ranks.len() };
            session_limit(spec, ranks).max(it.load.max_sessions)
        });
        let limit = limits.fold(0, u32::saturating_add);
        let capacity = Some((bytes(|load| load.kv_tokens), limit));
        let previous = std::mem::replace(&mut self.shared().capacity, capacity);
        if previous != capacity
            && let Some(settings) = self.ledger_settings(config)
        {
            cores.send_to_ledger(Input::Configure(Box::new(settings)));
        }
        let load = total_load(serving());
        let reading = EngineWord {
            active_sessions: load.requests(),
            kv_bytes_free: (load.kv_tokens > 0).then(|| bytes(|load| load.kv_tokens_free)),
            max_sessions: Some(load.max_sessions).filter(|max| (1..limit).contains(max)),
            token_time_ms: load.token_time_ms,
            ..EngineWord::default()
        };
        cores.send_to_ledger(Input::Read { word: reading, contained: polled_leases });
    }
}

/// The upper bound that is assumed for an engine's number of ranks while the real number is unknown.
const UNKNOWN_RANKS: usize = 256;

/// An engine's load, with stale values reset if the last poll could not read it.
fn current_load(status: &EngineStatus) -> Load {
    let load = status.load.clone();
    if load.is_read {
        return load;
    }
    Load { running: 0, waiting: 0, kv_tokens_free: load.kv_tokens, token_time_ms: None, fetch_ms: None, ..load }
}

/// Adds up the engines' loads. The time per token is the fastest engine's, because gateways avoid the slow ones.
fn total_load<'a>(engines: impl Iterator<Item = &'a EngineStatus>) -> Load {
    let add = |total: Load, load: Load| Load {
        is_read: total.is_read && load.is_read,
        running: total.running.saturating_add(load.running),
        waiting: total.waiting.saturating_add(load.waiting),
        max_sessions: total.max_sessions.saturating_add(load.max_sessions),
        kv_tokens: total.kv_tokens.saturating_add(load.kv_tokens),
        kv_tokens_free: total.kv_tokens_free.saturating_add(load.kv_tokens_free),
        token_time_ms: total.token_time_ms.into_iter().chain(load.token_time_ms).reduce(f64::min),
        ..total
    };
    engines.map(current_load).reduce(add).unwrap_or_default()
}

/// Passes poll results to the ledger. If an engine's status routes fail or hang, its leases are freed after
/// `MAX_LEASE_WAIT`, so that they do not tie up capacity.
struct LedgerFeed {
    updated_at: Instant,
    /// No engine had reported its load in the last update.
    is_blank: bool,
}

impl LedgerFeed {
    /// Updates the ledger with one poll's results. `leases` are those whose requests were sent before the poll began.
    async fn update(
        &mut self,
        (cores, hosted): (&Cores, &HostedEngines),
        config: &Config,
        engines: impl Iterator<Item = (&EngineSpec, &Polled)>,
        leases: Vec<LeaseId>,
    ) {
        let Some(ledger) = cores.ledger.get() else { return };
        // For an engine that has never exported metrics, passing the health check counts as a report.
        let has_reported =
            |it: &Polled| it.health == Health::Well && (it.status.load.is_read || it.status.ranks.is_empty());
        let decodes: Vec<_> = engines.filter(|(spec, _)| spec.roles.contains(&Role::Decode)).collect();
        let is_overdue = decodes.iter().any(|(_, it)| !has_reported(it) && it.status.state != State::Dead);
        if is_overdue && self.updated_at.elapsed() < MAX_LEASE_WAIT && leases.len() < MAX_UNPOLLED_LEASES / 2 {
            return hosted.add_unpolled(cores, leases);
        }
        self.updated_at = Instant::now();
        let is_blank = !decodes.iter().any(|(_, it)| has_reported(it));
        if std::mem::replace(&mut self.is_blank, is_blank) && is_blank {
            // No engine has reported in this update or the previous one, so only release the leases, and send the
            // ledger no load. A load would count as a report, but the ledger must notice that the reports have stopped,
            // so that other hosts are preferred.
            let mut failed = Vec::new();
            for lease in leases {
                let id = lease.clone();
                if ledger.request(move |key| Input::EngineRelease { key, lease: id }).await.is_err() {
                    failed.push(lease);
                }
            }
            return hosted.add_unpolled(cores, failed);
        }
        let status = |it: &Polled| {
            let load = Load { is_read: it.status.load.is_read && has_reported(it), ..it.status.load.clone() };
            EngineStatus { load, ..it.status.clone() }
        };
        let statuses: Vec<_> = decodes.iter().map(|(spec, it)| (*spec, status(it))).collect();
        hosted.update_ledger(cores, config, &statuses, leases);
    }
}

/// Polls the hosted engines; never returns. A reload can change their settings, but cannot add or remove engines.
pub(crate) async fn watch(
    cores: Arc<Cores>,
    hosted: Arc<HostedEngines>,
    history: Arc<History>,
    generation: Generation,
    config: watch::Receiver<Arc<Config>>,
    nics: watch::Receiver<Vec<Nic>>,
) {
    let mut pollers: Vec<Poller> = config.borrow().hosted_engines().iter().map(Poller::new).collect();
    let mut interval = tokio::time::interval(POLL_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut feed = LedgerFeed { updated_at: Instant::now(), is_blank: false };
    let mut reported_faults = Default::default();
    loop {
        let tick = interval.tick().await;
        let config = config.borrow().clone();
        let specs = config.hosted_engines();
        let previous = hosted.report();
        let credentials = hosted.shared().credentials.clone();
        let link_faults = hosted.shared().link_faults.clone();
        let faults = (Vec::from_iter(nics.borrow().iter().map(|nic| nic.fault.is_some())), link_faults.clone());
        let is_current = std::mem::replace(&mut reported_faults, faults) == reported_faults
            && previous.status.draining == cores.drain.is_operator_drained()
            && pollers.iter().any(|poller| poller.pace.due_at() > tick + POLL_INTERVAL / 10);
        let checks =
            pollers.iter_mut().zip(&specs).zip(&credentials).map(|((it, spec), key)| it.is_unchanged(spec, key));
        if is_current && !join_all(checks).await.contains(&false) {
            continue;
        }
        // Take the leases whose requests have been sent so far. The load that this poll reads includes those requests.
        let leases = std::mem::take(&mut hosted.shared().unpolled_leases);
        let poll_began = Instant::now();
        let polls = pollers.iter_mut().zip(&specs).zip(&credentials);
        let mut polled =
            join_all(polls.map(|((it, spec), credentials)| it.poll(spec, credentials, || cores.clock.now()))).await;
        for ((spec, old), Polled { status, .. }) in specs.iter().zip(previous.engines()).zip(&mut polled) {
            status.draining = cores.drain.is_operator_drained();
            // The host's address may have changed.
            status.url = spec.address.to_string();
            if spec.roles.contains(&Role::Prefill) {
                status.link_faults.clone_from(&link_faults);
            }
            // The NICs of an engine that transfers no KV caches do not matter.
            if !status.aggregated_only {
                let listed = &spec.entry.nics;
                let ranks = status.ranks.len().max(1);
                let layout = EngineLayout { listed, ranks, is_only_engine: specs.len() == 1 };
                status.nic_faults = ranks::faults(&nics.borrow(), layout);
                status.rank_nics = ranks::names(&nics.borrow(), layout);
            }
            announce(&history, &config.node.name, &spec.name, &old.status, status);
        }
        if config.decode.as_ref().is_none_or(|decode| decode.pool.is_none()) && cores.ledger.get().is_some() {
            pool::follow_models(&cores, generation, polled.iter().map(|polled| &polled.status));
        }
        // A decode host grants leases only while one of its decode engines is up.
        let counts = |spec: &EngineSpec| cores.ledger.get().is_none() || spec.roles.contains(&Role::Decode);
        let is_serving = specs.iter().zip(&polled).any(|(spec, it)| counts(spec) && it.status.state == State::Up);
        // The order matters. If no engine is serving, drain the host first, because the ledger sees a dead engine as
        // one with no load. If an engine is serving, end the drain only after the ledger has received its load.
        if !is_serving {
            cores.drain.set_engine(true, |input| cores.send_to_own_ledger(input));
        }
        feed.update((&*cores, &*hosted), &config, specs.iter().zip(&polled), leases).await;
        cores.drain.set_engine(!is_serving, |input| cores.send_to_own_ledger(input));
        let engines = specs.into_iter().zip(polled).zip(credentials);
        let report =
            EngineReport::of(engines.map(|((spec, polled), credentials)| (spec.name, polled.status, credentials)));
        if let Some(report) = report {
            hosted.publish(report, poll_began);
        }
    }
}

/// Logs a change of status, and adds it to the console's history.
fn announce(history: &History, host: &NodeName, engine: &NodeName, old: &EngineStatus, new: &EngineStatus) {
    if is_worth_logging(old, new) {
        log_status(engine, new);
    }
    // An engine that is up at its first poll is not an event.
    if new.state != old.state && (old.state, new.state) != (State::Unknown, State::Up) {
        history.record(host, Kind::Engine, format!("{engine}: engine {}", new.state.as_str()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_report_ages_until_the_next_poll_even_if_that_changes_nothing() {
        let hosted = HostedEngines { report: watch::channel(Arc::default()).0, shared: Mutex::default() };
        let received_age_ms = || {
            let message = serde_json::to_vec(&hosted.report_with_age()).unwrap();
            serde_json::from_slice::<EngineReport>(&message).unwrap().age_ms
        };
        let reports = hosted.subscribe();
        assert_eq!(received_age_ms(), None);
        for ms in [3_000, 200] {
            hosted.publish(EngineReport::default(), Instant::now());
            tokio::time::advance(Duration::from_millis(ms)).await;
            assert_eq!(received_age_ms(), Some(ms));
        }
        assert!(!reports.has_changed().unwrap());
    }
}
