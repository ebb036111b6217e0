//! Reads the start of a WebSocket, for as long as another engine could still take over.
//!
//! SGLang accepts every handshake on `/v1/realtime`. If it has no speech model or no free session, it then sends an
//! error and closes the socket. In that API the server sends the first message, so waiting for that message does not
//! delay the client.

use std::time::Duration;

use axum::http::StatusCode;
use axum::response::Response;
use bytes::Bytes;
use hyper_util::rt::TokioIo;
use seam_router::{Cause, Extras, Failure, Route};
use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;

use super::super::handshake::{EngineSocket, Refusal};
use super::super::socket_frames::{Greeting, MAX_REFUSAL_BYTES};
use super::{Call, CallError, Started};
use crate::http::ResponseBody;

/// If an engine has not refused a WebSocket within this time, the gateway assumes that the engine will serve it.
const GREETING_TIMEOUT: Duration = Duration::from_secs(1);

impl Call<'_> {
    pub(super) async fn open_socket(&self, mut accepted: Response<ResponseBody>) -> Result<Started, CallError> {
        let upgraded = hyper::upgrade::on(&mut accepted).await.map_err(|_| broken())?;
        let mut socket = Box::new(EngineSocket { connection: TokioIo::new(upgraded), start: Vec::new() });
        let (mut parts, rest) = accepted.into_parts();
        // The two statuses that are set below, 503 for a refusal and 200 otherwise, are only for the request's record.
        // The client gets 101 in both cases.
        if self.request.demand.route == Route::REALTIME
            && timeout(GREETING_TIMEOUT, is_refused(&mut socket)).await.unwrap_or(Ok(false))?
        {
            parts.status = StatusCode::SERVICE_UNAVAILABLE;
            parts.extensions.insert(Refusal(socket.start));
            let failure = Cause::Unsupported.because("the engine accepted the WebSocket, and then refused it");
            return Err(CallError { failure, response: Some(Box::new(Response::from_parts(parts, Bytes::new()))) });
        }
        parts.status = StatusCode::OK;
        Ok(Started { parts, first: None, rest, extras: Extras::default(), socket: Some(socket) })
    }
}

async fn is_refused(EngineSocket { connection, start }: &mut EngineSocket) -> Result<bool, Failure> {
    while start.len() < MAX_REFUSAL_BYTES {
        let has_ended = !matches!(connection.read_buf(start).await, Ok(1..));
        match (Greeting::of(start), has_ended) {
            (Greeting::Accepted, _) => break,
            (Greeting::Refused, _) | (Greeting::Error, true) => return Ok(true),
            (Greeting::Incomplete, true) => return Err(broken()),
            (Greeting::Incomplete | Greeting::Error, false) => {}
        }
    }
    Ok(false)
}

fn broken() -> Failure {
    Cause::Disconnected.because("the WebSocket broke before its first message")
}
