//! The HTTP server: the listener, its connections, and the checks before a generation request is accepted.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use hyper::http::request::Parts;
use hyper::server::conn::http1;
use hyper::{Method, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::Value;
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use super::connector::{Plan, named_rank, rejected_source};
use super::error::{ApiError, SCHEMA_ERROR};
use super::generation::Generation;
use super::log::is_trial;
use super::process::{Connection, Process, Shared};
use super::rank::{GaugeGuard, Rank};
use super::request::{Request, Route, flag};
use super::response::{Responder, error_events};
use super::{Faults, Kind, Leg, control, field, lock, status, tokenize};

pub(super) type Response = hyper::Response<UnsyncBoxBody<Bytes, Infallible>>;

pub(super) const JSON: &str = "application/json";
const EVENT_STREAM: &str = "text/event-stream; charset=utf-8";
const BACKLOG: u32 = 4_096;
/// The connection limit. It also bounds the requests in flight, and so every queue.
const MAX_CONNECTIONS: usize = 32_768;
const MAX_BODY_BYTES: usize = 64 << 20;
/// The limit on the bodies of all requests in flight together.
const MAX_TOTAL_BODY_BYTES: usize = 1 << 30;
/// The pause after a failed `accept`, as when the process is out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(10);
/// If a request makes the engine exit, its connection has this long to send the response.
const LAST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A socket that does not listen yet. Several can be bound to one address as long as none of them listens.
pub(super) fn bind(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

pub(super) fn listen(shared: &Arc<Shared>, process: Arc<Process>) -> io::Result<()> {
    let listener = bind(shared.address).and_then(|socket| socket.listen(BACKLOG));
    shared.exited.send_replace(listener.is_err());
    let listener = listener.inspect_err(|_| process.exit.cancel())?;
    process.tasks.clone().spawn(accept(Arc::clone(shared), process, listener));
    Ok(())
}

/// Starts the next incarnation, after the last one has stopped.
pub(super) fn relisten(shared: &Arc<Shared>) -> io::Result<()> {
    shared.store.clear();
    listen(shared, shared.replace_process())
}

async fn accept(shared: Arc<Shared>, process: Arc<Process>, listener: TcpListener) {
    while let Some(accepted) = process.exit.run_until_cancelled(listener.accept()).await {
        match accepted {
            Ok((stream, _)) if process.connections.get() < MAX_CONNECTIONS => {
                let connection = Connection {
                    shared: Arc::clone(&shared),
                    process: Arc::clone(&process),
                    local_ip: stream.local_addr().unwrap_or(shared.address).ip().to_canonical(),
                    caused_exit: AtomicBool::new(false),
                };
                process.tasks.spawn(serve(Arc::new(connection), stream, process.connections.add(1)));
            }
            Ok(_) => {}
            Err(_) => tokio::time::sleep(ACCEPT_BACKOFF).await,
        }
    }
    drop(listener);
    shared.store.clear();
    process.closed.cancel();
    if !process.restarting.load(Ordering::Relaxed) {
        shared.exited.send_replace(true);
    }
}

async fn serve(connection: Arc<Connection>, stream: TcpStream, _counted: GaugeGuard) {
    // Ignore a failure: without `TCP_NODELAY`, tokens are only delayed.
    _ = stream.set_nodelay(true);
    let service = hyper::service::service_fn(|request| {
        let connection = Arc::clone(&connection);
        // Boxed, so that an idle connection does not hold the memory of a request.
        Box::pin(async move {
            let response = handle(&connection, request).await;
            // Drop the response if the process has exited, because a dead process sends nothing. Another thread may
            // have killed the engine and dropped its KV while the response was being built.
            let is_dead = connection.process.exit.is_cancelled() && !connection.caused_exit.load(Ordering::Relaxed);
            if is_dead { Err("the engine has exited") } else { Ok(response) }
        })
    });
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(connection.shared.options.keep_alive);
    let mut http = std::pin::pin!(builder.serve_connection(TokioIo::new(stream), service));
    tokio::select! {
        biased;
        () = connection.process.exit.cancelled() => {}
        // An error here is caused by the client, which has disconnected, stayed idle or sent invalid HTTP.
        _ = http.as_mut() => return,
    }
    if connection.caused_exit.load(Ordering::Relaxed) {
        http.as_mut().graceful_shutdown();
        _ = tokio::time::timeout(LAST_RESPONSE_TIMEOUT, http).await;
    }
}

async fn handle(connection: &Arc<Connection>, request: hyper::Request<Incoming>) -> Response {
    let shared = &connection.shared;
    let (head, body) = request.into_parts();
    let path = head.uri.path();
    lock(&shared.log).count(&head);
    let (body, body_bytes) = match read_body(&connection.process, body).await {
        Ok(read) => read,
        Err(error) => return error_response(&error),
    };
    if path.starts_with("/mock/") {
        return control::handle(connection, &head, &body).await.unwrap_or_else(|error| error_response(&error));
    }
    match Route::from_path(shared.options.kind, path) {
        Some(route) if head.method == Method::POST => generate(connection, route, &head, &body, body_bytes).await,
        route => {
            shared.wait_while(None, |faults| faults.hang).await;
            gate(shared, &head)
                .or_else(|| tokenize::handle(&shared.options, &head, &body))
                .unwrap_or_else(|| status::handle(connection, &head, route.is_some()))
        }
    }
}

async fn read_body(process: &Process, mut body: Incoming) -> Result<(Bytes, GaugeGuard), ApiError> {
    let mut bytes = Vec::new();
    let mut counted = process.body_bytes.add(0);
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| ApiError::bad_request(format!("cannot read the body: {error}")))?;
        let Some(data) = frame.data_ref() else { continue };
        counted.grow(data.len());
        if bytes.len() + data.len() > MAX_BODY_BYTES {
            let message = format!("the body is larger than {MAX_BODY_BYTES} bytes");
            return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, message));
        }
        if process.body_bytes.get() > MAX_TOTAL_BODY_BYTES {
            return Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "too many request bytes are in flight"));
        }
        bytes.extend_from_slice(data);
    }
    Ok((bytes.into(), counted))
}

