//! Reads a client's request: its body, its class and its deadline.

use std::sync::Arc;

use axum::extract::Request as HttpRequest;
use axum::http::header::{ACCEPT_ENCODING, CONTENT_TYPE};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use seam_config::GatewayConfig;
use seam_router::{Class, ClientSalt, RejectReason, Rejection, Request, RequestProfile, Route, loggable_id};
use seam_types::model::Workload;
use tokio::time::Instant;

use super::accounting::{self, Accounting};
use super::caller::Caller;
use super::class_rules::ClientNames;
use super::error::GatewayError;
use super::keep_alive::{KeepAlive, Pending};
use super::keys::Owner;
use super::request_line::RequestLine;
use super::shares::Claim;
use super::state::Gateway;
use super::{body, broadcast, choices, forms, headers, llm_d, respond, salts, stored_responses, traces};

const WORKLOAD: &str = "x-seam-workload";
const DEADLINE: &str = "x-seam-deadline-ms";
/// The longest deadline that a client may set, which is one day. A larger value is probably a timestamp.
const MAX_DEADLINE_MS: f64 = 86_400_000.0;

/// Parses a request and serves it. `client` is the owner of the client's API key, if the gateway has keys.
pub(super) async fn serve(
    gateway: Arc<Gateway>,
    route: Route,
    id: &str,
    client: Option<Owner>,
    request: HttpRequest,
) -> Response {
    let (mut caller, mut request, permit) = match accept(&gateway, route, client.as_ref(), request).await {
        Ok(accepted) => accepted,
        Err(error) => return accounting::refuse(&gateway, id, (route.path(), client.map(|it| it.label)), error),
    };
    let received = Instant::now();
    if !gateway.handle.knows_drains()
        && let Err(error) = Box::pin(await_drains(&gateway, &caller)).await
    {
        return accounting::refuse(&gateway, id, (route.path(), caller.label), error);
    }
    let span = traces::begin(&gateway, &mut caller.headers);
    request.demand.is_key_removed = caller.name.is_some();
    let (is_known_model, base_model) = gateway.cores.router.read_router(|router| {
        let is_known_model = router.fleet().prepare(&mut request.demand);
        (is_known_model, router.fleet().engines.base_model_for(&request.demand).unwrap_or("").into())
    });
    let subject = (&request.demand, is_known_model, base_model);
    let mut accounting = Accounting::open(&gateway, id, &caller, subject, span, received);
    if let Some(line) = caller.line.take_if(|line| broadcast::applies(&gateway, route, line)) {
        // Run the broadcast in its own task, so that a client's disconnect cannot leave only some of the engines
        // changed.
        let task = tokio::spawn(async move {
            let _permit = permit;
            broadcast::serve(&gateway, &caller, &line, &request, accounting).await
        });
        return task.await.unwrap_or_else(|_| StatusCode::INTERNAL_SERVER_ERROR.into_response());
    }
    let parts = request.parts().filter(|parts| {
        gateway
            .cores
            .router
            .read_router(|router| router.rules().serves_in_parts(router.fleet(), &request.demand, parts))
    });
    let interval = gateway.configured(GatewayConfig::keep_alive);
    let has_keep_alive = request.demand.is_streamed && !interval.is_zero();
    let keep_alive = has_keep_alive.then(|| KeepAlive::new(route, interval, &caller.headers));
    let least_slice = gateway.configured(GatewayConfig::min_slice_tokens);
    let may_be_sliced =
        request.demand.can_be_sliced && least_slice.is_some_and(|least| request.demand.tokens > least / 2);
    let is_parsed =
        may_be_sliced || parts.is_some() || request.needs_prompt_logprobs || caller.response_owner.is_some();
    if is_parsed || has_keep_alive || gateway.resumes(&request.demand) {
        // Ask the engine for an uncompressed response. Either the gateway will parse the response, or it may send the
        // client its own headers before the engine's headers have arrived.
        caller.headers.remove(ACCEPT_ENCODING);
    }
    caller.calls = keep_alive.as_ref().map(|keep_alive| keep_alive.calls.clone());
    accounting.has_keep_alives = keep_alive.as_ref().map(|keep_alive| keep_alive.has_begun.clone());
    caller.prefilled = parts.is_some().then(Arc::default);
    let caller = Arc::new(caller);
    let response: Pending = match parts {
        Some(parts) => Box::pin(choices::serve(gateway, caller, parts, accounting, permit)),
        None => Box::pin(respond::serve(gateway, caller, request, accounting, permit)),
    };
    match keep_alive {
        Some(keep_alive) => keep_alive.bridge(response).await,
        None => response.await,
    }
}

