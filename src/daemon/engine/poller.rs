//! Polls one engine, and derives its status.
//!
//! Each poll has a short timeout, so that a host that has vanished is noticed soon. In addition, at most one *patient*
//! fetch, with a long timeout, runs in the background. The patient fetch refreshes the settings, whose route may wait
//! for the engine's scheduler. It also supplies the status of an engine that always responds too late for the short
//! timeout, as one with many ranks may need seconds to render its metrics. The next poll of such an engine then waits
//! twice as long as the engine took.

use std::sync::Arc;
use std::time::Duration;

use seam_config::{DEFAULT_SESSIONS_PER_RANK, EngineSpec, Rack};
use seam_engines::adapter::Mode;
use seam_engines::{
    Condition, Credentials, EngineKind, EngineStatus, Health, Incarnation, Limits, Pairing, Poll, Priority, Processes,
    REVISION, State, StatusTracker,
};
use seam_router::EngineRole;
use seam_types::core::{Mono, Now};
use seam_types::model::Role;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::chat_ids;
use super::fetcher::{Effort, Fetcher};
use super::pace::Pace;
use super::trial::Trial;
use crate::clock::wall_ms;
use crate::settings::millis;

/// The timeout of each status request in a poll. For an engine that is known to be slow, it can grow to `MAX_TIMEOUT`.
const TIMEOUT: Duration = Duration::from_millis(1_400);
const MAX_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout of a patient fetch, in multiples of `engine.stuck_after`.
const PATIENT_TIMEOUT_FACTOR: u32 = 4;
/// Settings change only when an engine restarts, so they are fetched only after a failed poll, and otherwise once per
/// this many polls.
const POLLS_BETWEEN_REFRESHES: u32 = 20;

/// The delay before an engine is tested again for whether it accepts token ids in a chat request, in polls (about half
/// an hour). The delay applies once the engine has crashed twice during that test, and is multiplied by the number of
/// crashes.
const POLLS_AFTER_CRASHES: u32 = 3_600;

const NOT_DISAGGREGATED: &str = "it was not started for disaggregation, so it serves only aggregated requests";

pub struct Poller {
    fetcher: Fetcher,
    tracker: StatusTracker,
    processes: Processes,
    /// Whether the known settings belong to the engine's current process, as far as polls can tell.
    has_settings: bool,
    /// The engine has been up since its port last refused connections.
    has_served: bool,
    polls_until_refresh: u32,
    /// The patient fetch in flight, and when it began.
    patient: Option<(Instant, AbortOnDropHandle<(Fetcher, Poll)>)>,
    /// How long the last patient (long-timeout) fetch took. Used for an engine that responds, but too slowly for a
    /// normal poll.
    usual_delay: Duration,
    /// The trial request in flight to a stuck rank.
    trial: Option<AbortOnDropHandle<bool>>,
    chat_ids: ChatIds,
    /// Tracks the test of whether the engine accepts token ids in a chat request. Holds the number of engine processes
    /// in a row that have exited without answering the test, and whether the current process has been sent it.
    unanswered: (u32, bool),
    pub(super) pace: Pace,
    /// The last poll was answered in time.
    pub(super) is_well: bool,
    /// Toggles with each health check that runs between polls, so that every second check requests the model list.
    checks_models: bool,
}

/// Whether the engine's process ignores the token ids of a chat.
enum ChatIds {
    /// The answer is not known yet. The engine is tested after this many more polls.
    Unknown(u32),
    Asked(AbortOnDropHandle<Option<bool>>),
    Known {
        ignores: bool,
    },
}

/// The outcome of one poll.
pub struct Polled {
    pub status: EngineStatus,
    pub health: Health,
}

impl Poller {
    pub fn new(spec: &EngineSpec) -> Self {
        Self {
            fetcher: Fetcher::new(spec),
            tracker: StatusTracker::new(initial_status(spec)),
            processes: Processes::default(),
            has_settings: false,
            has_served: false,
            polls_until_refresh: POLLS_BETWEEN_REFRESHES,
            patient: None,
            usual_delay: Duration::ZERO,
            trial: None,
            chat_ids: ChatIds::Unknown(0),
            unanswered: (0, false),
            pace: Pace::default(),
            is_well: false,
            checks_models: false,
        }
    }

