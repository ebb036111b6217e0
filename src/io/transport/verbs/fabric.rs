//! The `Fabric` implementation for RDMA verbs.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use seam_types::codec;
use seam_types::model::NodeName;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::handshake::{self, End, Memory};
use super::pair::{Job, Receiving, Sending};
use super::plan::Plan;
use super::queue_pair::QueuePair;
use super::worker::{Ready, Worker};
use super::{VerbsConfig, VerbsError, event_loop};
use crate::arena::Arena;
use crate::transport::fabric::scratch::{self, HALF};
use crate::transport::fabric::{Arrivals, Entry, Fabric, FabricError, Greeting, Link, Opening, Piece, Put, Welcome};
use crate::transport::{BoxFuture, MAX_PROBE_BYTES};

/// A port of a device with an arena registered.
pub struct Verbs {
    worker: Arc<Worker>,
    ready: Arc<Ready>,
    receives: bool,
}

impl Verbs {
    /// Loads the library, opens the device and registers the arena. `receives` says whether peers will put into it.
    ///
    /// # Errors
    /// If the library, the device or its port is unusable, or the locked-memory limit is too low.
    pub fn start(config: &VerbsConfig, receives: bool, arena: Arc<Arena>) -> Result<Self, VerbsError> {
        Self::start_at(config, None, receives, arena)
    }

    /// Like [`start`](Self::start), but uses the GID of `address` if the port has it and no index is configured.
    pub fn start_at(
        config: &VerbsConfig,
        address: Option<IpAddr>,
        receives: bool,
        arena: Arc<Arena>,
    ) -> Result<Self, VerbsError> {
        let (worker, ready) = Worker::start(config, address, receives, arena)?;
        Ok(Self { worker: Arc::new(worker), ready: Arc::new(ready), receives })
    }
}

impl Fabric for Verbs {
    fn name(&self) -> String {
        self.ready.name.clone()
    }

    fn greet<'a>(&'a self, _peer: &'a NodeName) -> BoxFuture<'a, Result<Greeting, FabricError>> {
        Box::pin(async {
            let (queue_pair, end) = self.worker.setup()?.create_sender().await?;
            let words = encoded(&handshake::Greeting { end: end.clone() })?;
            let opening =
                VerbsOpening { queue_pair, end, worker: Arc::clone(&self.worker), ready: Arc::clone(&self.ready) };
            Ok(Greeting { words, opening: Box::new(opening) })
        })
    }

    fn welcome<'a>(&'a self, _peer: &'a NodeName, greeting: Vec<u8>) -> BoxFuture<'a, Result<Welcome, FabricError>> {
        Box::pin(async move {
            // Refuse the session if this host only sends, because the `Welcome` reply would give the peer write access
            // to the whole arena.
            if !self.receives {
                return Err(FabricError::Local("this host only sends, and accepts no incoming transfers".to_owned()));
            }
            let arrivals = Arc::new(Arrivals::default());
            let (queue_pair, end) = self.worker.setup()?.accept(&greeting).await?;
            let pair = Pair { worker: Arc::clone(&self.worker), number: queue_pair.tag() };
            self.worker.add(event_loop::Pair::Receiving(Receiving::new(queue_pair, Arc::clone(&arrivals)))).await?;
            let scratch = half(&self.ready.scratch);
            let words = encoded(&handshake::Welcome { end, arena: self.ready.arena, scratch })?;
            Ok(Welcome { words, entry: Arc::new(VerbsEntry { pair, arrivals }) })
        })
    }

    fn device_errors(&self) -> Vec<(&'static str, u64)> {
        self.worker.port.errors()
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.worker.close())
    }
}

fn encoded<T: codec::Wire>(words: &T) -> Result<Vec<u8>, FabricError> {
    codec::encode(words).map_err(|error| FabricError::Local(error.to_string()))
}

/// The half of the probe memory that peers write to.
fn half(scratch: &Memory) -> Memory {
    let half = u64::from(HALF);
    Memory { address: scratch.address + half, bytes: half, ..*scratch }
}

/// A handle that destroys its queue pair on drop.
struct Pair {
    worker: Arc<Worker>,
    number: u64,
}

impl Drop for Pair {
    fn drop(&mut self) {
        self.worker.forget(self.number);
    }
}

struct VerbsOpening {
    queue_pair: QueuePair,
    end: End,
    worker: Arc<Worker>,
    ready: Arc<Ready>,
}

