//! Sends a request that changes an engine's state, such as the upload of a voice, to all engines of its model.

use std::time::Duration;

use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt as _, stream};
use http_body_util::Full;
use seam_engines::open_routes;
use seam_router::{Additions, Leg, Request, Route};

use super::accounting::{Accounting, Ending};
use super::call;
use super::caller::Caller;
use super::pass_through::{PassThrough, no_engine};
use super::request_line::RequestLine;
use super::state::Gateway;

const TIMEOUT: Duration = Duration::from_secs(300);
/// The maximum number of engines to which the request is sent concurrently.
const MAX_IN_FLIGHT: usize = 16;

/// One engine's result, in ascending order of precedence. The client gets a response with the highest precedence.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    /// The engine lacks the route, or the thing that the path names.
    Absent,
    Done,
    Failed,
}

/// Whether `gateway.forward` sends this request to all engines.
pub(super) fn applies(gateway: &Gateway, route: Route, line: &RequestLine) -> bool {
    route == Route::LISTED
        && line.method != Method::GET
        && gateway.configured(|options| open_routes::goes_to_all(&options.forward, &line.path))
}

/// Sends the request to all engines of its model. Succeeds if at least one engine serves it and none fails.
pub(super) async fn serve(
    gateway: &Gateway,
    caller: &Caller,
    line: &RequestLine,
    request: &Request,
    accounting: Accounting,
) -> Response {
    let engines = gateway.cores.router.read(|fleet, _| fleet.engines.engines_for(&request.demand));
    let method = line.method.clone();
    let is_authenticated = caller.name.is_some();
    let sender = &PassThrough { gateway, method, headers: &caller.headers, is_authenticated, timeout: TIMEOUT };
    let target = &format!("{}{}", line.path, line.query);
    let calls = Vec::from_iter(engines.into_iter().map(|engine| async move {
        let body = Full::new(request.body(Leg::Aggregated, Additions::default()));
        let response = Box::pin(sender.send_body(&engine, target, body)).await;
        let response = response.and_then(|response| sender.check_key(response));
        (engine, response.map(call::to_client).into_response())
    }));
    let mut responses = stream::iter(calls).buffer_unordered(MAX_IN_FLIGHT);
    let mut chosen: Option<(Outcome, Response)> = None;
    while let Some((engine, response)) = responses.next().await {
        let outcome = match response.status() {
            status if status.is_success() => Outcome::Done,
            StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED => Outcome::Absent,
            status => {
                tracing::warn!(engine = %engine.name, route = line.path, %status, "a request to all engines failed on one");
                Outcome::Failed
            }
        };
        if chosen.as_ref().is_none_or(|(greatest, _)| outcome > *greatest) {
            chosen = Some((outcome, response));
        }
    }
    let (response, ending) = match chosen {
        Some((_, response)) => (response, Ending::Complete),
        None => (no_engine().into_response(), Ending::Rejected("no engine with its model is up")),
    };
    accounting.first_byte(response.status());
    accounting.close(ending);
    response
}
