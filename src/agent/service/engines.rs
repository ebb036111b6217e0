//! The engines of this agent's gateway: listing them, changing them, and showing them in the console.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Agency, Service, ServiceError};
use crate::agent::console::drain::EngineWork;
use crate::agent::engine::credentials;
use crate::agent::engine::direct::AddError;
use crate::base::api::{EngineLine, MemberLine};
use crate::base::model::{Action, NodeName, Role};
use crate::cores::console::{Condition, Host, Kind, Report, names};
use crate::cores::routing::{EngineRole, EngineView};
use crate::engines::State;
use crate::io::config::{EngineUrl, MAX_ENGINES};

/// Longer than the poll interval plus one poll timeout.
const ORDER_TIMEOUT: Duration = Duration::from_secs(3);

/// The body of `POST /v1/engines`.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewEngine {
    /// Its base URL.
    pub url: String,
    /// The legs that it serves.
    pub role: EngineRole,
    /// The port of its bootstrap server, if it differs from the reported or default port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bootstrap_port: Option<u16>,
    /// Its API key. It never gets that of another engine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api_key: Option<String>,
}

impl Service {
    /// The engines that this agent's router knows.
    pub(crate) fn engines(&self) -> Result<Vec<EngineView>, ServiceError> {
        let agency = self.agency()?;
        if agency.links.gateway.get().is_none() && !agency.config.borrow().has_role(Role::Router) {
            return Err(no_gateway());
        }
        Ok(agency.engine_views())
    }

    /// The engine with this name or URL.
    pub(crate) fn engine(&self, name_or_url: &str) -> Result<EngineView, ServiceError> {
        let links = &self.agency()?.links;
        // An agent that has taken over an engine has its own name for it.
        let direct = links.direct.find(name_or_url);
        let current = direct.and_then(|name| links.router.read(|fleet, _| Some(fleet.contact(&name)?.name.clone())));
        let url = name_or_url.parse::<EngineUrl>().map(String::from).ok();
        let is_meant = |engine: &EngineView| {
            current.as_ref().map_or(engine.name.as_str() == name_or_url || url.as_ref() == Some(&engine.url), |it| {
                *it == engine.name
            })
        };
        self.engines()?.into_iter().find(is_meant).ok_or_else(|| {
            ServiceError::NotFound(format!(
                "no engine has the name or URL {name_or_url:.200}; `seamctl engines` lists them"
            ))
        })
    }

    /// Adds an engine until the gateway restarts.
    pub(crate) async fn add_engine(&self, new: NewEngine) -> Result<EngineView, ServiceError> {
        let (agency, links) = self.agency().map(|agency| (agency, &agency.links))?;
        links.gateway.get().ok_or_else(no_gateway)?;
        let invalid = |field| move |detail| ServiceError::BadInput { field, detail };
        let url: EngineUrl = new.url.parse().map_err(invalid("url"))?;
        if new.bootstrap_port == Some(0) {
            return Err(invalid("bootstrap_port")("found 0, allowed 1 to 65535".to_owned()));
        }
        let key = new.api_key.as_deref().filter(|key| !key.is_empty()).map(credentials::parse_key);
        let key = key.transpose().map_err(invalid("api_key"))?;
        let config = agency.config.borrow().clone();
        let entry = config.source.added_engine(&url, new.role, new.bootstrap_port).map_err(invalid("url"))?;
        let loaded = credentials::load(&entry).map_err(|error| ServiceError::Conflict(error.to_string()))?;
        let spec = config.direct_engine(entry);
        let name = spec.name.clone();
        links.direct.add(links, spec, crate::engines::Credentials { key, ..loaded }).await.map_err(
            |error| match error {
                AddError::Duplicate(_) => ServiceError::Conflict(error.to_string()),
                AddError::Full => {
                    links.metrics.dropped("gateway_engines");
                    ServiceError::Overloaded { what: "the list of engines", limit: MAX_ENGINES }
                }
            },
        )?;
        links.console.memory.saw(&name, Kind::Engine, format!("{name}: engine added"));
        self.engine(name.as_str())
    }

