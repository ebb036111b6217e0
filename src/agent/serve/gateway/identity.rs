//! Checks, just before a request is sent, that an engine whose agent has fallen silent is still the same process.
//!
//! The mesh needs seconds to declare a host down. Kubernetes can give its address to another pod sooner than that.

use std::time::Duration;

use super::Gateway;
use crate::agent::serve::engine::StatusClient;
use crate::agent::serve::http::Engines;
use crate::engines::{Credentials, Health, Incarnation};
use crate::routing::{Contact, Input};

/// Above the timeout of a connect, because this request stands in for the client's.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Returns at once unless the engine's last report is stale.
///
/// # Errors
/// Why the engine must get neither the request nor its key.
pub(super) async fn confirm(gateway: &Gateway, engine: &Contact) -> Result<(), String> {
    // The gateway's own agent reports only changes, and cannot die alone.
    if engine.agent.as_ref().is_none_or(|host| *host == gateway.node) {
        return Ok(());
    }
    let router = &gateway.links.router;
    let unconfirmed = || router.read(|fleet, now| fleet.unconfirmed_process(now, &engine.name));
    let Some((id, expected)) = unconfirmed() else { return Ok(()) };
    // Boxed, because few requests get here and the future of each would grow.
    let why = match Box::pin(read_incarnation(&gateway.pool, engine, TIMEOUT)).await {
        Ok(found) if expected.is_continued_by(found) => {
            router.step(Input::SameProcess(id));
            return Ok(());
        }
        Ok(_) => "another process answers at its address".to_owned(),
        Err(Health::Broken(error) | Health::Late(error)) => format!("reading its metrics failed: {error}"),
        Err(Health::Well) => "it has no metrics".to_owned(),
    };
    // The agent may have reported in the meantime.
    unconfirmed().map_or(Ok(()), |_| Err(format!("its agent is silent, and {why}")))
}

/// Reads which process answers at an engine's address, without sending the engine's key.
pub(super) async fn read_incarnation(
    pool: &Engines,
    engine: &Contact,
    timeout: Duration,
) -> Result<Incarnation, Health> {
    let kind = engine.kind.ok_or_else(|| Health::Broken("its kind is unknown".to_owned()))?;
    let keyless = Credentials { key: None, ..engine.credentials.clone() };
    let client = StatusClient { pool, credentials: &keyless, base_url: engine.url.clone(), timeout };
    let page = client.get("/metrics").await.map_err(|error| error.health(""))?;
    Ok(Incarnation::read(kind, &String::from_utf8_lossy(&page)))
}