    /// Checks the health between two polls. Returns false if the engine has to be polled now.
    pub(super) async fn is_unchanged(&mut self, spec: &EngineSpec, credentials: &Credentials) -> bool {
        let began = Instant::now();
        let was_dead = self.tracker.status().state == State::Dead;
        self.checks_models = !self.checks_models;
        let responds = self.fetcher.responds(spec, credentials, !self.checks_models && !was_dead).await;
        if responds {
            self.pace.record_check(began.elapsed());
        }
        responds != was_dead
    }

    /// Resumes polling after a gap, and discards the state that was derived from consecutive polls.
    pub(super) fn resume(&mut self) {
        self.tracker.reset();
        self.processes.interrupt();
        self.has_settings = false;
    }

    /// Polls the engine once, and returns its new status. `clock` is read when the responses have arrived.
    pub async fn poll(&mut self, spec: &EngineSpec, credentials: &Credentials, clock: impl Fn() -> Now) -> Polled {
        let began = Instant::now();
        let process = self.fetcher.incarnation;
        let mut poll = self.fetch(spec, credentials, clock().mono).await;
        // Metrics that arrive too late are not read, but rendering them still costs the engine CPU time. Treat them as
        // the metrics of one rank, so that they also slow down the polling.
        let has_late_metrics = poll.health == Health::Well && began.elapsed() >= TIMEOUT;
        let counts = poll.ranks.iter().filter_map(|(_, metrics)| Some(metrics.transfer_failures?.failed));
        if let Some(failed_fetches) = counts.reduce(u64::saturating_add) {
            self.pace.record_failed_fetches(began, failed_fetches);
        }
        self.pace.record_poll(began, Instant::now(), poll.ranks.len().max(has_late_metrics.into()));
        let is_balancer = self.processes.is_balancer();
        if is_balancer {
            // Behind a load balancer, one process's load says nothing about the others, so discard it. Also open new
            // connections, so that later polls notice when only one process is left.
            poll.ranks.clear();
            self.fetcher.pool = Arc::default();
        }
        let health = poll.health.clone();
        self.is_well = health == Health::Well;
        let is_as_slow_as_usual = matches!(health, Health::Late(_))
            && self.patient.as_ref().is_some_and(|(began, _)| began.elapsed() < 2 * self.usual_delay);
        if !is_as_slow_as_usual {
            let rank_count = if poll.ranks.is_empty() { self.tracker.status().ranks.len() } else { poll.ranks.len() };
            // The default session limit is per rank. Do not apply it to an engine whose load cannot be read, because
            // that engine may have any number of ranks.
            let may_be_wide =
                rank_count == 0 && self.fetcher.kind.is_some_and(|it| !it.adapter().load_routes.is_empty());
            let configured =
                if may_be_wide && spec.max_sessions.is_none() { 0 } else { session_limit(spec, rank_count) };
            let reported = self.fetcher.settings.max_sessions;
            // Cap the limit that the engine reports only if the operator has configured a limit. Seam's default limit
            // applies only to engines that report none.
            let cap = if spec.max_sessions.is_none() && configured > 0 { u32::MAX } else { configured };
            let limits = Limits {
                stuck_after_ms: millis(spec.entry.stuck_after()),
                bytes_per_token: spec.entry.kv_bytes_per_token,
                max_sessions: if is_balancer {
                    configured
                } else {
                    reported.map_or(configured, |reported| reported.min(cap))
                },
            };
            self.tracker.update(clock(), limits, poll);
        }
        let mut status = self.tracker.status().clone();
        self.add_settings(spec, &mut status);
        self.add_condition(spec, &mut status);
        self.add_chat_ids(spec, credentials, process, &mut status).await;
        self.try_if_stuck(spec, credentials, &status).await;
        Polled { status, health }
    }

