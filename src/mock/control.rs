//! The routes under `/mock/`, which no real engine has. No fault affects them, and they need no API key.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use hyper::StatusCode;
use hyper::http::request::Parts;
use serde_json::{Value, json};

use super::error::ApiError;
use super::options::MAX_TIME;
use super::process::{Connection, Process, Shared};
use super::request::count;
use super::server::{self, JSON, Response, response};
use super::{Faults, transfer};

const MAX_BODY_BYTES: usize = 128 << 10;
const ROUTES: &str = "GET and PUT /mock/faults, GET /mock/stats, POST /mock/restart and POST /mock/kill";

pub(super) async fn handle(connection: &Connection, head: &Parts, body: &[u8]) -> Result<Response, ApiError> {
    let shared = &connection.shared;
    let process = &connection.process;
    if body.len() > MAX_BODY_BYTES {
        let message = format!("the body is larger than {MAX_BODY_BYTES} bytes");
        return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, message));
    }
    let invalid = |error: serde_json::Error| ApiError::bad_request(format!("invalid JSON: {error}"));
    let json = || serde_json::from_slice::<Value>(body).map_err(invalid);
    let faults = || json!({"ranks": *shared.faults.borrow()});
    let result = match (head.method.as_str(), head.uri.path()) {
        ("POST", transfer::PATH) => {
            let query = serde_json::from_value(json()?).map_err(invalid)?;
            json!(transfer::serve(connection, &query).await.map_err(|error| error.to_string()))
        }
        ("GET", "/mock/faults") => faults(),
        ("PUT", "/mock/faults") => {
            put_faults(shared, json()?)?;
            faults()
        }
        ("GET", "/mock/stats") => {
            json!({"name": shared.name, "kv": shared.store.counters(), "ranks": process.counters()})
        }
        ("POST", "/mock/kill") => {
            connection.exit_process().await;
            json!({})
        }
        ("POST", "/mock/restart") => {
            let delay = if body.is_empty() { Duration::ZERO } else { restart_delay(&json()?)? };
            if !process.restarting.swap(true, Ordering::Relaxed) {
                tokio::spawn(restart(Arc::clone(shared), Arc::clone(process), delay));
            }
            connection.exit_process().await;
            json!({})
        }
        (method, path) => {
            return Err(ApiError::new(
                StatusCode::NOT_FOUND,
                format!("no route for {method} {path}; the routes are {ROUTES}"),
            ));
        }
    };
    Ok(response(StatusCode::OK, JSON, result.to_string()))
}

/// Replaces the faults of the rank that the body names, or of all ranks.
fn put_faults(shared: &Shared, mut body: Value) -> Result<(), ApiError> {
    let rank = count(&body, "rank", 0)?;
    let ranks = shared.options.ranks;
    if let Some(rank) = rank.filter(|rank| *rank >= ranks) {
        return Err(ApiError::bad_request(format!("rank: found {rank}, allowed 0 to {}", ranks - 1)));
    }
    body.as_object_mut().and_then(|members| members.remove("rank"));
    let new = Faults::from_json(body).map_err(ApiError::bad_request)?;
    shared.faults.send_modify(|all| {
        for (index, faults) in all.iter_mut().enumerate() {
            if rank.is_none_or(|rank| rank == index) {
                faults.clone_from(&new);
            }
        }
    });
    Ok(())
}

fn restart_delay(body: &Value) -> Result<Duration, ApiError> {
    let delay = Duration::from_millis(count(body, "after_ms", 0)?.unwrap_or_default() as u64);
    if delay > MAX_TIME || !body.as_object().is_some_and(|members| members.keys().all(|name| name == "after_ms")) {
        let max = MAX_TIME.as_millis();
        return Err(ApiError::bad_request(format!(r#"expected no body, or {{"after_ms": N}} with N from 0 to {max}"#)));
    }
    Ok(delay)
}

async fn restart(shared: Arc<Shared>, old: Arc<Process>, delay: Duration) {
    old.closed.cancelled().await;
    old.stop().await;
    let is_dropped = shared.dropped.run_until_cancelled(tokio::time::sleep(delay)).await.is_none();
    // The engine's owner may have killed or restarted it meanwhile.
    if !is_dropped && !*shared.exited.borrow() && Arc::ptr_eq(&shared.process(), &old) {
        // If listening fails, the engine counts as exited.
        _ = server::relisten(&shared);
    }
}
