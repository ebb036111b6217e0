//! Reads a client's request: its body, its class and its deadline.

use std::sync::Arc;
use std::time::Duration;

use axum::BoxError;
use axum::body::Body;
use axum::extract::Request as HttpRequest;
use axum::http::header::{ACCEPT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::Body as _;
use tokio::sync::OwnedSemaphorePermit;

use super::accounting::Accounting;
use super::error::GatewayError;
use super::proxy::Proxy;
use super::{Gateway, MAX_BODY, choices, traces};
use crate::core::{Mono, Now};
use crate::model::{Workload, WorkloadName};
use crate::routing::{Class, Demand, Request, Route};

/// How long a client may take to send a body.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
const WORKLOAD: &str = "x-seam-workload";
const DEADLINE: &str = "x-seam-deadline-ms";
/// A day. A larger value is probably a timestamp.
const MAX_DEADLINE_MS: f64 = 86_400_000.0;

/// The client of a request, and its priority.
#[derive(Clone)]
pub(super) struct Caller {
    pub(super) headers: HeaderMap,
    /// The name of its key, if the gateway has keys. That key is not in `headers`.
    pub(super) name: Option<String>,
    pub(super) workload: WorkloadName,
    pub(super) class: Class,
    pub(super) arrived: Now,
    pub(super) deadline: Option<Mono>,
}

/// Serves a request with the id `id`, from the owner of the key `client`.
pub(super) async fn serve(
    gateway: Arc<Gateway>,
    route: Route,
    id: &str,
    client: Option<String>,
    request: HttpRequest,
) -> Response {
    let (mut caller, mut request, permit) = match accept(&gateway, route, client, request).await {
        Ok(accepted) => accepted,
        Err(error) => {
            gateway.links.metrics.gateway_answered(&gateway.default_workload(), error.status.as_u16(), None, None);
            gateway.links.gateway_log.count_rejected(error.status.as_u16(), &error.message);
            tracing::info!(request_id = id, status = error.status.as_u16(), why = error.message, "request refused");
            return error.into_response();
        }
    };
    let span = traces::begin(&gateway, &mut caller.headers);
    gateway.links.router.read_router(|router| router.fleet().calibrate(&mut request.demand));
    let accounting = Accounting::open(&gateway, id, &caller, &request.demand, span);
    let parts = request.parts().filter(|parts| {
        gateway
            .links
            .router
            .read_router(|router| router.rules().serves_in_parts(router.fleet(), &request.demand, parts))
    });
    match parts {
        Some(parts) => {
            // The gateway parses the responses.
            caller.headers.remove(ACCEPT_ENCODING);
            Box::pin(choices::serve(gateway, Arc::new(caller), parts, accounting, permit)).await
        }
        None => Proxy::serve(gateway, Arc::new(caller), request, accounting, permit).await,
    }
}

async fn accept(
    gateway: &Gateway,
    route: Route,
    name: Option<String>,
    request: HttpRequest,
) -> Result<(Caller, Request, OwnedSemaphorePermit), GatewayError> {
    let arrived = gateway.links.clock.now();
    let (head, body) = request.into_parts();
    let headers = head.headers;
    let (body, permit) = read(gateway, &headers, body).await?;
    let request = match Request::parse(route, body.clone()) {
        // Audio uploads are multipart, not JSON.
        Err(_) if route.is_auxiliary() && is_multipart(&headers) => Request::opaque(route, body),
        parsed => parsed?,
    };
    let (workload, class) = class(gateway, headers.get(WORKLOAD), name.as_deref(), &request.demand)?;
    let deadline = headers.get(DEADLINE).map(deadline_ms).transpose()?.map(|ms| arrived.mono.plus_ms(ms));
    Ok((Caller { headers, name, workload, class, arrived, deadline }, request, permit))
}

fn is_multipart(headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    kind.trim_start().to_ascii_lowercase().starts_with("multipart/")
}

/// The class that the client names, or that of the first matching rule, or the default.
fn class(
    gateway: &Gateway,
    named: Option<&HeaderValue>,
    client: Option<&str>,
    demand: &Demand,
) -> Result<(WorkloadName, Class), GatewayError> {
    let all = gateway.classes();
    let find = |name: &[u8]| {
        let is_named = |class: &&Workload| name == class.name.as_str().as_bytes();
        let is_like = |class: &&Workload| name.eq_ignore_ascii_case(class.name.as_str().as_bytes());
        all.iter().find(is_named).or_else(|| all.iter().find(is_like)).ok_or_else(|| {
            let known: Vec<&str> = all.iter().map(|class| class.name.as_str()).collect();
            bad_header(WORKLOAD, "unknown_workload", name, &format!("known are {}", known.join(", ")))
        })
    };
    gateway.configured(|config| {
        let rules =
            || config.classes.iter().filter(|rule| rule.meets(client, demand.model.as_deref(), demand.route.path()));
        let usual = rules().next().map_or(&config.workload, |rule| &rule.workload);
        let mut class = find(named.map_or(usual.as_str().as_bytes(), HeaderValue::as_bytes))?;
        if let Some(rule) = rules().find(|rule| rule.client.is_some()) {
            let most = find(rule.workload.as_str().as_bytes())?;
            if class.effective_criticality() > most.effective_criticality() {
                class = most;
            }
        }
        Ok((class.name.clone(), Class::of(class, &all, &config.reserve)))
    })
}

fn deadline_ms(declared: &HeaderValue) -> Result<u64, GatewayError> {
    let ms = declared.to_str().ok().and_then(|text| text.trim_end_matches("ms").trim().parse::<f64>().ok());
    ms.filter(|ms| (0.0..=MAX_DEADLINE_MS).contains(ms)).map(|ms| ms as u64).ok_or_else(|| {
        let allowed = format!("allowed the milliseconds from now until the first token, 0 to {MAX_DEADLINE_MS}");
        bad_header(DEADLINE, "invalid_deadline", declared.as_bytes(), &allowed)
    })
}

fn bad_header(name: &'static str, code: &'static str, found: &[u8], allowed: &str) -> GatewayError {
    let found: String = String::from_utf8_lossy(found).chars().take(80).collect();
    GatewayError::new(StatusCode::BAD_REQUEST, code, format!("{name}: found {found:?}, {allowed}")).in_param(Some(name))
}

/// Reads a body, and returns it with the permit for its memory.
async fn read(
    gateway: &Gateway,
    headers: &HeaderMap,
    body: Body,
) -> Result<(Bytes, OwnedSemaphorePermit), GatewayError> {
    let refuse = |status, code, message: &str| Err(GatewayError::new(status, code, message));
    let too_large = || {
        let message = format!("the body is too large: allowed at most {MAX_BODY} bytes");
        refuse(StatusCode::PAYLOAD_TOO_LARGE, "body_too_large", &message)
    };
    let declared = headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
    let length: usize = declared.unwrap_or(MAX_BODY);
    if length > MAX_BODY {
        return too_large();
    }
    let mut permit = body_permit(gateway, length)?;
    match tokio::time::timeout(BODY_TIMEOUT, collect(body, declared)).await {
        Ok(Ok(body)) => {
            // A body of unknown length took a permit for the largest.
            drop(permit.split((kib(length) as usize).saturating_sub(kib(body.len()) as usize)));
            Ok((body, permit))
        }
        Ok(Err(error)) if error.is::<LengthLimitError>() => too_large(),
        Ok(Err(error)) => refuse(StatusCode::BAD_REQUEST, "broken_body", &format!("reading the body failed: {error}")),
        Err(_) => {
            let message = format!("the body was not complete within {} s", BODY_TIMEOUT.as_secs());
            refuse(StatusCode::REQUEST_TIMEOUT, "slow_body", &message)
        }
    }
}

/// Collects a body. If its length is declared, each frame is dropped as it arrives, so that nothing is held twice and the
/// connection reuses its buffer.
async fn collect(body: Body, declared: Option<usize>) -> Result<Bytes, BoxError> {
    let (mut body, mut all) = (Limited::new(body, MAX_BODY), Vec::new());
    // Growing by doubling would take more memory than holding it twice.
    let Some(declared) = declared else { return Ok(body.collect().await?.to_bytes()) };
    while let Some(frame) = body.frame().await {
        let Ok(piece) = frame?.into_data() else { continue };
        if all.is_empty() && body.is_end_stream() {
            return Ok(piece);
        }
        // If the reservation fails, the buffer grows with what arrives.
        let _ = all.try_reserve_exact(declared.saturating_sub(all.len()));
        all.extend_from_slice(&piece);
    }
    Ok(all.into())
}

/// Reserves memory for a body.
pub(super) fn body_permit(gateway: &Gateway, bytes: usize) -> Result<OwnedSemaphorePermit, GatewayError> {
    gateway.body_permits.clone().try_acquire_many_owned(kib(bytes)).map_err(|_| {
        gateway.links.metrics.dropped("gateway_bodies");
        let message = "the request bodies in flight exceed the memory limit; retry later, or add a gateway";
        GatewayError::new(StatusCode::SERVICE_UNAVAILABLE, "bodies_full", message).retry_later()
    })
}

fn kib(bytes: usize) -> u32 {
    u32::try_from(bytes.div_ceil(1_024)).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    fn in_pieces(pieces: Vec<Bytes>) -> Body {
        Body::from_stream(futures_util::stream::iter(pieces.into_iter().map(Ok::<_, Infallible>)))
    }

    #[tokio::test]
    async fn a_body_is_collected_whatever_length_was_declared() {
        for declared in [None, Some(2), Some(5), Some(100)] {
            let body = in_pieces(["", "ab", "c", "de"].map(Bytes::from).into());
            assert_eq!(collect(body, declared).await.unwrap(), "abcde", "{declared:?}");
        }
        let one = Bytes::from(vec![7; 100]);
        assert_eq!(collect(one.clone().into(), Some(100)).await.unwrap().as_ptr(), one.as_ptr(), "it is not copied");
        for declared in [None, Some(MAX_BODY)] {
            let long = in_pieces(vec![vec![0; MAX_BODY].into(), "x".into()]);
            assert!(collect(long, declared).await.unwrap_err().is::<LengthLimitError>());
        }
    }
}