/// Holds a request until the gateway knows which engines are drained, but no longer than the request may wait in the
/// queue.
async fn await_drains(gateway: &Gateway, caller: &Caller) -> Result<(), GatewayError> {
    let wait_ms = caller.class.wait_ms.into_iter().chain(caller.class.ttl_ms).min();
    let end_of_wait = wait_ms.map(|ms| caller.arrived.mono.plus_ms(ms));
    let known = gateway.handle.await_drains();
    let Some(limit) = end_of_wait.into_iter().chain(caller.deadline).min() else {
        known.await;
        return Ok(());
    };
    let is_known = tokio::time::timeout_at(gateway.cores.clock.instant(limit), known).await.is_ok();
    // If the deadline has passed, let the request continue, because the router will reject it.
    if is_known || caller.deadline == Some(limit) {
        return Ok(());
    }
    let message = "this gateway has just started, and does not know yet which engines are drained";
    if wait_ms == caller.class.ttl_ms {
        return Err(Rejection { reason: RejectReason::TtlExpired, message: message.to_owned() }.into());
    }
    Err(GatewayError::new(StatusCode::SERVICE_UNAVAILABLE, "no_engine", message).retry_later())
}

async fn accept(
    gateway: &Gateway,
    route: Route,
    owner: Option<&Owner>,
    request: HttpRequest,
) -> Result<(Caller, Request, Claim), GatewayError> {
    let arrived = gateway.cores.clock.now();
    let (mut head, body) = request.into_parts();
    let line = route.is_auxiliary().then(|| Arc::new(RequestLine::of(route, &mut head)));
    if let Some(line) = &line {
        line.check_length()?;
    }
    if route == Route::REALTIME && line.as_ref().is_some_and(|line| line.handshake.is_none()) {
        let message = format!("{}: found a plain request, allowed a WebSocket handshake over HTTP/1.1", route.path());
        return Err(GatewayError::new(StatusCode::BAD_REQUEST, "not_a_websocket", message));
    }
    let mut headers = head.headers;
    let name_in_file = owner.map(|it| it.name.as_str());
    let name = owner.map(|it| it.label.clone());
    let client = headers::client(&headers, name_in_file);
    let tenant = gateway.configured(|options| headers::tenant(&headers, options.tenant_header.as_deref()?, client));
    let (label, client) = match (tenant, &name) {
        (Some((tenant, hash)), Some(name)) => (Some(format!("{name}/{tenant}")), hash),
        (Some((tenant, hash)), None) => (Some(tenant), hash),
        (None, _) => (name.clone(), client),
    };
    let _place = Arc::new(take_place(gateway, client)?);
    let (body, permit) = body::read(gateway, client, &mut headers, body).await?;
    let identity = salts::of_client(gateway, owner, &headers);
    let salt = if gateway.configured(|options| options.share_cache) { None } else { identity.as_ref() };
    let mut request = match &line {
        Some(line) => auxiliary(route, line, &headers, body, salt)?,
        None => Request::parse_for(route, body, salt)?,
    };
    stored_responses::admit(gateway, identity.as_ref(), label.is_some(), line.as_deref(), &mut request)?;
    if salt.is_some() && label.is_some() && route.is_auxiliary() {
        salts::check_route(gateway, &request.demand)?;
    }
    let names = ClientNames { of_key: name_in_file, in_records: label.as_deref() };
    let (workload, class) = class(gateway, &headers, names, &request.demand)?;
    let deadline = headers.get(DEADLINE).map(deadline_ms).transpose()?.map(|ms| arrived.mono.plus_ms(ms));
    let id = headers::request_id(&headers).as_deref().map(loggable_id);
    let limits = gateway.config.borrow().limits(&workload);
    let class = with_queue_terms(gateway, &headers, &workload, class);
    Ok((
        Caller {
            headers,
            line,
            name,
            uses_gateway_key: owner.is_some() || gateway.config.borrow().source.engine_key().is_some(),
            label,
            client,
            id,
            workload: workload.name.clone(),
            definition: Some((workload, limits)),
            class,
            arrived,
            deadline,
            has_salt: salt.is_some() && request.is_json() && route.fills_cache(),
            response_owner: if route == Route::Responses { identity.map(Arc::new) } else { None },
            calls: None,
            prefilled: None,
            _place,
        },
        request,
        permit,
    ))
}

/// Counts a request as in flight, unless its client has too many.
fn take_place(gateway: &Gateway, client: u64) -> Result<Claim, GatewayError> {
    let mut place = gateway.in_flight.claim(client);
    place.grow_to(1).map(|()| place).map_err(|_| {
        gateway.cores.metrics.dropped("gateway_requests");
        let limit = gateway.in_flight.capacity();
        let message = format!(
            "too many requests are in flight: the limit is {limit}, and the last eighth is kept for clients that have \
             few; retry later"
        );
        GatewayError::new(StatusCode::SERVICE_UNAVAILABLE, "too_many_requests", message).retry_later()
    })
}

