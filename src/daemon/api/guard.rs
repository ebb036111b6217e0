//! The checks that run before an API handler: cross-origin protection, the caller's token or Unix user, and the
//! concurrency limit.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use tokio::sync::SemaphorePermit;

use super::problem::Refusal;
use super::state::ApiState;
use crate::server::{is_from_own_user, refuse_foreign_pages};

/// The paths that every user of the host may read if the API has no token. Prometheus and the engines' shutdown hooks
/// run as users of their own. None of these paths changes anything, or shows a request.
const FOR_ALL_USERS: [&str; 3] = ["/metrics", "/v1/status", "/v1/openapi.json"];

/// Middleware for every route except `/`, `/healthz` and `/readyz`.
pub(super) async fn guard(State(api): State<Arc<ApiState>>, request: Request, next: Next) -> Result<Response, Refusal> {
    let _permit = admit(&api, &request)?;
    Ok(next.run(request).await)
}

/// Runs the checks, and returns the request's concurrency permit.
pub(super) fn admit<'a>(api: &'a ApiState, request: &Request) -> Result<SemaphorePermit<'a>, Refusal> {
    let requires_token = api.server.access().requires_token();
    refuse_foreign_pages(request.headers(), requires_token).map_err(Refusal::forbidden)?;
    if !is_operator(api, request) {
        if requires_token {
            return Err(Refusal::unauthorized());
        }
        if !FOR_ALL_USERS.contains(&request.uri().path()) {
            return Err(Refusal::forbidden(
                "without api.token_file, the API serves only the agent's own Unix user and root; use sudo, or set \
                 api.token_file and send that token",
            ));
        }
    }
    api.requests.try_acquire().map_err(|_| {
        api.server.metrics.dropped("api_requests");
        Refusal::overloaded("requests", api.server.limits.requests)
    })
}

/// Whether the caller may use the whole API.
pub(super) fn is_operator(api: &ApiState, request: &Request) -> bool {
    let access = api.server.access();
    if access.requires_token() { access.has_token_in(request.headers()) } else { is_from_own_user(request) }
}
