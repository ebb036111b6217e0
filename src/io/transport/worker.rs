//! The worker thread that owns a single-threaded library (NIXL, UCX) for a fabric rail. It takes commands, advances
//! puts (direct writes to a peer's memory) chunk by chunk, and delivers announcements (peers' notices that a put is
//! complete).

mod event_loop;
mod fabric;
mod link;
mod members;
mod put;

use std::collections::BTreeMap;
use std::hash::Hash;
use std::os::fd::BorrowedFd;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use memmap2::MmapRaw;
use seam_types::model::NodeName;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::fabric::scratch;
use super::fabric::{FabricError, Put};
use super::starting;
use super::waker::{Waker, wait};
use crate::arena::{Arena, Segment};
use event_loop::EventLoop;
pub(super) use fabric::Threaded;
pub(super) use members::{Announcement, Members};
use put::{Caller, Job};

/// The capacity of the command queue; further commands are refused.
const MAX_COMMANDS: usize = 1_024;

/// The maximum number of peers whose version mismatch is remembered, so that it is logged only once. With more peers
/// than this, the warnings repeat.
const MAX_SKEWS: usize = 1_024;

/// The state of a library request.
pub(super) enum Progress {
    InFlight,
    Done,
    Failed(FabricError),
}

/// The memory that a put reads locally and writes at the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Area {
    Arena,
    /// Probes go from one half of the scratch memory to the other.
    Scratch,
}

/// The source and destination memory of a put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ends {
    pub(super) area: Area,
    pub(super) from: Segment,
    pub(super) to: Segment,
}

/// A registered memory region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Region {
    pub(super) segment: Segment,
    pub(super) address: usize,
    pub(super) bytes: usize,
}

/// Local address, remote address and length.
pub(super) type Span = (usize, usize, usize);

/// A transfer library, as its worker thread drives it.
pub(super) trait Engine: Sized + 'static {
    /// The library's handle for a peer.
    type Peer: Clone + Eq + Hash + Send + Sync + 'static;
    /// The connection data that peers exchange.
    type ConnectionInfo: Clone + Serialize + DeserializeOwned + Send + Sync + 'static;
    /// A request in flight. Dropping it abandons it, and its bytes may still land.
    type Request;

    /// The library's name, for display.
    const NAME: &'static str;
    /// The name of its welcome message in errors.
    const WELCOME: &'static str;
    /// The longest sleep while a put is in flight.
    const BUSY_SLEEP: Duration;
    /// The longest sleep while only waiting for an announcement.
    const IDLE_SLEEP: Duration;

    /// If these two versions must not be connected, returns the rule that they break, for the error message.
    fn version_rule(_ours: &str, _theirs: &str) -> Option<&'static str> {
        None
    }

    /// Registers a peer with the library.
    fn register(
        &mut self,
        info: &Self::ConnectionInfo,
        node: &NodeName,
        is_used: impl Fn(&Self::Peer) -> bool,
    ) -> Result<Self::Peer, FabricError>;

    /// Removes a peer and its connections. No request to the peer may be in flight.
    fn forget(&mut self, peer: &Self::Peer);

    /// Aborts a peer whose requests did not drain in time. Its remaining requests are dropped next.
    fn abort(&mut self, _peer: &Self::Peer) {}

    /// Starts writing spans into a peer's memory. An error means that nothing was started; later failures are reported
    /// through the request.
    ///
    /// # Safety
    /// Local addresses must be within this host's memory for `ends.area`, which must stay mapped until the engine is
    /// dropped.
    unsafe fn post(&mut self, peer: &Self::Peer, ends: Ends, spans: &[Span]) -> Result<Self::Request, FabricError>;

    /// Polls a request.
    fn progress(&self, request: &mut Self::Request) -> Progress;

    /// Starts a flush, which completes once all writes are in the peer's memory. `None` if completed writes already
    /// guarantee that.
    fn flush(&mut self, peer: &Self::Peer) -> Result<Option<Self::Request>, FabricError>;

    /// Starts sending an announcement to a peer. `None` if it completed immediately.
    fn announce(
        &mut self,
        peer: &Self::Peer,
        announcement: &Announcement,
    ) -> Result<Option<Self::Request>, FabricError>;

    /// Lets the library make progress, and delivers the announcements that it has received. `expects_announcements` is
    /// true while an announcement is awaited, and for a short time after the last put. Returns whether anything
    /// progressed.
    fn poll(&mut self, members: &Members, expects_announcements: bool) -> bool;

    /// Whether the library has internal work pending.
    fn is_busy(&self) -> bool {
        false
    }

    /// Sleeps until the waker is signalled, `limit` has passed, or the library has work.
    fn sleep(&mut self, waker: BorrowedFd<'_>, limit: Duration) {
        wait([waker], Some(limit));
    }
}

