//! Extensible RPCs between agents, for everything but gossip and leases. A stream carries one JSON
//! request frame and any number of response frames.
//!
//! An agent that does not know the request closes the stream without a response.

use std::sync::Arc;

use seam_types::model::NodeName;
use tokio::io::AsyncWrite;
use tokio::sync::mpsc;

use super::LeaseServer;
use super::frames::{Kind, StreamError, read_bytes, with_timeout, write_message, write_request};
use super::peers::Peers;
use super::stats::{MeshStats, TrafficKind};

/// Maximum bytes of a request: enough to name a thousand hosts.
pub(super) const MAX_REQUEST_BYTES: usize = 256 * 1024;
/// Maximum bytes of one response: enough for a decision with a thousand candidates.
pub(super) const MAX_RESPONSE_BYTES: usize = 4 * 1024 * 1024;
/// Maximum bytes of one response in a stream: enough for the report of a host whose engines list 10,000 adapters each.
const MAX_STREAMED_BYTES: usize = 64 * 1024 * 1024;
/// Responses buffered for a slow client.
const MAX_UNSENT: usize = 4;

/// The stream of responses to one request.
pub(crate) struct Responses {
    from: NodeName,
    receive: quinn::RecvStream,
    stats: Arc<MeshStats>,
}

impl Responses {
    /// Sends the request to `node`. Returns `None` on failure.
    pub(super) async fn request(
        peers: &Arc<Peers>,
        stats: &Arc<MeshStats>,
        node: &NodeName,
        request: &[u8],
    ) -> Option<Self> {
        let sending = with_timeout(async {
            let connection = peers.to_member(node).await.ok_or_else(|| StreamError("no connection".to_owned()))?;
            let (mut send, receive) = connection.quinn().open_bi().await.map_err(StreamError::broken)?;
            write_request(&mut send, Kind::Json, request).await?;
            send.finish().map_err(StreamError::broken)?;
            Ok(receive)
        });
        let receive =
            sending.await.inspect_err(|error| tracing::debug!(%node, %error, "failed to send a peer request")).ok()?;
        stats.sent(TrafficKind::Question, request.len());
        Some(Self { from: node.clone(), receive, stats: Arc::clone(stats) })
    }

    /// The next response, or `None` at the end of the stream or after a five-second timeout.
    pub(crate) async fn next(&mut self) -> Option<Vec<u8>> {
        let response = read_bytes(&mut self.receive, MAX_STREAMED_BYTES).await;
        let response =
            response.inspect_err(|error| tracing::debug!(node = %self.from, %error, "response stream ended")).ok()?;
        self.stats.received(TrafficKind::Question, response.len());
        Some(response)
    }
}

/// Passes a request to `server`, and returns its first response.
pub(super) async fn first_response(server: &dyn LeaseServer, peer: &NodeName, request: Vec<u8>) -> Option<Vec<u8>> {
    let (responses, mut receiver) = mpsc::channel(1);
    tokio::select! {
        biased;
        () = server.answer(peer, request, responses) => receiver.recv().await,
        response = receiver.recv() => response,
    }
}

/// Forwards the responses of `server` until it finishes or a write fails.
pub(super) async fn forward_responses(
    server: &dyn LeaseServer,
    stats: &MeshStats,
    peer: &NodeName,
    request: Vec<u8>,
    send: &mut (impl AsyncWrite + Unpin),
) -> Result<(), StreamError> {
    let (responses, mut receiver) = mpsc::channel::<Vec<u8>>(MAX_UNSENT);
    let mut responding = std::pin::pin!(server.answer(peer, request, responses));
    let mut done = false;
    loop {
        tokio::select! {
            () = &mut responding, if !done => done = true,
            response = receiver.recv() => {
                let Some(response) = response else { return Ok(()) };
                write_message(send, &response).await?;
                stats.sent(TrafficKind::Question, response.len());
            }
        }
    }
}