    /// Sends an engine no new requests, and returns its name. A configured one comes back with the next reload.
    pub(crate) fn remove_engine(&self, name_or_url: &str) -> Result<NodeName, ServiceError> {
        let links = &self.agency()?.links;
        let engine = self.engine(name_or_url)?;
        if let Some(agent) = engine.agent {
            let message =
                format!("the agent {agent} reports {}: drain that host with `seamctl drain {agent}`", engine.name);
            return Err(ServiceError::Conflict(message));
        }
        if links.direct.is_discovered(&engine.name) {
            let name = &engine.name;
            let message = format!("{name} is a discovered pod: use `seamctl drain {name}`, or change the pod's labels");
            return Err(ServiceError::Conflict(message));
        }
        links.direct.remove(links, &engine.name);
        tracing::info!(engine = %engine.name, url = engine.url, "engine removed");
        links.console.memory.saw(&engine.name, Kind::Engine, format!("{}: engine removed", engine.name));
        Ok(engine.name)
    }
}

fn no_gateway() -> ServiceError {
    ServiceError::Conflict("this agent has no gateway; use one that has; see `seamctl members`".to_owned())
}

impl From<&EngineView> for EngineLine {
    fn from(engine: &EngineView) -> Self {
        Self {
            state: engine.state.as_str().to_owned(),
            url: engine.url.clone(),
            detail: engine.detail.clone(),
            models: engine.models.clone(),
            requests: engine.requests(),
        }
    }
}

impl Agency {
    pub(super) fn engine_views(&self) -> Vec<EngineView> {
        self.links.router.read(|fleet, now| fleet.views(now))
    }

    /// Waits until the watcher of an engine has applied an order, which it does at its next poll.
    pub(super) async fn await_draining(&self, engine: &NodeName, is_draining: bool) -> bool {
        let mut changes = self.links.router.subscribe();
        let is_applied = || self.engine_views().iter().any(|it| it.name == *engine && it.draining == is_draining);
        let applied = async { while !is_applied() && changes.changed().await.is_ok() {} };
        tokio::time::timeout(ORDER_TIMEOUT, applied).await.is_ok()
    }

    /// The engines that the gateway watches, each as the member that its agent would be.
    pub(super) fn direct_members(&self) -> Vec<(MemberLine, Report)> {
        let (now_ms, orders) = (self.links.clock.now().wall_ms, self.links.orders());
        let direct = self.engine_views().into_iter().filter(|engine| engine.agent.is_none());
        let member = |engine: EngineView| {
            let sum = |of: fn(&crate::cores::routing::RankView) -> u64| {
                engine.ranks.iter().map(of).fold(0, u64::saturating_add)
            };
            let (kv_tokens, max_sessions) = (sum(|rank| rank.kv_tokens), sum(|rank| rank.max_sessions.into()) as u32);
            let (requests, line) = (engine.requests(), EngineLine::from(&engine));
            let drain =
                orders.iter().find(|(it, _)| it.action == Action::Drain && it.host.as_ref() == Some(&engine.name));
            let drained_ms = drain.map_or(0, |(order, left_ms)| order.for_ms.saturating_sub(*left_ms));
            let busy = if engine.draining { self.direct_busy(&engine) } else { Vec::new() };
            let report = Report {
                now_ms,
                engine: Some(line.clone()),
                engine_since_ms: Some(engine.since_ms),
                sessions: (max_sessions > 0).then_some((requests, max_sessions)),
                waiting: Some(sum(|rank| rank.waiting.into()) as u32),
                kv_used: (kv_tokens > 0).then(|| 1.0 - sum(|rank| rank.kv_tokens_free) as f64 / kv_tokens as f64),
                token_time_ms: engine.ranks.iter().filter_map(|rank| rank.token_time_ms).reduce(f64::max),
                slow_times: slowdown(&engine),
                draining_since_ms: engine.draining.then(|| now_ms.saturating_sub(drained_ms)),
                busy,
                ..Report::default()
            };
            let member = MemberLine {
                node: engine.name,
                generation: 0,
                state: "alive".to_owned(),
                mesh_addr: String::new(),
                roles: vec![if engine.role == EngineRole::Prefill { Role::Prefill } else { Role::Decode }],
                pool: None,
                sessions: report.sessions,
                kv_bytes_free: None,
                draining: engine.draining,
                version: None,
                recovering: false,
                engine_url: Some(engine.url),
                engine: Some(line),
            };
            (member, report)
        };
        direct.map(member).collect()
    }

