//! Comments on a stream that waits long for its first token, so that proxies do not close it as idle.
//!
//! The first comment commits the response to status 200. So it is sent only when an engine has had the request for a
//! while, and a request that is only queued keeps its 503 or 504. Retries go on behind the comments.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use tokio::time::timeout;

use super::call::MAX_ERROR;
use super::{error, headers};
use crate::routing::{Phase, Route};

const COMMENT: Bytes = Bytes::from_static(b": keep-alive\n\n");

type Pending = Pin<Box<dyn Future<Output = Response> + Send>>;

/// Counts the parts of one request that an engine has.
#[derive(Clone, Default)]
pub(super) struct EngineCalls(Arc<AtomicUsize>);

impl EngineCalls {
    pub(super) fn change_phase(&self, from: Option<Phase>, to: Option<Phase>) {
        let is_call = |phase| matches!(phase, Some(Phase::Prefill | Phase::Answering));
        match (is_call(from), is_call(to)) {
            (false, true) => _ = self.0.fetch_add(1, Ordering::Relaxed),
            (true, false) => _ = self.0.fetch_sub(1, Ordering::Relaxed),
            _ => {}
        }
    }
}

/// The response, or a stream of comments that continues with it. That starts when an engine has had the request for
/// between half of `interval` and all of it.
pub(super) async fn bridge(mut response: Pending, route: Route, interval: Duration, calls: EngineCalls) -> Response {
    let mut checks_in_engine = 0;
    while checks_in_engine < 2 {
        if let Ok(response) = timeout(interval / 2, &mut response).await {
            return response;
        }
        checks_in_engine = if calls.0.load(Ordering::Relaxed) > 0 { checks_in_engine + 1 } else { 0 };
    }
    let bodies = stream::unfold(Some(response), move |pending| async move {
        let mut response = pending?;
        Some(match timeout(interval, &mut response).await {
            Ok(response) => (events(response, route).await, None),
            Err(_) => (Body::from(COMMENT), Some(response)),
        })
    });
    let body = stream::iter([Body::from(COMMENT)]).chain(bodies).flat_map(Body::into_data_stream);
    ([(CONTENT_TYPE, "text/event-stream"), (CACHE_CONTROL, "no-cache")], Body::from_stream(body)).into_response()
}

/// The body of a response whose status and headers can no longer be sent.
async fn events(response: Response, route: Route) -> Body {
    if response.status().is_success() && headers::is_stream(response.headers()) {
        return response.into_body();
    }
    let (head, body) = error::in_form_of(route.path(), response).into_parts();
    let body = axum::body::to_bytes(body, MAX_ERROR).await.unwrap_or_default();
    error::event(route, head.status, &body).into()
}
