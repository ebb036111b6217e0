//! The gateway's own error responses, in OpenAI's form.

use axum::http::header::{CONTENT_TYPE, RETRY_AFTER};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use serde::Serialize;

use crate::routing::{BadBody, Rejection};

#[derive(Debug)]
pub(super) struct GatewayError {
    pub(super) status: StatusCode,
    /// Stable across releases.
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
        let error = serde_json::json!({"message": self.message, "type": kind, "param": self.param, "code": self.code});
        let mut response = json(self.status, &serde_json::json!({ "error": error }));
        response.headers_mut().extend(self.retry_after_s.map(|seconds| (RETRY_AFTER, HeaderValue::from(seconds))));
        response
    }
}

pub(super) fn json(status: StatusCode, body: &impl Serialize) -> Response {
    (status, [(CONTENT_TYPE, "application/json")], serde_json::to_vec(body).unwrap_or_default()).into_response()
}
