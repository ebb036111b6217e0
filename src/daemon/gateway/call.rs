//! One HTTP request to one engine. A response counts as begun once its first bytes have arrived; until then another
//! engine can still take over.

mod blame;
mod optional_fields;
mod owned;
mod socket;
mod start;

use std::pin::pin;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderValue, StatusCode};
use axum::response::Response;
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::{Body as _, Frame};
use seam_engines::aborts::has_abort_reason;
use seam_engines::adapter::RankSelector;
use seam_engines::{EngineKind, error_responses};
use seam_router::{Additions, Cause, Extras, Failure, Input, Leg, Pieces, Remedy, Request, Route, Target};
use seam_types::sse;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::caller::Caller;
use super::handshake::EngineSocket;
use super::stall::Stall;
use super::state::{FromEngine, Gateway};
use super::stream_start::is_error_event;
use super::{anthropic_errors, handshake, headers, identity, stored_responses};
use crate::http::{NewConnection, Reach, ResponseBody};
pub(super) use owned::OwnedCall;

/// The size limit of a buffered response. It is large because a prefill response may include the prompt's logprobs.
const MAX_BUFFERED: usize = 64 << 20;
/// The interval between checks for whether the engine has lost the request.
const LOSS_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The shortest interval between checks on a leg that waits for a KV transfer. The first check runs after this delay.
/// Once the transfer is overdue, later checks are at least this far apart.
const HANDOVER_CHECK_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Call<'a> {
    gateway: &'a Gateway,
    target: &'a Target,
    request: &'a Request,
    caller: &'a Caller,
    /// The request id that is sent to the engine.
    attempt: &'a str,
    /// The data-parallel rank that must serve the request, as the engine numbers it.
    pub(super) rank: Option<u32>,
    /// Set if an earlier attempt found a pooled connection closed.
    pub(super) needs_new_connection: bool,
    /// The request's id in the router; `None` for a check, or a call that only cleans up.
    pub(super) number: Option<u64>,
    pub(super) stall: Option<&'a Stall>,
    /// Whether the gateway adds its optional fields. False when the request is resent to an engine that may have
    /// rejected one of them.
    adds_optional_fields: bool,
    has_handover: bool,
    /// Whether the call is cancelled when the router gives up on it.
    is_watched: bool,
}

/// Why a call failed, with the engine's error response if there was one.
pub(super) struct CallError {
    pub(super) failure: Failure,
    pub(super) response: Option<Box<Response<Bytes>>>,
}

impl From<Failure> for CallError {
    fn from(failure: Failure) -> Self {
        Self { failure, response: None }
    }
}

impl CallError {
    /// The error for a request that could not be sent because of a problem in the gateway itself. It does not count
    /// against any engine.
    pub(super) fn in_gateway(route: Route, why: impl std::fmt::Display) -> Self {
        let message = format!("the gateway could not send the request: {why}");
        let error = json!({"error": {"message": message, "type": "server_error", "code": 503}});
        let mut response = Box::new(error_response(route, &error));
        response.extensions_mut().insert(Unsent);
        Self { failure: Cause::Unsupported.because(message), response: Some(response) }
    }

    /// Whether the engine has certainly not seen the request.
    pub(super) fn is_unsent(&self) -> bool {
        self.failure.cause == Cause::Connect || self.is_in_gateway()
    }

    /// Whether the gateway itself was unable to send the request.
    pub(super) fn is_in_gateway(&self) -> bool {
        self.response.as_ref().is_some_and(|response| response.extensions().get::<Unsent>().is_some())
    }
}

/// Marks the response of [`CallError::in_gateway`].
#[derive(Clone, Copy)]
struct Unsent;

/// The outcome of a call in which the engine was not at fault.
pub(super) enum Outcome<T> {
    Served(T),
    /// The request is at fault, so the client gets this response and no other engine is tried.
    ClientError(Box<Response<Bytes>>),
}

/// A response whose first bytes have arrived.
pub(super) struct Started {
    pub(super) parts: axum::http::response::Parts,
    pub(super) first: Option<Frame<Bytes>>,
    pub(super) rest: ResponseBody,
    /// The extra data that the gateway asked the engine to add to the response.
    pub(super) extras: Extras,
    /// Set if the engine has accepted a WebSocket.
    pub(super) socket: Option<Box<EngineSocket>>,
}

