//! A mock engine's state, by lifetime: across restarts, per incarnation, and per connection.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::error::ApiError;
use super::log::RequestLog;
use super::rank::{Counters, Gauge, Rank};
use super::store::KvStore;
use super::{Faults, Kind, Options, lock, unix_time};

/// The weight of a waiting request, relative to a running one, when vLLM picks a rank.
const WAITING_WEIGHT: usize = 4;

/// The state that survives a restart.
pub(super) struct Shared {
    pub(super) options: Options,
    pub(super) address: SocketAddr,
    pub(super) name: String,
    /// The faults of each rank, by local index.
    pub(super) faults: watch::Sender<Vec<Faults>>,
    pub(super) log: Mutex<RequestLog>,
    pub(super) store: KvStore,
    /// A fetch that has the `slow_link` fault holds this lock while it transfers, so that such fetches queue.
    pub(super) slow_link: tokio::sync::Mutex<()>,
    /// Whether the engine is down with no restart pending.
    pub(super) exited: watch::Sender<bool>,
    /// Cancelled when the engine is dropped. It is the parent of every incarnation's `exit` token.
    pub(super) dropped: CancellationToken,
    process: Mutex<Arc<Process>>,
}

impl Shared {
    pub(super) fn new(options: Options, address: SocketAddr) -> Self {
        let name = options.name.clone().unwrap_or_else(|| format!("mock-{}", address.port()));
        let dropped = CancellationToken::new();
        Self {
            process: Mutex::new(Arc::new(Process::new(&name, &options, dropped.child_token()))),
            faults: watch::Sender::new(vec![options.faults.clone(); options.ranks]),
            log: Mutex::default(),
            store: KvStore::new(options.effective_kv_timeout()),
            slow_link: tokio::sync::Mutex::default(),
            exited: watch::Sender::new(false),
            options,
            address,
            name,
            dropped,
        }
    }

    pub(super) fn process(&self) -> Arc<Process> {
        Arc::clone(&lock(&self.process))
    }

    pub(super) fn replace_process(&self) -> Arc<Process> {
        let process = Arc::new(Process::new(&self.name, &self.options, self.dropped.child_token()));
        *lock(&self.process) = Arc::clone(&process);
        process
    }

    pub(super) fn faults_of(&self, rank: &Rank) -> Faults {
        self.faults.borrow().get(rank.index).cloned().unwrap_or_default()
    }

    pub(super) fn any_rank(&self, has_fault: fn(&Faults) -> bool) -> bool {
        self.faults.borrow().iter().any(has_fault)
    }

    /// Waits while `rank` has the fault or, if no rank is given, while every rank has it. Returns whether it had to
    /// wait.
    pub(super) async fn wait_while(&self, rank: Option<&Rank>, has_fault: fn(&Faults) -> bool) -> bool {
        let is_blocked = |ranks: &[Faults]| match rank {
            Some(rank) => ranks.get(rank.index).is_some_and(has_fault),
            None => ranks.iter().all(has_fault),
        };
        if !is_blocked(&self.faults.borrow()) {
            return false;
        }
        // Cannot fail, because `self` keeps the channel's sender alive.
        _ = self.faults.subscribe().wait_for(|ranks| !is_blocked(ranks)).await;
        true
    }
}

/// One incarnation of an engine, from its start to its exit.
pub(super) struct Process {
    /// Unique among all incarnations of all engines.
    pub(super) id: String,
    /// The start time, since the Unix epoch.
    pub(super) started: Duration,
    pub(super) ranks: Vec<Arc<Rank>>,
    /// Cancelling it ends the listener and every connection.
    pub(super) exit: CancellationToken,
    /// Cancelled once the port refuses connections.
    pub(super) closed: CancellationToken,
    /// Set if another incarnation follows this one's exit.
    pub(super) restarting: AtomicBool,
    pub(super) tasks: TaskTracker,
    pub(super) connections: Gauge,
    pub(super) in_flight: Gauge,
    /// Output checks and trials, which `in_flight` leaves out.
    pub(super) trials_in_flight: Gauge,
    /// Bytes of the bodies of all requests in flight.
    pub(super) body_bytes: Gauge,
    /// Calls in flight that release KV at other engines.
    pub(super) releases: Gauge,
    /// The part of `/metrics` that never changes.
    pub(super) constant_metrics: OnceLock<String>,
    next_number: AtomicUsize,
    next_rank: AtomicUsize,
}

impl Process {
    fn new(name: &str, options: &Options, exit: CancellationToken) -> Self {
        let started = unix_time();
        let id = format!("{name}-{:x}", started.as_nanos());
        Self {
            ranks: (0..options.ranks).map(|index| Arc::new(Rank::new(index, &id, options))).collect(),
            id,
            started,
            exit,
            closed: CancellationToken::new(),
            restarting: AtomicBool::new(false),
            tasks: TaskTracker::new(),
            connections: Gauge::default(),
            in_flight: Gauge::default(),
            trials_in_flight: Gauge::default(),
            body_bytes: Gauge::default(),
            releases: Gauge::default(),
            constant_metrics: OnceLock::new(),
            next_number: AtomicUsize::new(0),
            next_rank: AtomicUsize::new(0),
        }
    }

    /// Makes the process exit, and waits until all of its tasks have ended.
    pub(super) async fn stop(&self) {
        self.exit.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }

    pub(super) fn next_number(&self) -> usize {
        self.next_number.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn counters(&self) -> Vec<Counters> {
        self.ranks.iter().map(|rank| lock(&rank.stats).counters).collect()
    }

    /// Returns the rank that the request names. If it names none, SGLang picks by round robin, and vLLM by round robin
    /// among the least loaded ranks.
    pub(super) fn pick_rank(&self, named: Option<i64>, kind: Kind) -> Result<Arc<Rank>, ApiError> {
        let count = self.ranks.len();
        let rank = match named {
            Some(index) => usize::try_from(index).ok().and_then(|index| self.ranks.get(index)),
            None => {
                let first = self.next_rank.fetch_add(1, Ordering::Relaxed) % count;
                self.ranks.iter().cycle().skip(first).take(count).min_by_key(|rank| match kind {
                    Kind::Vllm => WAITING_WEIGHT * rank.waiting.get() + rank.running.get(),
                    Kind::Sglang => 0,
                })
            }
        };
        rank.cloned().ok_or_else(|| {
            let named = named.unwrap_or_default();
            ApiError::bad_request(format!("data-parallel rank {named} is out of range; allowed 0 to {}", count - 1))
        })
    }
}

/// One client connection, and the engine that it reaches.
pub(super) struct Connection {
    pub(super) shared: Arc<Shared>,
    pub(super) process: Arc<Process>,
    /// The address at which the client reached this engine. Decode engines are told to use the same address.
    pub(super) local_ip: IpAddr,
    /// Set if this connection made the process exit. Unlike the other connections, it may then still send its response.
    pub(super) caused_exit: AtomicBool,
}

impl Connection {
    /// Makes the process exit, and waits until the port refuses connections.
    pub(super) async fn exit_process(&self) {
        self.caused_exit.store(true, Ordering::Relaxed);
        self.process.exit.cancel();
        self.process.closed.cancelled().await;
    }
}
