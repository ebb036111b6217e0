//! An engine's listener, connections and routes.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use hyper::http::request::Parts;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use super::answer::{Flow, Form, Stage, now_s, whole};
use super::ask::{Ask, Leg, Refusal};
use super::life::{Life, Visit};
use super::run::give_back;
use super::typed::typed;
use super::{Core, metrics};

type Answer = Response<UnsyncBoxBody<Bytes, Infallible>>;

const BODY_BYTES: usize = 64 << 20;
const BACKLOG: u32 = 1_024;

/// Begins the life that the engine has now.
pub(super) fn listen(core: &Arc<Core>, socket: TcpSocket) {
    let (core, life) = (Arc::clone(core), core.life());
    let listener = socket.listen(BACKLOG).unwrap();
    life.tasks.clone().spawn(accept(core, life, listener));
}

async fn accept(core: Arc<Core>, life: Arc<Life>, listener: TcpListener) {
    loop {
        let accepted = tokio::select! {
            biased;
            () = life.end.cancelled() => break,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, _)) => {
                let visit = Arc::new(Visit::new(Arc::clone(&core), Arc::clone(&life)));
                life.tasks.spawn(connection(visit, stream));
            }
            Err(_) => tokio::task::yield_now().await,
        }
    }
    drop(listener);
    core.fabric.leave(&life.name);
    life.refuses.cancel();
}

async fn connection(visit: Arc<Visit>, stream: TcpStream) {
    let service = service_fn(|request| {
        let visit = Arc::clone(&visit);
        async move { Ok::<_, Infallible>(answer(&visit, request).await) }
    });
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(visit.core.options.keep_alive);
    let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), service));
    tokio::select! {
        biased;
        () = visit.life.end.cancelled() => {}
        // A client that breaks it off is none of an engine's errors.
        _ = connection.as_mut() => return,
    }
    if visit.spared() {
        connection.as_mut().graceful_shutdown();
        _ = connection.await;
    }
}

async fn answer(visit: &Arc<Visit>, request: Request<Incoming>) -> Answer {
    let core = &visit.core;
    let (head, body) = request.into_parts();
    core.seen.lock().unwrap().came(head.uri.path());
    let body = Limited::new(body, BODY_BYTES).collect().await.map(|body| body.to_bytes());
    let answer = match body {
        Ok(body) => routed(visit, &head, &body).await,
        Err(error) => refused(&Refusal::new(StatusCode::BAD_REQUEST, error.to_string())),
    };
    core.until(|switches| !switches.hang).await;
    answer
}

async fn routed(visit: &Arc<Visit>, head: &Parts, body: &Bytes) -> Answer {
    let core = &visit.core;
    let chat = match (&head.method, head.uri.path()) {
        (&Method::POST, "/v1/chat/completions") => Some(true),
        (&Method::POST, "/v1/completions") => Some(false),
        _ => None,
    };
    let text = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body);
    let json: Value = serde_json::from_slice(text).unwrap_or_default();
    if chat.is_some() {
        core.seen.lock().unwrap().came_for_text(head, body, Leg::of(&json));
    }
    core.until(|switches| !switches.hang).await;
    let (refuse, sick) = (core.switches.borrow().refuse, core.switches.borrow().sick);
    if let Some(status) = refuse.filter(|_| head.uri.path().starts_with("/v1/")) {
        return refused(&Refusal::new(status, "The engine refuses."));
    }
    let shown = head.headers.get(AUTHORIZATION).and_then(|shown| shown.to_str().ok());
    let key = core.options.key.as_ref().map(|key| format!("Bearer {key}"));
    if key.is_some() && head.uri.path().starts_with("/v1") && shown != key.as_deref() {
        return said(StatusCode::UNAUTHORIZED, JSON, json!({"error": "Unauthorized"}).to_string());
    }
    match (&head.method, head.uri.path(), chat) {
        (_, _, Some(chat)) => texts(visit, head, chat, &json).await,
        (&Method::GET, "/health", _) if sick => said(StatusCode::SERVICE_UNAVAILABLE, "text/plain", ""),
        (&Method::GET, "/health", _) => said(StatusCode::OK, "text/plain", ""),
        (&Method::GET, "/metrics", _) => {
            let form = "text/plain; version=1.0.0; charset=utf-8";
            said(StatusCode::OK, form, metrics::text(core, &visit.life))
        }
        (&Method::GET, "/version", _) => {
            said(StatusCode::OK, JSON, json!({"version": core.options.version}).to_string())
        }
        (&Method::GET, "/v1/models", _) => said(StatusCode::OK, JSON, models(visit).to_string()),
        (_, "/health" | "/metrics" | "/v1/models" | "/v1/chat/completions" | "/v1/completions", _) => {
            said(StatusCode::METHOD_NOT_ALLOWED, JSON, json!({"detail": "Method Not Allowed"}).to_string())
        }
        _ => said(StatusCode::NOT_FOUND, JSON, json!({"detail": "Not Found"}).to_string()),
    }
}

fn models(visit: &Visit) -> Value {
    let options = &visit.core.options;
    let model = |id: &String| {
        json!({
            "id": id, "object": "model", "created": now_s(), "owned_by": "vllm",
            "root": options.models[0], "parent": null, "max_model_len": options.blocks() * options.block_tokens
        })
    };
    json!({"object": "list", "data": options.models.iter().map(model).collect::<Vec<_>>()})
}

async fn texts(visit: &Arc<Visit>, head: &Parts, chat: bool, body: &Value) -> Answer {
    let form = head.headers.get(CONTENT_TYPE).and_then(|form| form.to_str().ok()).unwrap_or_default();
    if !body.is_object() || !form.to_ascii_lowercase().starts_with(JSON) {
        return refused(&Refusal::new(
            StatusCode::BAD_REQUEST,
            "Only a JSON object of type application/json is allowed",
        ));
    }
    let ask = match typed(body.clone()).and_then(|body| Ask::read(chat, &body, &visit.core.options)) {
        Ok(ask) => ask,
        Err(refusal) => {
            give_back(visit, &body["kv_transfer_params"]);
            return refused(&refusal);
        }
    };
    let name = head.headers.get("x-request-id").and_then(|name| name.to_str().ok());
    let form = Form::new(visit, &ask, name);
    if !ask.stream {
        return match whole(visit, &ask, &form).await {
            Ok(answer) => said(StatusCode::OK, JSON, answer.to_string()),
            Err(refusal) => refused(&refusal),
        };
    }
    let flow = Flow { visit: Arc::clone(visit), ask, form, stage: Stage::Begin };
    let events = stream::unfold(flow, |mut flow| async {
        let events = flow.next().await?;
        Some((Ok(Frame::data(Bytes::from(events))), flow))
    });
    let mut answer = Response::new(StreamBody::new(events).boxed_unsync());
    answer.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/event-stream; charset=utf-8"));
    answer
}

const JSON: &str = "application/json";

fn refused(refusal: &Refusal) -> Answer {
    said(refusal.status, JSON, refusal.body().to_string())
}

fn said(status: StatusCode, form: &'static str, body: impl Into<Bytes>) -> Answer {
    let mut answer = Response::new(Full::new(body.into()).boxed_unsync());
    *answer.status_mut() = status;
    answer.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(form));
    answer
}
