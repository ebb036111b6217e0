//! The engines that this agent watches.
//!
//! ```text
//! Poller ─┬─ hosted.rs: engines of this host's roles ──▶ its ledger, and every gateway of the mesh
//!         └─ direct.rs: engines without an agent ──────▶ this agent's own gateway
//!               ▲        ▲
//!               │     shared.rs: the polls of other gateways
//!            discovery.rs: Kubernetes pods
//! ```

pub(crate) mod admin;
pub mod chat_ids;
mod client;
pub mod credentials;
mod detect;
pub(crate) mod direct;
pub(crate) mod discovery;
pub(crate) mod drain;
mod fetcher;
pub(crate) mod hosted;
mod pace;
mod pause;
mod poller;
mod pool;
mod served_names;
pub(crate) mod shared;
pub(crate) mod trial;

use std::time::Duration;

use seam_config::EngineUrl;
use seam_engines::{EngineStatus, State};
use seam_router::Address;
use seam_types::model::NodeName;

pub use client::StatusClient;
pub use detect::{detect, list_models};
pub use direct::DirectEngines;
pub use hosted::{EngineReport, HostedEngines};
pub use poller::Poller;

/// The time between two polls of an engine. If polls cost the engine too much CPU time, they are spaced further apart,
/// and a cheap health check runs at this interval instead.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The limit on the response of a status route.
const MAX_RESPONSE_BYTES: usize = 16 << 20;
/// How often the host names of engines are looked up.
pub(crate) const RESOLVE_INTERVAL: Duration = Duration::from_secs(30);
const DNS_TIMEOUT: Duration = Duration::from_secs(1);

/// The address of `url`, without a DNS lookup.
fn unresolved(url: &EngineUrl) -> Address {
    let host = url.host().to_ascii_lowercase();
    Address { ips: Vec::from_iter(host.parse()), host, port: url.port(), path: url.path().to_owned() }
}

/// The address of `url`. It has no IP addresses if the lookup fails.
pub(crate) async fn resolve(url: &EngineUrl) -> Address {
    let mut address = unresolved(url);
    if address.ips.is_empty()
        && let Ok(Ok(found)) =
            tokio::time::timeout(DNS_TIMEOUT, tokio::net::lookup_host((url.host(), url.port()))).await
    {
        address.ips = found.map(|found| found.ip()).collect();
        address.ips.sort();
    }
    address
}

/// Whether a new status deserves a log line. A changed detail counts only for a dead engine, because other details
/// contain a number of seconds that changes on every poll.
fn is_worth_logging(old: &EngineStatus, new: &EngineStatus) -> bool {
    let ranks_differ = !old.ranks.iter().map(|rank| rank.state).eq(new.ranks.iter().map(|rank| rank.state));
    old.state != new.state
        || ranks_differ
        || new.ignores_chat_ids && !old.ignores_chat_ids
        || new.state == State::Dead && old.detail != new.detail
}

fn log_status(engine: &NodeName, status: &EngineStatus) {
    let url = &status.url;
    let detail = &status.detail;
    match status.state {
        State::Up if detail.is_empty() => {
            let models: Vec<&str> = status.models.iter().take(5).map(|model| model.id.as_str()).collect();
            let kind = &status.kind;
            let ranks = status.ranks.len().max(1);
            let kv_tokens = status.load.kv_tokens;
            tracing::info!(%engine, %url, %kind, ?models, ranks, kv_tokens, "engine is up");
        }
        State::Up => tracing::warn!(%engine, %url, %detail, "engine is up, with a problem"),
        _ if status.is_finishing && status.load.requests() > 0 => {
            tracing::warn!(%engine, %url, %detail, "engine is not ready and gets no new requests");
        }
        _ if status.is_late => {
            tracing::warn!(%engine, %url, %detail, "engine status poll timed out; it gets no new requests")
        }
        state => tracing::warn!(%engine, %url, state = state.as_str(), %detail, "engine is down and gets no requests"),
    }
}
