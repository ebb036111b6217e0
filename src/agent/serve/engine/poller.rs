//! Polls one engine: detects its kind, fetches its adapter's routes, and derives its status.

use std::time::Duration;

use futures_util::future::join_all;
use hyper::StatusCode;

use super::client::{StatusClient, StatusError};
use crate::agent::clock::wall_ms;
use crate::agent::serve::http::{self, Engines, NoAnswer};
use crate::agent::settings::millis;
use crate::config::{DEFAULT_SESSIONS_PER_RANK, EngineSpec};
use crate::core::Now;
use crate::engines::adapter::{Mode, RankMetrics, Responses, Settings};
use crate::engines::{
    Credentials, EngineKind, EngineStatus, Health, Limits, Model, Pairing, Poll, Priority, State, StatusTracker,
    parse_models,
};
use crate::model::Role;
use crate::routing::EngineRole;

/// The timeout of each status request.
const TIMEOUT: Duration = Duration::from_millis(1_400);
/// Settings change only when an engine restarts, so they are fetched after a failed poll and after this many others.
const POLLS_BETWEEN_REFRESHES: u32 = 20;
/// The default port of every bootstrap server.
const BOOTSTRAP_PORT: u16 = 8_998;

const NOT_DISAGGREGATED: &str = "it was not started for disaggregation, so it serves only whole requests";

pub(crate) struct Poller {
    pool: Engines,
    tracker: StatusTracker,
    /// The kind, once it is known. A detected one is detected again after a failed poll.
    kind: Option<EngineKind>,
    settings: Settings,
    /// What the bootstrap server lists.
    listed_ranks: Vec<(u32, String)>,
    polls_until_refresh: u32,
    /// Why the last poll could not list the models.
    models_error: Option<String>,
}

/// The outcome of one poll.
pub(crate) struct Polled {
    pub(crate) status: EngineStatus,
    pub(crate) health: Health,
}

impl Poller {
    pub(crate) fn new(spec: &EngineSpec) -> Self {
        Self {
            pool: Engines::default(),
            tracker: StatusTracker::new(initial_status(spec)),
            kind: spec.entry.kind,
            settings: Settings::default(),
            listed_ranks: Vec::new(),
            polls_until_refresh: 0,
            models_error: None,
        }
    }

    /// `clock` is read when the responses have arrived.
    pub(crate) async fn poll(
        &mut self,
        spec: &EngineSpec,
        credentials: &Credentials,
        clock: impl Fn() -> Now,
    ) -> Polled {
        let (health, (ranks, models)) = match self.fetch(spec, credentials).await {
            Ok(fetched) => (Health::Well, fetched),
            Err(health) => (health, Default::default()),
        };
        self.polls_until_refresh = match health {
            Health::Well => self.polls_until_refresh.checked_sub(1).unwrap_or(POLLS_BETWEEN_REFRESHES),
            Health::Late(_) | Health::Broken(_) => 0,
        };
        let rank_count = if ranks.is_empty() { self.tracker.status().ranks.len() } else { ranks.len() };
        let limits = Limits {
            stuck_after_ms: millis(spec.entry.stuck_after),
            bytes_per_token: spec.entry.kv_bytes_per_token,
            max_sessions: session_limit(spec, rank_count).min(self.settings.max_sessions.unwrap_or(u32::MAX)),
        };
        let mut status = self.tracker.update(clock(), limits, Poll { health: health.clone(), ranks, models }).clone();
        self.add_settings(spec, &mut status);
        Polled { status, health }
    }

