//! The gateway's own error responses, in OpenAI's or Anthropic's form.

use axum::http::header::{CONTENT_TYPE, RETRY_AFTER};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use seam_engines::error_responses::error_object;
use seam_router::{BadBody, RejectReason, Rejection, Route};
use serde::Serialize;
use serde_json::{Map, Value, json};

use super::anthropic_errors::{envelope, type_for};

/// The size limit of an engine's error response, in bytes. It is buffered for the client in case the retries fail too.
pub(super) const MAX_ERROR: usize = 1 << 20;
/// An error event quotes at most this many characters of an error body that is not JSON.
const MAX_QUOTED_CHARS: usize = 500;

#[derive(Clone, Debug)]
pub(super) struct GatewayError {
    pub(super) status: StatusCode,
    /// The machine-readable error code, which is stable across releases.
    code: &'static str,
    /// What happened, and what to do.
    pub(super) message: String,
    /// The field or header at fault.
    param: Option<&'static str>,
    retry_after_s: Option<u64>,
}

impl GatewayError {
    pub(super) fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> Self {
        Self { status, code, message: message.into(), param: None, retry_after_s: None }
    }

    pub(super) fn in_param(self, param: Option<&'static str>) -> Self {
        Self { param, ..self }
    }

    pub(super) fn retry_later(self) -> Self {
        Self { retry_after_s: Some(5), ..self }
    }

    fn object(&self, kind: &str) -> Value {
        json!({"message": self.message, "type": kind, "param": self.param, "code": self.code})
    }

    fn respond(&self, body: &Value) -> Response {
        let mut response = json(self.status, body);
        response.headers_mut().extend(self.retry_after_s.map(|seconds| (RETRY_AFTER, HeaderValue::from(seconds))));
        let has_expired = self.code == RejectReason::TtlExpired.response().1;
        if has_expired {
            let (name, value) = super::llm_d::EXPIRED;
            response.headers_mut().insert(name, HeaderValue::from_static(value));
        }
        if has_expired || matches!(self.status, StatusCode::GATEWAY_TIMEOUT | StatusCode::LOOP_DETECTED) {
            // Without this header, OpenAI's and Anthropic's SDKs retry every server error, and 429.
            response.headers_mut().insert("x-should-retry", HeaderValue::from_static("false"));
        }
        response
    }
}

impl From<BadBody> for GatewayError {
    fn from(error: BadBody) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "invalid_body", error.to_string()).in_param(error.field())
    }
}

impl From<Rejection> for GatewayError {
    fn from(Rejection { reason, message }: Rejection) -> Self {
        let (status, code, retry_after_s) = reason.response();
        let status = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        Self { status, code, message, param: None, retry_after_s }
    }
}

impl IntoResponse for GatewayError {
    fn into_response(self) -> Response {
        let kind = if self.status.is_client_error() { "invalid_request_error" } else { "server_error" };
        let mut response = self.respond(&json!({"error": self.object(kind)}));
        response.extensions_mut().insert(self);
        response
    }
}

/// Converts one of the gateway's own errors to Anthropic's format if `path` belongs to that API. Other responses are
/// returned unchanged.
pub(super) fn in_form_of(path: &str, mut response: Response) -> Response {
    match path.starts_with(Route::Messages.path()).then(|| response.extensions_mut().remove::<GatewayError>()).flatten()
    {
        Some(error) => error.respond(&json!({"type": "error", "error": error.object(type_for(error.status.as_u16()))})),
        None => response,
    }
}

/// Formats an error response as the final events of a stream whose status 200 has already been sent.
pub(super) fn event(route: Route, status: StatusCode, body: &[u8]) -> String {
    let parsed: Value = serde_json::from_slice(body).unwrap_or_default();
    let mut error = match error_object(&parsed) {
        Value::Object(error) if error.contains_key("message") => error.clone(),
        _ => {
            let text: String = String::from_utf8_lossy(body).chars().take(MAX_QUOTED_CHARS).collect();
            Map::from_iter([("message".to_owned(), format!("the engine returned {status}: {text}").into())])
        }
    };
    error.entry("type").or_insert_with(|| type_for(status.as_u16()).into());
    error.entry("code").or_insert_with(|| status.as_u16().into());
    match route {
        Route::Messages => format!("event: error\ndata: {}\n\n", envelope(&error.into(), status.as_u16())),
        // The Responses API defines these fields at the top level, but its client library raises only for a nested
        // `error`, so send both.
        Route::Responses => {
            let [code, message, param] = ["code", "message", "param"].map(|name| error.get(name));
            let event = json!({"type": "error", "code": code, "message": message, "param": param, "error": error});
            format!("event: error\ndata: {event}\n\n")
        }
        Route::Chat | Route::Completions | Route::Generate | Route::GenerateTokens | Route::Auxiliary(_) => {
            format!("data: {}\n\ndata: [DONE]\n\n", json!({"error": error}))
        }
    }
}

pub(super) fn json(status: StatusCode, body: &impl Serialize) -> Response {
    (status, [(CONTENT_TYPE, "application/json")], serde_json::to_vec(body).unwrap_or_default()).into_response()
}
