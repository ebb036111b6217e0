//! One address that speaks OpenAI's API for every engine of the mesh.
//!
//! ```text
//! client ──▶ serve: Ask ─▶ Life ─▶ step by step ─▶ answer, as its bytes come
//!                            ▲          │
//!            Fleet ◀─ hosts ─┘          ├──▶ engines: legs over HTTP
//!      (each agent's word on            └──▶ agents: places, leases, over the mesh
//!       its engine)
//! ```
//!
//! What to do is decided in [`crate::gateway`]; here it is done.

mod account;
mod answer;
mod handovers;
mod headers;
mod hosts;
mod intake;
mod keys;
mod kv;
mod legs;
mod link;
mod log;
mod opening;
mod others;
mod places;
mod serve;
mod several;
mod traces;

use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_REQUEST_METHOD, AUTHORIZATION,
    ORIGIN, VARY,
};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use tokio::sync::{Semaphore, mpsc, watch};

use crate::agent::links::Links;
use crate::agent::serve::api::{ApiError, ApiServer, Limits, serve_apart};
use crate::agent::serve::http::Engines;
use crate::agent::settings;
use crate::config::{Config, GatewayConfig};
use crate::gateway::{Handovers, RequestRecord, Route, Rules, Span};
use crate::model::{Generation, NodeName, Workload, WorkloadName};
use answer::Fault;
pub(crate) use hosts::follow;
pub(crate) use keys::Keys;
pub(crate) use legs::{SIDE_CHANNEL, handed};
pub(crate) use link::{FleetLink, GatewayLink};
pub(crate) use log::Log;
pub(crate) use others::tell as tell_news;
pub(in crate::agent) use places::ask;

/// Bytes of a request's body at most: a conversation with pictures.
const MAX_BODY: usize = 32 << 20;
/// KiB of all bodies together at most: ten thousand conversations of 400 KB.
const MAX_BODIES_KIB: usize = 4 << 20;
/// How long a connection may be idle: longer than load balancers keep theirs, since one that the gateway closes
/// first costs a request.
const IDLE: Duration = Duration::from_secs(620);

/// How long a page's answer waits for an engine's word on whether the page may read it.
const PAGE_WAITS: Duration = Duration::from_secs(1);
/// How long an engine may take to say whether a browser may ask.
const PREFLIGHT: Duration = Duration::from_secs(5);

/// A client has shown no key that is known.
struct NoKey;

/// What all requests share.
pub(crate) struct Gateway {
    links: Arc<Links>,
    node: NodeName,
    /// What the names that it gives begin with.
    names: String,
    config: watch::Receiver<Arc<Config>>,
    /// The classes of a configuration, and which.
    classes: Mutex<(Weak<Config>, Arc<[Workload]>)>,
    engines: Engines,
    fleet: Arc<FleetLink>,
    places: places::Places,
    handovers: Mutex<Handovers>,
    link: Arc<GatewayLink>,
    /// KiB of room for the bodies of all requests under way.
    bodies: Arc<Semaphore>,
    requests: AtomicU64,
    spans: mpsc::Sender<(Span, RequestRecord)>,
}

/// Starts to listen.
///
/// # Errors
/// The address cannot be had, or the file with clients' keys cannot be used.
pub(crate) async fn start(
    gateway: &GatewayConfig,
    config: watch::Receiver<Arc<Config>>,
    links: &Arc<Links>,
    (node, generation): (NodeName, Generation),
) -> Result<ApiServer, ApiError> {
    let link = Arc::new(GatewayLink::new(Keys::of(gateway)?));
    let _ = links.gateway.set(link.clone());
    let (spans, unsent) = mpsc::channel(traces::MAX_UNSENT);
    let shared = Arc::new(Gateway {
        places: places::Places::start(links.clone(), node.clone(), generation),
        handovers: Mutex::default(),
        fleet: links.fleet.clone(),
        links: links.clone(),
        names: format!("{node}.{generation}.g"),
        node,
        classes: Mutex::default(),
        config,
        engines: Engines::default(),
        link,
        bodies: Arc::new(Semaphore::new(MAX_BODIES_KIB)),
        requests: AtomicU64::new(0),
        spans,
    });
    tokio::spawn(handovers::tell(Arc::downgrade(&shared)));
    tokio::spawn(traces::send(Arc::downgrade(&shared), unsent));
    // Boxed, so that a connection has none of that memory while it streams or is idle.
    let service =
        service_fn(move |request: Request<Incoming>| Box::pin(handle(shared.clone(), request.map(Body::new))));
    let limits = Limits { connections: 16_384, head_timeout: IDLE, grace: gateway.drain, ..Limits::default() };
    let names = ("gateway.bind", "gateway_connections");
    let server = serve_apart(names, gateway.bind, service, links.metrics.clone(), limits).await?;
    tracing::info!(address = %server.address(), "the gateway answers");
    Ok(server)
}