    /// Records in `status` whether the engine ignores the token ids of a chat, and tests each new engine process for
    /// that. `process` is the process that the previous poll saw.
    async fn add_chat_ids(
        &mut self,
        spec: &EngineSpec,
        credentials: &Credentials,
        process: Incarnation,
        status: &mut EngineStatus,
    ) {
        let is_up = status.state == State::Up;
        let is_new = status.is_crashed() || process.is_replaced_by(status.incarnation) && !status.is_balancer;
        self.unanswered = match (&self.chat_ids, self.unanswered) {
            (ChatIds::Known { .. }, _) => (0, false),
            (state, (ended, was_asked)) => {
                let was_asked = was_asked || matches!(state, ChatIds::Asked(_));
                (ended.saturating_add(u32::from(is_new && was_asked)), was_asked && !is_new)
            }
        };
        self.chat_ids = match std::mem::replace(&mut self.chat_ids, ChatIds::Unknown(0)) {
            // Back off, because the test request may be what crashes the engine.
            _ if is_new && self.unanswered.0 >= 2 => {
                ChatIds::Unknown(POLLS_AFTER_CRASHES.saturating_mul(self.unanswered.0))
            }
            _ if is_new => ChatIds::Unknown(0),
            ChatIds::Unknown(0) if is_up => chat_ids::ask(&spec.entry.url.to_string(), credentials, status)
                .map_or(ChatIds::Unknown(0), |ask| ChatIds::Asked(AbortOnDropHandle::new(tokio::spawn(ask)))),
            ChatIds::Unknown(polls) => ChatIds::Unknown(polls.saturating_sub(1)),
            ChatIds::Asked(task) if task.is_finished() => match task.await {
                Ok(Some(ignores)) => ChatIds::Known { ignores },
                Ok(None) | Err(_) => ChatIds::Unknown(POLLS_BETWEEN_REFRESHES),
            },
            unchanged @ (ChatIds::Asked(_) | ChatIds::Known { .. }) => unchanged,
        };
        status.ignores_chat_ids = matches!(self.chat_ids, ChatIds::Known { ignores: true });
        if is_up && status.detail.is_empty() {
            status.detail = chat_ids::problem(status).unwrap_or_default();
        }
    }

    /// Sends a trial request to a rank that looks stuck. Its metrics may just be stale, and an engine that gets no
    /// requests would never refresh them.
    async fn try_if_stuck(&mut self, spec: &EngineSpec, credentials: &Credentials, status: &EngineStatus) {
        if let Some(task) = self.trial.take_if(|task| task.is_finished() || status.state == State::Dead) {
            let is_answered = task.is_finished() && task.await.unwrap_or(false);
            return self.tracker.end_trial(is_answered);
        }
        if self.trial.is_none()
            && status.serves_aggregated()
            && let Some(model) = status.models.first()
            && let Some(rank) = self.tracker.begin_trial()
        {
            let selector = self.fetcher.kind.map(|kind| kind.adapter().rank_selector);
            let global = if status.takes_global_ranks { status.ranks.get(rank).map(|rank| rank.id) } else { None };
            let rank = selector.zip((status.ranks.len() > 1).then_some(global.unwrap_or(rank as u32)));
            let url = spec.entry.url.to_string();
            let credentials = credentials.clone();
            let model = model.id.clone();
            let trial = Trial { url, credentials, kind: self.fetcher.kind, model, rank }
                .until_response(self.fetcher.pool.clone());
            self.trial = Some(AbortOnDropHandle::new(tokio::spawn(trial)));
        }
    }

    async fn fetch(&mut self, spec: &EngineSpec, credentials: &Credentials, now: Mono) -> Poll {
        let patient = self.take_patient_fetch(now).await;
        let is_full = !self.has_settings && !self.tracker.status().is_finishing;
        let timeout = (2 * self.fetcher.load_time).clamp(TIMEOUT, MAX_TIMEOUT);
        let effort = Effort { timeout, detects: is_full, reads_settings: is_full };
        let mut poll = self.fetcher.fetch(spec, credentials, effort).await;
        let lacks_load = poll.health == Health::Well && poll.ranks.is_empty() && self.fetcher.has_late_load;
        let is_late = lacks_load || matches!(poll.health, Health::Late(_));
        match poll.health {
            Health::Well => self.processes.observe(now, self.fetcher.incarnation),
            Health::Broken(_) | Health::Late(_) => self.processes.interrupt(),
        }
        match (&poll.health, patient) {
            (Health::Late(_), Some((took, patient))) => (self.usual_delay, poll) = (took, patient),
            (Health::Late(_), None) => {}
            (Health::Well, patient) => {
                self.has_settings = self.has_settings || is_full;
                self.usual_delay = Duration::ZERO;
                if lacks_load && let Some((_, patient)) = patient {
                    poll.ranks = patient.ranks;
                }
            }
            (Health::Broken(_), _) => {
                (self.has_settings, self.usual_delay, self.patient) = (false, Duration::ZERO, None)
            }
        }
        self.polls_until_refresh = self.polls_until_refresh.saturating_sub(1);
        if self.patient.is_none() && (is_late || self.has_settings && self.polls_until_refresh == 0) {
            self.start_patient_fetch(spec.clone(), credentials.clone());
        }
        poll
    }

