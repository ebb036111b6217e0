//! The handle with which tests and programs start, control and inspect a mock engine.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::net::TcpSocket;

use super::process::Shared;
use super::{Counters, Faults, KvCounters, Leg, Options, Seen, StartError, lock, server};

/// A running mock engine. Dropping it stops the engine.
pub struct Engine {
    shared: Arc<Shared>,
    /// A socket that is bound but not listening. It reserves the port while the engine is down.
    _port: TcpSocket,
}

impl Engine {
    /// Starts an engine on the current Tokio runtime. It accepts connections when this returns.
    ///
    /// # Errors
    /// An option is out of range, or the address cannot be bound.
    pub fn start(options: Options) -> Result<Self, StartError> {
        options.validate()?;
        let requested = options.address;
        let listen = || {
            let port = server::bind(requested)?;
            let shared = Arc::new(Shared::new(options, port.local_addr()?));
            server::listen(&shared, shared.process())?;
            Ok(Self { shared, _port: port })
        };
        listen().map_err(|source| StartError::Listen { address: requested, source })
    }

    /// The address of the engine's API, which is also its bootstrap port and its NIXL side channel.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.shared.address
    }

    /// `http://HOST:PORT`.
    #[must_use]
    pub fn url(&self) -> String {
        format!("http://{}", self.shared.address)
    }

    /// The name by which [`Faults::slow_fetch_ms`] and `system_fingerprint` refer to this engine.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.shared.name
    }

    /// Changes the faults of every rank. Requests in flight are affected from their next step on.
    pub fn set_faults(&self, change: impl Fn(&mut Faults)) {
        self.shared.faults.send_modify(|ranks| ranks.iter_mut().for_each(change));
    }

    /// Changes the faults of the rank with this local index; does nothing if there is no such rank.
    pub fn set_rank_faults(&self, rank: usize, change: impl FnOnce(&mut Faults)) {
        self.shared.faults.send_modify(|ranks| _ = ranks.get_mut(rank).map(change));
    }

    /// Removes all faults from every rank.
    pub fn clear_faults(&self) {
        self.set_faults(|faults| *faults = Faults::default());
    }

    /// Kills the engine like SIGKILL: on return, its connections are broken, its KV is gone and its port is closed.
    pub async fn kill(&self) {
        self.shared.process().stop().await;
        self.shared.store.clear();
        self.shared.exited.send_replace(true);
    }

    /// Kills the engine if it runs, and starts it at the same address with empty caches and new engine ids.
    /// Faults stay in effect.
    ///
    /// # Errors
    /// Another program has taken the port.
    pub async fn restart(&self) -> io::Result<()> {
        self.shared.process().stop().await;
        server::relisten(&self.shared)
    }

    /// False from a kill or a crash until the engine is restarted.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        !self.shared.process().exit.is_cancelled()
    }

    /// Waits until the engine is killed or has crashed, and its port is closed. `POST /mock/restart` does not count.
    pub async fn exited(&self) {
        // Cannot fail, because `self` keeps the channel's sender alive.
        _ = self.shared.exited.subscribe().wait_for(|exited| *exited).await;
    }

    /// The counters of each rank, by local index. A restart resets them.
    #[must_use]
    pub fn counters(&self) -> Vec<Counters> {
        self.shared.process().counters()
    }

    /// The counters of the KV that this engine computed for other engines, across restarts.
    #[must_use]
    pub fn kv(&self) -> KvCounters {
        self.shared.store.counters()
    }

    /// The number of requests received for this path, whatever their outcome, across restarts.
    #[must_use]
    pub fn requests(&self, path: &str) -> u64 {
        lock(&self.shared.log).requests(path)
    }

    /// The number of generation requests received as this leg, whatever their outcome, across restarts.
    #[must_use]
    pub fn legs(&self, leg: Leg) -> u64 {
        lock(&self.shared.log).legs(leg)
    }

    /// The number of output checks and trials received, which are requests that Seam generates itself. They can arrive
    /// at any time, so `requests`, `legs`, `newest` and `in_flight` leave them out. The metrics, `counters` and `kv`
    /// include them.
    #[must_use]
    pub fn trials(&self) -> u64 {
        lock(&self.shared.log).trials
    }

    /// The last 64 generation requests, oldest first.
    #[must_use]
    pub fn newest(&self) -> Vec<Seen> {
        lock(&self.shared.log).newest()
    }

    /// Generation requests that are waiting or running.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.shared.process().in_flight.get()
    }

    /// The number of open connections to the engine.
    #[must_use]
    pub fn connections(&self) -> usize {
        self.shared.process().connections.get()
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.shared.dropped.cancel();
    }
}

impl std::fmt::Debug for Engine {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "mock engine {} at {}", self.shared.name, self.shared.address)
    }
}
