//! Questions in an encoding that can grow, for whatever agents have come to say to each other since the
//! first release: a stream with one JSON frame as the question and as many as there are for answers.
//!
//! An agent that does not know this kind of stream ends it, and it alone. One that knows it, and not what is
//! asked, ends it without an answer.

use std::sync::Arc;

use tokio::io::AsyncWrite;
use tokio::sync::mpsc;

use super::LeaseServer;
use super::frames::{Kind, StreamError, read_bytes, within, write_message, write_question};
use super::peers::Peers;
use super::stats::{MeshStats, TrafficKind};
use crate::model::NodeName;

/// Bytes of a question: one that names a thousand hosts fits.
pub(super) const MAX_QUESTION: usize = 256 * 1024;
/// Bytes of one answer: a decision on a thousand candidates fits.
pub(super) const MAX_ANSWER: usize = 4 * 1024 * 1024;
/// Answers that wait for a slow asker.
const MAX_UNSENT: usize = 4;

/// What comes in answer to one question.
pub(crate) struct Answers {
    from: NodeName,
    receive: quinn::RecvStream,
    stats: Arc<MeshStats>,
}

impl Answers {
    /// Asks `node`; nothing comes back if it cannot be asked.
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
        let receive = asked.await.inspect_err(|error| tracing::debug!(%node, %error, "not asked")).ok()?;
        stats.sent(TrafficKind::Question, question.len());
        Some(Self { from: node.clone(), receive, stats: Arc::clone(stats) })
    }

    /// The next answer; none once there are no more, or none has come for five seconds.
    pub(crate) async fn next(&mut self) -> Option<Vec<u8>> {
        let answer = read_bytes(&mut self.receive, MAX_ANSWER).await;
        let answer = answer.inspect_err(|error| tracing::debug!(node = %self.from, %error, "no more answers")).ok()?;
        self.stats.received(TrafficKind::Question, answer.len());
        Some(answer)
    }
}

/// The first that `server` answers.
pub(super) async fn first_answer(server: &dyn LeaseServer, peer: &NodeName, question: Vec<u8>) -> Option<Vec<u8>> {
    let (answers, mut said) = mpsc::channel(1);
    tokio::select! {
        biased;
        () = server.answer(peer, question, answers) => said.recv().await,
        answer = said.recv() => answer,
    }
}

/// Writes what `server` answers, for as long as it does and somebody reads it.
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
