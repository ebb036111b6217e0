//! The API's route table.

use std::convert::Infallible;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::http::Method;
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, delete, get, post, put};
use futures_util::future::BoxFuture;
use hyper::body::Incoming;
use hyper::service::service_fn;
use tower::ServiceExt as _;

use super::guard::{admit, guard};
use super::problem::{no_such_method, no_such_path};
use super::state::ApiState;
use super::{console, handlers, stream};
use crate::server::HttpService;

/// All methods and paths, as written in the OpenAPI document.
#[must_use]
pub fn route_list() -> Vec<(&'static str, &'static str)> {
    // The route table lists this path only under `delete`, although the same entry also serves `get`.
    let more = [("get", "/v1/requests/{request_id}")];
    open().into_iter().chain(guarded()).map(|(method, path, _)| (method, path)).chain(more).collect()
}

/// The API's HTTP service. The two per-request calls (route and lease release) bypass axum's router, which would add a
/// tenth to their cost.
pub(super) fn service(api: Arc<ApiState>) -> impl HttpService {
    let router = router(Arc::clone(&api));
    service_fn(move |request: Request<Incoming>| -> BoxFuture<'static, Result<Response, Infallible>> {
        let request = request.map(Body::new);
        let lease =
            request.uri().path().strip_prefix("/v1/leases/").filter(|id| !id.is_empty() && !id.contains(['/', '%']));
        match (request.method(), lease) {
            (&Method::POST, _) if request.uri().path() == "/v1/route" => bypass_router(&api, request, handlers::route),
            (&Method::DELETE, Some(lease)) => {
                let lease = Path(lease.to_owned());
                bypass_router(&api, request, |api, _| handlers::release_lease(api, lease))
            }
            _ => Box::pin(router.clone().oneshot(request)),
        }
    })
}

fn bypass_router<F: Future<Output: IntoResponse> + Send>(
    api: &Arc<ApiState>,
    request: Request,
    handler: impl FnOnce(State<Arc<ApiState>>, Request) -> F + Send + 'static,
) -> BoxFuture<'static, Result<Response, Infallible>> {
    let api = Arc::clone(api);
    Box::pin(async move {
        Ok(match admit(&api, &request) {
            Ok(_permit) => handler(State(Arc::clone(&api)), request).await.into_response(),
            Err(refusal) => refusal.into_response(),
        })
    })
}

fn router(api: Arc<ApiState>) -> Router {
    let add = |router: Router<Arc<ApiState>>, (_, path, handler): Route| router.route(path, handler);
    let guarded = guarded()
        .into_iter()
        .fold(Router::new(), add)
        .method_not_allowed_fallback(no_such_method)
        .layer(from_fn_with_state(Arc::clone(&api), guard));
    let open = open().into_iter().fold(Router::new(), add).method_not_allowed_fallback(no_such_method);
    open.merge(guarded).fallback(no_such_path).with_state(api)
}

type Route = (&'static str, &'static str, MethodRouter<Arc<ApiState>>);

/// The routes that need no token.
fn open() -> Vec<Route> {
    vec![
        ("get", "/", get(console::page)),
        ("get", "/healthz", get(handlers::healthz)),
        ("get", "/readyz", get(handlers::readyz)),
    ]
}

fn guarded() -> Vec<Route> {
    vec![
        ("get", "/metrics", get(handlers::metrics)),
        ("get", "/v1/openapi.json", get(handlers::openapi)),
        ("post", "/v1/route", post(handlers::route)),
        ("delete", "/v1/leases/{id}", delete(handlers::release_lease)),
        ("post", "/v1/leases/{id}/renew", post(handlers::renew_lease)),
        ("delete", "/v1/requests/{request_id}", delete(handlers::cancel_request).get(handlers::request)),
        ("post", "/v1/transfers", post(handlers::transfer)),
        ("get", "/v1/transfers/{id}", get(handlers::transfer_report)),
        ("get", "/v1/arrivals", get(stream::arrivals)),
        ("get", "/v1/events", get(stream::events)),
        ("post", "/v1/samples", post(handlers::samples)),
        ("put", "/v1/capacity", put(handlers::capacity)),
        ("post", "/v1/drain", post(handlers::drain)),
        ("delete", "/v1/drain", delete(handlers::undrain)),
        ("put", "/v1/faults", put(handlers::set_faults)),
        ("put", "/v1/overrides", put(handlers::set_override)),
        ("delete", "/v1/overrides", delete(handlers::withdraw_override)),
        ("get", "/v1/overrides", get(handlers::overrides)),
        ("get", "/v1/status", get(handlers::status)),
        ("get", "/v1/members", get(handlers::members)),
        ("get", "/v1/classes", get(handlers::classes)),
        ("get", "/v1/engines", get(handlers::engines)),
        ("post", "/v1/engines", post(handlers::add_engine)),
        ("delete", "/v1/engines/{name}", delete(handlers::remove_engine)),
        ("get", "/v1/checks", get(handlers::checks)),
        ("post", "/v1/checks", post(handlers::order_checks)),
        ("get", "/v1/paths", get(handlers::paths)),
        ("get", "/v1/leases", get(handlers::leases)),
        ("get", "/v1/records", get(handlers::records)),
        ("get", "/v1/decisions", get(handlers::decisions)),
        ("get", "/v1/decisions/{id}", get(handlers::decision)),
        ("get", "/v1/mesh", get(console::overview)),
        ("get", "/v1/mesh/stream", get(stream::overviews)),
        ("get", "/v1/mesh/paths", get(console::paths)),
        ("get", "/v1/mesh/pairs", get(console::pairs)),
        ("get", "/v1/mesh/decisions", get(console::decisions)),
        ("get", "/v1/mesh/traffic", get(console::traffic)),
        ("get", "/v1/mesh/why", get(console::why)),
        ("post", "/v1/orders", post(console::order)),
        ("post", "/v1/evacuations", post(console::evacuate)),
        ("get", "/v1/runbook/{alert}", get(console::runbook)),
    ]
}
