//! Unary RPCs to a peer: on the shared stream (`Line`) if it accepts the call, or else on a new stream.

use std::sync::Arc;

use super::frames::{StreamError, read_bytes};
use super::peers::Peers;
use crate::base::model::NodeName;
use crate::io::net::Connection;

/// A call that failed on one connection.
struct Failed {
    error: StreamError,
    /// The peer's current incarnation did not receive the call, so a retry is safe.
    is_unheard: bool,
}

/// Sends `call`, which starts with its kind byte, and returns a response of at most `limit` bytes. Retries once on a
/// new connection if the existing one led to an earlier incarnation of `node`.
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
        return answer
            .ok_or_else(|| failed(&shared.connection, StreamError("no response on the shared stream".to_owned())));
    }
    // Boxed, so that this rare path does not enlarge every call's future.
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
