//! Engine adapters: one file for each kind of engine, which knows its status routes and what they mean.
//!
//! What an adapter returns is the same for all kinds. The matches here are exhaustive, so the compiler lists what a
//! new kind has to provide.

mod sglang;
mod vllm;

use super::client::StatusClient;
use crate::config::{Config, LocalEngineConfig, LocalEngineKind};
use crate::engine::vllm::Figures;
use crate::engine::{Facts, Health, Priority, Served};
use crate::model::Role;

/// The default bootstrap port, of every engine that has one.
const BOOTSTRAP_PORT: u16 = 8_998;

/// What a server was found to be.
pub(crate) struct Detected {
    pub(crate) kind: LocalEngineKind,
    /// The only role that it can have, if it reports one.
    pub(crate) role: Option<Role>,
}

/// The engine to poll.
pub(super) struct Target<'a> {
    pub(super) client: StatusClient<'a>,
    pub(super) config: &'a Config,
    pub(super) engine: &'a LocalEngineConfig,
    /// Whether to fetch again what changes only when the engine restarts.
    pub(super) refresh_settings: bool,
}

/// The result of one poll.
pub(super) struct Polled {
    pub(super) health: Health,
    pub(super) figures: Option<Figures>,
    /// The models, or why they could not be listed.
    pub(super) models: Result<Vec<Served>, String>,
}

/// How an engine was started, as far as it reports that. Kept between polls.
#[derive(Default)]
pub(super) struct Settings {
    pub(super) facts: Facts,
    /// Its data-parallel ranks, with the id that decode engines know each by.
    pub(super) ranks: Vec<(u32, String)>,
    pub(super) mode: Option<Mode>,
    pub(super) priority: Option<Priority>,
    pub(super) bootstrap_port: Option<u16>,
    pub(super) max_prompt_tokens: Option<u64>,
    /// Requests that it runs at once.
    pub(super) max_sessions: Option<u32>,
}

/// What an engine is fixed to for as long as it runs.
#[derive(Clone, Copy)]
pub(super) enum Mode {
    Aggregated,
    Only(Role),
}

/// Finds out which kind of engine a server is; `None` if it is none, or does not respond. Needs no API key.
pub(crate) async fn detect(client: &StatusClient<'_>) -> Option<Detected> {
    let (sglang, vllm) = tokio::join!(sglang::detect(client), vllm::detect(client));
    sglang.or(vllm)
}

/// Reads an engine's health, load and models, and updates `settings`.
pub(super) async fn poll(target: &Target<'_>, settings: &mut Settings) -> Polled {
    match target.engine.kind {
        LocalEngineKind::Vllm => vllm::poll(target, settings).await,
        LocalEngineKind::Sglang => sglang::poll(target, settings).await,
    }
}

/// Where decode engines reach a prefill engine: as configured, or at its bootstrap port on its advertised host.
pub(super) fn bootstrap(config: &Config, engine: &LocalEngineConfig, settings: &Settings) -> Option<(String, u16)> {
    let configured = engine.bootstrap.as_ref().map(|url| (url.host().to_owned(), url.port()));
    let port = settings.bootstrap_port.unwrap_or(BOOTSTRAP_PORT);
    configured.or_else(|| Some((config.engine_address()?.host().to_owned(), port)))
}

/// Lists the models. All kinds serve this route in OpenAI's form.
pub(crate) async fn models(client: &StatusClient<'_>) -> Result<Vec<Served>, String> {
    let body = client.get("/v1/models").await.map_err(|error| error.to_string())?;
    crate::engine::vllm::models(&body, crate::agent::clock::wall_ms() / 1_000)
        .map_err(|why| format!("GET {}/v1/models: {why}", client.base_url))
}
