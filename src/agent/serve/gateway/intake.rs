//! A client's request as it comes: its body, its class and its deadline.

use std::sync::Arc;
use std::time::Duration;

use axum::BoxError;
use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{ACCEPT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::Body as _;
use tokio::sync::OwnedSemaphorePermit;

use super::account::Account;
use super::answer::Fault;
use super::serve::Serving;
use super::{Gateway, MAX_BODY, several, traces};
use crate::core::{Mono, Now};
use crate::gateway::{Ask, Class, Route};
use crate::model::{Workload, WorkloadName};

/// How long a client may take to send a body.
const BODY_LIMIT: Duration = Duration::from_secs(60);
const WORKLOAD: &str = "x-seam-workload";
const DEADLINE: &str = "x-seam-deadline-ms";
/// A day. What is beyond is rather a date.
const MAX_DEADLINE_MS: f64 = 86_400_000.0;

/// Who asks, and on which terms.
#[derive(Clone)]
pub(super) struct Caller {
    pub(super) headers: HeaderMap,
    /// Whose key of this gateway's it showed. That key has ended here.
    pub(super) name: Option<String>,
    pub(super) workload: WorkloadName,
    pub(super) class: Class,
    pub(super) came: Now,
    pub(super) deadline: Option<Mono>,
}

/// Serves a request whose client calls it `id`.
pub(super) async fn serve(
    gateway: Arc<Gateway>,
    route: Route,
    id: &str,
    client: Option<String>,
    request: Request,
) -> Response {
    let (mut caller, ask, room) = match take(&gateway, route, client, request).await {
        Ok(taken) => taken,
        Err(fault) => {
            gateway.links.metrics.gateway_answered(&gateway.workload(), fault.status.as_u16(), None, None);
            tracing::info!(request_id = id, status = fault.status.as_u16(), why = fault.message, "request refused");
            return fault.into_response();
        }
    };
    let span = traces::begin(&gateway, &mut caller.headers);
    let account = Account::open(&gateway, id, &caller, &ask, span);
    match ask.parts().filter(|parts| gateway.rules().takes_apart(&gateway.fleet.lock(), &ask, parts)) {
        Some(parts) => {
            // The answers are read here.
            caller.headers.remove(ACCEPT_ENCODING);
            Box::pin(several::serve(gateway, Arc::new(caller), parts, account, room)).await
        }
        None => Serving::new(gateway, Arc::new(caller), ask, account, room).run().await,
    }
}

async fn take(
    gateway: &Gateway,
    route: Route,
    name: Option<String>,
    request: Request,
) -> Result<(Caller, Ask, OwnedSemaphorePermit), Fault> {
    let came = gateway.links.clock.now();
    let (head, body) = request.into_parts();
    let headers = head.headers;
    let (body, room) = read(gateway, &headers, body).await?;
    let ask = match Ask::read(route, body.clone()) {
        // Sound, for one, comes in parts that are no JSON.
        Err(_) if route.is_whole() && is_in_parts(&headers) => Ask::opaque(route, body),
        read => read?,
    };
    let (workload, class) = class(gateway, headers.get(WORKLOAD), name.as_deref(), &ask)?;
    let deadline = headers.get(DEADLINE).map(deadline_ms).transpose()?.map(|ms| came.mono.plus_ms(ms));
    Ok((Caller { headers, name, workload, class, came, deadline }, ask, room))
}

fn is_in_parts(headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    kind.trim_start().to_ascii_lowercase().starts_with("multipart/")
}

/// The class that a client names, or that of the first rule that meets its request, or the configured one.
fn class(
    gateway: &Gateway,
    named: Option<&HeaderValue>,
    client: Option<&str>,
    ask: &Ask,
) -> Result<(WorkloadName, Class), Fault> {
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
        let rules = || config.classes.iter().filter(|rule| rule.meets(client, ask.model.as_deref(), ask.route.path()));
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

fn deadline_ms(said: &HeaderValue) -> Result<u64, Fault> {
    let ms = said.to_str().ok().and_then(|text| text.trim_end_matches("ms").trim().parse::<f64>().ok());
    ms.filter(|ms| (0.0..=MAX_DEADLINE_MS).contains(ms)).map(|ms| ms as u64).ok_or_else(|| {
        let allowed = format!("allowed the milliseconds from now until the first token, 0 to {MAX_DEADLINE_MS}");
        bad_header(DEADLINE, "invalid_deadline", said.as_bytes(), &allowed)
    })
}

fn bad_header(name: &'static str, code: &'static str, found: &[u8], allowed: &str) -> Fault {
    let found: String = String::from_utf8_lossy(found).chars().take(80).collect();
    let fault = Fault::new(StatusCode::BAD_REQUEST, code, format!("{name}: found {found:?}, {allowed}"));
    Fault { param: Some(name), ..fault }
}

/// A body, and the room that it takes among all.
async fn read(gateway: &Gateway, headers: &HeaderMap, body: Body) -> Result<(Bytes, OwnedSemaphorePermit), Fault> {
    let refuse = |status, code, message: &str| Err(Fault::new(status, code, message));
    let too_large = || {
        let message = format!("the body is too large: allowed at most {MAX_BODY} bytes");
        refuse(StatusCode::PAYLOAD_TOO_LARGE, "body_too_large", &message)
    };
    let said = headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
    let length: usize = said.unwrap_or(MAX_BODY);
    if length > MAX_BODY {
        return too_large();
    }
    let mut room = room(gateway, length)?;
    match tokio::time::timeout(BODY_LIMIT, in_one_piece(body, said)).await {
        Ok(Ok(body)) => {
            // One that came without its length had room for the largest.
            drop(room.split((kib(length) as usize).saturating_sub(kib(body.len()) as usize)));
            Ok((body, room))
        }
        Ok(Err(error)) if error.is::<LengthLimitError>() => too_large(),
        Ok(Err(error)) => refuse(StatusCode::BAD_REQUEST, "broken_body", &format!("the body broke off: {error}")),
        Err(_) => {
            let message = format!("the body was not complete within {} s", BODY_LIMIT.as_secs());
            refuse(StatusCode::REQUEST_TIMEOUT, "slow_body", &message)
        }
    }
}

/// A body that may be said to have so many bytes. Then each piece is let go as it comes, so that none is held twice and
/// the connection reads the next into the same buffer.
async fn in_one_piece(body: Body, said: Option<usize>) -> Result<Bytes, BoxError> {
    let (mut body, mut all) = (Limited::new(body, MAX_BODY), Vec::new());
    // To grow by doubling would take more than to hold it twice.
    let Some(said) = said else { return Ok(body.collect().await?.to_bytes()) };
    while let Some(frame) = body.frame().await {
        let Ok(piece) = frame?.into_data() else { continue };
        if all.is_empty() && body.is_end_stream() {
            return Ok(piece);
        }
        // Where the system will not promise so much, it grows with what really comes.
        let _ = all.try_reserve_exact(said.saturating_sub(all.len()));
        all.extend_from_slice(&piece);
    }
    Ok(all.into())
}

/// Room for a body among all.
pub(super) fn room(gateway: &Gateway, bytes: usize) -> Result<OwnedSemaphorePermit, Fault> {
    gateway.bodies.clone().try_acquire_many_owned(kib(bytes)).map_err(|_| {
        gateway.links.metrics.dropped("gateway_bodies");
        let message = "the requests under way are too large together: come again, or add a gateway";
        let fault = Fault::new(StatusCode::SERVICE_UNAVAILABLE, "bodies_full", message);
        Fault { retry_after_s: Some(5), ..fault }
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
    async fn a_body_is_whole_however_it_comes_and_whatever_length_was_said() {
        for said in [None, Some(2), Some(5), Some(100)] {
            let body = in_pieces(["", "ab", "c", "de"].map(Bytes::from).into());
            assert_eq!(in_one_piece(body, said).await.unwrap(), "abcde", "{said:?}");
        }
        let one = Bytes::from(vec![7; 100]);
        assert_eq!(
            in_one_piece(one.clone().into(), Some(100)).await.unwrap().as_ptr(),
            one.as_ptr(),
            "it is not copied"
        );
        for said in [None, Some(MAX_BODY)] {
            let long = in_pieces(vec![vec![0; MAX_BODY].into(), "x".into()]);
            assert!(in_one_piece(long, said).await.unwrap_err().is::<LengthLimitError>());
        }
    }
}
