//! The checks that run before an API handler: cross-origin protection, the bearer token, and the concurrency limit.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::HeaderMap;
use axum::middleware::Next;
use axum::response::Response;
use tokio::sync::SemaphorePermit;

use super::problem::Refusal;
use super::state::ApiState;
use crate::agent::server::refuse_foreign_pages;

/// Middleware for every route except `/`, `/healthz` and `/readyz`.
pub(super) async fn guard(State(api): State<Arc<ApiState>>, request: Request, next: Next) -> Result<Response, Refusal> {
    let _permit = admit(&api, request.headers())?;
    Ok(next.run(request).await)
}

/// Runs the checks, and returns the request's concurrency permit.
pub(super) fn admit<'a>(api: &'a ApiState, headers: &HeaderMap) -> Result<SemaphorePermit<'a>, Refusal> {
    let access = api.server.access();
    refuse_foreign_pages(headers, access.requires_token()).map_err(Refusal::forbidden)?;
    if access.requires_token() && !access.has_token_in(headers) {
        return Err(Refusal::unauthorized());
    }
    api.requests.try_acquire().map_err(|_| {
        api.server.metrics.dropped("api_requests");
        Refusal::overloaded("requests", api.server.limits.requests)
    })
}
