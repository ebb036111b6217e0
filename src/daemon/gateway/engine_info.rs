//! `GET /server_info`, `/model_info` and `/version`: one engine's description of itself, without its secrets.

use std::time::Duration;

use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::Response;
use seam_engines::info_routes;
use seam_router::Contact;
use serde_json::Value;

use super::error::{GatewayError, json};
use super::pass_through::{PassThrough, no_engine};
use super::state::Gateway;

/// The timeout is long because SGLang responds only after its current forward pass has finished.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Asks one engine of each kind in turn, and returns the response of the first that has the route. `names` lists all
/// aliases of that route. The engine's throughput tells of other clients' traffic, and is left out unless `shows_load`.
pub(super) async fn get(
    gateway: &Gateway,
    names: &[&str],
    headers: &HeaderMap,
    is_authenticated: bool,
    shows_load: bool,
) -> Result<Response, GatewayError> {
    let mut engines: Vec<_> =
        gateway.cores.router.read(|fleet, _| fleet.engines.engines_up().map(|(_, it)| it.clone()).collect());
    engines.sort_by_key(|engine| (engine.credentials.is_untrusted, engine.kind.map(|kind| kind.as_str())));
    engines.dedup_by_key(|engine| engine.kind);
    let request = PassThrough { gateway, method: Method::GET, headers, is_authenticated, timeout: TIMEOUT };
    let mut error = None;
    for engine in &engines {
        match ask(&request, engine, names).await {
            Ok(Some(mut info)) => {
                if !shows_load {
                    info_routes::remove_load(&mut info);
                }
                return Ok(json(StatusCode::OK, &info));
            }
            Ok(None) => {}
            Err(failure) => error = Some(failure),
        }
    }
    Err(error.unwrap_or_else(|| {
        if engines.is_empty() {
            no_engine()
        } else {
            GatewayError::new(StatusCode::NOT_FOUND, "unknown_url", format!("no engine has {}", names.join(" or ")))
        }
    }))
}

/// The public fields of the engine's response; `None` if it lacks the route. No other part of a response reaches the
/// client, since an error may quote the engine's settings too.
async fn ask(request: &PassThrough<'_>, engine: &Contact, names: &[&str]) -> Result<Option<Value>, GatewayError> {
    for path in names {
        let response = request.check_key(request.send(engine, path).await?)?;
        let status = response.status();
        let failed =
            |status, code, what| GatewayError::new(status, code, format!("GET {path}: the engine returned {what}"));
        match serde_json::from_slice(response.body()) {
            Ok(mut info @ Value::Object(_)) if status.is_success() => {
                info_routes::retain_public_fields(&mut info);
                return Ok(Some(info));
            }
            _ if status == StatusCode::NOT_FOUND => {}
            _ if status == StatusCode::UNAUTHORIZED => {
                return Err(failed(status, "invalid_api_key", status.to_string()));
            }
            _ => {
                return Err(failed(
                    StatusCode::BAD_GATEWAY,
                    "engines_failed",
                    format!("{status} without a description"),
                ));
            }
        }
    }
    Ok(None)
}
