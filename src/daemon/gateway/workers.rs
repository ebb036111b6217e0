//! `/workers`: the engines, in the form that callers of sglang-router expect.
//!
//! An added worker receives other clients' prompts. So changes need the API's token or an explicit opt-in, even on
//! loopback, and cross-origin requests from browsers are rejected.

use std::time::Duration;

use axum::extract::{Query, Request};
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::Response;
use seam_engines::State;
use seam_router::{EngineRole, EngineView, RankView};
use serde::Deserialize;
use serde_json::{Value, json};

use super::access::{Trust, forbidden};
use super::error::{GatewayError, json};
use super::state::Gateway;
use crate::engine::admin::NewEngine;
use crate::errors::ServiceError;
use crate::server::refuse_foreign_pages;

const MAX_BODY: usize = 64 << 10;
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long `/add_worker` waits for an engine's first status.
const FIRST_STATUS_TIMEOUT: Duration = Duration::from_secs(10);
/// How often `/add_worker` checks whether an engine's first status has arrived.
const FIRST_STATUS_POLL: Duration = Duration::from_millis(20);

/// The body of `POST /workers`, or the query of `/add_worker`. Additional fields that other routers accept are ignored.
#[derive(Deserialize)]
struct NewWorker {
    url: String,
    worker_type: Option<String>,
    bootstrap_port: Option<u16>,
    api_key: Option<String>,
}

fn worker_type(role: EngineRole) -> &'static str {
    match role {
        EngineRole::Prefill => "prefill",
        EngineRole::Decode => "decode",
        EngineRole::Both => "regular",
    }
}

fn is_serving(gateway: &Gateway, engine: &EngineView) -> bool {
    let hides_models = || {
        gateway
            .cores
            .router
            .read(|fleet, _| fleet.engines.engines_with_hidden_models().any(|it| it.name == engine.name))
    };
    engine.state == State::Up && !engine.draining && (!engine.models.is_empty() || hides_models())
}

fn worker(gateway: &Gateway, engine: &EngineView) -> Value {
    json!({
        "id": engine.name,
        "url": engine.url,
        "model_id": engine.models.first().map_or("unknown", String::as_str),
        "worker_type": worker_type(engine.role),
        "is_healthy": is_serving(gateway, engine) && engine.ranks.iter().all(|rank| !rank.wrong),
        "load": engine.requests(),
        "dp_size": engine.ranks.len(),
    })
}

/// Handles `GET /workers`. The per-role counts include only healthy engines, because launch scripts wait until the
/// counts reach the size of their fleet. With `gateway.list_ranks` each rank is a worker, as in the other routers.
pub(super) fn list(gateway: &Gateway) -> Response {
    let engines = gateway.cores.router.read(|fleet, now| fleet.views(now));
    let lists_ranks = gateway.configured(|options| options.list_ranks);
    let mut workers = Vec::new();
    for engine in &engines {
        let whole = worker(gateway, engine);
        let is_serving = is_serving(gateway, engine);
        let of_rank = |(index, rank): (usize, &RankView)| {
            let own = [
                ("url", format!("{}@{index}", engine.url).into()),
                ("load", rank.requests.into()),
                ("is_healthy", (is_serving && !rank.wrong).into()),
            ];
            let fields = whole.as_object().into_iter().flatten().map(|(name, value)| (name.as_str(), value.clone()));
            Value::from_iter(fields.chain(own))
        };
        if lists_ranks { workers.extend(engine.ranks.iter().enumerate().map(of_rank)) } else { workers.push(whole) }
    }
    let count =
        |role| workers.iter().filter(|it| it["worker_type"] == worker_type(role) && it["is_healthy"] == true).count();
    let stats = json!({
        "prefill_count": count(EngineRole::Prefill),
        "decode_count": count(EngineRole::Decode),
        "regular_count": count(EngineRole::Both),
    });
    json(StatusCode::OK, &json!({"total": workers.len(), "workers": workers, "stats": stats}))
}

/// Handles `GET /list_workers`, the form of vllm-router.
pub(super) fn urls(gateway: &Gateway) -> Response {
    let engines = gateway.cores.router.read(|fleet, now| fleet.views(now));
    json(StatusCode::OK, &json!({"urls": Vec::from_iter(engines.iter().map(|engine| &engine.url))}))
}

/// Handles `GET /get_loads`: the running and waiting requests of each engine.
pub(super) fn loads(gateway: &Gateway) -> Response {
    let engines = gateway.cores.router.read(|fleet, now| fleet.views(now));
    let load = |it: &EngineView| json!({"worker": it.url, "worker_type": worker_type(it.role), "load": it.requests()});
    json(StatusCode::OK, &json!({"workers": Vec::from_iter(engines.iter().map(load))}))
}

pub(super) fn get(gateway: &Gateway, id: &str) -> Result<Response, GatewayError> {
    let engine = gateway.engines.find(id).map_err(error)?;
    Ok(json(StatusCode::OK, &worker(gateway, &engine)))
}