/// Parses a request on an auxiliary route. Its body may be JSON or a form. On a route in `gateway.forward`, it may be
/// any data.
fn auxiliary(
    route: Route,
    line: &RequestLine,
    headers: &HeaderMap,
    body: Bytes,
    salt: Option<&ClientSalt>,
) -> Result<Request, GatewayError> {
    let invalid = |message| GatewayError::new(StatusCode::BAD_REQUEST, "invalid_body", message);
    let content_type = headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    let is_listed = [Route::LISTED, Route::LISTED_READ].contains(&route);
    // Reject a body that fails to parse but looks like JSON, because some servers parse JSON whatever the content type
    // says. When looking for the opening brace, skip whitespace, byte order marks and the zero bytes of UTF-16, which
    // those servers accept too.
    let is_padding = |byte: &&u8| byte.is_ascii_whitespace() || [0, 0xef, 0xbb, 0xbf, 0xfe, 0xff].contains(*byte);
    let (mut request, model) = match Request::parse_for(route, body.clone(), salt) {
        Ok(request) => (request, None),
        Err(error) if body.iter().find(|byte| !is_padding(byte)) == Some(&b'{') => return Err(error.into()),
        // A form is forwarded unchanged, so one with a reserved field is rejected.
        Err(_) if forms::is_form(content_type) => match forms::model_of_form(content_type, &body) {
            Ok(model) => (Request::opaque(route, body), model),
            Err(name) => return Err(invalid(format!("{name}: this form field would override the routing; remove it"))),
        },
        Err(_) if is_listed || body.is_empty() && route.method() == "GET" => (Request::opaque(route, body), None),
        Err(error) => return Err(error.into()),
    };
    request.add_context(model.or_else(|| line.model()).as_deref(), line.identity())?;
    if let Some(id) = Route::stored_response_id(&line.path) {
        request.refer_to_response(id);
    }
    Ok(request)
}

/// Selects the request's class. In order of precedence, it comes from the client's explicit choice, the llm-d objective
/// header, the first matching rule, or the default. If a matching rule names the client, the request cannot get a class
/// that is more critical than that rule's class.
fn class(
    gateway: &Gateway,
    headers: &HeaderMap,
    client: ClientNames<'_>,
    demand: &RequestProfile,
) -> Result<(Arc<Workload>, Class), GatewayError> {
    let all = gateway.classes();
    let find = |name: &[u8]| {
        let is_named = |class: &&Workload| name == class.name.as_str().as_bytes();
        let is_like = |class: &&Workload| name.eq_ignore_ascii_case(class.name.as_str().as_bytes());
        all.iter().find(is_named).or_else(|| all.iter().find(is_like)).ok_or_else(|| {
            let known: Vec<&str> = all.iter().map(|class| class.name.as_str()).collect();
            bad_header(WORKLOAD, "unknown_workload", name, &format!("allowed one of {}", known.join(", ")))
        })
    };
    let objective = || {
        let name = llm_d::objective(headers)?;
        if find(name).is_err() {
            gateway.handle.ignored_headers.objective.record(name);
            return None;
        }
        Some(name)
    };
    let named = headers.get(WORKLOAD).map(HeaderValue::as_bytes).or_else(objective);
    gateway.configured(|config| {
        let rules =
            || config.classes.iter().filter(|rule| client.meet(rule, demand.model.as_deref(), demand.route.path()));
        let usual = rules().next().map_or(&config.workload, |rule| &rule.workload);
        let mut class = find(named.unwrap_or(usual.as_str().as_bytes()))?;
        if let Some(rule) = rules().find(|rule| rule.client.is_some()) {
            let ceiling = find(rule.workload.as_str().as_bytes())?;
            if class.effective_criticality() > ceiling.effective_criticality() {
                class = ceiling;
            }
        }
        Ok((Arc::new(class.clone()), Class::of(class, &all, config.reserve())))
    })
}

fn with_queue_terms(gateway: &Gateway, headers: &HeaderMap, workload: &Workload, class: Class) -> Class {
    let config = gateway.config.borrow().clone();
    let share = match &config.gateway_or_default().reserve {
        Some(reserve) => class.pooled_share(&gateway.classes(), reserve),
        None => None,
    };
    let ttl_ms = llm_d::ttl_ms(headers, &gateway.handle.ignored_headers);
    let targets = config.class_targets(&workload.name);
    let client_targets = llm_d::targets(headers, &gateway.handle.ignored_headers);
    Class { wait_ms: config.class_wait_ms(&workload.name), ttl_ms, share, targets, client_targets, ..class }
}

fn deadline_ms(declared: &HeaderValue) -> Result<u64, GatewayError> {
    let ms = declared.to_str().ok().and_then(|text| text.trim_end_matches("ms").trim().parse::<f64>().ok());
    ms.filter(|ms| (0.0..=MAX_DEADLINE_MS).contains(ms)).map(|ms| ms as u64).ok_or_else(|| {
        let allowed = format!("allowed 0 to {MAX_DEADLINE_MS} (milliseconds from now until the first token)");
        bad_header(DEADLINE, "invalid_deadline", declared.as_bytes(), &allowed)
    })
}

fn bad_header(name: &'static str, code: &'static str, found: &[u8], allowed: &str) -> GatewayError {
    let found: String = String::from_utf8_lossy(found).chars().take(80).collect();
    GatewayError::new(StatusCode::BAD_REQUEST, code, format!("{name}: found {found:?}, {allowed}")).in_param(Some(name))
}
