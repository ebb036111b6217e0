//! The handle through which the rest of the agent uses the transfer actor.

use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use ractor::ActorRef;
use seam_io::transport::{Blocks, Feed};
use seam_types::api::{Chunk, TransferAnswer, TransferReport, TransferRequest};
use seam_types::model::{Checksum, Extent, Lease, LeaseId};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::errors::ServiceError;

/// Maximum transfers in flight.
const MAX_RUNNING: usize = 256;

pub(super) type Reply = oneshot::Sender<Result<TransferAnswer, ServiceError>>;

/// A message to the actor.
pub(crate) enum Message {
    Start(Job, OwnedSemaphorePermit, Reply),
    /// The first chunk of a transfer is in flight.
    Begun {
        key: TransferKey,
        kv_bytes: u64,
        feed: Feed,
        first: Vec<Extent>,
    },
    /// A further chunk.
    Chunk(LeaseId, Chunk, Vec<Extent>, Reply),
    Stop {
        transfer: LeaseId,
        lease: LeaseId,
        cancelled: bool,
    },
    Find(LeaseId, oneshot::Sender<Option<TransferReport>>),
    Ended(TransferKey, Box<Result<TransferReport, ServiceError>>),
}

/// The key of one transfer request. Several may name the same lease; the policy decides which one runs.
pub(super) type TransferKey = (LeaseId, u64);

/// A handle on the actor that outlives its restarts.
#[derive(Clone)]
pub struct Transfers {
    pub(super) actor: Arc<RwLock<Option<ActorRef<Message>>>>,
    /// One permit per transfer, held while its task runs.
    permits: Arc<Semaphore>,
}

impl Default for Transfers {
    fn default() -> Self {
        Self { actor: Arc::default(), permits: Arc::new(Semaphore::new(MAX_RUNNING)) }
    }
}

impl Transfers {
    /// Runs a transfer and returns its report. The transfer continues if the caller goes away. A non-final chunk
    /// returns as soon as it is accepted. `chunk_timeout` is the timeout for the next chunk.
    pub async fn start(
        &self,
        request: TransferRequest,
        chunk_timeout: Duration,
    ) -> Result<TransferAnswer, ServiceError> {
        let TransferRequest { lease, blocks, chunk, checksum } = request;
        let (sender, receiver) = oneshot::channel();
        let message = match chunk {
            Some(chunk) if chunk.index > 0 => Message::Chunk(lease, chunk, blocks, sender),
            _ => {
                let Ok(permit) = self.permits.clone().try_acquire_owned() else {
                    return Err(ServiceError::Overloaded { what: "transfers", limit: MAX_RUNNING });
                };
                let chunks = chunk.filter(|chunk| !chunk.is_final).map(|_| self.clone());
                let checksum = checksum.unwrap_or_default();
                Message::Start(Job { lease, blocks, checksum, chunks, chunk_timeout, sequence: 0 }, permit, sender)
            }
        };
        self.send(message);
        receiver.await.unwrap_or(Err(ServiceError::ShuttingDown))
    }

    /// Stops the attempt of a transfer that writes, or is about to write, into `lease`.
    pub fn stop(&self, transfer: LeaseId, lease: LeaseId, cancelled: bool) {
        self.send(Message::Stop { transfer, lease, cancelled });
    }

    pub async fn find(&self, id: LeaseId) -> Option<TransferReport> {
        let (sender, receiver) = oneshot::channel();
        self.send(Message::Find(id, sender));
        receiver.await.ok().flatten()
    }

    pub fn running(&self) -> usize {
        MAX_RUNNING - self.permits.available_permits().min(MAX_RUNNING)
    }

    /// Sends the actor a message. If the actor has stopped, the caller sees its response channel close.
    pub(super) fn send(&self, message: Message) {
        let actor = self.actor.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(actor) = actor.as_ref() {
            let _ = actor.send_message(message);
        }
    }
}

/// A transfer request.
pub(crate) struct Job {
    pub(super) lease: LeaseId,
    pub(super) blocks: Vec<Extent>,
    pub(super) checksum: Checksum,
    /// The actor that receives further chunks, if the transfer is chunked.
    pub(super) chunks: Option<Transfers>,
    pub(super) chunk_timeout: Duration,
    /// The request's sequence number, which tells requests for one lease apart.
    pub(super) sequence: u64,
}

impl Job {
    /// Bytes of the blocks supplied so far.
    pub(super) fn bytes(&self) -> u64 {
        self.blocks.iter().map(|block| block.bytes).sum()
    }

    /// The transfer's blocks. For a chunked transfer, tells the actor to accept further chunks for `lease`.
    pub(super) fn blocks(self, lease: &Lease) -> Blocks {
        let Some(actor) = self.chunks else { return self.blocks.into() };
        let (feed, blocks) = Blocks::coming(lease.kv_bytes, self.blocks.clone());
        let key = (self.lease, self.sequence);
        let kv_bytes = lease.kv_bytes;
        actor.send(Message::Begun { key, kv_bytes, feed, first: self.blocks });
        blocks
    }
}
