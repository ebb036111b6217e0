//! Sends SSE comments while a stream waits for its first token, so that proxies do not close it as idle.
//!
//! The first comment commits the response to status 200. It is therefore sent only after the request has spent some
//! time on an engine, or a long time in the queue. Until then, the request can still fail with 503 or 504. Retries
//! continue while comments are being sent. If the engine sends a keep-alive itself, the next comment is sent sooner.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::http::HeaderMap;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, USER_AGENT};
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt as _, stream};
use seam_router::{Phase, Route};
use seam_types::sse;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::error::MAX_ERROR;
use super::{error, headers, heartbeat};

/// A queued request starts to get keep-alive comments after this long. That is well before one minute, after which
/// proxies commonly close an idle connection.
const MAX_SILENT_WAIT: Duration = Duration::from_secs(30);
/// The keep-alive event of Anthropic's API.
pub(super) const PING: &str = "event: ping\ndata: {\"type\":\"ping\"}\n\n";

/// A response that has not begun.
pub(super) type Pending = Pin<Box<dyn Future<Output = Response> + Send>>;

/// Counts the parts of one request that are currently in flight on an engine.
#[derive(Clone, Default)]
pub(super) struct EngineCalls(Arc<Calls>);

#[derive(Default)]
struct Calls {
    count: AtomicUsize,
    /// Notified when an engine sends a keep-alive. That keep-alive is buffered with the start of the response, so the
    /// client does not see it yet.
    kept_alive: Notify,
    /// Whether the engine sends its keep-alives as ping events. If so, the client gets ping events too.
    has_pings: AtomicBool,
}

impl EngineCalls {
    /// Schedules a keep-alive for the client if `frame`, which arrived before the first token, is a keep-alive from the
    /// engine.
    pub(super) fn relay_keep_alive(&self, frame: &[u8]) {
        let is_ping = sse::name(frame).is_some_and(|name| name.starts_with(b"ping"));
        if is_ping || is_comment(frame) {
            self.0.has_pings.fetch_or(is_ping, Ordering::Relaxed);
            self.0.kept_alive.notify_one();
        }
    }

    /// Completes shortly after an engine has sent a keep-alive, when the client should get one too.
    async fn kept_alive(&self) {
        self.0.kept_alive.notified().await;
        sleep(heartbeat::DELAY).await;
    }

    fn keep_alive(&self, route: Route, usual: &'static str) -> Body {
        Body::from(if route == Route::Messages && self.0.has_pings.load(Ordering::Relaxed) { PING } else { usual })
    }

    pub(super) fn change_phase(&self, from: Option<Phase>, to: Option<Phase>) {
        let is_call = |phase| matches!(phase, Some(Phase::Prefill | Phase::Answering));
        match (is_call(from), is_call(to)) {
            (false, true) => _ = self.0.count.fetch_add(1, Ordering::Relaxed),
            (true, false) => _ = self.0.count.fetch_sub(1, Ordering::Relaxed),
            _ => {}
        }
    }
}

/// Whether a frame begins with an SSE comment, or is a blank line.
pub(super) fn is_comment(frame: &[u8]) -> bool {
    frame.starts_with(b":") || frame == b"\n"
}

/// What a client is sent to keep its stream open.
pub(super) fn text(route: Route, client: &HeaderMap) -> &'static str {
    // aiohttp has no SSE parser, and programs that use it, such as SGLang's benchmark, parse every non-empty line as
    // JSON. They therefore get a blank line. Other clients get a comment with no blank line after it, because OpenAI's
    // Go SDK before 3.43 would mistake that for an event without JSON.
    let agent = client.get(USER_AGENT).and_then(|agent| agent.to_str().ok()).unwrap_or_default();
    match route {
        // Codex gets a ping event, because its idle timer ignores comments. Other clients of this route must not get
        // one, because OpenAI's libraries reject any event before `response.created`.
        Route::Responses if agent.to_ascii_lowercase().contains("codex") => PING,
        Route::Messages if agent.starts_with("claude-cli") => PING,
        _ if agent.contains("aiohttp") => "\n",
        _ => ": keep-alive\n",
    }
}

/// The keep-alives of one request.
pub(super) struct KeepAlive {
    route: Route,
    interval: Duration,
    text: &'static str,
    pub(super) calls: EngineCalls,
    /// Set when the first comment is sent.
    pub(super) has_begun: Arc<AtomicBool>,
}

impl KeepAlive {
    pub(super) fn new(route: Route, interval: Duration, client: &HeaderMap) -> Self {
        let text = text(route, client);
        Self { route, interval, text, calls: EngineCalls::default(), has_begun: Arc::default() }
    }

    /// Returns the response if it begins soon enough. Otherwise returns a stream that sends comments until the response
    /// begins, and then relays it. The comments start once an engine has had the request for 50 to 100 % of the
    /// interval.
    pub(super) async fn bridge(self, mut response: Pending) -> Response {
        let Self { route, interval, text, calls, has_begun } = self;
        let is_due = async {
            let mut checks_in_engine = 0;
            let mut waited = Duration::ZERO;
            while checks_in_engine < 2 && waited <= MAX_SILENT_WAIT {
                waited += interval / 2;
                sleep(interval / 2).await;
                checks_in_engine = if calls.0.count.load(Ordering::Relaxed) > 0 { checks_in_engine + 1 } else { 0 };
            }
        };
        tokio::select! {
            biased;
            response = &mut response => return response,
            () = is_due => {}
            () = calls.kept_alive() => {}
        }
        has_begun.store(true, Ordering::Relaxed);
        let first = calls.keep_alive(route, text);
        let bodies = stream::unfold(Some((response, calls)), move |pending| async move {
            let (mut response, calls) = pending?;
            tokio::select! {
                biased;
                response = &mut response => return Some((events(response, route).await, None)),
                () = sleep(interval) => {}
                () = calls.kept_alive() => {}
            }
            Some((calls.keep_alive(route, text), Some((response, calls))))
        });
        let body = stream::iter([first]).chain(bodies).flat_map(Body::into_data_stream);
        ([(CONTENT_TYPE, "text/event-stream"), (CACHE_CONTROL, "no-cache")], Body::from_stream(body)).into_response()
    }
}

/// Converts a response into stream events, after keep-alives have already sent the status and headers.
async fn events(response: Response, route: Route) -> Body {
    if response.status().is_success() && headers::is_stream(response.headers()) {
        return response.into_body();
    }
    let (head, body) = error::in_form_of(route.path(), response).into_parts();
    let body = axum::body::to_bytes(body, MAX_ERROR).await.unwrap_or_default();
    error::event(route, head.status, &body).into()
}
