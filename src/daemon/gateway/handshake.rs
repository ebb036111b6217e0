//! The request that opens a WebSocket.

use axum::http::header::{CONNECTION, UPGRADE};
use axum::http::{HeaderMap, HeaderValue, Method, request};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;

use crate::server::Handoff;

/// The client's side of a handshake.
#[derive(Clone)]
pub(super) struct Handshake {
    pub(super) connection: OnUpgrade,
    pub(super) handoff: Handoff,
}

/// A WebSocket that an engine has accepted.
pub(super) struct EngineSocket {
    pub(super) connection: TokioIo<Upgraded>,
    /// The bytes that have already been read from the connection.
    pub(super) start: Vec<u8>,
}

/// The frames with which an engine refused a WebSocket after accepting its handshake. They are attached to the error
/// response as an extension.
#[derive(Clone)]
pub(super) struct Refusal(pub(super) Vec<u8>);

impl Handshake {
    /// Takes the handshake from a request that opens a WebSocket, and returns `None` for any other request. No other
    /// upgrade is forwarded, because a protocol such as h2c would let the client call any route.
    pub(super) fn of(request: &mut request::Parts) -> Option<Self> {
        if request.method != Method::GET {
            return None;
        }
        let protocol = request.headers.get(UPGRADE)?;
        protocol.as_bytes().trim_ascii().eq_ignore_ascii_case(b"websocket").then_some(())?;
        Some(Self { connection: request.extensions.remove()?, handoff: request.extensions.remove()? })
    }
}

/// Adds the hop-by-hop headers of a handshake.
pub(super) fn add_upgrade(headers: &mut HeaderMap) {
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
}
