//! Exports a span for each request to an OTLP collector, if one is configured. Requests never wait for the export.

use std::sync::Weak;
use std::time::Duration;

use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, Method};
use http_body_util::Full;
use seam_router::{RequestRecord, Span};
use tokio::sync::mpsc;

use super::state::Gateway;
use crate::http;

/// Maximum number of queued spans.
pub(super) const MAX_UNSENT: usize = 16_384;
/// Maximum number of spans in one export.
const MAX_BATCH: usize = 512;
/// The pause after exporting a batch that was not full.
const BATCH_WINDOW: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of the collector's response, in bytes.
const MAX_RESPONSE: usize = 1 << 20;
const TRACEPARENT: &str = "traceparent";

/// Starts a request's span if tracing is on and the trace is sampled, and sets the `traceparent` header to it.
pub(super) fn begin(gateway: &Gateway, headers: &mut HeaderMap) -> Option<Span> {
    if gateway.configured(|config| config.otlp.is_none()) {
        return None;
    }
    let mut trace = [0; 16];
    getrandom::fill(&mut trace).ok()?;
    let random = (u128::from_ne_bytes(trace), getrandom::u64().ok()?);
    let span = Span::begin(headers.get(TRACEPARENT).and_then(|value| value.to_str().ok()), random)?;
    headers.insert(TRACEPARENT, span.traceparent().try_into().ok()?);
    Some(span)
}

/// Finishes a request's span and queues it for export.
pub(super) fn end(gateway: &Gateway, span: Span, request: &RequestRecord) {
    if gateway.spans.try_send((span, request.clone())).is_err() {
        gateway.cores.metrics.dropped("gateway_spans");
    }
}

/// Exports spans until the gateway is dropped.
pub(super) async fn export(gateway: Weak<Gateway>, mut unsent: mpsc::Receiver<(Span, RequestRecord)>) {
    let mut has_warned = false;
    loop {
        let mut spans = Vec::new();
        let count = unsent.recv_many(&mut spans, MAX_BATCH).await;
        let Some(gateway) = gateway.upgrade() else { return };
        let sent = post(&gateway, &spans).await;
        if let Err(error) = &sent {
            gateway.cores.metrics.dropped_many("gateway_spans", count as u64);
            if !has_warned {
                tracing::warn!(
                    error,
                    "span export to gateway.otlp failed; check that it is an OTLP/HTTP port (4318, not 4317)"
                );
            }
        }
        has_warned = sent.is_err();
        drop(gateway);
        if count < MAX_BATCH {
            tokio::time::sleep(BATCH_WINDOW).await;
        }
    }
}

async fn post(gateway: &Gateway, spans: &[(Span, RequestRecord)]) -> Result<(), String> {
    let Some(url) = gateway.configured(|config| config.otlp.clone()) else { return Ok(()) };
    let request = http::request(Method::POST, &format!("{url}/v1/traces"), None)
        .header(CONTENT_TYPE, "application/json")
        .body(Full::from(Span::export(&gateway.node, spans).into_bytes()));
    let response = http::fetch((&gateway.pool, None), request, MAX_RESPONSE, TIMEOUT).await;
    let (status, _) = response.map_err(|error| error.to_string())?;
    if status.is_success() { Ok(()) } else { Err(status.to_string()) }
}
