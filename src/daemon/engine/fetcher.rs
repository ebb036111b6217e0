//! Fetches and reads the status routes of one engine, once.

use std::sync::Arc;
use std::time::Duration;

use seam_config::EngineSpec;
use seam_engines::adapter::{MODELS_ROUTE, Mode, Settings};
use seam_engines::{Credentials, EngineKind, Health, Incarnation, Model, ModelList, Poll};
use seam_io::net::http_origin;
use seam_router::EngineRole;
use seam_types::model::Role;
use tokio::time::Instant;

use super::client::{StatusClient, StatusError};
use super::detect::{detect, health_by_models, is_missing, list_models};
use super::pause::PauseCheck;
use super::served_names::ServedNames;
use crate::http::{EngineClient, NoResponse};

/// The default port of every bootstrap server.
const BOOTSTRAP_PORT: u16 = 8_998;
/// The timeout of a health check between polls. A failed check only makes the next poll happen sooner.
const CHECK_TIMEOUT: Duration = Duration::from_millis(500);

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
    /// Set if the last list of models was longer than the limit.
    pub(super) models_warning: Option<String>,
    /// Whether the engine requires an API key to list its models, and no key is configured.
    pub(super) hides_models: bool,
    pub(super) lacks_model_list: bool,
    pub(super) served_names: ServedNames,
    /// Why the last fetch could not read the load, if a route failed.
    pub(super) load_error: Option<String>,
    /// The time that the last fetch took to read the load; zero if one of those routes timed out.
    pub(super) load_time: Duration,
    pub(super) has_late_load: bool,
    /// Whether the last fetch reached a server that, as far as the fetch could tell, is the configured engine.
    pub(super) is_reachable: bool,
    /// A status route returned 503 in the last fetch.
    pub(super) is_unavailable: bool,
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
        self.is_unavailable = false;
        self.load_time = Duration::ZERO;
        self.has_late_load = false;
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
        let pool = self.pool.clone();
        let base_url = spec.entry.url.to_string();
        let client = StatusClient { pool: &pool, credentials, base_url, timeout: effort.timeout };
        let trusted_kind = if effort.detects { None } else { self.kind };
        let kind = match (spec.entry.kind.or(trusted_kind), self.kind) {
            (Some(kind), _) => kind,
            (None, None) => match detect(&client).await {
                Ok((kind, _)) => kind,
                Err(late @ Health::Late(_)) => return Err(late),
                Err(health) => {
                    self.is_unavailable = list_models(&client).await.is_err_and(|error| error.is_unavailable());
                    return Err(health);
                }
            },
            // If detection fails for a known engine, keep its last kind: that kind's routes give a clearer error.
            (None, Some(last)) => match detect(&client).await {
                Ok((EngineKind::FALLBACK, _)) => last,
                Ok((kind, _)) => kind,
                Err(timeout @ Health::Late(_)) => return Err(timeout),
                Err(_) => last,
            },
        };
        if self.kind.replace(kind) != Some(kind) {
            self.settings = Settings::default();
        }
        let adapter = kind.adapter();
        let began = Instant::now();
        let (results, models) = tokio::join!(client.get_all(adapter.load_routes), list_models(&client));
        self.has_late_load = results.iter().any(|result| result.as_ref().is_err_and(StatusError::is_late));
        if !self.has_late_load && !models.as_ref().is_err_and(StatusError::is_late) {
            self.load_time = began.elapsed();
        }
        // A Seam gateway would pass the health check, so reject it here.
        if results.iter().any(|result| matches!(result, Err(StatusError::IsGateway))) {
            return Err(StatusError::IsGateway.health(""));
        }
        if matches!(models, Err(StatusError::NoResponse(_, NoResponse::Broken(_)))) {
            // Whatever listens next may be another process.
            self.served_names = ServedNames::default();
        }
        self.is_unavailable = results.iter().any(|it| it.as_ref().is_err_and(StatusError::is_unavailable));
        let has_answered = models.is_ok() || results.iter().any(Result::is_ok);
        let is_reachable =
            models.is_ok() || results.iter().any(|result| !matches!(result, Err(StatusError::NoResponse(..))));
        let has_health_route = adapter
            .load_routes
            .iter()
            .zip(&results)
            .any(|(route, it)| *route == adapter.health_route && !is_closed(it));
        self.load_error = results.iter().find_map(|result| Some(result.as_ref().err()?.to_string()));
        // Detect a proxy that has lost its engine, because a passed health check then means nothing. llm-d's sidecar
        // answers the health check itself, and returns 503 on all other routes if its engine is gone.
        let is_behind_proxy = |(route, it): (&&str, &Result<_, StatusError>)| {
            *route == adapter.health_route || it.as_ref().is_err_and(StatusError::is_from_proxy)
        };
        let is_cut_off = models.as_ref().is_err_and(StatusError::is_from_proxy)
            && adapter.load_routes.iter().zip(&results).all(is_behind_proxy);
        let responses = client.responses(adapter.load_routes, results);
        let health = match responses.body(adapter.health_route) {
            Ok(_) if is_cut_off => health_by_models(&client, &models).await,
            _ if !has_health_route => health_by_models(&client, &models).await,
            // The health check timed out, but another route responded, so the server is running.
            Err(Health::Late(_)) if has_answered => Health::Well,
            checked => checked.err().unwrap_or(Health::Well),
        };
        // Fail the poll of a prefill or decode engine that has an unknown kind and no readable model list, because the
        // legs of a split request depend on the engine's kind and settings. An aggregated engine is usable without that
        // knowledge.
        let is_pooled = spec.entry.role == EngineRole::Both;
        if let Err(error) = &models
            && (matches!(error, StatusError::Unauthorized(_)) || is_missing(error))
            && kind == EngineKind::FALLBACK
            && !is_pooled
        {
            return Err(error.health(""));
        }
        if effort.reads_settings && health == Health::Well {
            let results = client.get_all(adapter.settings_routes).await;
            let may_lack_settings = is_pooled && results.iter().any(is_closed);
            let responses = client.responses(adapter.settings_routes, results);
            let read = (adapter.read_settings)(&responses, &mut self.settings);
            if !may_lack_settings {
                read?;
            }
        }
        if responses.body("/metrics").is_ok() {
            self.incarnation = Incarnation::read(kind, &responses.text("/metrics"));
        }
        let mut ranks = (adapter.read_load)(&responses, &mut self.settings);
        let connector = spec.entry.connector_for(Some(kind));
        // `keeps_kv` is set if the engine's metrics show no KV connector. Only NIXL connectors export metrics, so this
        // is evidence only for an engine that should use NIXL. Clear the flag for all other engines.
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
        if spec.roles.contains(&Role::Prefill)
            && let Some(directory) = connector.protocol().rank_directory
        {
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
        Ok(Poll { health, ranks, models: self.read_models(kind, credentials, models) })
    }

    /// Sends the engine a cheap request, and returns whether it responds. With `lists_models`, requests the model list
    /// instead of the health route, because a proxy in front of the engine does not answer that request itself.
    pub(super) async fn responds(&self, spec: &EngineSpec, credentials: &Credentials, lists_models: bool) -> bool {
        let base_url = spec.entry.url.to_string();
        let client = StatusClient { pool: &self.pool, credentials, base_url, timeout: CHECK_TIMEOUT };
        let route =
            if !lists_models && let Some(kind) = self.kind { kind.adapter().health_route } else { MODELS_ROUTE };
        client.get(route).await.err().is_none_or(|error| error.is_route_closed())
    }

    /// The models under the names that requests use; `None` if they could not be listed.
    fn read_models(
        &mut self,
        kind: EngineKind,
        credentials: &Credentials,
        listed: Result<ModelList, StatusError>,
    ) -> Option<Vec<Model>> {
        self.models_error = listed.as_ref().err().map(ToString::to_string);
        // `hides_models` makes the gateway list the models with a client's key. Do not set it for an untrusted engine,
        // which is never sent clients' keys.
        self.hides_models = matches!(listed, Err(StatusError::Unauthorized(_))) && !credentials.is_untrusted;
        if !listed.as_ref().is_err_and(StatusError::is_late) {
            self.lacks_model_list = listed.as_ref().is_err_and(is_missing);
        }
        let list = listed.ok()?;
        self.models_warning = list.warning();
        let mut models = list.models;
        models.iter_mut().for_each(kind.adapter().normalize_model);
        self.served_names.extend(&mut models, kind.adapter(), self.incarnation);
        Some(models)
    }

    /// Whether the kind is only what detection fell back to, so that a later attempt may find a better one.
    pub(super) fn has_fallback_kind(&self) -> bool {
        self.kind == Some(EngineKind::FALLBACK)
    }

    /// The host and port at which decode engines reach this prefill engine. A configured bootstrap URL takes
    /// precedence. Otherwise they are the engine's advertised host and its bootstrap port.
    pub(super) fn bootstrap(&self, spec: &EngineSpec) -> (String, u16) {
        match &spec.entry.bootstrap {
            Some(url) => (url.host().to_owned(), url.port()),
            None => (spec.address.host().to_owned(), self.settings.bootstrap_port.unwrap_or(BOOTSTRAP_PORT)),
        }
    }
}

fn is_closed<T>(result: &Result<T, StatusError>) -> bool {
    result.as_ref().is_err_and(StatusError::is_route_closed)
}

fn check_role(spec: &EngineSpec, mode: Mode) -> Result<(), Health> {
    let Mode::Only(role) = mode else { return Ok(()) };
    if spec.roles.contains(&role) && spec.entry.role != EngineRole::Both {
        return Ok(());
    }
    let started_as = if role == Role::Prefill { "prefill" } else { "decode" };
    Err(Health::Broken(if spec.is_section {
        format!("wrong role: the engine runs in {started_as} mode, which is not in node.roles")
    } else {
        format!("wrong role: the engine runs in {started_as} mode, but its configured role is {}", spec.entry.role)
    }))
}
