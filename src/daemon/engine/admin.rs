//! Lists, adds and removes a gateway's engines, for the API's `/v1/engines` and the gateway's `/workers`.

use std::sync::Arc;

use seam_config::{Config, EngineUrl, MAX_ENGINES, Rack};
use seam_findings::Kind;
use seam_router::{EngineRole, EngineView};
use seam_types::model::{NodeName, Role};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::credentials;
use super::direct::{AddError, DirectEngines};
use crate::errors::ServiceError;

/// The body of `POST /v1/engines`.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewEngine {
    /// Its base URL.
    pub url: String,
    /// Its role: prefill, decode or both.
    pub role: EngineRole,
    /// The port of its bootstrap server, if it differs from the reported or default port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bootstrap_port: Option<u16>,
    /// Its API key. An added engine is never sent another engine's key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api_key: Option<String>,
    /// Its rack.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rack: Option<String>,
}

/// An operator's access to the list of engines.
#[derive(Clone)]
pub struct EngineAdmin {
    pub direct: Arc<DirectEngines>,
    pub config: watch::Receiver<Arc<Config>>,
}

impl EngineAdmin {
    fn has_gateway(&self) -> bool {
        self.config.borrow().gateway.is_some()
    }

    pub(crate) fn require_gateway(&self) -> Result<(), ServiceError> {
        if self.has_gateway() { Ok(()) } else { Err(no_gateway()) }
    }

    /// The engines that this agent's router knows.
    pub fn list(&self) -> Result<Vec<EngineView>, ServiceError> {
        if !self.has_gateway() && !self.config.borrow().has_role(Role::Router) {
            return Err(no_gateway());
        }
        Ok(self.direct.cores.router.read(|fleet, now| fleet.views(now)))
    }

    /// The engine with this name or URL. As on the command line, `HOST:PORT` means HTTP.
    pub fn find(&self, name_or_url: &str) -> Result<EngineView, ServiceError> {
        let cores = &self.direct.cores;
        let as_http = format!("http://{name_or_url}");
        let name_or_url =
            if name_or_url.contains(':') && !name_or_url.contains("://") { &as_http } else { name_or_url };
        // Look up the name under which the router currently knows a direct engine. If an agent has taken over the
        // engine, that is the name which the agent reports.
        let direct = self.direct.find(name_or_url);
        let current =
            direct.and_then(|name| cores.router.read(|fleet, _| Some(fleet.engines.contact(&name)?.name.clone())));
        let url = name_or_url.parse::<EngineUrl>().map(String::from).ok();
        let is_meant = |engine: &EngineView| {
            current.as_ref().map_or(engine.name.as_str() == name_or_url || url.as_ref() == Some(&engine.url), |it| {
                *it == engine.name
            })
        };
        self.list()?.into_iter().find(is_meant).ok_or_else(|| {
            ServiceError::NotFound(format!(
                "no engine has the name or URL {name_or_url:.200}; `seamctl engines` lists them"
            ))
        })
    }

    /// Adds an engine. It is not persisted, so a restart of the gateway removes it.
    pub async fn add(&self, new: NewEngine) -> Result<EngineView, ServiceError> {
        if !self.has_gateway() {
            return Err(no_gateway());
        }
        let invalid = |field| move |detail| ServiceError::BadInput { field, detail };
        let url: EngineUrl = new.url.parse().map_err(invalid("url"))?;
        if new.bootstrap_port == Some(0) {
            return Err(invalid("bootstrap_port")("found 0, allowed 1 to 65535".to_owned()));
        }
        let key = new.api_key.as_deref().filter(|key| !key.is_empty()).map(credentials::parse_key);
        let key = key.transpose().map_err(invalid("api_key"))?;
        let config = self.config.borrow().clone();
        let mut entry = config.source.added_engine(&url, new.role, new.bootstrap_port).map_err(invalid("url"))?;
        if let Some(rack) = &new.rack {
            entry.rack = Some(Rack::new(rack).map_err(invalid("rack"))?);
        }
        let spec = config.direct_engine(entry);
        let loaded = credentials::load(&spec.entry).map_err(|error| ServiceError::Conflict(error.to_string()))?;
        let name = spec.name.clone();
        self.direct.add(spec, seam_engines::Credentials { key, ..loaded }).await.map_err(|error| match error {
            AddError::Duplicate(_) => ServiceError::Conflict(error.to_string()),
            AddError::Full => {
                self.direct.cores.metrics.dropped("gateway_engines");
                ServiceError::Overloaded { what: "the list of engines", limit: MAX_ENGINES }
            }
        })?;
        self.direct.console.history.record_shared(&name, Kind::Engine, format!("{name}: engine added"));
        self.find(name.as_str())
    }

    /// Removes an engine, so that it gets no new requests, and returns its name. A configured engine comes back with
    /// the next reload.
    pub fn remove(&self, name_or_url: &str) -> Result<NodeName, ServiceError> {
        let engine = self.find(name_or_url)?;
        if let Some(agent) = engine.agent {
            let message = format!(
                "cannot remove {}, because it belongs to the agent on {agent}; drain that host with \
                 `seamctl drain {agent}`",
                engine.name
            );
            return Err(ServiceError::Conflict(message));
        }
        if self.direct.is_discovered(&engine.name) {
            let name = &engine.name;
            let message = format!("{name} is a discovered pod: use `seamctl drain {name}`, or change the pod's labels");
            return Err(ServiceError::Conflict(message));
        }
        self.direct.remove(&engine.name);
        tracing::info!(engine = %engine.name, url = engine.url, "engine removed");
        self.direct.console.history.record_shared(
            &engine.name,
            Kind::Engine,
            format!("{}: engine removed", engine.name),
        );
        Ok(engine.name)
    }
}

fn no_gateway() -> ServiceError {
    ServiceError::Conflict("this agent has no gateway; call an agent that has one (see `seamctl members`)".to_owned())
}