/// Every request, whatever it calls: what is not on the list has an error that names the list.
async fn handle(gateway: Arc<Gateway>, mut request: Request) -> Result<Response, Infallible> {
    let id = gateway.request_id(request.headers());
    let page = Page::of(&request);
    let has_key = request.headers().contains_key(AUTHORIZATION) || request.headers().contains_key(keys::API_KEY);
    let client = gateway.client(request.headers_mut());
    let path = called(&request);
    let mut response = match (request.method(), path, Route::of(path)) {
        _ if headers::has_passed(request.headers(), &gateway.node) => {
            let message =
                "this request has passed this gateway before: an engine.url names a gateway in place of an engine";
            Fault::new(StatusCode::LOOP_DETECTED, "loop", message).into_response()
        }
        (&Method::GET | &Method::HEAD, "/health", _) => gateway.health(),
        // A browser asks so whether a page may send its request, and shows no key then.
        (&Method::OPTIONS, _, Some(_)) | (&Method::OPTIONS, "/v1/models", _) => {
            gateway.preflight(path, request.headers()).await
        }
        _ if client.is_err() => {
            let shown = if has_key { "the key that was shown is none of this gateway's" } else { "no key was shown" };
            let message = format!("{shown}: send `Authorization: Bearer KEY` with one that its operator gave you");
            let fault = Fault::new(StatusCode::UNAUTHORIZED, "invalid_api_key", message);
            gateway.links.metrics.gateway_answered(&gateway.workload(), fault.status.as_u16(), None, None);
            fault.into_response()
        }
        (&Method::GET, "/v1/models", _) => gateway.models(request.headers()).await,
        (&Method::POST, _, Some(route)) => {
            intake::serve(gateway.clone(), route, &id, client.unwrap_or_default(), request).await
        }
        (_, "/health" | "/v1/models", _) | (_, _, Some(_)) => {
            let allowed = if Route::of(path).is_some() { "POST" } else { "GET" };
            let message = format!("{path}: found {}, allowed {allowed}", request.method());
            Fault::new(StatusCode::METHOD_NOT_ALLOWED, "wrong_method", message).into_response()
        }
        _ => {
            let message = format!(
                "{path} is not served here; there are POST /v1/chat/completions, /v1/completions, /v1/responses and \
                 /v1/messages, what one engine serves alone (/v1/embeddings, /tokenize, …), GET /v1/models and GET \
                 /health. Seam's own API is at api.bind"
            );
            Fault::new(StatusCode::NOT_FOUND, "unknown_url", message).into_response()
        }
    };
    if let Some(page) = page.filter(|_| response.extensions().get::<OfEngine>().is_none()) {
        let _ = tokio::time::timeout(PAGE_WAITS, gateway.open_to(page, response.headers_mut())).await;
    }
    headers::name(response.headers_mut(), &id);
    Ok(response)
}

/// Marks an engine's own answer, which says itself who may read it.
#[derive(Clone, Copy)]
struct OfEngine;

/// A web page that asks, and what.
struct Page {
    origin: HeaderValue,
    path: String,
}

impl Page {
    fn of(request: &Request) -> Option<Self> {
        let origin = request.headers().get(ORIGIN)?.clone();
        let path = called(request);
        let is_served = matches!(path, "/v1/models" | "/health") || Route::of(path).is_some();
        (is_served && request.method() != Method::OPTIONS).then(|| Self { origin, path: path.to_owned() })
    }
}

/// What a request calls. Engines send a client on that ends a path with a slash: here it means the same.
fn called(request: &Request) -> &str {
    let path = request.uri().path();
    path.strip_suffix('/').filter(|path| !path.is_empty()).unwrap_or(path)
}

impl Gateway {
    /// The client's name of a request, or one made for it.
    fn request_id(&self, headers: &HeaderMap) -> String {
        headers::request_id(headers).unwrap_or_else(|| self.own_name())
    }

    /// A name that no other request of any gateway has.
    fn own_name(&self) -> String {
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        [self.names.as_str(), &number.to_string()].concat()
    }

    /// Something of what is configured now.
    fn configured<T>(&self, read: impl FnOnce(&GatewayConfig) -> T) -> T {
        match &self.config.borrow().gateway {
            Some(config) => read(config),
            None => read(&GatewayConfig::default()),
        }
    }

