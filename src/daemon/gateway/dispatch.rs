//! The gateway's routes and CORS.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_REQUEST_METHOD, CONNECTION, ORIGIN,
    UPGRADE, VARY,
};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Version};
use axum::response::{IntoResponse, Response};
use seam_engines::{info_routes, open_routes};
use seam_router::Route;
use seam_types::api::Unready;

use super::access::{Trust, authenticate, authorize_listing};
use super::error::{self, GatewayError, json};
use super::pass_through::{PassThrough, no_engine};
use super::request_line::without_trailing_slash;
use super::state::{FromEngine, Gateway};
use super::{accounting, engine_info, engine_metrics, flush, headers, intake, models, workers};

const ANTHROPIC_REQUEST_ID: HeaderName = HeaderName::from_static("request-id");
/// The timeout for fetching CORS headers from an engine, for a response that the gateway generates itself.
const CORS_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout of a CORS preflight request to an engine.
const PREFLIGHT_TIMEOUT: Duration = Duration::from_secs(5);

/// The resource that a URL path names.
#[derive(Clone, Copy)]
enum Resource<'a> {
    Forwarded(Route),
    Health,
    Readiness,
    Liveness,
    Models,
    Model(&'a str),
    Workers,
    Worker(&'a str),
    WorkerUrls,
    WorkerLoads,
    AddWorker,
    RemoveWorker,
    EngineMetrics,
    FinishSession,
    /// A route on which engines describe themselves. Holds all aliases of that route.
    EngineInfo(&'static [&'static str]),
    FlushCache,
}

impl<'a> Resource<'a> {
    fn of(path: &'a str) -> Option<Self> {
        let of_engines =
            Route::of(path).map(Self::Forwarded).or_else(|| info_routes::names(path).map(Self::EngineInfo));
        of_engines.or_else(|| match path {
            "/health" => Some(Self::Health),
            "/health_generate" | "/readiness" => Some(Self::Readiness),
            "/liveness" => Some(Self::Liveness),
            "/v1/models" => Some(Self::Models),
            "/workers" => Some(Self::Workers),
            "/list_workers" => Some(Self::WorkerUrls),
            "/add_worker" => Some(Self::AddWorker),
            "/remove_worker" => Some(Self::RemoveWorker),
            "/engine_metrics" => Some(Self::EngineMetrics),
            "/finish_session" => Some(Self::FinishSession),
            "/get_loads" => Some(Self::WorkerLoads),
            "/flush_cache" => Some(Self::FlushCache),
            _ => path.strip_prefix("/v1/models/").map(Self::Model).or(path.strip_prefix("/workers/").map(Self::Worker)),
        })
    }

    /// Like [`of`](Self::of), but also recognises the routes in `gateway.forward`. An entry there can also allow more
    /// methods on an auxiliary route.
    fn of_request(gateway: &Gateway, request: &Request, path: &'a str) -> Option<Self> {
        let known = Self::of(path);
        let method = request.method();
        let may_be_listed = match known {
            Some(Self::Forwarded(route)) => route.is_auxiliary() && method != route.method(),
            known => known.is_none(),
        };
        let is_websocket = |protocol: &HeaderValue| protocol.as_bytes().eq_ignore_ascii_case(b"websocket");
        let route = match *method {
            _ if !may_be_listed || !gateway.configured(|options| open_routes::is_open(&options.forward, path)) => {
                return known;
            }
            Method::GET if !request.headers().get(UPGRADE).is_some_and(is_websocket) => Route::LISTED_READ,
            _ => Route::LISTED,
        };
        Some(Self::Forwarded(route))
    }

    fn methods(self) -> &'static str {
        match self {
            Self::Forwarded(Route::LISTED | Route::LISTED_READ) => "GET, POST, PUT, PATCH, DELETE",
            Self::Forwarded(Route::STORED_RESPONSE) => "GET, POST, DELETE",
            Self::Forwarded(route) => route.method(),
            Self::FlushCache | Self::AddWorker | Self::RemoveWorker | Self::FinishSession => "POST",
            Self::Health | Self::Readiness | Self::Liveness | Self::Models | Self::Model(_) => "GET",
            Self::WorkerUrls | Self::WorkerLoads | Self::EngineInfo(_) | Self::EngineMetrics => "GET",
            Self::Workers => "GET, POST",
            Self::Worker(_) => "GET, DELETE",
        }
    }

    fn allows(self, method: &Method) -> bool {
        self.methods().split(',').any(|allowed| allowed.trim_ascii_start() == method)
    }

    /// Whether browsers may access this resource cross-origin, subject to the engines' CORS policy.
    fn is_for_browsers(self) -> bool {
        !self.is_for_operators()
    }

    /// Whether the API's token gives access to this resource.
    fn is_for_operators(self) -> bool {
        matches!(
            self,
            Self::Workers
                | Self::Worker(_)
                | Self::WorkerUrls
                | Self::WorkerLoads
                | Self::AddWorker
                | Self::RemoveWorker
                | Self::EngineMetrics
                | Self::FlushCache
        )
    }
}