    /// Adds what only the router knows to the hosts of an overview: that an engine is ejected, or serves both legs.
    pub(super) fn add_routing_state(&self, hosts: &mut [Host]) {
        for engine in self.engine_views() {
            let Some(host) = hosts.iter_mut().find(|host| host.node == engine.name) else { continue };
            if host.condition == Condition::Ready && engine.ranks.iter().all(|rank| rank.ejected) {
                (host.condition, host.words) = (Condition::EngineDown, "engine ejected".to_owned());
            }
            if engine.agent.is_none() && engine.role == EngineRole::Both {
                host.roles = vec![Role::Prefill, Role::Decode];
            }
        }
    }

    /// What a drain of an engine without an agent still waits for.
    fn direct_busy(&self, engine: &EngineView) -> Vec<String> {
        let Some(stuck_after) = self.links.direct.stuck_after(&engine.name) else { return Vec::new() };
        let (work, now) = (EngineWork::of_direct(engine), self.links.clock.now().mono);
        let pending = self.links.console.drain_timers.pending(&engine.name, work, now, stuck_after);
        pending.describe().filter(|(count, _)| *count > 0).map(|(count, what)| format!("{what}: {count}")).collect()
    }

    /// Problems that only the router knows of, and that no host's condition shows.
    pub(super) fn routing_notes(&self) -> Vec<String> {
        let mut notes = self.links.router.read(|fleet, now| {
            let slow = fleet.slow_pairs().map(|(prefill, decode)| {
                format!(
                    "KV transfers from {prefill} to {decode} are slow, so requests avoid that pair: check their network"
                )
            });
            let pairs = names(fleet.ejected_pairs(now).map(|(prefill, decode)| format!("{prefill} to {decode}")));
            let ejected = (!pairs.is_empty()).then(|| {
                format!(
                    "pairs ejected after failed requests (circuit breaker open): {pairs}; check both engines' logs, \
                     and run seamctl doctor for the prefill engine"
                )
            });
            fleet.mismatches().into_iter().chain(slow).chain(ejected).collect::<Vec<_>>()
        });
        notes.extend(self.links.direct.discovery.notes());
        for engine in self.engine_views().iter().filter(|engine| engine.state == State::Up) {
            if engine.agent.is_none() && !engine.detail.is_empty() {
                notes.push(format!("the engine {} is up, but {}", engine.name, engine.detail));
            }
            let ejected = engine.ranks.iter().filter(|rank| rank.ejected).map(|rank| rank.rank).collect::<Vec<_>>();
            match ejected.len() {
                0 => {}
                all if all == engine.ranks.len() => notes.push(format!(
                    "{} is ejected after failed requests (circuit breaker open): check its log",
                    engine.name
                )),
                _ => notes.push(format!(
                    "{} has ranks ejected after failed requests (circuit breaker open): {}; check its log",
                    engine.name,
                    names(ejected)
                )),
            }
            let slow_ranks = engine.ranks.iter().filter(|_| slowdown(engine).is_none());
            notes.extend(slow_ranks.filter_map(|rank| {
                let (name, times) = (&engine.name, rank.slow?);
                Some(format!(
                    "rank {} of {name} takes {times:.1} times the usual time per token, so requests avoid it",
                    rank.rank
                ))
            }));
        }
        notes
    }
}

/// How many times slower than usual an engine is, if all its ranks are slow.
pub(super) fn slowdown(engine: &EngineView) -> Option<f64> {
    engine.ranks.iter().try_fold(f64::MAX, |least, rank| Some(least.min(rank.slow?)))
}
