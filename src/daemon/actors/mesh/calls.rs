//! Unary RPCs to a peer: on the shared stream if that stream can take the call, or else on a new stream.

use std::sync::Arc;

use seam_io::net::Connection;
use seam_types::model::NodeName;

use super::frames::{StreamError, read_bytes};
use super::peers::Peers;

/// A call that failed on one connection.
struct Failed {
    error: StreamError,
    /// The peer's current incarnation did not receive the call, so a retry is safe.
    is_retryable: bool,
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
        match attempt(peers, node, call, limit).await {
            Err(Failed { is_retryable: true, .. }) if is_first => is_first = false,
            response => return response.map_err(|failed| failed.error),
        }
    }
}

async fn attempt(peers: &Arc<Peers>, node: &NodeName, call: &[u8], limit: usize) -> Result<Vec<u8>, Failed> {
    let failed = |connection: &Connection, error| Failed { error, is_retryable: connection.is_of_earlier_life() };
    if let Some(shared) = peers.rpc_channel(node)
        && let Some(response) = shared.stream.call(call)
    {
        let response = response.await.ok().filter(|response| (1..=limit).contains(&response.len()));
        return response
            .ok_or_else(|| failed(&shared.connection, StreamError("no response on the shared stream".to_owned())));
    }
    // Boxed, so that this rare path does not enlarge every call's future.
    let own_stream = Box::pin(async {
        let Some(connection) = peers.to_member(node).await else {
            return Err(Failed { error: StreamError("no connection".to_owned()), is_retryable: false });
        };
        on_own_stream(&connection, call, limit).await.map_err(|error| failed(&connection, error))
    });
    own_stream.await
}

async fn on_own_stream(connection: &Connection, call: &[u8], limit: usize) -> Result<Vec<u8>, StreamError> {
    let (mut send, mut receive) = connection.quinn().open_bi().await.map_err(StreamError::broken)?;
    send.write_all(call).await.map_err(StreamError::broken)?;
    send.finish().map_err(StreamError::broken)?;
    read_bytes(&mut receive, limit).await
}