pub(super) async fn add(gateway: &Gateway, trust: Trust, request: Request) -> Result<Response, GatewayError> {
    authorize(gateway, trust, request.headers())?;
    let body = tokio::time::timeout(BODY_TIMEOUT, axum::body::to_bytes(request.into_body(), MAX_BODY)).await;
    let body = body.map_err(|_| invalid("reading the body timed out".to_owned()))?;
    let body = body.map_err(|error| invalid(format!("reading the body failed: {error}")))?;
    let new = serde_json::from_slice(&body).map_err(|error| {
        invalid(format!(r#"{error}; send an object such as {{"url": "http://gpu-0:8000", "worker_type": "decode"}}"#))
    })?;
    let engine = register(gateway, new).await?;
    let location = format!("/workers/{}", engine.name);
    let accepted = json!({"status": "accepted", "worker_id": engine.name, "url": engine.url, "location": location});
    Ok(json(StatusCode::ACCEPTED, &accepted))
}

/// Handles `POST /add_worker?url=URL`. Its callers send requests as soon as it returns, so it waits for the first poll.
pub(super) async fn add_by_query(
    gateway: &Gateway,
    trust: Trust,
    headers: &HeaderMap,
    uri: &Uri,
) -> Result<String, GatewayError> {
    authorize(gateway, trust, headers)?;
    let EngineView { name, url, .. } = register(gateway, parse_query(uri)?).await?;
    let polled = async {
        while gateway.cores.router.read(|fleet, _| fleet.engines.state(&name)) == State::Unknown {
            tokio::time::sleep(FIRST_STATUS_POLL).await;
        }
    };
    // An engine that does not respond yet stays listed, as with `POST /workers`.
    let _ = tokio::time::timeout(FIRST_STATUS_TIMEOUT, polled).await;
    Ok(format!("Successfully added worker: {url}"))
}

/// Handles `POST /remove_worker?url=URL`.
pub(super) fn remove_by_query(
    gateway: &Gateway,
    trust: Trust,
    headers: &HeaderMap,
    uri: &Uri,
) -> Result<String, GatewayError> {
    authorize(gateway, trust, headers)?;
    let url = parse_query(uri)?.url;
    gateway.engines.remove(&url).map_err(error)?;
    Ok(format!("Successfully removed worker: {url}"))
}

fn parse_query(uri: &Uri) -> Result<NewWorker, GatewayError> {
    let parsed = Query::try_from_uri(uri).map(|Query(worker)| worker);
    parsed.map_err(|error| invalid(format!("{}; send a query such as ?url=http://gpu-0:8000", error.body_text())))
}

async fn register(gateway: &Gateway, new: NewWorker) -> Result<EngineView, GatewayError> {
    let NewWorker { url, worker_type, bootstrap_port, api_key } = new;
    let role = match worker_type.as_deref().map(str::to_ascii_lowercase).as_deref() {
        None | Some("regular" | "both") => EngineRole::Both,
        Some("prefill") => EngineRole::Prefill,
        Some("decode") => EngineRole::Decode,
        Some(found) => {
            return Err(invalid(format!("worker_type: found {found:.40}, allowed regular, prefill, decode")));
        }
    };
    gateway.engines.add(NewEngine { url, role, bootstrap_port, api_key, rack: None }).await.map_err(error)
}

pub(super) fn remove(gateway: &Gateway, trust: Trust, headers: &HeaderMap, id: &str) -> Result<Response, GatewayError> {
    authorize(gateway, trust, headers)?;
    let name = gateway.engines.remove(id).map_err(error)?;
    Ok(json(StatusCode::ACCEPTED, &json!({"status": "accepted", "worker_id": name})))
}

/// Checks that the caller may change workers.
pub(super) fn authorize(gateway: &Gateway, trust: Trust, headers: &HeaderMap) -> Result<(), GatewayError> {
    refuse_foreign_pages(headers, trust == Trust::Operator).map_err(forbidden)?;
    let is_allowed = gateway.configured(|options| match trust {
        Trust::Operator => true,
        Trust::LocalUser => options.allow_worker_changes || options.allow_local_worker_changes,
        Trust::Client => options.allow_worker_changes,
    });
    if is_allowed {
        return Ok(());
    }
    Err(forbidden(
        "managing workers on this port needs `Authorization: Bearer TOKEN` with the token of api.token_file, or a \
         gateway started with --allow-worker-changes; `seamctl engines` on its host needs neither",
    ))
}

fn invalid(message: String) -> GatewayError {
    GatewayError::new(StatusCode::BAD_REQUEST, "invalid_body", message)
}

fn error(error: ServiceError) -> GatewayError {
    let (status, code) = match error {
        ServiceError::BadInput { .. } => (StatusCode::BAD_REQUEST, "invalid_body"),
        ServiceError::NotFound(_) => (StatusCode::NOT_FOUND, "worker_not_found"),
        ServiceError::Conflict(_) => (StatusCode::CONFLICT, "conflict"),
        ServiceError::Overloaded { .. } | ServiceError::ShuttingDown => {
            (StatusCode::SERVICE_UNAVAILABLE, "unavailable")
        }
    };
    GatewayError::new(status, code, error.to_string())
}
