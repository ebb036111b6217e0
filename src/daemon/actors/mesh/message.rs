//! The messages that the gossip actor accepts.

use seam_cores::mesh::{Input, RecordSigner};
use seam_types::model::NodeName;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::views::View;

/// A message to the gossip actor.
#[derive(Debug)]
pub(super) enum Message {
    /// An input of the core, and the permit that admitted it.
    Input(Input, Option<OwnedSemaphorePermit>),
    /// Another member opened an exchange and waits for the response.
    SyncAsked { from: NodeName, bytes: Vec<u8>, reply: oneshot::Sender<Vec<u8>>, permit: OwnedSemaphorePermit },
    /// A peer has responded to an exchange that this node started. The actor sends the exchange's final message through
    /// `push`.
    SyncReplied { exchange: u64, from: NodeName, bytes: Vec<u8>, push: oneshot::Sender<Vec<u8>> },
    /// `Latest` has a record to publish.
    Publish,
    /// The node's certificate was renewed: sign with its key from now on.
    Renewed { signer: Box<RecordSigner>, certificate: Vec<u8> },
    /// A read-only query, and the permit that admitted it.
    View(View, Option<OwnedSemaphorePermit>),
    /// The last message: leave the mesh, then signal completion.
    Leave(oneshot::Sender<()>),
}
