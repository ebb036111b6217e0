//! What a request must pass before its handler: a token, room, and not coming from a web page.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::HeaderMap;
use axum::http::header::ORIGIN;
use axum::middleware::Next;
use axum::response::Response;
use tokio::sync::SemaphorePermit;

use super::Shared;
use super::problem::Refusal;

/// Runs around every handler but those of `/healthz` and `/readyz`.
pub(super) async fn guard(
    State(shared): State<Arc<Shared>>,
    request: Request,
    next: Next,
) -> Result<Response, Refusal> {
    let _place = let_in(&shared, request.headers())?;
    Ok(next.run(request).await)
}

/// A request's place among those under way.
pub(super) fn let_in<'a>(shared: &'a Shared, headers: &HeaderMap) -> Result<SemaphorePermit<'a>, Refusal> {
    // Only browsers send it. The API is not for web pages, and a page that somebody happens to
    // have open must not drain a host.
    if headers.contains_key(ORIGIN) {
        return Err(Refusal::forbidden("requests of web pages (with an Origin header) are refused"));
    }
    if shared.access().token.as_ref().is_some_and(|token| !token.is_in(headers)) {
        return Err(Refusal::unauthorized());
    }
    shared.requests.try_acquire().map_err(|_| {
        shared.metrics.dropped("api_requests");
        Refusal::overloaded("requests", shared.limits.requests)
    })
}
