//! Sends an RPC to one member, or to many concurrently with a shared deadline so that a stalled member delays nobody
//! for long.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use seam_types::model::NodeName;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use super::Rpc;
use crate::actors::handles::Cores;

/// The timeout of a call to an agent. It allows for a route decision that requests a lease from up to eight hosts in
/// turn.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for responses when many members are called at once. It is chosen so that the caller waits less than
/// a second in total.
const FAN_OUT_TIMEOUT: Duration = Duration::from_millis(850);

/// The result of an RPC to one member.
pub(crate) enum RpcResult<T> {
    Response(T),
    /// The member closed the stream without a valid response, as a version that lacks the RPC does.
    Declined,
    /// The member was unreachable, or timed out.
    Unreachable,
}

/// Sends a unary RPC to another agent or to this one. Returns `None` on failure or timeout.
pub(crate) async fn call_one<T: DeserializeOwned>(
    cores: &Arc<Cores>,
    own: &NodeName,
    node: &NodeName,
    rpc: &Rpc,
) -> Option<T> {
    let is_brief = rpc.is_brief();
    let rpc = serde_json::to_vec(rpc).ok()?;
    let response = async {
        if node == own {
            let (sender, mut receiver) = mpsc::channel(1);
            let (response, ()) = tokio::join!(receiver.recv(), cores.rpc_handler.get()?.upgrade()?.handle(rpc, sender));
            return response;
        }
        let mesh = cores.mesh.get()?;
        if is_brief {
            return mesh.request_once(node, &rpc).await;
        }
        // Boxed, so that this rare branch does not enlarge the future of every call.
        Box::pin(async { mesh.request_stream(node, &rpc).await?.next().await }).await
    };
    let response = tokio::time::timeout(CALL_TIMEOUT, response).await.ok()??;
    serde_json::from_slice(&response).inspect_err(|error| tracing::debug!(%node, %error, "invalid response")).ok()
}

/// Sends `rpc` to `hosts`, which may include the local agent `own`.
pub(crate) async fn call_all<T: DeserializeOwned>(
    cores: &Arc<Cores>,
    own: &NodeName,
    hosts: impl IntoIterator<Item = NodeName>,
    rpc: &Rpc,
) -> Vec<(NodeName, RpcResult<T>)> {
    let deadline = Instant::now() + FAN_OUT_TIMEOUT;
    let bytes = serde_json::to_vec(rpc).unwrap_or_default();
    let one = async |host: &NodeName| {
        if host == own {
            return call_one(cores, own, host, rpc).await.map(RpcResult::Response);
        }
        let response = cores.mesh.get()?.request_stream(host, &bytes).await?.next().await;
        Some(
            response
                .and_then(|response| serde_json::from_slice(&response).ok())
                .map_or(RpcResult::Declined, RpcResult::Response),
        )
    };
    let mut calls = Vec::new();
    for host in hosts {
        let one = &one;
        calls.push(async move {
            let result = timeout_at(deadline, one(&host)).await.ok().flatten();
            (host, result.unwrap_or(RpcResult::Unreachable))
        });
    }
    join_all(calls).await
}
