//! Admission to the gossip actor. Its own queue is unbounded, so senders need a permit.

use std::sync::{Arc, Mutex, PoisonError};

use ractor::ActorRef;
use seam_cores::mesh::Input;
use seam_types::model::{HostRecord, LoadRecord, NodeRecord, Order, PathsRecord};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::message::Message;
use super::stats::{Drops, MeshStats};

/// Maximum queued packets.
const MAX_PACKETS: usize = 1024;
/// Maximum queued messages of other kinds.
const MAX_OTHERS: usize = 64;

/// Limits the actor's queue, and counts dropped packets.
#[derive(Clone)]
pub(super) struct Mailbox {
    packets: Arc<Semaphore>,
    others: Arc<Semaphore>,
    stats: Arc<MeshStats>,
}

impl Mailbox {
    pub(super) fn new(stats: Arc<MeshStats>) -> Self {
        Self { packets: Arc::new(Semaphore::new(MAX_PACKETS)), others: Arc::new(Semaphore::new(MAX_OTHERS)), stats }
    }

    /// Queues a packet, or drops it if the queue is full; the protocol tolerates loss.
    pub(super) fn packet(&self, actor: &ActorRef<Message>, input: Input) {
        match Arc::clone(&self.packets).try_acquire_owned() {
            // Fails only if the actor has stopped.
            Ok(permit) => _ = actor.cast(Message::Input(input, Some(permit))),
            Err(_) => self.stats.count_drop(Drops::Mailbox),
        }
    }

    /// Waits for a permit.
    pub(super) async fn acquire(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.others).acquire_owned().await.ok()
    }
}

/// This node's unpublished records. Only the latest of each kind is kept until the actor takes it.
#[derive(Debug, Default)]
pub(super) struct Latest(Mutex<Pending>);

#[derive(Debug, Default)]
struct Pending {
    node: Option<NodeRecord>,
    load: Option<LoadRecord>,
    paths: Option<Vec<PathsRecord>>,
    host: Option<HostRecord>,
    /// The latest host record, kept because its orders and its other fields are updated separately.
    last_host: HostRecord,
}

impl Pending {
    fn is_empty(&self) -> bool {
        self.node.is_none() && self.load.is_none() && self.paths.is_none() && self.host.is_none()
    }
}

impl Latest {
    /// Stores a record to publish. Returns whether the actor must be woken.
    pub(super) fn put(&self, input: Input) -> bool {
        let mut pending = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let was_empty = pending.is_empty();
        match input {
            Input::PublishNode(record) => pending.node = Some(record),
            Input::PublishLoad(record) => pending.load = Some(record),
            Input::PublishPaths(chunks) => pending.paths = Some(chunks),
            Input::PublishHost(record) => {
                pending.last_host = HostRecord { orders: std::mem::take(&mut pending.last_host.orders), ..record };
                pending.host = Some(pending.last_host.clone());
            }
            // Other inputs come from the network, through `Mailbox`.
            _ => return false,
        }
        was_empty
    }

    /// As `put`, for the orders in the host record.
    pub(super) fn put_orders(&self, orders: Vec<Order>) -> bool {
        let mut pending = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if pending.last_host.orders == orders {
            return false;
        }
        let was_empty = pending.is_empty();
        pending.last_host.orders = orders;
        pending.host = Some(pending.last_host.clone());
        was_empty
    }

    pub(super) fn take(&self) -> Vec<Input> {
        let mut pending = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let node = pending.node.take().map(Input::PublishNode);
        let load = pending.load.take().map(Input::PublishLoad);
        let paths = pending.paths.take().map(Input::PublishPaths);
        node.into_iter().chain(load).chain(paths).chain(pending.host.take().map(Input::PublishHost)).collect()
    }
}
