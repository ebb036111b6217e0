//! Serves one request, or one part of a request: has the proxy find an engine, and chooses how its response is relayed.

use std::sync::Arc;

use axum::http::HeaderMap;
use axum::http::header::{CONTENT_ENCODING, CONTENT_LENGTH};
use axum::response::Response;
use seam_router::{Request, Route};

use super::accounting::Accounting;
use super::anthropic_errors::StreamFilter;
use super::call::Started;
use super::caller::Caller;
use super::end_guard::EndGuard;
use super::proxy::Proxy;
use super::relay::Relay;
use super::resume::ResumableStream;
use super::shares::Claim;
use super::state::{FromEngine, Gateway};
use super::upstream::Upstream;
use super::{headers, keep_alive};

/// Routes the request, and returns as soon as its response begins.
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
    let (passes_aborts, holds_calls) = gateway.configured(|it| (it.passes_aborts(), it.hold_tool_calls));
    request.needs_token_ids = matches!(plan, Some(Ok(_)));
    request.needs_usage = plan.is_some();
    request.needs_abort_signs = !passes_aborts;
    let handshake = caller.handshake().cloned();
    let (mut proxy, Started { mut parts, first, rest, extras, socket }) =
        match Proxy::serve(gateway, caller, request, accounting, body_memory).await {
            Ok(begun) => begun,
            Err(response) => {
                return match handshake {
                    Some(handshake) => handshake.refuse(response),
                    None => response,
                };
            }
        };
    headers::to_client(&mut parts.headers);
    parts.extensions.insert(FromEngine);
    if let Some((handshake, engine)) = handshake.zip(socket) {
        return handshake.complete(parts, *engine, proxy);
    }
    let kind = proxy.responder_kind();
    let is_stream = headers::is_stream(&parts.headers);
    let plan = if parts.status.is_success() && is_stream { plan } else { None };
    let plan = plan.map(|plan| plan.and_then(|plan| Ok((plan.transcript(kind)?.with(extras, holds_calls), plan))));
    let keep_alive = if is_stream { keep_alive::text(route, &proxy.caller.headers) } else { "" };
    if let Some(caller) = Arc::get_mut(&mut proxy.caller) {
        // A stream may last for minutes, so keep the request's headers only if later calls to engines may need them.
        let may_call = matches!(plan, Some(Ok(_))) || is_stream && extras.raw_output.is_some();
        caller.headers = if may_call { headers::detached(&caller.headers) } else { HeaderMap::new() };
    }
    let is_readable = is_stream && !parts.headers.contains_key(CONTENT_ENCODING);
    let filter = (is_readable && route == Route::Messages).then(StreamFilter::default);
    let signs =
        if passes_aborts || route.is_auxiliary() { None } else { kind.and_then(|kind| kind.adapter().abort_signs) };
    let guard = is_readable && (signs.is_some() || extras.field().is_some());
    let guard = guard.then(|| EndGuard::new(route, signs, extras));
    if parts.headers.contains_key(CONTENT_ENCODING) || !parts.status.is_success() {
        proxy.prefill_counts = None;
    }
    if filter.is_some() || guard.is_some() || proxy.prefill_counts.is_some() || matches!(plan, Some(Ok(_))) {
        parts.headers.remove(CONTENT_LENGTH);
    }
    let upstream = Upstream::new(first, rest, proxy);
    let body = match plan {
        Some(Ok((transcript, plan))) => ResumableStream::body(upstream, transcript, plan),
        Some(Err(obstacle)) => Relay::body(upstream, Some(obstacle), filter, guard, keep_alive),
        None => Relay::body(upstream, None, filter, guard, keep_alive),
    };
    Response::from_parts(parts, body)
}
