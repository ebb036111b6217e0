//! The mock's startup errors and error responses.

use std::io;
use std::net::SocketAddr;

use hyper::StatusCode;
use serde_json::{Value, json};

/// The error of [`Engine::start`](super::Engine::start).
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// An option is out of range, or contradicts another.
    #[error("{0}")]
    Invalid(String),
    /// The address is in use, or is not this host's.
    #[error("cannot listen on {address}")]
    Listen {
        /// The address from the options.
        address: SocketAddr,
        /// The operating system's error.
        source: io::Error,
    },
}

/// The prefix of vLLM's message for a request that fails schema validation.
pub(super) const SCHEMA_ERROR: &str = "1 validation error";

/// An error response.
#[derive(Debug)]
pub(super) struct ApiError {
    pub(super) status: StatusCode,
    pub(super) message: String,
}

impl ApiError {
    pub(super) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, message: message.into() }
    }

    pub(super) fn bad_request(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    pub(super) fn internal(message: impl Into<String>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, message)
    }

    /// The body in OpenAI's form, `{"error": {…}}`.
    pub(super) fn nested(&self) -> String {
        format!(r#"{{"error":{}}}"#, self.object())
    }

    /// The body as SGLang's OpenAI routes send it, with the fields at the top level.
    pub(super) fn flat(&self) -> String {
        self.object().to_string().replacen('{', r#"{"object":"error","#, 1)
    }

    pub(super) fn object(&self) -> Value {
        let kind = match self.status.as_u16() {
            400 => "BadRequestError",
            404 => "NotFoundError",
            500 => "InternalServerError",
            _ => self.status.canonical_reason().unwrap_or("Error"),
        };
        json!({"message": self.message, "type": kind, "param": null, "code": self.status.as_u16()})
    }
}