/// The response of an engine that is still loading, or that requires a key which the request lacks.
fn gate(shared: &Shared, head: &Parts) -> Option<Response> {
    if shared.any_rank(|faults| faults.loading) {
        return Some(error_response(&ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "the model is still loading")));
    }
    let key = shared.options.api_key.as_deref()?;
    let path = head.uri.path();
    let is_guarded = match shared.options.kind {
        Kind::Vllm => path.starts_with("/v1") || path.starts_with("/inference"),
        Kind::Sglang => !["/health", "/ready", "/metrics"].iter().any(|open| path.starts_with(open)),
    };
    let token = header(head, AUTHORIZATION.as_str()).and_then(|value| value.strip_prefix("Bearer "));
    (is_guarded && token != Some(key))
        .then(|| response(StatusCode::UNAUTHORIZED, JSON, r#"{"error":"Unauthorized"}"#.into()))
}

async fn generate(
    connection: &Arc<Connection>,
    route: Route,
    head: &Parts,
    bytes: &Bytes,
    body_bytes: GaugeGuard,
) -> Response {
    let shared = &connection.shared;
    let process = &connection.process;
    let options = &shared.options;
    let in_flight = if is_trial(head) { &process.trials_in_flight } else { &process.in_flight }.add(1);
    let text: &[u8] =
        if options.kind == Kind::Vllm { bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes) } else { bytes };
    let body: Value = serde_json::from_slice(text).unwrap_or_default();
    let rank = process.pick_rank(named_rank(route, &head.headers, &body, options), options.kind);
    lock(&shared.log).record(head, bytes, Leg::from_body(&body, options), rank.as_ref().ok().map(|rank| rank.index));
    shared.wait_while(rank.as_deref().ok(), |faults| faults.hang).await;
    if let Some(response) = gate(shared, head) {
        return response;
    }
    let stream = flag(&body, "stream").unwrap_or_default();
    let failure = |error: ApiError| match options.kind {
        Kind::Sglang if stream => response(StatusCode::OK, EVENT_STREAM, error_events(route, &error)),
        Kind::Sglang if route != Route::SglangGenerate => response(error.status, JSON, error.flat()),
        Kind::Sglang | Kind::Vllm => error_response(&error),
    };
    if let Some(error) = rank.as_ref().ok().and_then(|rank| injected_error(shared, &shared.faults_of(rank))) {
        return failure(error);
    }
    let generation = match rank.and_then(|rank| Ok((validate(route, head, &body, &rank, shared)?, rank))) {
        Ok(((request, plan), rank)) => {
            Generation::new(Arc::clone(connection), rank, request, plan, [in_flight, body_bytes])
        }
        Err(error) => {
            // vLLM reads the transfer parameters only of a request that fits its schema.
            if !error.message.starts_with(SCHEMA_ERROR)
                && let Some(source) = rejected_source(&body, options)
            {
                source.release().await;
            }
            return failure(error);
        }
    };
    let request_id = match options.kind {
        Kind::Vllm => header(head, "x-request-id").or(field(&body, "request_id").as_str()),
        Kind::Sglang => field(&body, "rid").as_str(),
    };
    let responder = Responder::new(generation, request_id);
    drop(body);
    if !stream {
        return responder.plain().await.map_or_else(failure, |body| response(StatusCode::OK, JSON, body));
    }
    let events = futures_util::stream::unfold(Some(responder), |responder| async {
        let (events, responder) = responder?.next_events().await;
        Some((Ok(Frame::data(Bytes::from(events))), responder))
    });
    response(StatusCode::OK, EVENT_STREAM, String::new()).map(|_| StreamBody::new(events).boxed_unsync())
}

fn validate(
    route: Route,
    head: &Parts,
    body: &Value,
    rank: &Rank,
    shared: &Shared,
) -> Result<(Request, Plan), ApiError> {
    let is_json = header(head, CONTENT_TYPE.as_str()).is_some_and(|kind| kind.to_ascii_lowercase().starts_with(JSON));
    if !is_json || !body.is_object() {
        return Err(ApiError::bad_request("the body must be a JSON object, with content type application/json"));
    }
    let request = Request::parse(route, body, &shared.options)?;
    let plan = Plan::for_request(&request, body, rank, &shared.options)?;
    Ok((request, plan))
}

/// The error that the fault `error_status` causes.
pub(super) fn injected_error(shared: &Shared, faults: &Faults) -> Option<ApiError> {
    let status = StatusCode::from_u16(faults.error_status?).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    Some(ApiError::new(status, format!("injected fault in {}", shared.name)))
}

fn header<'a>(head: &'a Parts, name: &str) -> Option<&'a str> {
    head.headers.get(name)?.to_str().ok()
}

pub(super) fn error_response(error: &ApiError) -> Response {
    response(error.status, JSON, error.nested())
}

pub(super) fn response(status: StatusCode, content_type: &'static str, body: String) -> Response {
    let mut response = hyper::Response::new(Full::from(body).boxed_unsync());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
