//! Discovery's settings and problem notes, which the rest of the agent sets and reads.

use std::sync::Arc;

use seam_config::discovery::DiscoveryConfig;
use seam_config::{Config, EngineSpec};
use seam_engines::Credentials;
use seam_types::api::Status;
use tokio::sync::watch;

use super::api::ApiServer;
use crate::engine::credentials;
use crate::http;
use crate::server::ApiError;

pub(super) const NOTE_PREFIX: &str = Status::DISCOVERY_NOTE;

/// The discovery configuration, with the credentials loaded from its files.
#[derive(PartialEq)]
pub(in crate::engine) struct Settings {
    pub(super) config: DiscoveryConfig,
    pub(super) api: ApiServer,
    pub(super) template: EngineSpec,
    pub(super) credentials: Credentials,
}

impl Settings {
    /// Loads the settings and their credentials. Returns `None` if discovery is off.
    pub(in crate::engine) fn load(agent: &Config) -> Result<Option<Self>, ApiError> {
        let Some(config) = &agent.gateway_or_default().discovery else { return Ok(None) };
        // Config validation has already rejected an invalid template.
        let Ok(mut template) = config.engine_template() else { return Ok(None) };
        template.key = agent.source.engine_key().cloned();
        let template = agent.direct_engine(template);
        let api = ApiServer::locate(config)?;
        let credentials = credentials::load(&template.entry)?;
        Ok(Some(Self { config: config.clone(), api, template, credentials }))
    }
}

/// The handle through which the rest of the agent configures discovery and reads its warnings.
#[derive(Default)]
pub struct Discovery {
    pub(super) settings: watch::Sender<Option<Arc<Settings>>>,
    /// The current warnings, or `None` until the first request to the API server has a result.
    pub(super) notes: watch::Sender<Option<Vec<String>>>,
    pub(super) http: http::EngineClient,
}

impl Discovery {
    /// Replaces the settings. They take effect once the pods have been listed with them.
    pub(in crate::engine) fn configure(&self, new: Option<Settings>) {
        if self.settings.borrow().as_deref() != new.as_ref() {
            self.settings.send_replace(new.map(Arc::new));
        }
    }

    /// The problems that prevent pods from being used as engines, one sentence each.
    pub fn notes(&self) -> Vec<String> {
        let is_on = self.settings.borrow().is_some();
        let pending = || is_on.then(|| format!("{NOTE_PREFIX}the API server has not listed the pods yet"));
        self.notes.borrow().clone().unwrap_or_else(|| Vec::from_iter(pending()))
    }

    /// Waits until the pods have been listed once, or that has failed.
    pub(crate) async fn first_result(&self) {
        if self.settings.borrow().is_some() {
            // Cannot fail: `self` owns the sender.
            let _ = self.notes.subscribe().wait_for(Option::is_some).await;
        }
    }

    /// Replaces the warnings, and logs those that are new.
    pub(super) fn set_notes(&self, notes: impl Iterator<Item = String>) {
        let notes = Vec::from_iter(notes.map(|note| format!("{NOTE_PREFIX}{note}")));
        let old = self.notes.send_replace(Some(notes.clone())).unwrap_or_default();
        notes.iter().filter(|note| !old.contains(note)).for_each(|note| tracing::warn!("{note}"));
    }
}