impl Opening for VerbsOpening {
    fn connect(self: Box<Self>, welcome: Vec<u8>) -> BoxFuture<'static, Result<Arc<dyn Link>, FabricError>> {
        Box::pin(async move {
            let Self { queue_pair, end: own, worker, ready } = *self;
            let handshake::Welcome { end, arena, scratch } = handshake::welcome(&welcome, &own, u64::from(HALF))?;
            let queue_pair = worker.setup()?.connect_sender(queue_pair, &own, end).await?;
            let pair = Pair { worker, number: queue_pair.tag() };
            let over = Arc::new(AtomicBool::new(false));
            pair.worker.add(event_loop::Pair::Sending(Sending::new(queue_pair, Arc::clone(&over)))).await?;
            Ok(Arc::new(VerbsLink { pair, arena, scratch, over, ready }) as Arc<dyn Link>)
        })
    }
}

struct VerbsLink {
    pair: Pair,
    /// The peer's arena; `scratch` is its probe memory.
    arena: Memory,
    scratch: Memory,
    over: Arc<AtomicBool>,
    ready: Arc<Ready>,
}

/// Cancels a put on drop.
struct CancelGuard<'a> {
    pair: &'a Pair,
    put: u64,
}

impl CancelGuard<'_> {
    fn abort(&self) {
        self.pair.worker.cancel(self.pair.number, self.put);
    }
}

impl Drop for CancelGuard<'_> {
    fn drop(&mut self) {
        self.abort();
    }
}

impl VerbsLink {
    async fn run_put(
        &self,
        pieces: Vec<Piece>,
        ends: [(u64, u32); 2],
        immediate: Option<u32>,
        deadline: Duration,
        cancel: &CancellationToken,
    ) -> Put {
        let [source, target] = ends;
        let worker = &self.pair.worker;
        let (done, ended) = oneshot::channel();
        let id = worker.number();
        let plan = Plan::new(pieces, self.ready.limits);
        let deadline = Instant::now() + deadline;
        let job = Job { id, plan, source, target, immediate, deadline, done };
        let guard = CancelGuard { pair: &self.pair, put: id };
        let mut put = std::pin::pin!(worker.put(self.pair.number, job, ended));
        let put = tokio::select! {
            biased;
            put = &mut put => put,
            () = cancel.cancelled() => {
                guard.abort();
                put.await
            }
        };
        // The put has ended, so there is nothing to cancel.
        std::mem::forget(guard);
        put
    }
}

impl Link for VerbsLink {
    /// A queue pair's puts take turns, so segments would crowd out its probes and other writes.
    fn takes_segments(&self) -> bool {
        false
    }

    fn put<'a>(
        &'a self,
        pieces: Vec<Piece>,
        number: Option<u64>,
        deadline: Duration,
        cancel: &'a CancellationToken,
    ) -> BoxFuture<'a, Put> {
        Box::pin(async move {
            if let Some(refused) = Put::outside(&pieces, self.arena.bytes) {
                return refused;
            }
            let ends = [(self.ready.arena.address, self.ready.arena_key), (self.arena.address, self.arena.key)];
            self.run_put(pieces, ends, number.map(announced), deadline, cancel).await
        })
    }

    fn probe(&self, payload_bytes: u32, deadline: Duration) -> BoxFuture<'_, Result<(), FabricError>> {
        Box::pin(async move {
            let pieces = scratch::pieces(payload_bytes.clamp(1, MAX_PROBE_BYTES));
            let ends = [(self.ready.scratch.address, self.ready.scratch_key), (self.scratch.address, self.scratch.key)];
            self.run_put(pieces, ends, None, deadline, &CancellationToken::new()).await.result
        })
    }

    fn is_over(&self) -> bool {
        self.over.load(Ordering::Relaxed)
    }
}

/// Truncates the number that announces a put to the 32 bits of immediate data that an RDMA write carries. The result is
/// compared only with numbers awaited on the same queue pair. The receiver assigns the numbers sequentially, so two
/// collide only if they are 2^32 apart, and the hash check would catch such a mix-up.
fn announced(number: u64) -> u32 {
    number as u32
}

struct VerbsEntry {
    pair: Pair,
    arrivals: Arc<Arrivals>,
}

impl Entry for VerbsEntry {
    fn arrived(&self, number: u64) -> BoxFuture<'_, ()> {
        // The callback is empty: the device's completion event wakes the verbs thread, so nothing else has to.
        Box::pin(self.arrivals.arrived(u64::from(announced(number)), || {}))
    }

    /// Destroys the queue pair, which fences the peer. The device accepts packets only for an existing queue pair, and
    /// reports it destroyed only after the last accepted write is in memory. Other sessions of the same peer have their
    /// own queue pairs, and are not affected.
    fn close(&self) -> BoxFuture<'_, bool> {
        Box::pin(self.pair.worker.close_entry(self.pair.number))
    }
}
