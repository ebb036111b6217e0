//! A call with one answer: on the line to its host where that takes it, or else on a stream of its own.

use std::sync::Arc;

use super::frames::{StreamError, read_bytes};
use super::peers::Peers;
use crate::model::NodeName;
use crate::net::Connection;

/// A call that came to nothing on a connection.
struct Failed {
    error: StreamError,
    /// Whoever is there now has heard nothing of it.
    is_unheard: bool,
}

/// What `node` answers to `call`, which begins with its kind; at most `limit` bytes. Once more, on a new connection,
/// if the one that was there led to an earlier life of the node.
pub(super) async fn call(
    peers: &Arc<Peers>,
    node: &NodeName,
    call: &[u8],
    limit: usize,
) -> Result<Vec<u8>, StreamError> {
    let mut is_first = true;
    loop {
        match once(peers, node, call, limit).await {
            Err(Failed { is_unheard: true, .. }) if is_first => is_first = false,
            answer => return answer.map_err(|failed| failed.error),
        }
    }
}

async fn once(peers: &Arc<Peers>, node: &NodeName, call: &[u8], limit: usize) -> Result<Vec<u8>, Failed> {
    let failed = |connection: &Connection, error| Failed { error, is_unheard: connection.is_of_earlier_life() };
    if let Some(shared) = peers.line(node)
        && let Some(answer) = shared.line.call(call)
    {
        let answer = answer.await.ok().filter(|answer| (1..=limit).contains(&answer.len()));
        return answer.ok_or_else(|| failed(&shared.connection, StreamError("no answer on the line".to_owned())));
    }
    // Boxed, as few calls come here and all would be as large.
    let alone = Box::pin(async {
        let Some(connection) = peers.to_member(node).await else {
            return Err(Failed { error: StreamError("no connection".to_owned()), is_unheard: false });
        };
        on_own_stream(&connection, call, limit).await.map_err(|error| failed(&connection, error))
    });
    alone.await
}

async fn on_own_stream(connection: &Connection, call: &[u8], limit: usize) -> Result<Vec<u8>, StreamError> {
    let (mut send, mut receive) = connection.quinn().open_bi().await.map_err(StreamError::broken)?;
    send.write_all(call).await.map_err(StreamError::broken)?;
    send.finish().map_err(StreamError::broken)?;
    read_bytes(&mut receive, limit).await
}