/// The entry point for every HTTP request: authenticates the client, and dispatches by method and path.
pub(super) async fn handle(gateway: Arc<Gateway>, mut request: Request) -> Result<Response, Infallible> {
    let id = headers::request_id(request.headers()).unwrap_or_else(|| gateway.request_name(gateway.next_number()));
    let method = request.method().clone();
    let uri = request.uri().clone();
    let is_http1 = request.version() < Version::HTTP_2;
    let path = without_trailing_slash(uri.path());
    let resource = Resource::of_request(&gateway, &request, path);
    let is_cors = method != Method::OPTIONS && resource.is_some_and(Resource::is_for_browsers);
    let origin = if is_cors { request.headers().get(ORIGIN).cloned() } else { None };
    let is_operator =
        resource.is_some_and(Resource::is_for_operators) && gateway.handle.access().api.has_token_in(request.headers());
    let trust = if resource.is_some_and(Resource::is_for_operators) {
        Trust::of(&gateway, is_operator, &request)
    } else {
        Trust::Client
    };
    let client = authenticate(&gateway, &mut request).or_else(|error| if is_operator { Ok(None) } else { Err(error) });
    let response = match (&method, resource, client) {
        _ if headers::has_passed(request.headers(), &gateway.node) => {
            let message = "routing loop detected; check that no engine's URL points to a gateway";
            GatewayError::new(StatusCode::LOOP_DETECTED, "loop", message).into_response()
        }
        (&Method::GET | &Method::HEAD, Some(Resource::Readiness), _) => readiness(&gateway, false),
        (&Method::GET | &Method::HEAD, Some(Resource::Health), _) => {
            readiness(&gateway, gateway.configured(|options| options.healthy_when_empty))
        }
        (&Method::GET | &Method::HEAD, Some(Resource::Liveness), _) => ok(),
        // A browser's preflight request has no key.
        (&Method::OPTIONS, Some(Resource::Forwarded(_) | Resource::Models | Resource::Model(_)), _) => {
            Box::pin(preflight(&gateway, path, request.headers())).await
        }
        (.., Err(error)) => accounting::refuse(&gateway, &id, (path, None), error),
        (_, Some(resource @ Resource::Forwarded(route)), Ok(client)) if resource.allows(&method) => {
            intake::serve(gateway.clone(), route, &id, client, request).await
        }
        (&Method::GET, Some(Resource::Models), _) => {
            Box::pin(models::get(&gateway, None, request.headers())).await.into_response()
        }
        (&Method::GET, Some(Resource::Model(id)), _) => {
            Box::pin(models::get(&gateway, Some(&decode(id)), request.headers())).await.into_response()
        }
        (&Method::GET, Some(Resource::EngineInfo(names)), Ok(client)) => {
            let shows_load = authorize_listing(&gateway, is_operator, &request).is_ok();
            let info = engine_info::get(&gateway, names, request.headers(), client.is_some(), shows_load);
            Box::pin(info).await.into_response()
        }
        (&Method::POST, Some(Resource::FlushCache), _) => {
            Box::pin(flush::flush_all(&gateway, trust, request.headers())).await.into_response()
        }
        (&Method::GET, Some(Resource::EngineMetrics), _) => {
            Box::pin(engine_metrics::get(&gateway, trust, request.headers())).await.into_response()
        }
        // This gateway reserves no capacity for a session, so finishing one has nothing to release.
        (&Method::POST, Some(Resource::FinishSession), _) => ok(),
        (&Method::POST, Some(Resource::AddWorker), _) => {
            Box::pin(workers::add_by_query(&gateway, trust, request.headers(), &uri)).await.into_response()
        }
        (&Method::POST, Some(Resource::RemoveWorker), _) => {
            workers::remove_by_query(&gateway, trust, request.headers(), &uri).into_response()
        }
        (&Method::GET, Some(Resource::WorkerUrls), _) => {
            authorize_listing(&gateway, is_operator, &request).map(|()| workers::urls(&gateway)).into_response()
        }
        (&Method::GET, Some(Resource::WorkerLoads), _) => {
            authorize_listing(&gateway, is_operator, &request).map(|()| workers::loads(&gateway)).into_response()
        }
        (&Method::GET, Some(Resource::Workers), _) => {
            authorize_listing(&gateway, is_operator, &request).map(|()| workers::list(&gateway)).into_response()
        }
        (&Method::GET, Some(Resource::Worker(id)), _) => authorize_listing(&gateway, is_operator, &request)
            .and_then(|()| workers::get(&gateway, &decode(id)))
            .into_response(),
        (&Method::POST, Some(Resource::Workers), _) => {
            Box::pin(workers::add(&gateway, trust, request)).await.into_response()
        }
        (&Method::DELETE, Some(Resource::Worker(id)), _) => {
            workers::remove(&gateway, trust, request.headers(), &decode(id)).into_response()
        }
        (_, Some(resource), Ok(client)) => {
            let message = format!("{path}: found {method}, allowed {}", resource.methods());
            let error = GatewayError::new(StatusCode::METHOD_NOT_ALLOWED, "wrong_method", message);
            accounting::refuse_uncounted(&gateway, &id, (path, client.map(|it| it.label)), error)
        }
        (_, None, Ok(client)) => {
            accounting::refuse_uncounted(&gateway, &id, (path, client.map(|it| it.label)), no_route(&gateway, path))
        }
    };
    let mut response = error::in_form_of(path, response);
    if let Some(origin) = origin
        && response.extensions().get::<FromEngine>().is_none()
    {
        let copy = Box::pin(copy_cors_headers(&gateway, origin, path, response.headers_mut()));
        let _ = tokio::time::timeout(CORS_TIMEOUT, copy).await;
    }
    headers::set_request_id(response.headers_mut(), &id);
    if path.starts_with(Route::Messages.path()) {
        // Anthropic's SDKs show the id from this header.
        response.headers_mut().extend(HeaderValue::from_str(&id).map(|id| (ANTHROPIC_REQUEST_ID, id)));
    }
    // While the gateway is stopping, ask an HTTP/1 client to close its connection, because load balancers redirect only
    // new connections. HTTP/2 clients get a GOAWAY frame instead.
    if is_http1 && gateway.handle.is_draining() && response.status() != StatusCode::SWITCHING_PROTOCOLS {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    Ok(response)
}

fn no_route(gateway: &Gateway, path: &str) -> GatewayError {
    let closed = gateway.configured(|options| open_routes::why_closed(&options.forward, path));
    let reason = closed.as_deref().unwrap_or(
        "the gateway serves POST /v1/chat/completions, /v1/completions, /v1/responses, /v1/messages, /generate and \
         /inference/v1/generate, auxiliary routes such as /v1/embeddings and /tokenize, and GET /v1/models, /workers, \
         /readiness and /liveness. gateway.forward adds others",
    );
    let message = format!(
        "no route for {path}; {reason}. Seam's own API and its /metrics are at api.bind (port 7980 by default)"
    );
    GatewayError::new(StatusCode::NOT_FOUND, "unknown_url", message)
}

fn decode(segment: &str) -> std::borrow::Cow<'_, str> {
    percent_encoding::percent_decode_str(segment).decode_utf8_lossy()
}

