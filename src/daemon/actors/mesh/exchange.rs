//! The initiator's side of an anti-entropy exchange (push-pull).

use std::net::SocketAddr;
use std::sync::Arc;

use ractor::ActorRef;
use seam_cores::mesh::Input;
use seam_types::model::NodeName;
use tokio::sync::oneshot;

use super::frames::{Kind, StreamError, read_bytes, sync_limit, with_timeout, write_message, write_request};
use super::message::Message;
use super::peers::Peers;
use super::stats::{MeshStats, TrafficKind};

/// Runs an exchange that this node starts. Sends the request to the peer, passes the peer's response to the gossip
/// actor, and then sends the peer the final message that the actor produces.
pub(super) async fn initiate(
    peers: Arc<Peers>,
    stats: Arc<MeshStats>,
    actor: ActorRef<Message>,
    exchange: u64,
    to: NodeName,
    addr: SocketAddr,
    bytes: Vec<u8>,
) {
    if let Err(error) = attempt(&peers, &stats, &actor, exchange, &to, addr, bytes).await {
        tracing::debug!(peer = %to, %error, "exchange failed");
        // Report the failure to the actor. The send fails only if the actor has stopped. It needs no mailbox permit,
        // because few exchanges run at a time.
        let _ = actor.cast(Message::Input(Input::SyncFailed { exchange }, None));
    }
}

async fn attempt(
    peers: &Arc<Peers>,
    stats: &MeshStats,
    actor: &ActorRef<Message>,
    exchange: u64,
    to: &NodeName,
    addr: SocketAddr,
    bytes: Vec<u8>,
) -> Result<(), StreamError> {
    // A peer may be slow to respond, to admit a stream, or to read.
    let (connection, mut send, mut receive) = with_timeout(async {
        let connection = peers.to(to, addr).await?;
        let (mut send, receive) = connection.quinn().open_bi().await.map_err(StreamError::broken)?;
        write_request(&mut send, Kind::Named, &bytes).await?;
        Ok((connection, send, receive))
    })
    .await?;
    stats.sent(TrafficKind::Sync, bytes.len());
    let reply = read_bytes(&mut receive, sync_limit(Kind::Named)).await?;
    stats.received(TrafficKind::Sync, reply.len());

    let (push, more) = oneshot::channel();
    let from = connection.peer().clone();
    // A stopped actor drops the channel, which ends this exchange.
    let _ = actor.cast(Message::SyncReplied { exchange, from, bytes: reply, push });
    if let Ok(bytes) = more.await {
        write_message(&mut send, &bytes).await?;
        stats.sent(TrafficKind::Sync, bytes.len());
    }
    // This fails only on a stream that was reset, which this one was not.
    let _ = send.finish();
    Ok(())
}
