//! `GET /v1/models`: the models of all engines.

use std::time::Duration;

use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::Response;
use futures_util::future::join_all;
use seam_engines::adapter::MODELS_ROUTE;
use seam_engines::{Model, parse_models};
use seam_router::ModelList;
use serde::Serialize;

use super::call;
use super::error::{GatewayError, json};
use super::pass_through::{PassThrough, no_engine};
use super::state::Gateway;
use crate::clock::wall_ms;

const TIMEOUT: Duration = Duration::from_secs(5);
/// Some engines list their models only when they get a client's key. One request asks at most this many of them.
const MAX_ASKED: usize = 16;

#[derive(Serialize)]
struct Entry {
    object: &'static str,
    #[serde(flatten)]
    model: Model,
}

/// OpenAI's list of models, or the one model `id`.
pub(super) async fn get(gateway: &Gateway, id: Option<&str>, headers: &HeaderMap) -> Result<Response, GatewayError> {
    let mut models = known_models(gateway, id).await;
    let lists_models = gateway.cores.router.read(|fleet, _| fleet.engines.lists_models(fleet.now));
    // Without keys of its own, the gateway lets engines check the client's key.
    if gateway.handle.access().keys.is_none() {
        let request = PassThrough { gateway, method: Method::GET, headers, is_authenticated: false, timeout: TIMEOUT };
        if let Some(refusal) = check_key(&request).await? {
            return Ok(refusal);
        }
        if let Some(refusal) = add_hidden(&request, &mut models).await
            && !lists_models
            && models.is_empty()
        {
            return Ok(refusal);
        }
    }
    let mut all = models.into_sorted().into_iter().map(|model| Entry { object: "model", model });
    let Some(id) = id else {
        return Ok(json(StatusCode::OK, &serde_json::json!({"object": "list", "data": all.collect::<Vec<_>>()})));
    };
    all.find(|entry| entry.model.id == id).map(|entry| json(StatusCode::OK, &entry)).ok_or_else(|| {
        let message = format!("the model `{id}` does not exist here; GET /v1/models lists them");
        GatewayError::new(StatusCode::NOT_FOUND, "model_not_found", message)
    })
}

/// The models that the router knows, or only the model `id`. An engine may list thousands of adapters, so the router's
/// lock is held for only one engine at a time.
async fn known_models(gateway: &Gateway, id: Option<&str>) -> ModelList {
    let router = &gateway.cores.router;
    let mut models = ModelList::default();
    if let Some(id) = id {
        models.add(router.read(|fleet, _| fleet.engines.model(fleet.now, id)).as_slice());
        return models;
    }
    for engine in router.read(|fleet, _| fleet.engines.advertised_ids(fleet.now)) {
        router.read(|fleet, _| models.add(fleet.engines.models_of(engine)));
        tokio::task::yield_now().await;
    }
    models
}

/// If the gateway needed an API key to list the models, checks the client's key against an engine. Returns that
/// engine's error response if it refuses.
async fn check_key(request: &PassThrough<'_>) -> Result<Option<Response>, GatewayError> {
    let router = &request.gateway.cores.router;
    if router.read(|fleet, _| fleet.engines.are_models_public()) {
        return Ok(None);
    }
    let engine = router.read(|fleet, _| fleet.engines.any_engine().cloned()).ok_or_else(no_engine)?;
    Ok(Some(request.relay(&engine, MODELS_ROUTE).await?).filter(|response| !response.status().is_success()))
}

/// Adds the models that engines list only when they get the client's key. If any engine refuses, returns one of the
/// error responses.
async fn add_hidden(request: &PassThrough<'_>, models: &mut ModelList) -> Option<Response> {
    let router = &request.gateway.cores.router;
    let engines: Vec<_> =
        router.read(|fleet, _| fleet.engines.engines_with_hidden_models().take(MAX_ASKED).cloned().collect());
    let responses = join_all(engines.iter().map(|engine| request.send(engine, MODELS_ROUTE))).await;
    let (lists, refusals): (Vec<_>, Vec<_>) = responses.into_iter().flatten().partition(|it| it.status().is_success());
    for response in &lists {
        models.add(&parse_models(response.body(), wall_ms() / 1_000).unwrap_or_default().models);
    }
    refusals.into_iter().next().map(call::to_client)
}