fn ok() -> Response {
    json(StatusCode::OK, &serde_json::json!({"status": "ok"}))
}

fn readiness(gateway: &Gateway, may_be_empty: bool) -> Response {
    let config = gateway.config.borrow().clone();
    let (code, message) = match gateway.handle.why_unready(&gateway.cores, &config) {
        None => return ok(),
        Some(Unready::NoEngine)
            if may_be_empty && gateway.cores.router.read(|fleet, now| fleet.views(now).is_empty()) =>
        {
            return ok();
        }
        Some(Unready::NoEngine) => return no_engine().into_response(),
        Some(Unready::Stopping | Unready::Drained) => {
            ("draining", "this gateway is draining; send requests to another one")
        }
        Some(Unready::Starting) => {
            ("starting", "this gateway has just started, and waits for the drains and verdicts of its mesh")
        }
    };
    GatewayError::new(StatusCode::SERVICE_UNAVAILABLE, code, message).into_response()
}

/// Copies an engine's CORS headers for `origin` onto a response that the gateway generated itself.
async fn copy_cors_headers(gateway: &Gateway, origin: HeaderValue, path: &str, response: &mut HeaderMap) {
    let request =
        HeaderMap::from_iter([(ORIGIN, origin), (ACCESS_CONTROL_REQUEST_METHOD, HeaderValue::from_static("GET"))]);
    let allowed = preflight(gateway, path, &request).await;
    for name in [ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_ALLOW_CREDENTIALS, VARY] {
        if let Some(value) = allowed.headers().get(&name) {
            response.insert(name, value.clone());
        }
    }
}

/// Forwards a CORS preflight request to any engine that is up, and returns its response.
async fn preflight(gateway: &Gateway, path: &str, headers: &HeaderMap) -> Response {
    let Some(engine) = gateway.cores.router.read(|fleet, _| fleet.engines.any_engine().cloned()) else {
        return readiness(gateway, false);
    };
    let request =
        PassThrough { gateway, method: Method::OPTIONS, headers, is_authenticated: false, timeout: PREFLIGHT_TIMEOUT };
    request.relay(&engine, path).await.into_response()
}