/// The memory registered with a library. Stays mapped while this value lives.
pub(super) struct Memory {
    arena: Arc<Arena>,
    scratch: MmapRaw,
}

impl Memory {
    pub(super) fn region(&self, area: Area) -> Region {
        let Self { arena, scratch } = self;
        match area {
            // The whole arena is mapped, so its size fits a `usize`.
            Area::Arena => Region { segment: arena.segment(), address: arena.address(), bytes: arena.size() as usize },
            Area::Scratch => {
                Region { segment: Segment::Dram, address: scratch.as_mut_ptr() as usize, bytes: scratch.len() }
            }
        }
    }

    /// The address that peers' probes write to.
    fn probed(&self) -> u64 {
        self.scratch.as_mut_ptr() as u64 + u64::from(scratch::HALF)
    }
}

/// A peer registered with the library; removed when the last reference is dropped.
struct Remote<E: Engine>(Arc<Registration<E>>);

struct Registration<E: Engine> {
    peer: E::Peer,
    /// The link to the peer has failed permanently.
    over: Arc<AtomicBool>,
    linked_at: Instant,
    sender: Arc<CommandSender<E>>,
}

impl<E: Engine> Remote<E> {
    fn is_over(&self) -> bool {
        self.0.over.load(Ordering::Relaxed)
    }
}

impl<E: Engine> Drop for Registration<E> {
    fn drop(&mut self) {
        // If the command queue is full, the peer stays registered until the worker restarts.
        let _ = self.sender.send_command(Command::Forget(self.peer.clone()));
    }
}

enum Command<E: Engine> {
    /// Registers a peer, given its connection data and its authenticated name.
    Register(E::ConnectionInfo, NodeName, oneshot::Sender<Result<E::Peer, FabricError>>),
    Forget(E::Peer),
    Put(E::Peer, Job, Caller),
    StayAwake,
    Close(oneshot::Sender<()>),
}

/// The command channel to the worker thread, which exits when this is dropped.
struct CommandSender<E: Engine> {
    commands: Option<SyncSender<Command<E>>>,
    waker: Arc<Waker>,
}

impl<E: Engine> CommandSender<E> {
    fn send_command(&self, command: Command<E>) -> Result<(), FabricError> {
        let commands = self.commands.as_ref().ok_or_else(ended::<E>)?;
        commands.try_send(command).map_err(|error| match error {
            TrySendError::Full(_) => {
                FabricError::Local(format!("the {} worker's queue is full ({MAX_COMMANDS} calls)", E::NAME))
            }
            TrySendError::Disconnected(_) => ended::<E>(),
        })?;
        self.waker.wake();
        Ok(())
    }
}

impl<E: Engine> Drop for CommandSender<E> {
    fn drop(&mut self) {
        self.commands = None;
        self.waker.wake();
    }
}

fn ended<E: Engine>() -> FabricError {
    FabricError::Local(format!("{} was closed", E::NAME))
}

/// A handle to the worker thread.
pub(super) struct Worker<E: Engine> {
    sender: Arc<CommandSender<E>>,
    members: Arc<Members>,
    arena: Arc<Arena>,
    /// The address that peers' probes write to.
    scratch: u64,
    /// Whether peers may put into the arena.
    receives: bool,
    /// The library's version.
    version: String,
    info: E::ConnectionInfo,
    /// The last version warning per peer, so that redialling does not repeat it.
    skews: Mutex<BTreeMap<NodeName, String>>,
}

