//! Extensible RPCs between agents, for everything that the first release's protocol lacks. A stream carries one JSON
//! request frame and any number of response frames.
//!
//! An agent that does not know this stream kind closes only that stream. An agent that does not know the request closes
//! the stream without a response.

use std::sync::Arc;

use tokio::io::AsyncWrite;
use tokio::sync::mpsc;

use super::LeaseServer;
use super::frames::{Kind, StreamError, read_bytes, within, write_message, write_question};
use super::peers::Peers;
use super::stats::{MeshStats, TrafficKind};
use crate::base::model::NodeName;

/// Maximum bytes of a request: enough to name a thousand hosts.
pub(super) const MAX_QUESTION: usize = 256 * 1024;
/// Maximum bytes of one response: enough for a decision with a thousand candidates.
pub(super) const MAX_ANSWER: usize = 4 * 1024 * 1024;
/// Responses buffered for a slow client.
const MAX_UNSENT: usize = 4;

/// The stream of responses to one request.
pub(crate) struct Answers {
    from: NodeName,
    receive: quinn::RecvStream,
    stats: Arc<MeshStats>,
}

impl Answers {
    /// Sends the request to `node`. Returns `None` on failure.
    pub(super) async fn to(
        peers: &Arc<Peers>,
        stats: &Arc<MeshStats>,
        node: &NodeName,
        question: &[u8],
    ) -> Option<Self> {
        let asked = within(async {
            let connection = peers.to_member(node).await.ok_or_else(|| StreamError("no connection".to_owned()))?;
            let (mut send, receive) = connection.quinn().open_bi().await.map_err(StreamError::broken)?;
            write_question(&mut send, Kind::Json, question).await?;
            send.finish().map_err(StreamError::broken)?;
            Ok(receive)
        });
        let receive =
            asked.await.inspect_err(|error| tracing::debug!(%node, %error, "failed to send a peer request")).ok()?;
        stats.sent(TrafficKind::Question, question.len());
        Some(Self { from: node.clone(), receive, stats: Arc::clone(stats) })
    }

    /// The next response, or `None` at the end of the stream or after a five-second timeout.
    pub(crate) async fn next(&mut self) -> Option<Vec<u8>> {
        let answer = read_bytes(&mut self.receive, MAX_ANSWER).await;
        let answer = answer.inspect_err(|error| tracing::debug!(node = %self.from, %error, "responses ended")).ok()?;
        self.stats.received(TrafficKind::Question, answer.len());
        Some(answer)
    }
}

/// The first response of `server`.
pub(super) async fn first_answer(server: &dyn LeaseServer, peer: &NodeName, question: Vec<u8>) -> Option<Vec<u8>> {
    let (answers, mut said) = mpsc::channel(1);
    tokio::select! {
        biased;
        () = server.answer(peer, question, answers) => said.recv().await,
        answer = said.recv() => answer,
    }
}

/// Forwards the responses of `server` until it finishes or a write fails.
pub(super) async fn answer(
    server: &dyn LeaseServer,
    stats: &MeshStats,
    peer: &NodeName,
    question: Vec<u8>,
    send: &mut (impl AsyncWrite + Unpin),
) -> Result<(), StreamError> {
    let (answers, mut said) = mpsc::channel::<Vec<u8>>(MAX_UNSENT);
    let mut answering = std::pin::pin!(server.answer(peer, question, answers));
    let mut done = false;
    loop {
        tokio::select! {
            () = &mut answering, if !done => done = true,
            answer = said.recv() => {
                let Some(answer) = answer else { return Ok(()) };
                write_message(send, &answer).await?;
                stats.sent(TrafficKind::Question, answer.len());
            }
        }
    }
}
