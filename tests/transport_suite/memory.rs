//! An in-process mock fabric. Puts copy between arenas piece by piece, and can be paused.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use seam_io::arena::Arena;
use seam_io::transport::BoxFuture;
use seam_io::transport::fabric::{Entry, Fabric, FabricError, Greeting, Link, Opening, Piece, Put, Welcome};
use seam_types::model::NodeName;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

const COPIED_AT_ONCE: u64 = 64 * 1024;
/// The suspected cause that a link adds to timeouts.
pub(crate) const DOUBT: &str = "this side's memory may be held";

/// The open entries, by number.
static OPEN: LazyLock<Mutex<BTreeMap<u64, Arc<Inside>>>> = LazyLock::new(Mutex::default);
static NEXT: AtomicU64 = AtomicU64::new(1);

struct Inside {
    arena: Arc<Arena>,
    arrived: watch::Sender<BTreeSet<u64>>,
}

/// Controls that pause the puts of all links of one fabric, and its welcomes.
#[derive(Clone, Default)]
pub(crate) struct Held {
    limit: Arc<watch::Sender<Option<u64>>>,
    drain_ms: Arc<AtomicU64>,
    /// The offset in the peer's arena at which the puts flip a bit.
    pub(crate) spoiled: Arc<Mutex<Option<u64>>>,
    welcomes: Arc<tokio::sync::Mutex<()>>,
    /// The number of links that the fabric has begun to set up.
    pub(crate) greetings: Arc<AtomicU64>,
}

impl Held {
    /// Pauses the puts that would write beyond the first `bytes` of the peer's arena; `None` resumes them.
    pub(crate) fn after(&self, bytes: Option<u64>) {
        let _ = self.limit.send_replace(bytes);
    }

    /// Pauses the welcomes until the guard is dropped.
    pub(crate) async fn welcomes(&self) -> impl Sized {
        self.welcomes.lock().await
    }

    /// Sets the time that an aborted put takes to drain.
    pub(crate) fn drains(&self, time: Duration) {
        self.drain_ms.store(time.as_millis().try_into().unwrap(), Ordering::Relaxed);
    }
}

pub(crate) struct Memory {
    pub(crate) arena: Arc<Arena>,
    pub(crate) held: Held,
    /// Whether closing an entry fences earlier puts.
    pub(crate) fences: bool,
    /// Entries are removed with their fabric, as memory goes with its process.
    pub(crate) entries: Mutex<Vec<u64>>,
}

impl Drop for Memory {
    fn drop(&mut self) {
        let mut open = OPEN.lock().unwrap();
        self.entries.lock().unwrap().iter().for_each(|number| drop(open.remove(number)));
    }
}

struct Inlet {
    number: u64,
    inside: Arc<Inside>,
    fences: bool,
}

struct Outlet {
    arena: Arc<Arena>,
    held: Held,
    number: u64,
}

struct Beginning(Arc<Arena>, Held);

impl Fabric for Memory {
    fn name(&self) -> String {
        "memory".to_owned()
    }

    fn greet<'a>(&'a self, _peer: &'a NodeName) -> BoxFuture<'a, Result<Greeting, FabricError>> {
        let opening = Box::new(Beginning(Arc::clone(&self.arena), self.held.clone()));
        self.held.greetings.fetch_add(1, Ordering::Relaxed);
        Box::pin(async { Ok(Greeting { words: Vec::new(), opening }) })
    }

