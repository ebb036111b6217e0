//! Serves one request, or one part of a request: has the proxy find an engine, and chooses how its response is relayed.

use std::sync::Arc;

use axum::http::HeaderMap;
use axum::http::header::{CONTENT_ENCODING, CONTENT_LENGTH};
use axum::response::Response;

use super::accounting::Accounting;
use super::anthropic_errors::StreamFilter;
use super::call::Started;
use super::caller::Caller;
use super::headers;
use super::proxy::Proxy;
use super::relay::Relay;
use super::resume::ResumableStream;
use super::shares::Claim;
use super::state::{FromEngine, Gateway};
use super::upstream::Upstream;
use crate::cores::routing::{Request, Route};

/// Returns when the response begins.
pub(super) async fn serve(
    gateway: Arc<Gateway>,
    caller: Arc<Caller>,
    mut request: Request,
    accounting: Accounting,
    body_memory: Claim,
) -> Response {
    request.demand.identify(caller.client, headers::session(&caller.headers));
    let route = request.demand.route;
    let plan = gateway.resumes(&request.demand).then(|| request.resume_plan());
    request.needs_token_ids = matches!(plan, Some(Ok(_)));
    let (mut proxy, Started { mut parts, first, rest, .. }) =
        match Proxy::serve(gateway, caller, request, accounting, body_memory).await {
            Ok(begun) => begun,
            Err(response) => return response,
        };
    headers::to_client(&mut parts.headers);
    parts.extensions.insert(FromEngine);
    let plan = plan.filter(|_| parts.status.is_success() && headers::is_stream(&parts.headers));
    let plan = plan.map(|plan| plan.and_then(|plan| Ok((plan.transcript(proxy.responder_kind())?, plan))));
    if let Some(caller) = Arc::get_mut(&mut proxy.caller) {
        // A stream may last for minutes, so it keeps no more of its request than a continuation needs.
        let is_resumable = matches!(plan, Some(Ok(_)));
        caller.headers = if is_resumable { headers::detached(&caller.headers) } else { HeaderMap::new() };
    }
    let is_filtered =
        route == Route::Messages && headers::is_stream(&parts.headers) && !parts.headers.contains_key(CONTENT_ENCODING);
    if is_filtered {
        parts.headers.remove(CONTENT_LENGTH);
    }
    let filter = is_filtered.then(StreamFilter::default);
    let upstream = Upstream::new(first, rest, proxy);
    let body = match plan {
        Some(Ok((transcript, plan))) => {
            parts.headers.remove(CONTENT_LENGTH);
            ResumableStream::body(upstream, transcript, plan)
        }
        Some(Err(obstacle)) => Relay::body(upstream, Some(obstacle), filter),
        None => Relay::body(upstream, None, filter),
    };
    Response::from_parts(parts, body)
}