    /// The classes that there are now.
    fn classes(&self) -> Arc<[Workload]> {
        let (config, mut known) = (self.config.borrow(), self.classes.lock().unwrap_or_else(PoisonError::into_inner));
        if !std::ptr::eq(known.0.as_ptr(), Arc::as_ptr(&config)) {
            *known = (Arc::downgrade(&config), config.workloads().into());
        }
        known.1.clone()
    }

    fn rules(&self) -> Rules {
        self.configured(|&GatewayConfig { local, local_below_tokens, wait, .. }| Rules {
            local,
            local_below_tokens,
            wait_ms: settings::millis(wait),
        })
    }

    /// The class that a request counts in whose own is not known.
    fn workload(&self) -> WorkloadName {
        self.configured(|config| config.workload.clone())
    }

    /// Who a request comes from, where clients have keys. Such a key ends here.
    fn client(&self, headers: &mut HeaderMap) -> Result<Option<String>, NoKey> {
        let keys = self.link.keys.read().unwrap_or_else(PoisonError::into_inner);
        let Some(keys) = &*keys else { return Ok(None) };
        let owner = keys.owner(headers).map(str::to_owned);
        headers.remove(AUTHORIZATION);
        headers.remove(keys::API_KEY);
        owner.map(Some).ok_or(NoKey)
    }

    /// Lets a web page read an answer that was made here, if an engine would let it.
    async fn open_to(&self, page: Page, answer: &mut HeaderMap) {
        let mut asks = HeaderMap::new();
        asks.insert(ORIGIN, page.origin);
        asks.insert(ACCESS_CONTROL_REQUEST_METHOD, HeaderValue::from_static("GET"));
        let said = self.preflight(&page.path, &asks).await;
        for name in [ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_ALLOW_CREDENTIALS, VARY] {
            if let Some(value) = said.headers().get(&name) {
                answer.insert(name, value.clone());
            }
        }
    }

    /// An engine's answer to a browser's question whether it may ask.
    async fn preflight(&self, path: &str, client: &HeaderMap) -> Response {
        self.ask_any(Method::OPTIONS, path, client).await
    }

    /// Any engine's answer to a question without a body.
    async fn ask_any(&self, method: Method, path: &str, client: &HeaderMap) -> Response {
        let engine = self.fleet.lock().any().map(|card| (card.url.clone(), card.ca.clone()));
        let Some((engine, ca)) = engine else { return self.health() };
        let asked = hyper::Request::builder().method(method).uri(format!("{engine}{path}")).body(Full::default());
        let answer = async {
            let mut asked = asked.map_err(|error| error.to_string())?;
            *asked.headers_mut() = headers::to_engine(client, "any", &self.node, true);
            let answer = self.engines.send(asked, ca.as_ref()).await.map_err(|error| error.how)?;
            let (mut parts, body) = answer.into_parts();
            headers::to_client(&mut parts.headers);
            parts.extensions.insert(OfEngine);
            Ok::<_, String>(Response::from_parts(parts, Body::new(body)))
        };
        let answer = tokio::time::timeout(PREFLIGHT, answer).await;
        answer.unwrap_or_else(|_| Err("it does not answer".to_owned())).unwrap_or_else(|error| {
            let message = format!("the engine at {engine} was asked: {error}");
            Fault::new(StatusCode::BAD_GATEWAY, "engines_failed", message).into_response()
        })
    }

    fn health(&self) -> Response {
        if self.link.is_leaving() || self.links.doors.operator_closed() {
            let message = "this gateway is about to end: send requests to another one";
            return Fault::new(StatusCode::SERVICE_UNAVAILABLE, "draining", message).into_response();
        }
        if self.fleet.lock().can_serve() {
            return answer::json(StatusCode::OK, br#"{"status":"ok"}"#.to_vec());
        }
        let message = "no engine is up: see `seamctl members` and the engines' own logs";
        let fault = Fault::new(StatusCode::SERVICE_UNAVAILABLE, "no_engine", message);
        Fault { retry_after_s: Some(5), ..fault }.into_response()
    }

    async fn models(&self, client: &HeaderMap) -> Response {
        // Who has shown a key of this gateway's has none of an engine's any more.
        let is_known = self.link.keys.read().unwrap_or_else(PoisonError::into_inner).is_some();
        if !is_known && !self.fleet.lock().tells_models() {
            // It knows all keys that it takes.
            let engine = self.ask_any(Method::GET, "/v1/models", client).await;
            if !engine.status().is_success() {
                return engine;
            }
        }
        answer::models(&self.fleet.lock().models())
    }
}
