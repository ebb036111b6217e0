//! Entry points for Seam's own binaries. They take an [`AgentConfig`], which the stable methods of [`Agent`] cannot.

use std::sync::atomic::Ordering;
use std::time::Duration;

use seam_config::AgentConfig;
use seam_router::EngineView;

use super::reload::{ReloadError, Reloaded};
use super::{Agent, StartError};

/// As [`Agent::start`].
///
/// # Errors
/// [`StartError`] names the part of the configuration that is at fault.
pub async fn start(config: AgentConfig) -> Result<Agent, StartError> {
    Agent::start_boxed(config).await
}

/// As [`Agent::reload`], from the file and the flags that the agent was started with.
///
/// # Errors
/// [`ReloadError`]; nothing has changed.
pub async fn reload(agent: &Agent) -> Result<Reloaded, ReloadError> {
    let source = agent.config.borrow().source.clone();
    agent.reload_from(source).await
}

/// The first step of [`Agent::shutdown`], and the only one without a time limit of its own: stops the gateway, and
/// waits for the requests that it has accepted.
pub async fn stop_gateway(agent: &mut Agent) {
    agent.stop_gateway().await;
}

/// Waits up to `timeout` until every direct engine has been polled once, and returns the gateway's engines. Their first
/// statuses are not logged until this returns, so that the caller can print them.
pub async fn first_statuses(agent: &Agent, timeout: Duration) -> Vec<EngineView> {
    let engines = agent.parts.direct.first_statuses(timeout).await;
    agent.parts.direct.logs_first_status.store(true, Ordering::Relaxed);
    engines
}