impl Started {
    pub(super) fn is_schema_error(&self) -> bool {
        self.parts.status == StatusCode::BAD_REQUEST
            && self.first.as_ref().and_then(Frame::data_ref).is_some_and(|body| error_responses::is_schema_error(body))
    }
}

impl<'a> Call<'a> {
    pub(super) fn new(
        gateway: &'a Gateway,
        target: &'a Target,
        request: &'a Request,
        caller: &'a Caller,
        attempt: &'a str,
    ) -> Self {
        Self {
            gateway,
            target,
            request,
            caller,
            attempt,
            rank: target.selected_rank(),
            needs_new_connection: false,
            number: None,
            stall: None,
            adds_optional_fields: true,
            has_handover: false,
            is_watched: true,
        }
    }

    /// Marks the call as a decode leg, so that the router reviews its request as soon as the KV transfer is overdue.
    pub(super) fn with_handover(self) -> Self {
        Self { has_handover: true, ..self }
    }

    /// Sends a single HTTP request for [`prefill`](Self::prefill), which may send a second one without the optional
    /// fields.
    async fn prefill_once(&self, leg: Leg<'_>) -> Result<Outcome<Bytes>, CallError> {
        let response = self.unless_lost(pin!(self.read_whole(leg))).await?;
        if response.status().is_success() {
            Ok(Outcome::Served(response.into_body()))
        } else {
            self.blame(response, true)
        }
    }

    /// Sends a single HTTP request for [`start`](Self::start), which may send a second one without the optional fields.
    async fn start_once(&self, leg: Leg<'_>) -> Result<Outcome<Started>, CallError> {
        let started = async {
            let Additions { extras, returns_token_ids, .. } = self.optional_fields(leg);
            let response = self.send(leg, returns_token_ids || extras.field().is_some()).await?;
            if response.status() == StatusCode::SWITCHING_PROTOCOLS && self.caller.handshake().is_some() {
                return Box::pin(self.open_socket(response)).await.map(Outcome::Served);
            }
            if self.may_be_engines_fault(&response) {
                return self.blame(self.read_error(response).await?, false);
            }
            self.read_start(response, extras).await
        };
        self.unless_lost(pin!(started)).await
    }

    /// As [`start`](Self::start), but only a success counts as served.
    pub(super) async fn start_successfully(&self, leg: Leg<'_>) -> Result<Outcome<Started>, CallError> {
        match self.start(leg).await? {
            Outcome::Served(mut started) if !started.parts.status.is_success() => {
                let body = self.read_rest(&mut started).await?;
                Ok(Outcome::ClientError(Box::new(Response::from_parts(started.parts, body))))
            }
            outcome => Ok(outcome),
        }
    }

    /// Reads a response to its end, and checks that it has no error.
    pub(super) async fn finish(&self, mut started: Started) -> Result<Bytes, CallError> {
        let body = self.read_rest(&mut started).await?;
        if has_abort_reason(&body) || sse::lines(&body).any(is_error_event) {
            return Err(Cause::ServerError.because("the response failed after it had begun").into());
        }
        Ok(body)
    }

    /// Reads the rest of a started response, and returns its complete body.
    pub(super) async fn read_rest(&self, started: &mut Started) -> Result<Bytes, CallError> {
        let first = started.first.take().and_then(|frame| frame.into_data().ok()).unwrap_or_default();
        let rest = pin!(async { Ok(collect_body(&mut started.rest, MAX_BUFFERED).await?) });
        Ok([first, self.unless_lost(rest).await?].concat().into())
    }

    pub(super) async fn read_whole(&self, leg: Leg<'_>) -> Result<Response<Bytes>, CallError> {
        Ok(collect(self.send(leg, true).await?, MAX_BUFFERED).await?)
    }

