//! Sends a request to an engine, outside of routing.

use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::Response;
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use seam_router::{Contact, Pieces};

use super::error::GatewayError;
use super::state::Gateway;
use super::{call, headers, identity};
use crate::http::NewConnection;

/// The limit on the body of a response.
const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// A client's request that is to be forwarded to one or more engines.
pub(super) struct PassThrough<'a> {
    pub(super) gateway: &'a Gateway,
    pub(super) method: Method,
    pub(super) headers: &'a HeaderMap,
    /// Whether the gateway has checked and removed the client's key. If so, each engine is sent its own configured key.
    pub(super) is_authenticated: bool,
    pub(super) timeout: Duration,
}

impl PassThrough<'_> {
    /// Returns the engine's whole response, whatever its status.
    pub(super) async fn send(&self, engine: &Contact, path: &str) -> Result<Response<Bytes>, GatewayError> {
        self.send_body(engine, path, Full::default()).await
    }

    /// As [`send`](Self::send), for a request with a body.
    pub(super) async fn send_body(
        &self,
        engine: &Contact,
        path: &str,
        body: Full<Pieces>,
    ) -> Result<Response<Bytes>, GatewayError> {
        let response = tokio::time::timeout(self.timeout, self.exchange(engine, path, body)).await;
        response.unwrap_or_else(|_| Err("timeout".to_owned())).map_err(|error| {
            let message = format!("the request to the engine at {} failed: {error}", engine.url);
            GatewayError::new(StatusCode::BAD_GATEWAY, "engines_failed", message)
        })
    }

    /// Like [`send`](Self::send), but converts the result into a response for the client.
    pub(super) async fn relay(&self, engine: &Contact, path: &str) -> Result<Response<Body>, GatewayError> {
        self.send(engine, path).await.map(call::to_client)
    }

    /// Turns an engine's 401 into an error if the rejected key was the gateway's, so that the client does not conclude
    /// that its own key is wrong.
    pub(super) fn check_key(&self, response: Response<Bytes>) -> Result<Response<Bytes>, GatewayError> {
        let has_key_flag = || self.gateway.config.borrow().source.engine_key().is_some();
        if response.status() == StatusCode::UNAUTHORIZED && (self.is_authenticated || has_key_flag()) {
            let message = "an engine rejects the gateway's API key";
            return Err(GatewayError::new(StatusCode::BAD_GATEWAY, "engines_failed", message));
        }
        Ok(response)
    }

    async fn exchange(&self, engine: &Contact, path: &str, body: Full<Pieces>) -> Result<Response<Bytes>, String> {
        let Self { gateway, method, .. } = self;
        identity::confirm(gateway, engine).await.map_err(|failure| failure.to_string())?;
        let request = hyper::Request::builder().method(method.clone()).uri(format!("{}{path}", engine.url));
        let mut request = request.body(body).map_err(|error| error.to_string())?;
        *request.headers_mut() = headers::to_engine(self.headers, "any", &gateway.node, true);
        headers::authorize(request.headers_mut(), &engine.credentials, self.is_authenticated);
        if !method.is_safe() {
            // Use a new connection, because this request could not be retried if a pooled connection turned out to be
            // closed.
            request.extensions_mut().insert(NewConnection);
        }
        let response = gateway.pool.send(request, &engine.credentials).await.map_err(|error| error.how)?;
        let (parts, body) = response.into_parts();
        let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await.map_err(|error| error.to_string())?;
        Ok(Response::from_parts(parts, body.to_bytes()))
    }
}

/// The error for a request that needs an engine while none is up.
pub(super) fn no_engine() -> GatewayError {
    let message = "no aggregated engine or prefill/decode pair is up; `seamctl engines` shows why";
    GatewayError::new(StatusCode::SERVICE_UNAVAILABLE, "no_engine", message).retry_later()
}