    fn welcome<'a>(&'a self, _peer: &'a NodeName, _greeting: Vec<u8>) -> BoxFuture<'a, Result<Welcome, FabricError>> {
        Box::pin(async {
            drop(self.held.welcomes().await);
            let number = NEXT.fetch_add(1, Ordering::Relaxed);
            let inside =
                Arc::new(Inside { arena: Arc::clone(&self.arena), arrived: watch::Sender::new(BTreeSet::new()) });
            OPEN.lock().unwrap().insert(number, Arc::clone(&inside));
            self.entries.lock().unwrap().push(number);
            let entry = Arc::new(Inlet { number, inside, fences: self.fences });
            Ok(Welcome { words: number.to_le_bytes().to_vec(), entry })
        })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

impl Opening for Beginning {
    fn connect(self: Box<Self>, welcome: Vec<u8>) -> BoxFuture<'static, Result<Arc<dyn Link>, FabricError>> {
        Box::pin(async move {
            let number = welcome.try_into().map_err(|_| FabricError::Skew("not a number".to_owned()))?;
            Ok(Arc::new(Outlet { arena: self.0, held: self.1, number: u64::from_le_bytes(number) }) as Arc<dyn Link>)
        })
    }
}

impl Outlet {
    fn far(&self) -> Result<Arc<Inside>, FabricError> {
        let open = OPEN.lock().unwrap();
        open.get(&self.number).cloned().ok_or_else(|| FabricError::PeerGone("the peer's memory is gone".to_owned()))
    }

    async fn copy(&self, pieces: Vec<Piece>, number: Option<u64>) -> Result<(), FabricError> {
        let mut held = self.held.limit.subscribe();
        for piece in pieces {
            let mut done = 0;
            while done < piece.bytes {
                let at = piece.remote + done;
                held.wait_for(|most| most.is_none_or(|most| at < most)).await.unwrap();
                let bytes = (piece.bytes - done).min(COPIED_AT_ONCE);
                let mut buffer = vec![0; usize::try_from(bytes).unwrap()];
                self.arena.read_into(piece.local + done, &mut buffer).unwrap();
                if let Some(spoiled) = *self.held.spoiled.lock().unwrap()
                    && (at..at + bytes).contains(&spoiled)
                {
                    buffer[usize::try_from(spoiled - at).unwrap()] ^= 1;
                }
                let far = self.far()?;
                let written = far.arena.write(at, &buffer);
                written.map_err(|error| FabricError::Protection(error.to_string()))?;
                done += bytes;
                tokio::task::yield_now().await;
            }
        }
        self.far()?.arrived.send_modify(|arrived| {
            arrived.extend(number);
        });
        Ok(())
    }
}

impl Link for Outlet {
    fn put<'a>(
        &'a self,
        pieces: Vec<Piece>,
        number: Option<u64>,
        deadline: Duration,
        cancel: &'a CancellationToken,
    ) -> BoxFuture<'a, Put> {
        Box::pin(async move {
            let result = tokio::select! {
                () = cancel.cancelled() => Err(FabricError::Cancelled),
                copied = tokio::time::timeout(deadline, self.copy(pieces, number)) =>
                    copied.unwrap_or(Err(FabricError::TimedOut)),
            };
            if result.is_err() {
                tokio::time::sleep(Duration::from_millis(self.held.drain_ms.load(Ordering::Relaxed))).await;
            }
            Put { result, over: true }
        })
    }

    fn probe(&self, payload_bytes: u32, deadline: Duration) -> BoxFuture<'_, Result<(), FabricError>> {
        Box::pin(async move {
            let mut held = self.held.limit.subscribe();
            let free = held.wait_for(|most| most.is_none_or(|most| u64::from(payload_bytes) < most));
            tokio::time::timeout(deadline, free).await.map_err(|_| FabricError::TimedOut)?.unwrap();
            self.far().map(drop)
        })
    }

    fn doubt(&self) -> Option<String> {
        Some(DOUBT.to_owned())
    }
}

impl Entry for Inlet {
    fn arrived(&self, number: u64) -> BoxFuture<'_, ()> {
        let mut arrived = self.inside.arrived.subscribe();
        Box::pin(async move {
            arrived.wait_for(|arrived| arrived.contains(&number)).await.unwrap();
        })
    }

    fn close(&self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            OPEN.lock().unwrap().remove(&self.number);
            self.fences
        })
    }
}
