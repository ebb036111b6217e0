//! A small client for an agent's HTTP API, used by `seamctl` and the demo. It sends JSON over HTTP/1.1 on TCP, TLS or a
//! Unix socket, pools connections, limits response sizes, and names the URL in its errors.
//!
//! The pool is `hyper-util`'s; `reqwest` would add 29 crates, and leave the checks of URLs, sizes and errors here.

mod connections;
mod delivery;
mod events;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use hyper::{Method, Request, Response};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use seam_types::api::Problem;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use connections::{Connections, unanswered};

pub use delivery::Undelivered;
pub use events::{Event, Events};

/// Maximum size of a response, in bytes.
pub(crate) const MAX_ANSWER_BYTES: usize = 64 * 1024 * 1024;

/// The timeout of a call.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A failed API call.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The URL is not a valid agent URL.
    #[error("{url:?} is not the URL of an agent: {detail}")]
    BadUrl {
        /// The URL given.
        url: String,
        /// The problem, and the forms allowed.
        detail: String,
    },
    /// No CA certificate could be loaded to verify an agent at `https://`.
    #[error("failed to load CA certificates for https://: {0}")]
    NoAuthority(String),
    /// The agent's certificate is not accepted.
    #[error("{url}: {detail}")]
    Untrusted {
        /// The request's method and URL.
        url: String,
        /// The verification error.
        detail: String,
    },
    /// The request failed or timed out, or the response was cut off. The call may have taken effect.
    #[error("{url}: {detail}")]
    Unreachable {
        /// The request's method and URL.
        url: String,
        /// The cause.
        detail: String,
    },
    /// The agent returned an error response.
    #[error("{url}: {} ({}): {}", problem.title, problem.status, problem.detail)]
    Refused {
        /// The request's method and URL.
        url: String,
        /// The error body.
        problem: Box<Problem>,
    },
    /// The response does not match the API.
    #[error("{url}: unexpected response: {detail}")]
    Unexpected {
        /// The request's method and URL.
        url: String,
        /// The mismatch.
        detail: String,
    },
}

impl ClientError {
    /// The HTTP status, if the agent returned an error response.
    #[must_use]
    pub fn status(&self) -> Option<u16> {
        match self {
            Self::Refused { problem, .. } => Some(problem.status),
            _ => None,
        }
    }
}

/// A client of one agent. Clones share its connections.
#[derive(Clone)]
pub struct Client {
    inner: Arc<Inner>,
}

struct Inner {
    agent: Connections,
    authorization: Option<HeaderValue>,
}

impl Client {
    /// A client of the agent at `url`: `http://host:port`, `https://host:port` or `unix:///path/of/socket`. `token` is
    /// the bearer token, if the agent requires one. Calls time out after 60 seconds.
    ///
    /// # Errors
    /// The URL or the token cannot be used.
    pub fn new(url: &str, token: Option<&str>) -> Result<Self, ClientError> {
        Self::with_ca(url, token, None)
    }

    /// Like [`Client::new`], but verifies an agent at `https://` against the CAs in the PEM file `ca`, or against the
    /// system's CAs if that is `None`.
    ///
    /// # Errors
    /// The URL, the token or the file cannot be used.
    pub fn with_ca(url: &str, token: Option<&str>, ca: Option<&Path>) -> Result<Self, ClientError> {
        let agent = Connections::new(url, ca)?;
        let authorization = token
            .map(|token| {
                let value = HeaderValue::from_str(&format!("Bearer {}", token.trim()));
                let detail = "the token contains characters that are invalid in a header".to_owned();
                let mut value = value.map_err(|_| ClientError::BadUrl { url: url.to_owned(), detail })?;
                value.set_sensitive(true);
                Ok(value)
            })
            .transpose()?;
        Ok(Self { inner: Arc::new(Inner { agent, authorization }) })
    }