    fn start_patient_fetch(&mut self, spec: EngineSpec, credentials: Credentials) {
        // Use new connections, because normal polls reuse theirs. A new connection may reach another process, if there
        // is a load balancer or the DNS record has changed.
        let mut fetcher = Fetcher { pool: Arc::default(), ..self.fetcher.clone() };
        let effort = Effort {
            timeout: spec.entry.stuck_after() * PATIENT_TIMEOUT_FACTOR,
            detects: !self.has_settings || self.fetcher.has_fallback_kind(),
            reads_settings: true,
        };
        let task = tokio::spawn(async move {
            let poll = fetcher.fetch(&spec, &credentials, effort).await;
            (fetcher, poll)
        });
        self.patient = Some((Instant::now(), AbortOnDropHandle::new(task)));
        self.polls_until_refresh = POLLS_BETWEEN_REFRESHES;
    }

    /// Adopts the settings of a patient fetch that has succeeded, and returns its duration and result.
    async fn take_patient_fetch(&mut self, now: Mono) -> Option<(Duration, Poll)> {
        let (began, task) = self.patient.take_if(|(_, task)| task.is_finished())?;
        let (fetcher, poll) = task.await.ok()?;
        match poll.health {
            Health::Well => {
                // Detect a new process only by its start, and not by its token counter. This fetch began before the
                // latest polls, so its counter may be lower than theirs even for the same process.
                if self.fetcher.incarnation.is_replaced_by(fetcher.incarnation) {
                    self.processes.observe(now, fetcher.incarnation);
                }
                let pool = self.fetcher.pool.clone();
                let pause = self.fetcher.pause;
                self.fetcher = Fetcher { pool, pause, ..fetcher };
                self.has_settings = true;
                return Some((began.elapsed(), poll));
            }
            // If the problem persists, the next poll reports it.
            Health::Broken(_) => self.has_settings = false,
            Health::Late(_) => {}
        }
        self.usual_delay = Duration::ZERO;
        None
    }

    /// Adds the engine's launch settings to its status, both those that it reported and those that are configured.
    fn add_settings(&self, spec: &EngineSpec, status: &mut EngineStatus) {
        let entry = &spec.entry;
        let Fetcher { kind, settings, listed_ranks, .. } = &self.fetcher;
        let mut facts = settings.facts.clone();
        facts.extend(entry.facts.clone());
        facts.retain(|_, value| !value.is_empty());
        let connector = entry.connector_for(*kind);
        status.kind = kind.map_or("", EngineKind::as_str).to_owned();
        status.incarnation = self.fetcher.incarnation;
        status.version = settings.facts.get("version").cloned().unwrap_or_default();
        status.pairing = Pairing {
            connector,
            facts,
            bootstrap: connector.is_concurrent().then(|| self.fetcher.bootstrap(spec)),
            ranks: listed_ranks.clone(),
            max_prompt_tokens: settings.max_prompt_tokens,
        };
        status.rack = entry.rack.as_ref().map(Rack::name);
        status.lacks_prefix_cache = settings.lacks_prefix_cache;
        status.streams_usage = settings.streams_usage;
        status.weights = settings.current_weights.clone().or(settings.weights.clone());
        status.weight_version.clone_from(&settings.weight_version);
        status.has_configured_revision = entry.facts.contains_key(REVISION);
        status.site = super::shared::site_of(&status.url);
        status.adapter_slots.clone_from(&settings.adapter_slots);
        status.steps_together |= settings.steps_together;
        status.takes_global_ranks = settings.takes_global_ranks;
        status.refuses_chat_ids_flag = settings.refuses_chat_ids_flag;
        status.priority = settings.priority.unwrap_or(if entry.priority { Priority::LowFirst } else { Priority::None });
        status.preemption_threshold = settings.preemption_threshold;
        status.hides_models = self.fetcher.hides_models && status.models.is_empty();
        status.lacks_model_list = self.fetcher.lacks_model_list && status.models.is_empty();
        let is_up = status.state == State::Up;
        if is_up && kind.is_some_and(|kind| kind.adapter().load_routes.is_empty()) {
            // Do not report missing metrics for a kind of engine that never has any.
            status.detail.clear();
        }
        match settings.mode {
            _ if entry.role == EngineRole::Both => status.aggregated_only = true,
            Mode::Unreported => {}
            Mode::Aggregated => {
                status.aggregated_only = true;
                if is_up && !spec.is_section {
                    NOT_DISAGGREGATED.clone_into(&mut status.detail);
                }
            }
            Mode::Only(role) if spec.roles.contains(&role) => {
                (status.aggregated_only, status.roles) = (false, vec![role])
            }
            Mode::Only(_) => {}
        }
        if is_up && let Some(problem) = self.problem(status) {
            status.detail = problem;
        }
    }