impl<E: Engine> Worker<E> {
    /// Starts the worker thread, and calls `make` on it to load the library and register memory. `version` is the
    /// library's version. `receives` says whether peers will put into the arena. `system` converts the message of a
    /// local system error into the caller's error type.
    pub(super) fn start<X: Send + 'static>(
        arena: Arc<Arena>,
        receives: bool,
        version: String,
        system: fn(String) -> X,
        make: impl FnOnce(&Rc<Memory>) -> Result<(E, E::ConnectionInfo), X> + Send + 'static,
    ) -> Result<Arc<Self>, X> {
        let (commands, received) = sync_channel(MAX_COMMANDS);
        let waker = Arc::new(Waker::new().map_err(|error| system(error.to_string()))?);
        let members = Arc::new(Members::default());
        let (ready, started) = std::sync::mpsc::channel();
        let thread_waker = Arc::clone(&waker);
        let shared = Arc::clone(&members);
        let registered = Arc::clone(&arena);
        let run = move || {
            let scratch = scratch::map().map_err(|error| system(format!("mapping probe memory failed: {error}")));
            let made = scratch.and_then(|scratch| {
                let memory = Rc::new(Memory { arena: registered, scratch });
                Ok((make(&memory)?, memory))
            });
            match made {
                Ok(((engine, info), memory)) => {
                    // Fails only if the caller is gone, in which case the command channel is closed too.
                    let _ = ready.send(Ok((info, memory.probed())));
                    EventLoop::new(engine, memory, shared).run(&received, &thread_waker);
                }
                Err(error) => drop(ready.send(Err(error))),
            }
        };
        std::thread::Builder::new()
            .name(format!("seam-{}", E::NAME.to_lowercase()))
            .spawn(run)
            .map_err(|error| system(error.to_string()))?;
        let (info, scratch) = starting::started(&started, E::NAME, arena.size()).map_err(system)??;
        let sender = Arc::new(CommandSender { commands: Some(commands), waker });
        Ok(Arc::new(Self { sender, members, arena, scratch, receives, version, info, skews: Mutex::default() }))
    }

    /// Logs a version mismatch once per peer; otherwise the operator would see only failing probes.
    fn warn_about_skew(&self, peer: &NodeName, skew: &str) {
        // No update can panic halfway, so a poisoned lock is safe to use.
        let mut skews = self.skews.lock().unwrap_or_else(PoisonError::into_inner);
        if skews.len() >= MAX_SKEWS {
            skews.clear();
        }
        if skews.insert(peer.clone(), skew.to_owned()).is_none_or(|previous| previous != skew) {
            tracing::warn!(%peer, skew, "the peer's transfer library has a different version and may be incompatible");
        }
    }

    /// Registers a peer with the library.
    async fn register(&self, info: E::ConnectionInfo, node: NodeName) -> Result<Remote<E>, FabricError> {
        let (reply, response) = oneshot::channel();
        self.sender.send_command(Command::Register(info, node, reply))?;
        let peer = response.await.unwrap_or_else(|_| Err(ended::<E>()))?;
        let over = Arc::new(AtomicBool::new(false));
        Ok(Remote(Arc::new(Registration { peer, linked_at: Instant::now(), over, sender: Arc::clone(&self.sender) })))
    }

    /// Makes the thread poll without sleeping for a moment.
    fn stay_awake(&self) {
        // A thread whose queue is full is awake anyway.
        let _ = self.sender.send_command(Command::StayAwake);
    }

    async fn put(&self, remote: &Remote<E>, job: Job, cancel: CancellationToken) -> Put {
        let (done, put) = oneshot::channel();
        let caller =
            Caller { cancel, over: Arc::clone(&remote.0.over), linked_at: remote.0.linked_at, done: Some(done) };
        match self.sender.send_command(Command::Put(remote.0.peer.clone(), job, caller)) {
            Ok(()) => put.await.unwrap_or_else(|_| Put { result: Err(ended::<E>()), over: false }),
            Err(error) => Put { result: Err(error), over: true },
        }
    }

    /// Puts `bytes` from the local probe memory to the peer's, which is at `scratch`.
    async fn probe(&self, remote: &Remote<E>, bytes: u32, scratch: u64, deadline: Duration) -> Result<(), FabricError> {
        let job = Job {
            pieces: scratch::pieces(bytes),
            remote: (Segment::Dram, scratch),
            area: Area::Scratch,
            announcement: None,
            segment_of: None,
            deadline,
        };
        // Dropping this future cancels the put; chunks in flight then drain.
        let cancel = CancellationToken::new();
        let _cancelled_when_dropped = cancel.clone().drop_guard();
        self.put(remote, job, cancel).await.result
    }

    /// Stops the thread and waits until it has released the library.
    async fn close(&self) {
        let (done, closed) = oneshot::channel();
        if self.sender.send_command(Command::Close(done)).is_ok() {
            let _ = closed.await;
        }
    }
}
