//! The API's error responses, as RFC 9457 problem details.

use axum::http::header::{CONNECTION, CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderName, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use seam_types::api::Problem;

use crate::service::ServiceError;

/// An error response.
#[derive(Debug)]
pub(super) struct Refusal {
    problem: Box<Problem>,
    header: Option<(HeaderName, &'static str)>,
}

impl Refusal {
    fn new(status: StatusCode, kind: &'static str, title: &'static str, detail: impl Into<String>) -> Self {
        let problem = Problem {
            kind: kind.to_owned(),
            title: title.to_owned(),
            status: status.as_u16(),
            detail: detail.into(),
            field: None,
        };
        Self { problem: Box::new(problem), header: None }
    }

    fn with(self, name: HeaderName, value: &'static str) -> Self {
        Self { header: Some((name, value)), ..self }
    }

    pub(super) fn bad_input(field: Option<String>, detail: impl Into<String>) -> Self {
        let mut refusal = Self::new(StatusCode::BAD_REQUEST, "/problems/bad-input", "Invalid input", detail);
        refusal.problem.field = field;
        refusal
    }

    pub(super) fn unauthorized() -> Self {
        Self::new(
            StatusCode::UNAUTHORIZED,
            "/problems/unauthorized",
            "Authentication required",
            "missing or invalid bearer token; send `Authorization: Bearer TOKEN` with the token in api.token_file",
        )
        .with(WWW_AUTHENTICATE, "Bearer")
    }

    pub(super) fn forbidden(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, "/problems/forbidden", "Not allowed", detail)
    }

    pub(super) fn not_found(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, "/problems/not-found", "Not found", detail)
    }

    pub(super) fn wrong_method(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::METHOD_NOT_ALLOWED, "/problems/wrong-method", "Method not allowed", detail)
    }

    pub(super) fn too_slow(limit_s: u64) -> Self {
        Self::new(
            StatusCode::REQUEST_TIMEOUT,
            "/problems/too-slow",
            "Request body timeout",
            format!("the body was not received within {limit_s} s"),
        )
        .with(CONNECTION, "close")
    }

    /// Closes the connection, because the rest of the body is not read.
    pub(super) fn too_large(found: Option<u64>, limit: usize) -> Self {
        let found = found.map(|bytes| format!("found {bytes} bytes, ")).unwrap_or_default();
        Self::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            "/problems/too-large",
            "The body is too large",
            format!("request body: {found}allowed at most {limit} bytes"),
        )
        .with(CONNECTION, "close")
    }

    pub(super) fn wrong_type(found: &str) -> Self {
        let found: String = found.chars().take(80).collect();
        Self::new(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "/problems/wrong-type",
            "Unsupported content type",
            format!("content-type: found {found:?}, allowed application/json"),
        )
    }

    pub(super) fn overloaded(what: &str, limit: usize) -> Self {
        Self::unavailable("/problems/overloaded", "Overloaded", format!("{what}: limit of {limit} reached"))
    }

    pub(super) fn not_ready() -> Self {
        Self::unavailable("/problems/not-ready", "Not ready", "this agent has not joined its mesh yet".to_owned())
    }

    fn unavailable(kind: &'static str, title: &'static str, detail: String) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, kind, title, detail).with(RETRY_AFTER, "1")
    }
}

impl From<ServiceError> for Refusal {
    fn from(error: ServiceError) -> Self {
        match error {
            ServiceError::BadInput { field, .. } => Self::bad_input(Some(field.to_owned()), error.to_string()),
            ServiceError::NotFound(detail) => Self::not_found(detail),
            ServiceError::Conflict(detail) => Self::new(StatusCode::CONFLICT, "/problems/conflict", "Conflict", detail),
            ServiceError::Overloaded { what, limit } => Self::overloaded(what, limit),
            ServiceError::ShuttingDown => {
                Self::unavailable("/problems/shutting-down", "Shutting down", ServiceError::ShuttingDown.to_string())
            }
        }
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.problem.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let body = serde_json::to_vec(&self.problem).unwrap_or_default();
        let mut response = (status, [(CONTENT_TYPE, "application/problem+json")], body).into_response();
        if let Some((name, value)) = self.header {
            response.headers_mut().insert(name, HeaderValue::from_static(value));
        }
        response
    }
}

/// The response for an unknown path.
pub(super) async fn no_such_path(uri: axum::http::Uri) -> Refusal {
    let path: String = uri.path().chars().take(200).collect();
    // seamctl recognises an unknown route by the end of this message.
    Refusal::not_found(format!("no route for {path}; GET /v1/openapi.json lists the paths"))
}

/// The response for an unsupported method; axum adds the Allow header.
pub(super) async fn no_such_method(method: axum::http::Method, uri: axum::http::Uri) -> Refusal {
    let path: String = uri.path().chars().take(200).collect();
    Refusal::wrong_method(format!("{method} is not allowed on {path}; the Allow header lists the methods"))
}
