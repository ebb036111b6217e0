//! A server in front of a mock engine that lets a test delay or replace any of its responses.

use std::future::ready;
use std::sync::{Arc, Mutex};

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http_body_util::Full;
use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, TRANSFER_ENCODING};
use serde_json::Value;
use tokio_util::task::AbortOnDropHandle;

use crate::engines::{Engine, Options};
use crate::mesh::listen;
use crate::support::http::open;

pub(crate) struct Scripted {
    pub(crate) url: String,
    pub(crate) engine: Engine,
    posts: Arc<Mutex<Vec<(Parts, Value)>>>,
    _server: AbortOnDropHandle<()>,
}

impl Scripted {
    /// `script` gets each request's path and body. If it returns no response, the engine's is used.
    pub(crate) async fn start<F>(
        options: Options,
        script: impl Fn(String, Value) -> F + Clone + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Option<Response>> + Send,
    {
        let (engine, posts) = (Engine::start(options).unwrap(), Arc::new(Mutex::new(Vec::new())));
        let (upstream, seen) = (engine.url(), posts.clone());
        let handler = move |request: Request| async move {
            let (head, body) = request.into_parts();
            let body = to_bytes(body, usize::MAX).await.unwrap();
            let json: Value = serde_json::from_slice(&body).unwrap_or_default();
            let is_trial = head.headers.get("x-request-id").is_some_and(|id| id.as_bytes().starts_with(b"seam-trial-"));
            if !body.is_empty() && !is_trial {
                seen.lock().unwrap().push((head.clone(), json.clone()));
            }
            match script(head.uri.path().to_owned(), json).await {
                Some(response) => response,
                None => forward(&upstream, head, body).await,
            }
        };
        let (address, server) = listen(Router::new().fallback(handler)).await;
        Self { url: format!("http://{address}"), engine, posts, _server: server }
    }

    /// An engine behind an ingress that forwards only `/v1`, and responds to all else with `status`.
    pub(crate) async fn behind_ingress(options: Options, status: u16) -> Self {
        let script = move |path: String, _| ready((!path.starts_with("/v1/")).then(|| json(status, &Value::Null)));
        Self::start(options, script).await
    }

    /// The requests received so far that had a body, except Seam's own output checks and trials.
    pub(crate) fn posts(&self) -> Vec<(Parts, Value)> {
        self.posts.lock().unwrap().clone()
    }
}

async fn forward(url: &str, head: Parts, body: Bytes) -> Response {
    let mut reply = open(url, Request::from_parts(head, Full::new(body))).await.unwrap().read_to_end().await.unwrap();
    reply.headers.remove(TRANSFER_ENCODING);
    (StatusCode::from_u16(reply.status).unwrap(), reply.headers, Body::from(reply.body)).into_response()
}

pub(crate) fn json(status: u16, body: &Value) -> Response {
    (StatusCode::from_u16(status).unwrap(), axum::Json(body)).into_response()
}

/// A stream of named events.
pub(crate) fn events(events: &[(&str, Value)]) -> Response {
    let text: String = events.iter().map(|(name, data)| format!("event: {name}\ndata: {data}\n\n")).collect();
    ([(CONTENT_TYPE, "text/event-stream")], text).into_response()
}