    fn add_condition(&mut self, spec: &EngineSpec, status: &mut EngineStatus) {
        let condition = Condition {
            is_reachable: self.fetcher.is_reachable,
            is_unavailable: self.fetcher.is_unavailable,
            is_paused: self.fetcher.pause.is_paused,
            is_balancer: self.processes.is_balancer(),
        };
        condition.add_to(status, &mut self.has_served);
        status.has_default_limit = spec.max_sessions.is_none();
        status.has_default_timeout = spec.entry.has_default_timeout();
    }

    /// The problem to show for an engine that is up: no model list, an unsupported version, unreadable load, or too
    /// many models.
    fn problem(&self, status: &EngineStatus) -> Option<String> {
        let Fetcher { kind, settings, models_error, models_warning, load_error, .. } = &self.fetcher;
        let too_old = kind.zip(settings.version()).and_then(|(kind, version)| {
            let name = kind.as_str();
            let oldest = kind.adapter().oldest_version;
            (version < oldest).then(|| {
                format!(
                    "{name} {version} is older than {oldest}, the oldest supported version; Seam may not see its load \
                     or speed, so upgrade it"
                )
            })
        });
        let no_load =
            || if status.load.is_read { None } else { Some(format!("its load is unknown: {}", load_error.as_ref()?)) };
        let models_error = if status.models.is_empty() { models_error.as_ref() } else { None };
        let no_models = models_error.map(|error| {
            if status.hides_models {
                format!("its models are unknown, so it serves only clients that send its key ({error})")
            } else if status.lacks_model_list {
                format!(
                    "it lists no models, so it gets the requests for any model that no other engine lists ({error})"
                )
            } else {
                error.clone()
            }
        });
        no_models.or(too_old).or_else(no_load).or_else(|| models_warning.clone())
    }
}

/// The status of an engine before its first poll.
pub(super) fn initial_status(spec: &EngineSpec) -> EngineStatus {
    EngineStatus {
        kind: spec.entry.kind.map_or("", EngineKind::as_str).to_owned(),
        url: spec.address.to_string(),
        roles: spec.roles.clone(),
        aggregated_only: spec.entry.role == EngineRole::Both,
        is_pooled: spec.entry.role == EngineRole::Both,
        rack: spec.entry.rack.as_ref().map(Rack::name),
        since_ms: wall_ms(),
        detail: "it has not been polled yet".to_owned(),
        ..EngineStatus::default()
    }
}

/// The configured limit on the requests of an engine with this many ranks; 0 for one that does not decode.
pub(super) fn session_limit(spec: &EngineSpec, ranks: usize) -> u32 {
    let by_default = DEFAULT_SESSIONS_PER_RANK.saturating_mul(ranks.max(1) as u32);
    if spec.roles.contains(&Role::Decode) { spec.max_sessions.unwrap_or(by_default) } else { 0 }
}
