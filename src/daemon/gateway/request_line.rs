//! The method, path and query with which a request on an auxiliary route reaches its engine.

use axum::http::header::SEC_WEBSOCKET_KEY;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode};
use seam_router::Route;

use super::error::GatewayError;
use super::forms;
use super::handshake::Handshake;

/// The size limit of a path with its query, in bytes. A whole URL may have 64 KiB, so this leaves 1 KiB for the
/// engine's address.
const MAX_TARGET_BYTES: usize = 63 << 10;

pub(super) struct RequestLine {
    pub(super) method: Method,
    pub(super) path: String,
    /// The query string including its leading question mark, or empty if there is none.
    pub(super) query: String,
    /// Set if the request opens a WebSocket.
    pub(super) handshake: Option<Handshake>,
    /// The random key of that handshake.
    nonce: Option<HeaderValue>,
}

impl RequestLine {
    pub(super) fn of(route: Route, request: &mut Parts) -> Self {
        let handshake = Handshake::of(request);
        let query = request.uri.query().map(forms::without_reserved).filter(|query| !query.is_empty());
        Self {
            method: request.method.clone(),
            path: without_trailing_slash(request.uri.path()).to_owned(),
            query: query.map(|query| format!("?{query}")).unwrap_or_default(),
            nonce: request.headers.get(SEC_WEBSOCKET_KEY).cloned(),
            handshake: if [Route::REALTIME, Route::LISTED].contains(&route) { handshake } else { None },
        }
    }

    pub(super) fn check_length(&self) -> Result<(), GatewayError> {
        let bytes = self.path.len() + self.query.len();
        if bytes <= MAX_TARGET_BYTES {
            return Ok(());
        }
        let message = format!("the path and query have {bytes} bytes, allowed at most {MAX_TARGET_BYTES}");
        Err(GatewayError::new(StatusCode::URI_TOO_LONG, "url_too_long", message))
    }

    pub(super) fn model(&self) -> Option<String> {
        forms::model_of_query(self.query.strip_prefix('?')?.as_bytes())
    }

    /// The values that distinguish this request from others with the same body. For a WebSocket, they include the
    /// handshake's random key. Without that key all handshakes would look alike, and after two of them had coincided
    /// with engine crashes, the gateway would refuse every later one.
    pub(super) fn identity(&self) -> impl std::hash::Hash {
        (self.method.as_str(), &self.path, &self.query, self.handshake.as_ref().and(self.nonce.as_ref()))
    }
}

/// Removes a trailing slash, so that the gateway treats the path the same with or without one. An engine would respond
/// to the slash with a redirect.
pub(super) fn without_trailing_slash(path: &str) -> &str {
    path.strip_suffix('/').filter(|path| !path.is_empty()).unwrap_or(path)
}
