//! The interface through which the rest of the agent handles its peers' RPCs.

use futures_util::future::BoxFuture;
use seam_types::model::{LeaseCall, LeaseCallReply, NodeName};
use tokio::sync::mpsc;

/// Serves other agents' lease calls.
pub trait LeaseServer: Send + Sync + 'static {
    /// Handles one call. `from` is the node name in the caller's certificate. If the call requests a lease, the holder
    /// that it names is that same node. This method runs on the mesh's thread, or on the runtime that started the mesh.
    fn call<'a>(&'a self, from: &'a NodeName, call: LeaseCall) -> BoxFuture<'a, LeaseCallReply>;

    /// Handles a JSON request with one response or a stream of them. `responses` closes when the caller is gone. An
    /// unknown request gets no response, which is the default.
    fn answer<'a>(
        &'a self,
        from: &'a NodeName,
        request: Vec<u8>,
        responses: mpsc::Sender<Vec<u8>>,
    ) -> BoxFuture<'a, ()> {
        let _ = (from, request, responses);
        Box::pin(std::future::ready(()))
    }
}