    /// Sends `GET` and parses the JSON response.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        self.json(Method::GET, path, None::<&()>).await
    }

    /// Sends `GET` and returns the response as text.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn text(&self, path: &str) -> Result<String, ClientError> {
        let url = self.named(&Method::GET, path);
        let bytes = self.fetch(&url, Method::GET, path, None).await?;
        String::from_utf8(bytes.into())
            .map_err(|_| ClientError::Unexpected { url, detail: "the body is not UTF-8".to_owned() })
    }

    /// Sends `POST` with a JSON body and parses the JSON response.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn post<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> Result<T, ClientError> {
        self.json(Method::POST, path, Some(body)).await
    }

    /// Sends `POST` without a body and parses the JSON response.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn post_empty<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        self.json(Method::POST, path, None::<&()>).await
    }

    /// Sends `PUT` with a JSON body and parses the JSON response.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn put<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> Result<T, ClientError> {
        self.json(Method::PUT, path, Some(body)).await
    }

    /// Sends `DELETE` and parses the JSON response.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn delete<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        self.json(Method::DELETE, path, None::<&()>).await
    }

    /// Opens a stream of server-sent events (`/v1/events`, `/v1/arrivals`).
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn events(&self, path: &str) -> Result<Events, ClientError> {
        let url = self.named(&Method::GET, path);
        let response = with_timeout(&url, self.send_request(&url, Method::GET, path, None)).await?;
        Ok(Events::new(url, response.into_body()))
    }

    async fn json<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&impl Serialize>,
    ) -> Result<T, ClientError> {
        let url = self.named(&method, path);
        let unexpected = |detail: String| ClientError::Unexpected { url: url.clone(), detail };
        let body = body.map(serde_json::to_vec).transpose();
        let body = body.map_err(|error| unexpected(format!("failed to serialise the request: {error}")))?;
        let bytes = self.fetch(&url, method, path, body).await?;
        serde_json::from_slice(&bytes).map_err(|error| unexpected(error.to_string()))
    }

    async fn fetch(&self, url: &str, method: Method, path: &str, body: Option<Vec<u8>>) -> Result<Bytes, ClientError> {
        with_timeout(url, async { collect(url, self.send_request(url, method, path, body).await?).await }).await
    }

    /// Sends a request, and returns a successful response as soon as its headers arrive.
    async fn send_request(
        &self,
        url: &str,
        method: Method,
        path: &str,
        body: Option<Vec<u8>>,
    ) -> Result<Response<Incoming>, ClientError> {
        let Inner { agent, authorization } = &*self.inner;
        let mut request = Request::builder().method(method).uri(format!("{}{path}", agent.base));
        if body.is_some() {
            request = request.header(CONTENT_TYPE, "application/json");
        }
        if let Some(authorization) = authorization {
            request = request.header(AUTHORIZATION, authorization);
        }
        let request = request
            .body(Full::from(body.unwrap_or_default()))
            .map_err(|error| ClientError::BadUrl { url: url.to_owned(), detail: error.to_string() })?;
        let response = (agent.send)(request).await.map_err(|error| unanswered(url.to_owned(), &error))?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let body = collect(url, response).await?;
        let url = url.to_owned();
        Err(match serde_json::from_slice(&body) {
            Ok(problem) => ClientError::Refused { url, problem: Box::new(problem) },
            Err(_) => {
                let text = String::from_utf8_lossy(&body);
                let detail = if text.contains(r#""code":"unknown_url""#) {
                    "from a gateway's port for clients; use its api.bind (port 7980 by default)".to_owned()
                } else {
                    text.chars().take(200).collect()
                };
                ClientError::Unexpected { url, detail: format!("{status} {detail}") }
            }
        })
    }

    fn named(&self, method: &Method, path: &str) -> String {
        format!("{method} {}{}", self.inner.agent.name, path.trim_end_matches(['?', '&']))
    }
}

async fn with_timeout<T>(url: &str, call: impl Future<Output = Result<T, ClientError>>) -> Result<T, ClientError> {
    timeout(REQUEST_TIMEOUT, call).await.unwrap_or_else(|_| {
        let detail = format!("timeout: no response within {} s", REQUEST_TIMEOUT.as_secs());
        Err(ClientError::Unreachable { url: url.to_owned(), detail })
    })
}

async fn collect(url: &str, response: Response<Incoming>) -> Result<Bytes, ClientError> {
    match Limited::new(response.into_body(), MAX_ANSWER_BYTES).collect().await {
        Ok(body) => Ok(body.to_bytes()),
        Err(error) => Err(ClientError::Unreachable {
            url: url.to_owned(),
            detail: format!("failed to read the response: {error}"),
        }),
    }
}

/// Percent-encodes one path segment.
#[must_use]
pub fn segment(text: &str) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
    utf8_percent_encode(text, RESERVED).to_string()
}