    /// Waits for `work`, unless the router gives up on the engine.
    pub(super) async fn unless_lost<T>(
        &self,
        mut work: impl Future<Output = Result<T, CallError>> + Unpin,
    ) -> Result<T, CallError> {
        if !self.is_watched {
            return work.await;
        }
        let cores = &self.gateway.cores;
        let sent = (cores.clock.now().mono, self.request.demand.fetches_media);
        let mut interval = if self.has_handover { HANDOVER_CHECK_INTERVAL } else { LOSS_CHECK_INTERVAL };
        loop {
            if let Ok(result) = timeout(interval, &mut work).await {
                return result;
            }
            if self.has_handover
                && let Some(request) = self.number
            {
                interval = self.review_handover(request);
            }
            match cores.router.read_router(|router| router.remedy(self.number, self.target, sent)) {
                Some(Remedy::Abandon(why)) => return Err(Cause::Lost.because(why).into()),
                Some(Remedy::Reroute(why)) => return Err(Cause::KvHangs.because(why).into()),
                Some(Remedy::Discard(why)) => return Err(Cause::WrongOutput.because(why).into()),
                Some(copy @ (Remedy::Copy(_) | Remedy::Hedge(_))) => {
                    if let Some(stall) = self.stall {
                        stall.raise(copy);
                    }
                }
                None => {}
            }
        }
    }

    /// Tells the router if the request's KV transfer is overdue. Returns the time until the next check.
    fn review_handover(&self, request: u64) -> Duration {
        let router = &self.gateway.cores.router;
        match router.read(|fleet, now| Some((fleet.handover_due(request)?, now))) {
            None => LOSS_CHECK_INTERVAL,
            Some((due, now)) if now < due => Duration::from_millis(due.ms_since(now) + 1).min(LOSS_CHECK_INTERVAL),
            Some((due, now)) => {
                router.step(Input::Overdue(request));
                self.gateway.overdue.notify_one();
                Duration::from_millis(now.ms_since(due) / 8).clamp(HANDOVER_CHECK_INTERVAL, LOSS_CHECK_INTERVAL)
            }
        }
    }

    /// Sends a leg, and waits for the response headers. Set `is_read_here` if the gateway parses the response, which
    /// must then not be compressed.
    async fn send(&self, leg: Leg<'_>, is_read_here: bool) -> Result<Response<ResponseBody>, CallError> {
        identity::confirm(self.gateway, &self.target.engine).await?;
        let pool = &self.gateway.pool;
        let credentials = &self.target.engine.credentials;
        let error = match pool.send(self.build(leg, is_read_here, self.needs_new_connection)?, credentials).await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        let cause = match (error.reach, leg) {
            (Reach::NoResources, _) => return Err(self.lack_of_resources(error)),
            (Reach::Unreached, _) => Cause::Connect,
            (Reach::Sent, _) => Cause::Disconnected,
            (Reach::Stale, Leg::Aggregated | Leg::Prefill | Leg::PrefillToCache) => {
                // Retry once on a new connection. If that fails too, report a disconnect, because the first request may
                // have crashed the engine.
                let again = Box::pin(pool.send(self.build(leg, is_read_here, true)?, credentials)).await;
                return again.map_err(|second| match second.reach {
                    Reach::NoResources => self.lack_of_resources(second),
                    Reach::Unreached | Reach::Stale | Reach::Sent => Cause::Disconnected.because(error.how).into(),
                });
            }
            // Do not resend: the request may have arrived, and a KV cache must not be fetched twice.
            (Reach::Stale, Leg::Decode { .. } | Leg::Discard { .. } | Leg::Concurrent(_)) => Cause::StaleConnection,
        };
        Err(cause.because(error.how).into())
    }

    fn lack_of_resources(&self, error: impl std::fmt::Display) -> CallError {
        self.gateway.handle.record_shortage();
        CallError::in_gateway(self.request.demand.route, error)
    }

