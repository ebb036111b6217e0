//! The handle to the thread that owns the queue pairs.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::{oneshot, watch};

use super::device::Device;
use super::event_loop::{EventLoop, Pair};
use super::handshake::Memory;
use super::pair::Job;
use super::plan::Limits;
use super::queue_pair::Channel;
use super::setup::Setup;
use super::watch::PortWatch;
use super::{VerbsConfig, VerbsError};
use crate::arena::Arena;
use crate::transport::fabric::{FabricError, Put};
use crate::transport::starting;
use crate::transport::waker::Waker;

/// The capacity of the command queue; further commands are refused.
const MAX_COMMANDS: usize = 1_024;

/// The registered memory and device limits, available once the thread has started.
#[derive(Clone, Debug)]
pub(super) struct Ready {
    pub(super) arena: Memory,
    pub(super) arena_key: u32,
    pub(super) scratch: Memory,
    pub(super) scratch_key: u32,
    pub(super) limits: Limits,
    pub(super) name: String,
}

pub(super) enum Command {
    /// Takes over a connected queue pair.
    Add(Box<Pair>, oneshot::Sender<()>),
    Put(u64, Job),
    /// Destroys a receiving queue pair.
    Close(u64, oneshot::Sender<bool>),
}

/// Queue pairs to release and puts to cancel. The lists need no limit, because they name only existing pairs and puts.
#[derive(Default)]
pub(super) struct Releases {
    pub(super) pairs: Vec<u64>,
    pub(super) puts: Vec<(u64, u64)>,
    pub(super) all: bool,
}

pub(super) struct Shared {
    pub(super) waker: Waker,
    releases: Mutex<Releases>,
    stuck: Mutex<BTreeSet<u64>>,
}

impl Shared {
    pub(super) fn releases(&self) -> MutexGuard<'_, Releases> {
        // No update can panic halfway, so a poisoned lock is safe to use.
        self.releases.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queue pairs that could not be destroyed. The device's limit on queue pairs bounds this set.
    pub(super) fn stuck(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        // No update can panic halfway, so a poisoned lock is safe to use.
        self.stuck.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A handle to the verbs thread.
pub(super) struct Worker {
    commands: SyncSender<Command>,
    shared: Arc<Shared>,
    puts: AtomicU64,
    ended: watch::Receiver<()>,
    setup: Setup,
    pub(super) port: PortWatch,
}

impl Worker {
    /// Opens the device, registers the arena and starts the threads. `receives` says whether peers will put into it.
    pub(super) fn start(
        config: &VerbsConfig,
        address: Option<IpAddr>,
        receives: bool,
        arena: Arc<Arena>,
    ) -> Result<(Self, Ready), VerbsError> {
        let arena_bytes = arena.size();
        let device = Arc::new(Device::open(config, address)?);
        let port = PortWatch::start(Arc::clone(&device))?;
        let waker = Waker::new().map_err(|error| VerbsError::System(format!("eventfd: {error}")))?;
        let shared = Arc::new(Shared { waker, releases: Mutex::default(), stuck: Mutex::default() });
        let (commands, received) = sync_channel(MAX_COMMANDS);
        let (ready, started) = std::sync::mpsc::channel();
        let (alive, ended) = watch::channel(());
        let channel = Arc::new(Channel::new(&device)?);
        let opened = Arc::clone(&device);
        let thread_channel = Arc::clone(&channel);
        let thread_shared = Arc::clone(&shared);
        let run = move || {
            let _ended_when_dropped = alive;
            match EventLoop::new(&opened, thread_channel, receives, arena, thread_shared) {
                Ok((event_loop, known)) => {
                    // Fails only if the caller is gone, in which case the command channel is closed too.
                    let _ = ready.send(Ok(known));
                    event_loop.run(&received);
                }
                Err(error) => drop(ready.send(Err(error))),
            }
        };
        let thread = std::thread::Builder::new().name("seam-verbs".to_owned());
        thread.spawn(run).map_err(|error| VerbsError::System(error.to_string()))?;
        let ready = starting::started(&started, "verbs", arena_bytes).map_err(VerbsError::System)??;
        let setup = Setup::new(device, channel, ready.limits.gather_entries);
        Ok((Self { commands, shared, puts: AtomicU64::new(1), ended, setup, port }, ready))
    }

    /// Returns the handle for setting up queue pairs, or an error if the port is down or the rail is closed.
    pub(super) fn setup(&self) -> Result<&Setup, FabricError> {
        self.check_port()?;
        if self.ended.has_changed().is_err() {
            return Err(ended());
        }
        Ok(&self.setup)
    }

    /// Hands a connected queue pair to the thread. The caller must [`forget`](Self::forget) it later, even if it drops
    /// this future.
    pub(super) async fn add(&self, pair: Pair) -> Result<(), FabricError> {
        let (reply, added) = oneshot::channel();
        self.send_command(Command::Add(Box::new(pair), reply))?;
        added.await.map_err(|_| ended())
    }

    /// Allocates a put number.
    pub(super) fn number(&self) -> u64 {
        self.puts.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) async fn put(&self, pair: u64, job: Job, put: oneshot::Receiver<Put>) -> Put {
        match self.check_port().and_then(|()| self.send_command(Command::Put(pair, job))) {
            Ok(()) => put.await.unwrap_or_else(|_| Put { result: Err(ended()), over: false }),
            Err(error) => Put { result: Err(error), over: true },
        }
    }

    /// Cancels a put.
    pub(super) fn cancel(&self, pair: u64, put: u64) {
        self.shared.releases().puts.push((pair, put));
        self.shared.waker.wake();
    }

    /// Destroys a receiving queue pair. Returns true if nothing can still land through it.
    pub(super) async fn close_entry(&self, pair: u64) -> bool {
        let (reply, closed) = oneshot::channel();
        match self.commands.try_send(Command::Close(pair, reply)) {
            Ok(()) => {
                self.shared.waker.wake();
                // No response means that the thread has exited, after trying to destroy every pair.
                closed.await.unwrap_or_else(|_| !self.shared.stuck().contains(&pair))
            }
            Err(TrySendError::Disconnected(_)) => !self.shared.stuck().contains(&pair),
            Err(TrySendError::Full(_)) => false,
        }
    }

    /// Releases a queue pair.
    pub(super) fn forget(&self, pair: u64) {
        self.shared.releases().pairs.push(pair);
        self.shared.waker.wake();
    }

    /// Stops the thread and waits until it has exited.
    pub(super) async fn close(&self) {
        self.end();
        let mut ended = self.ended.clone();
        // Nothing is ever sent; the channel closes when the thread exits.
        while ended.changed().await.is_ok() {}
    }

    fn end(&self) {
        self.shared.releases().all = true;
        self.shared.waker.wake();
    }

    /// Returns an error if the port is down.
    fn check_port(&self) -> Result<(), FabricError> {
        self.port.down().map_or(Ok(()), |reason| Err(FabricError::PeerGone(reason)))
    }

    fn send_command(&self, command: Command) -> Result<(), FabricError> {
        self.commands.try_send(command).map_err(|error| match error {
            TrySendError::Full(_) => {
                FabricError::Local(format!("the verbs worker's queue is full ({MAX_COMMANDS} calls)"))
            }
            TrySendError::Disconnected(_) => ended(),
        })?;
        self.shared.waker.wake();
        Ok(())
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.end();
    }
}

fn ended() -> FabricError {
    FabricError::Local("the verbs rail was closed".to_owned())
}