    async fn fetch(
        &mut self,
        spec: &EngineSpec,
        credentials: &Credentials,
    ) -> Result<(RankMetrics, Option<Vec<Model>>), Health> {
        let client =
            StatusClient { pool: &self.pool, credentials, base_url: spec.entry.url.to_string(), timeout: TIMEOUT };
        let is_down = self.tracker.status().state == State::Dead;
        let kind = match (spec.entry.kind.or(self.kind.filter(|_| !is_down)), self.kind) {
            (Some(kind), _) => kind,
            (None, None) => detect(&client).await?.0,
            // Of an engine that has served, its own routes give the better error.
            (None, Some(last)) => match detect(&client).await {
                Ok((kind, _)) => kind,
                Err(timeout @ Health::Late(_)) => return Err(timeout),
                Err(_) => last,
            },
        };
        if self.kind.replace(kind) != Some(kind) {
            self.settings = Settings::default();
        }
        let adapter = kind.adapter();
        let (responses, models) = tokio::join!(get_all(&client, adapter.load_routes), list_models(&client));
        let mut ranks = (adapter.read_load)(&responses?, &mut self.settings)?;
        if self.polls_until_refresh == 0 {
            (adapter.read_settings)(&get_all(&client, adapter.settings_routes).await?, &mut self.settings)?;
        }
        check_role(spec, self.settings.mode)?;
        let connector = spec.entry.connector_for(Some(kind));
        // Only the NIXL connectors show in the metrics, so their absence says nothing about another one.
        let expects_nixl = connector.returns_parameters() && spec.entry.role != EngineRole::Both;
        ranks.iter_mut().for_each(|(_, metrics)| metrics.keeps_kv &= expects_nixl);
        // On every poll, because the ranks get new ids when the engine restarts.
        if let Some(directory) = connector.protocol().rank_directory.filter(|_| spec.roles.contains(&Role::Prefill)) {
            let (host, port) = bootstrap(spec, &self.settings);
            // The bootstrap server speaks plain HTTP, so it must not get the engine's key.
            let client =
                StatusClient { credentials: &Credentials::default(), base_url: http::origin(&host, port), ..client };
            let body = client.get(directory.route).await.map_err(|error| error.health(" (engine.bootstrap)"))?;
            self.listed_ranks = (directory.parse)(&body);
            if self.listed_ranks.is_empty() {
                return Err(Health::Broken(format!("GET {}{} names no engine", client.base_url, directory.route)));
            }
        }
        self.models_error = models.as_ref().err().cloned();
        let mut models = models.ok();
        models.iter_mut().flatten().for_each(adapter.normalize_model);
        Ok((ranks, models))
    }

