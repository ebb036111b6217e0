//! What is known about the client of a request.

use std::sync::Arc;

use axum::http::HeaderMap;
use seam_cores::policy::limits::Limits;
use seam_router::{Class, ClientSalt};
use seam_types::core::{Mono, Now};
use seam_types::model::{Workload, WorkloadName};
use tokio::sync::Notify;

use super::handshake::Handshake;
use super::keep_alive::EngineCalls;
use super::request_line::RequestLine;
use super::shares::Claim;
use crate::server::trace_context::traceparent;

/// The client of a request, and its priority.
#[derive(Clone)]
pub(super) struct Caller {
    pub(super) headers: HeaderMap,
    /// The method, path and query of a request on an auxiliary route. `None` for other requests, which are sent to the
    /// engine as a POST to their route's path.
    pub(super) line: Option<Arc<RequestLine>>,
    /// The name of the client's API key, if the gateway has keys. The key itself has been removed from `headers`.
    pub(super) name: Option<String>,
    /// Whether the gateway replaces the client's key with the key that is configured for the engine, if there is one.
    pub(super) uses_gateway_key: bool,
    /// The client's name in logs and metrics: the name of its key, its tenant, or both as `key/tenant`.
    pub(super) label: Option<String>,
    /// A hash that identifies the client, for fair queueing and session affinity.
    pub(super) client: u64,
    /// The client's own request id, shortened and sanitized for use in the ids that engines log.
    pub(super) id: Option<String>,
    pub(super) workload: WorkloadName,
    pub(super) class: Class,
    /// The definition and limits of the request's class; `None` for the gateway's own checks.
    pub(super) definition: Option<(Arc<Workload>, Limits)>,
    pub(super) arrived: Now,
    pub(super) deadline: Option<Mono>,
    /// The gateway has given the request its client's cache salt.
    pub(super) has_salt: bool,
    /// The client to which the response belongs, if the engine may store it and the gateway tells clients apart.
    pub(super) response_owner: Option<Arc<ClientSalt>>,
    /// The request's calls in flight to engines. Set only if the client gets keep-alive comments.
    pub(super) calls: Option<EngineCalls>,
    /// Set for a request that is served in parts. Notified when a part has finished its prefill and starts generating.
    pub(super) prefilled: Option<Arc<Notify>>,
    /// Counts the request against the limit on requests in flight.
    pub(super) _place: Arc<Claim>,
}

impl Caller {
    /// Whether the gateway itself is the client.
    pub(super) fn is_check(&self) -> bool {
        self.definition.is_none()
    }

    pub(super) fn traceparent(&self) -> Option<Arc<str>> {
        traceparent(&self.headers)
    }

    /// The client's side of the handshake, if the request opens a WebSocket.
    pub(super) fn handshake(&self) -> Option<&Handshake> {
        self.line.as_ref()?.handshake.as_ref()
    }
}