    fn build(
        &self,
        leg: Leg<'_>,
        is_read_here: bool,
        needs_new_connection: bool,
    ) -> Result<hyper::Request<Full<Pieces>>, CallError> {
        let engine = &self.target.engine;
        let route = self.request.demand.route;
        let mut headers = headers::to_engine(&self.caller.headers, self.attempt, &self.gateway.node, is_read_here);
        headers::authorize(&mut headers, &engine.credentials, self.caller.name.is_some());
        let optional = self.optional_fields(leg);
        let in_body = if self.request.is_json() { optional.priority } else { None };
        let mut additions = Additions { priority: in_body, ignores_stops: true, ..optional };
        if engine.pairing.connector.protocol().pushes_by_id {
            additions.transfer_id = Some(self.attempt);
        }
        if let Some(adapter) = engine.kind.map(EngineKind::adapter) {
            let selector = adapter.rank_selector_on(route.path(), &engine.pairing.facts);
            match (selector.unwrap_or(adapter.rank_selector), self.rank) {
                (RankSelector::Header(name), Some(rank)) => _ = headers.insert(name, HeaderValue::from(rank)),
                (RankSelector::BodyField(name), Some(rank)) => additions.rank = Some((name, rank)),
                (_, None) => {}
            }
            if let Some((name, priority)) = adapter.priority_header.zip(optional.priority) {
                headers.insert(name, HeaderValue::from(u16::from(priority)));
            }
        }
        let request = match self.caller.line.as_deref() {
            Some(line) => {
                hyper::Request::builder().method(&line.method).uri([&*engine.url, &line.path, &line.query].concat())
            }
            None => hyper::Request::post([&engine.url, route.path()].concat()),
        };
        if self.caller.handshake().is_some() {
            handshake::add_upgrade(&mut headers);
        }
        // A generic server may reject the salt.
        let epoch = if engine.kind == Some(EngineKind::FALLBACK) { 0 } else { engine.cache_epoch };
        let resalted = self.request.in_cache_epoch(epoch);
        let response_id = stored_responses::signed_id(self.gateway, self.caller, engine);
        if let Some(id) = &response_id {
            additions.request_id = Some((stored_responses::REQUEST_ID, id));
        }
        let mut request = request
            .body(Full::new(resalted.as_ref().unwrap_or(self.request).body(leg, additions)))
            .map_err(|error| CallError::in_gateway(route, error))?;
        *request.headers_mut() = headers;
        if needs_new_connection {
            request.extensions_mut().insert(NewConnection);
        }
        Ok(request)
    }
}

/// Converts an error event in a stream to the error response that the engine would have sent if it had not already sent
/// status 200.
fn error_response(route: Route, event: &Value) -> Response<Bytes> {
    let error = error_responses::error_object(event);
    let body = match route {
        Route::Messages => anthropic_errors::envelope(error, error_responses::status_of(event)),
        _ if error.get("response").or(error.get("output")).is_some() => {
            json!({"error": {"message": "the response failed"}})
        }
        _ => json!({"error": error}),
    };
    let mut response = Response::new(Bytes::from(body.to_string()));
    *response.status_mut() =
        StatusCode::from_u16(error_responses::status_of(event)).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// Converts an engine's buffered response into the response for the client.
pub(super) fn to_client(response: Response<Bytes>) -> Response {
    let (mut parts, body) = response.into_parts();
    headers::to_client(&mut parts.headers);
    parts.extensions.insert(FromEngine);
    Response::from_parts(parts, Body::from(body))
}

async fn collect(response: Response<ResponseBody>, limit: usize) -> Result<Response<Bytes>, Failure> {
    let (parts, mut body) = response.into_parts();
    Ok(Response::from_parts(parts, collect_body(&mut body, limit).await?))
}

/// Reads a body of at most `limit` bytes. Copies each frame as it arrives, while it is in the CPU's cache, so that the
/// connection can reuse its buffer.
async fn collect_body(body: &mut ResponseBody, limit: usize) -> Result<Bytes, Failure> {
    let mut all = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| Cause::Disconnected.because(format!("the response was cut off: {error}")))?;
        let Ok(data) = frame.into_data() else { continue };
        let to_come = data.len().saturating_add(body.size_hint().lower() as usize);
        if to_come > limit - all.len() {
            // The limit is the gateway's own, so the engine has not failed.
            return Err(Cause::Unsupported.because(format!("the response has more than {limit} bytes")));
        }
        if all.is_empty() && body.is_end_stream() {
            return Ok(data);
        }
        all.reserve(to_come);
        all.extend_from_slice(&data);
    }
    Ok(all.into())
}