    /// Adds how the engine was started to its status: what it reported, and what the configuration says.
    fn add_settings(&self, spec: &EngineSpec, status: &mut EngineStatus) {
        let (entry, settings) = (&spec.entry, &self.settings);
        let mut facts = settings.facts.clone();
        facts.extend(entry.facts.clone());
        facts.retain(|_, value| !value.is_empty());
        let connector = entry.connector_for(self.kind);
        status.kind = self.kind.map_or("", EngineKind::as_str).to_owned();
        status.pairing = Pairing {
            connector,
            facts,
            bootstrap: connector.is_concurrent().then(|| bootstrap(spec, settings)),
            ranks: self.listed_ranks.clone(),
            max_prompt_tokens: settings.max_prompt_tokens,
        };
        status.lacks_prefix_cache = settings.lacks_prefix_cache;
        status.priority = settings.priority.unwrap_or(if entry.priority { Priority::LowFirst } else { Priority::None });
        let is_up = status.state == State::Up;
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
        if let Some(error) = self.models_error.as_ref().filter(|_| is_up && status.models.is_empty()) {
            status.detail.clone_from(error);
        }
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

fn check_role(spec: &EngineSpec, mode: Mode) -> Result<(), Health> {
    let Mode::Only(role) = mode else { return Ok(()) };
    if spec.roles.contains(&role) && spec.entry.role != EngineRole::Both {
        return Ok(());
    }
    let started_as = if role == Role::Prefill { "prefill" } else { "decode" };
    Err(Health::Broken(match spec.is_section {
        true => format!("wrong role: it runs in the mode {started_as}, which node.roles does not name"),
        false => {
            format!("wrong role: it runs in the mode {started_as}, but is listed with the role {}", spec.entry.role)
        }
    }))
}

/// Where decode engines reach a prefill engine: as configured, or at its bootstrap port on its advertised host.
fn bootstrap(spec: &EngineSpec, settings: &Settings) -> (String, u16) {
    match &spec.entry.bootstrap {
        Some(url) => (url.host().to_owned(), url.port()),
        None => (spec.address.host().to_owned(), settings.bootstrap_port.unwrap_or(BOOTSTRAP_PORT)),
    }
}

/// Finds out which kind of engine a server is, and its mode.
pub(crate) async fn detect(client: &StatusClient<'_>) -> Result<(EngineKind, Mode), Health> {
    let routes: Vec<_> = EngineKind::ALL.iter().flat_map(|kind| kind.adapter().detect_routes).copied().collect();
    let results = join_all(routes.iter().map(|route| client.get(route))).await;
    let errors: Vec<_> = results.iter().filter_map(|result| result.as_ref().err()).collect();
    let problem = why_undetected(&errors);
    let responses = responses(client, &routes, results);
    let detected = EngineKind::ALL.iter().find_map(|kind| Some((*kind, (kind.adapter().detect)(&responses)?)));
    detected.ok_or(problem)
}

/// The most specific explanation that these errors allow.
fn why_undetected(errors: &[&StatusError]) -> Health {
    let find = |is_it: fn(&StatusError) -> bool| errors.iter().find(|error| is_it(error));
    if let Some(error) =
        find(|error| matches!(error, StatusError::IsGateway | StatusError::Unauthorized(_) | StatusError::WrongKey(_)))
    {
        error.health("")
    } else if find(|error| matches!(error, StatusError::Status(_, StatusCode::SERVICE_UNAVAILABLE))).is_some() {
        Health::Broken("it responds with 503 Service Unavailable; it is probably still loading".to_owned())
    } else if let Some(StatusError::NoResponse(_, cause)) = find(|error| matches!(error, StatusError::NoResponse(..))) {
        let is_plain_http = cause.to_string().contains("InvalidContentType");
        let hint = if is_plain_http {
            "it does not speak TLS, so use http://"
        } else {
            "it is still loading, or the URL is wrong"
        };
        let message = format!("{cause}; {hint}");
        if matches!(cause, NoAnswer::Late(_)) { Health::Late(message) } else { Health::Broken(message) }
    } else {
        let kinds: Vec<_> = EngineKind::ALL.iter().map(|kind| kind.as_str()).collect();
        Health::Broken(format!("wrong URL: the server there is not an engine of a known kind ({})", kinds.join(", ")))
    }
}

/// Lists the models. All kinds serve this route in OpenAI's form.
pub(crate) async fn list_models(client: &StatusClient<'_>) -> Result<Vec<Model>, String> {
    let body = client.get("/v1/models").await.map_err(|error| error.to_string())?;
    parse_models(&body, wall_ms() / 1_000).map_err(|why| format!("GET {}/v1/models: {why}", client.base_url))
}

async fn get_all(client: &StatusClient<'_>, routes: &[&'static str]) -> Result<Responses, Health> {
    let results = join_all(routes.iter().map(|route| client.get(route))).await;
    // A gateway passes an engine's health check too.
    if results.iter().any(|result| matches!(result, Err(StatusError::IsGateway))) {
        return Err(StatusError::IsGateway.health(""));
    }
    Ok(responses(client, routes, results))
}

fn responses(
    client: &StatusClient<'_>,
    routes: &[&'static str],
    results: Vec<Result<bytes::Bytes, StatusError>>,
) -> Responses {
    let results = results.into_iter().map(|result| {
        result.map_err(|error| match error {
            StatusError::Status(_, StatusCode::SERVICE_UNAVAILABLE) => {
                error.health("; it is still loading, or has failed")
            }
            _ => error.health(""),
        })
    });
    Responses { base_url: client.base_url.clone(), by_route: routes.iter().copied().zip(results).collect() }
}
