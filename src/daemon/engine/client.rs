//! GET requests to an engine's status routes.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use http_body_util::Full;
use hyper::{Method, StatusCode};
use seam_engines::adapter::Responses;
use seam_engines::{Credentials, Health, info_routes};

use super::limits::MAX_RESPONSE_BYTES;
use crate::http::{self, EngineClient, NoResponse};

/// One engine's address and credentials, and the connections to use.
pub struct StatusClient<'a> {
    pub pool: &'a EngineClient,
    pub credentials: &'a Credentials,
    /// The engine's URL, without a trailing slash.
    pub base_url: String,
    pub timeout: Duration,
}

/// Why a status route gave no usable response.
#[derive(Clone, Debug, thiserror::Error)]
pub enum StatusError {
    #[error("{}", http::NAMES_GATEWAY)]
    IsGateway,
    #[error("GET {0}: 401 Unauthorized: put the engine's --api-key in a file, and set engine.token_file to it")]
    Unauthorized(String),
    #[error("GET {0}: 401 Unauthorized: the engine rejected the API key; check engine.token_file")]
    WrongKey(String),
    #[error("GET {0}: {1}")]
    Status(String, StatusCode),
    #[error("GET {0}: {1}")]
    NoResponse(String, NoResponse),
    #[error("GET {0}: {1}")]
    Malformed(String, String),
}

impl StatusClient<'_> {
    /// Sends a GET request, and returns the body of a successful response. The API key is always sent, because engines
    /// also accept it on routes that need no authentication.
    pub async fn get(&self, path: &str) -> Result<Bytes, StatusError> {
        let url = format!("{}{path}", self.base_url);
        let request = http::request(Method::GET, &url, self.credentials.key.as_ref()).body(Full::default());
        match http::fetch((self.pool, self.credentials), request, MAX_RESPONSE_BYTES, self.timeout).await {
            Ok((status, body)) if status.is_success() => Ok(body),
            Ok((_, body)) if http::is_gateway(&body) => Err(StatusError::IsGateway),
            Ok((StatusCode::UNAUTHORIZED, _)) if self.credentials.key.is_some() => Err(StatusError::WrongKey(url)),
            Ok((StatusCode::UNAUTHORIZED, _)) => Err(StatusError::Unauthorized(url)),
            Ok((status, _)) => Err(StatusError::Status(url, status)),
            Err(cause) => Err(StatusError::NoResponse(url, cause)),
        }
    }

    pub(super) async fn get_all(&self, routes: &[&'static str]) -> Vec<Result<Bytes, StatusError>> {
        join_all(routes.iter().map(|route| self.get_by_any_name(route))).await
    }

    /// As [`get`](Self::get), but tries the route's earlier name if the engine does not know this one.
    async fn get_by_any_name(&self, route: &str) -> Result<Bytes, StatusError> {
        let result = self.get(route).await;
        match (&result, info_routes::names(route)) {
            (Err(StatusError::Status(_, StatusCode::NOT_FOUND)), Some([_, earlier])) => {
                self.get(earlier).await.or(result)
            }
            _ => result,
        }
    }

    /// Converts the results of [`get_all`](Self::get_all) to the form that an engine adapter reads.
    pub(super) fn responses(&self, routes: &[&'static str], results: Vec<Result<Bytes, StatusError>>) -> Responses {
        let health = |error: StatusError| match error {
            StatusError::Status(_, StatusCode::SERVICE_UNAVAILABLE) => {
                error.health("; the engine is still loading, or has failed")
            }
            _ => error.health(""),
        };
        let by_route = routes.iter().copied().zip(results.into_iter().map(|result| result.map_err(health)));
        Responses { base_url: self.base_url.clone(), by_route: by_route.collect() }
    }
}

impl StatusError {
    /// Whether the server lacks the route or does not let Seam use it, which says nothing about its health.
    pub fn is_route_closed(&self) -> bool {
        match self {
            Self::Unauthorized(_) => true,
            Self::Status(_, status) => matches!(status.as_u16(), 403 | 404 | 405 | 501),
            Self::IsGateway | Self::WrongKey(_) | Self::NoResponse(..) | Self::Malformed(..) => false,
        }
    }

    pub(super) fn is_late(&self) -> bool {
        matches!(self, Self::NoResponse(_, NoResponse::Late(_)))
    }

    pub(super) fn is_unavailable(&self) -> bool {
        matches!(self, Self::Status(_, StatusCode::SERVICE_UNAVAILABLE))
    }

    /// Whether the status is 502 or 503, which a proxy returns when it cannot reach its upstream server.
    pub(super) fn is_from_proxy(&self) -> bool {
        matches!(self, Self::Status(_, StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE))
    }

    /// The engine health that this failure implies. `note` is appended to the message.
    pub fn health(&self, note: &str) -> Health {
        let message = format!("{self}{note}");
        if self.is_late() { Health::Late(message) } else { Health::Broken(message) }
    }
}
