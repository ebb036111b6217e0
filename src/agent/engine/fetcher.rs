//! Fetches and reads the status routes of one engine, once.

use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;

use super::client::{StatusClient, StatusError};
use super::detect::{detect, list_models};
use super::pause::PauseCheck;
use crate::agent::http::EngineClient;
use crate::base::model::Role;
use crate::cores::routing::EngineRole;
use crate::engines::adapter::{Mode, Settings};
use crate::engines::{Credentials, EngineKind, Health, Incarnation, Poll};
use crate::io::config::EngineSpec;
use crate::io::net::http_origin;

/// The default port of every bootstrap server.
const BOOTSTRAP_PORT: u16 = 8_998;

/// What earlier fetches have found out about an engine.
#[derive(Clone, Default)]
pub(super) struct Fetcher {
    pub(super) pool: Arc<EngineClient>,
    /// The kind, once it is known.
    pub(super) kind: Option<EngineKind>,
    pub(super) settings: Settings,
    /// Identifies the engine's process, as of the last successful fetch of its metrics.
    pub(super) incarnation: Incarnation,
    /// The ranks that the engine's bootstrap server lists.
    pub(super) listed_ranks: Vec<(u32, String)>,
    /// Why the last fetch could not list the models.
    pub(super) models_error: Option<String>,
    /// Why the last fetch could not read the load, if a route failed.
    pub(super) load_error: Option<String>,
    /// The last fetch reached a server, and found nothing that rules it out as this engine.
    pub(super) is_reachable: bool,
    pub(super) pause: PauseCheck,
}

/// The timeout and the optional steps of one fetch.
#[derive(Clone, Copy)]
pub(super) struct Effort {
    /// The timeout of each request.
    pub(super) timeout: Duration,
    /// Detect the kind again, because another process may answer now.
    pub(super) detects: bool,
    pub(super) reads_settings: bool,
}

impl Fetcher {
    pub(super) fn new(spec: &EngineSpec) -> Self {
        Self { kind: spec.entry.kind, ..Self::default() }
    }

    pub(super) async fn fetch(&mut self, spec: &EngineSpec, credentials: &Credentials, effort: Effort) -> Poll {
        let failed = |health| Poll { health, ranks: Vec::new(), models: None };
        self.is_reachable = false;
        let poll = self.try_fetch(spec, credentials, effort).await;
        self.pause.is_paused &= poll.is_ok();
        poll.unwrap_or_else(failed)
    }

    async fn try_fetch(
        &mut self,
        spec: &EngineSpec,
        credentials: &Credentials,
        effort: Effort,
    ) -> Result<Poll, Health> {
        let (pool, base_url) = (self.pool.clone(), spec.entry.url.to_string());
        let client = StatusClient { pool: &pool, credentials, base_url, timeout: effort.timeout };
        let kind = match (spec.entry.kind.or(self.kind.filter(|_| !effort.detects)), self.kind) {
            (Some(kind), _) => kind,
            (None, None) => detect(&client).await?.0,
            // If detection fails for a known engine, keep its last kind: that kind's routes give a clearer error.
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
        let (mut results, models) = tokio::join!(client.get_all(adapter.load_routes), list_models(&client));
        for (route, result) in adapter.load_routes.iter().zip(&mut results) {
            match result {
                // A Seam gateway would pass the health check, so reject it here.
                Err(error @ StatusError::IsGateway) => return Err(error.health("")),
                Err(StatusError::Status(_, StatusCode::NOT_FOUND))
                    if *route == adapter.health_route && adapter.is_health_route_optional =>
                {
                    *result = Ok(bytes::Bytes::new());
                }
                _ => {}
            }
        }
        let has_answered = models.is_ok() || results.iter().any(Result::is_ok);
        let is_reachable = results.iter().any(|result| !matches!(result, Err(StatusError::NoResponse(..))));
        self.load_error = results.iter().find_map(|result| Some(result.as_ref().err()?.to_string()));
        let responses = client.responses(adapter.load_routes, results);
        let health = match responses.body(adapter.health_route) {
            // The health check timed out, but another route responded, so the server is running.
            Err(Health::Late(_)) if has_answered => Health::Well,
            checked => checked.err().unwrap_or(Health::Well),
        };
        if effort.reads_settings && health == Health::Well {
            let results = client.get_all(adapter.settings_routes).await;
            (adapter.read_settings)(&client.responses(adapter.settings_routes, results), &mut self.settings)?;
        }
        if responses.body("/metrics").is_ok() {
            self.incarnation = Incarnation::read(kind, &responses.text("/metrics"));
        }
        let mut ranks = (adapter.read_load)(&responses, &mut self.settings);
        let connector = spec.entry.connector_for(Some(kind));
        // Only NIXL connectors export metrics, so missing connector metrics matter only if NIXL is expected.
        let expects_nixl = connector.returns_parameters() && spec.entry.role != EngineRole::Both;
        ranks.iter_mut().for_each(|(_, metrics)| metrics.keeps_kv &= expects_nixl);
        self.pause.lacks_route &= !effort.detects;
        self.pause.run(&client, adapter.pause_signal, (&health, &mut ranks)).await;
        if health != Health::Well {
            self.is_reachable = is_reachable && check_role(spec, self.settings.mode).is_ok();
            return Ok(Poll { health, ranks, models: None });
        }
        check_role(spec, self.settings.mode)?;
        // Fetch the list of ranks on every poll, because they get new ids when the engine restarts.
        if let Some(directory) = connector.protocol().rank_directory.filter(|_| spec.roles.contains(&Role::Prefill)) {
            let (host, port) = self.bootstrap(spec);
            // The bootstrap server speaks plain HTTP, so it must not get the engine's key.
            let client =
                StatusClient { credentials: &Credentials::default(), base_url: http_origin(&host, port), ..client };
            let body = client.get(directory.route).await.map_err(|error| error.health(" (engine.bootstrap)"))?;
            self.listed_ranks = (directory.parse)(&body);
            if self.listed_ranks.is_empty() {
                return Err(Health::Broken(format!(
                    "GET {}{}: the bootstrap server lists no engine",
                    client.base_url, directory.route
                )));
            }
        }
        self.models_error = models.as_ref().err().cloned();
        let mut models = models.ok();
        models.iter_mut().flatten().for_each(adapter.normalize_model);
        Ok(Poll { health, ranks, models })
    }

    /// Where decode engines reach a prefill engine: as configured, or at its bootstrap port on its advertised host.
    pub(super) fn bootstrap(&self, spec: &EngineSpec) -> (String, u16) {
        match &spec.entry.bootstrap {
            Some(url) => (url.host().to_owned(), url.port()),
            None => (spec.address.host().to_owned(), self.settings.bootstrap_port.unwrap_or(BOOTSTRAP_PORT)),
        }
    }
}

fn check_role(spec: &EngineSpec, mode: Mode) -> Result<(), Health> {
    let Mode::Only(role) = mode else { return Ok(()) };
    if spec.roles.contains(&role) && spec.entry.role != EngineRole::Both {
        return Ok(());
    }
    let started_as = if role == Role::Prefill { "prefill" } else { "decode" };
    Err(Health::Broken(match spec.is_section {
        true => format!("wrong role: the engine runs in {started_as} mode, which is not in node.roles"),
        false => {
            format!("wrong role: the engine runs in {started_as} mode, but its configured role is {}", spec.entry.role)
        }
    }))
}
