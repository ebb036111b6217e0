//! Relays a WebSocket between a client and one engine, without reading its frames.
//!
//! The handshake is routed and retried like any request. The socket then counts as a response in flight until either
//! side closes it.

use std::time::Duration;

use axum::body::Body;
use axum::http::header::CONTENT_LENGTH;
use axum::http::{StatusCode, response};
use axum::response::Response;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{copy, split};

use super::accounting::Ending;
use super::handshake::{Handshake, add_upgrade};
use super::proxy::Proxy;

/// How often an open socket looks for a verdict of the output check.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);

impl Handshake {
    /// Completes the handshake that an engine has accepted with `accepted`, and relays the socket afterwards.
    pub(super) fn complete(self, mut accepted: response::Parts, engine: OnUpgrade, proxy: Box<Proxy>) -> Response {
        self.handoff.continue_with(Box::pin(relay(self.connection, engine, proxy)));
        accepted.status = StatusCode::SWITCHING_PROTOCOLS;
        accepted.headers.remove(CONTENT_LENGTH);
        add_upgrade(&mut accepted.headers);
        Response::from_parts(accepted, Body::empty())
    }
}

async fn relay(client: OnUpgrade, engine: OnUpgrade, mut proxy: Box<Proxy>) {
    let (Ok(client), Ok(engine)) = (client.await, engine.await) else { return };
    let (mut from_client, mut to_client) = split(TokioIo::new(client));
    let (mut from_engine, mut to_engine) = split(TokioIo::new(engine));
    let found_wrong = async {
        while proxy.wrong_output().is_none() {
            tokio::time::sleep(REVIEW_INTERVAL).await;
        }
    };
    // A WebSocket is never half closed, so the end of one direction ends both.
    let ending = tokio::select! {
        _ = copy(&mut from_engine, &mut to_client) => Ending::Complete,
        _ = copy(&mut from_client, &mut to_engine) => Ending::Complete,
        () = found_wrong => Ending::WrongOutput,
    };
    proxy.end(ending);
}
