//! Creates and connects queue pairs. These calls block, so they never run on the thread that posts writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Semaphore;

use super::VerbsError;
use super::device::{Device, RECEIVE_DEPTH};
use super::event_loop::fault;
use super::handshake::{self, End};
use super::queue_pair::{Channel, QueuePair, RetrySettings, Slot};
use super::resolver::Resolver;
use super::window::MAX_WRITES;
use crate::transport::fabric::FabricError;

/// The maximum number of queue pairs open at once, including those that are not connected yet; further ones are
/// refused.
const MAX_PAIRS: usize = 4_096;
/// The retry settings of every queue pair. With Soft-RoCE, a dead peer is detected after 5 timeouts of 134 ms. The
/// InfiniBand specification lets a device take up to four times as long, 2.7 s. If the peer has no receive posted, the
/// sender retries for a quarter of a second.
///
/// The retry counts stay below 7, which some devices treat as infinite. The timeout is long enough that a brief host
/// stall does not trigger a retransmission. That matters because Soft-RoCE in Linux 6.1 retransmits from the middle of
/// a message, which its own receiver rejects as invalid.
const RETRY: RetrySettings = RetrySettings { timeout: 15, retries: 4, receive_retries: 6, receive_pause: 24 };

/// Sets up the queue pairs of one port.
pub(super) struct Setup {
    device: Arc<Device>,
    channel: Arc<Channel>,
    /// The maximum number of scatter/gather entries per write.
    gather_entries: usize,
    capacity: Arc<Semaphore>,
    next_tag: AtomicU64,
    resolver: Resolver,
}

impl Setup {
    pub(super) fn new(device: Arc<Device>, channel: Arc<Channel>, gather_entries: usize) -> Self {
        let capacity = Arc::new(Semaphore::new(MAX_PAIRS));
        Self { device, channel, gather_entries, capacity, next_tag: AtomicU64::new(1), resolver: Resolver::new() }
    }

    /// Creates a sending queue pair, which is not connected yet.
    pub(super) async fn create_sender(&self) -> Result<(QueuePair, End), FabricError> {
        // This end receives nothing, but the device needs a receive queue of at least one entry.
        self.create(MAX_WRITES, 1, self.gather_entries, false).await
    }

    /// Connects a sending queue pair, whose own end is `own`.
    pub(super) async fn connect_sender(
        &self,
        queue_pair: QueuePair,
        own: &End,
        peer: End,
    ) -> Result<QueuePair, FabricError> {
        let first_packet = own.first_packet;
        self.connect(queue_pair, peer, move |queue_pair| queue_pair.send_from(first_packet, RETRY)).await
    }

    /// Creates a queue pair through which the sender of `greeting` may write to registered memory.
    pub(super) async fn accept(&self, greeting: &[u8]) -> Result<(QueuePair, End), FabricError> {
        let (queue_pair, own) = self.create(1, RECEIVE_DEPTH, 1, true).await?;
        let peer = handshake::greeting(greeting, &own)?.end;
        // Post the receives while connecting. The peer does not know this queue pair yet, so they are in place before
        // its first announcement can arrive.
        let post_receives = |queue_pair: &mut QueuePair| (0..RECEIVE_DEPTH).try_for_each(|_| queue_pair.receive());
        Ok((self.connect(queue_pair, peer, post_receives).await?, own))
    }

    /// Moves a queue pair to RTR, and then runs `finish` on the same thread.
    async fn connect(
        &self,
        mut queue_pair: QueuePair,
        peer: End,
        finish: impl FnOnce(&mut QueuePair) -> Result<(), VerbsError> + Send + 'static,
    ) -> Result<QueuePair, FabricError> {
        let connected = self.resolver.run(peer.gid, move || {
            queue_pair.receive_from(&peer, RETRY)?;
            finish(&mut queue_pair)?;
            Ok(queue_pair)
        });
        let failed = |error| FabricError::Local(format!("connecting a queue pair failed: {error}"));
        connected.await.map_err(failed)?.map_err(fault)
    }

    async fn create(
        &self,
        sends: u32,
        receives: u32,
        gather_entries: usize,
        is_writable: bool,
    ) -> Result<(QueuePair, End), FabricError> {
        let Ok(permit) = Arc::clone(&self.capacity).try_acquire_owned() else {
            return Err(FabricError::Local(format!("queue pair limit reached: {MAX_PAIRS} are open")));
        };
        let slot = Slot { tag: self.next_tag.fetch_add(1, Ordering::Relaxed), _permit: permit };
        let device = Arc::clone(&self.device);
        let channel = Arc::clone(&self.channel);
        let created = tokio::task::spawn_blocking(move || {
            let address = device.address()?;
            let mut queue_pair = QueuePair::new(&channel, address, slot, sends, receives, gather_entries)?;
            queue_pair.initialise(is_writable)?;
            queue_pair.arm()?;
            let end = device.end(address, queue_pair.number(), random_first_packet()?);
            Ok((queue_pair, end))
        });
        created.await.map_err(|error| FabricError::Local(error.to_string()))?.map_err(fault)
    }
}

/// Draws a random initial packet sequence number (PSN), so that stale packets for an earlier queue pair with the same
/// number are dropped.
fn random_first_packet() -> Result<u32, VerbsError> {
    let random = getrandom::u32().map_err(|error| VerbsError::System(error.to_string()))?;
    Ok(random & handshake::MAX_PACKET)
}
