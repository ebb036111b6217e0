//! Checks, just before a request is sent, that an engine whose agent has stopped reporting is still the same process.
//!
//! The mesh needs seconds to declare a host down. Kubernetes can give its address to another pod sooner than that.

use std::time::Duration;

use seam_engines::{Credentials, Health, Incarnation};
use seam_router::{Cause, Contact, Failure, Input};

use super::state::Gateway;
use crate::engine::StatusClient;
use crate::http::EngineClient;

/// The timeout of the check. It is longer than the connect timeout, because a failure of this check fails the client's
/// attempt.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Verifies that the engine's process has not been replaced. Returns at once unless the engine's last report is stale.
///
/// # Errors
/// The process was replaced or could not be identified, so neither the request nor the API key may be sent to it.
pub(super) async fn confirm(gateway: &Gateway, engine: &Contact) -> Result<(), Failure> {
    // The local agent's reports need no check: it reports only changes, and runs in the same process as the gateway.
    if engine.agent.as_ref().is_none_or(|host| *host == gateway.node) {
        return Ok(());
    }
    let router = &gateway.cores.router;
    let Some((id, expected)) = router.read(|fleet, now| fleet.unconfirmed_process(now, &engine.name)) else {
        return Ok(());
    };
    // Boxed, because few requests get here and it would otherwise enlarge every request's future.
    let (cause, why) = match Box::pin(read_incarnation(&gateway.pool, engine, TIMEOUT)).await {
        Ok(found) => {
            router.report(Input::ProcessFound(id, found));
            if expected.is_continued_by(found) {
                return Ok(());
            }
            (Cause::Connect, "another process answers at its address".to_owned())
        }
        // Report a timeout as overload, because a busy engine is slow to render its metrics, and must not be ejected
        // for that.
        Err(Health::Late(error)) => (Cause::Overloaded, format!("reading its metrics failed: {error}")),
        Err(Health::Broken(error)) => (Cause::Connect, format!("reading its metrics failed: {error}")),
        Err(Health::Well) => (Cause::Connect, "it has no metrics".to_owned()),
    };
    Err(cause.because(format!("its agent has stopped reporting, and {why}")))
}

/// Reads which process answers at an engine's address, without sending the engine's key.
pub(super) async fn read_incarnation(
    pool: &EngineClient,
    engine: &Contact,
    timeout: Duration,
) -> Result<Incarnation, Health> {
    let kind = engine.kind.ok_or_else(|| Health::Broken("its kind is unknown".to_owned()))?;
    let keyless = Credentials { key: None, ..engine.credentials.clone() };
    let client = StatusClient { pool, credentials: &keyless, base_url: engine.url.clone(), timeout };
    let page = client.get("/metrics").await.map_err(|error| error.health(""))?;
    Ok(Incarnation::read(kind, &String::from_utf8_lossy(&page)))
}
