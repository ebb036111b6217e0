//! A rail's pool of outgoing QUIC connections. It makes one connection attempt at a time for each key, and drops
//! connections that have gone silent.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use seam_types::model::NodeName;

use super::blocks::Deadline;
use super::slots::{Slot, Slots};
use super::{PathError, Peer};
use crate::net::{Connection, Endpoint, NetError};

/// The size of the pool; the least recently used connection is evicted.
const MAX_CONNECTIONS: usize = 2_048;

/// The use of a connection. Each purpose has a separate connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Purpose {
    /// Small messages and probes, which bulk data must not delay.
    Small,
    Bulk,
}

type Key = (NodeName, SocketAddr, Purpose);

pub(super) struct Dialer {
    endpoint: Endpoint,
    cached: Slots<Key, Connection>,
}

impl Dialer {
    pub(super) fn new(endpoint: Endpoint) -> Self {
        Self { endpoint, cached: Slots::new(MAX_CONNECTIONS) }
    }

    /// Runs `work` on the connection to `peer` for `purpose`, dialling first if needed, all within `deadline`. If the
    /// peer turns out to have restarted since the cached connection was opened, `work` is retried once on a new
    /// connection. If `work` times out and no datagram arrived while it ran, the connection is dropped, because the
    /// peer may have restarted.
    pub(super) async fn run<T>(
        &self,
        peer: &Peer,
        purpose: Purpose,
        deadline: &Deadline,
        work: impl AsyncFnOnce(Connection) -> Result<T, PathError> + Clone,
    ) -> Result<T, PathError> {
        self.run_with_grace(peer, purpose, (deadline, Duration::ZERO), work).await
    }

    /// Like [`run`](Self::run), but gives `work` an extra `grace` period if the peer has sent anything on the
    /// connection between the start of `work` and the deadline.
    pub(super) async fn run_with_grace<T>(
        &self,
        peer: &Peer,
        purpose: Purpose,
        (deadline, grace): (&Deadline, Duration),
        work: impl AsyncFnOnce(Connection) -> Result<T, PathError> + Clone,
    ) -> Result<T, PathError> {
        let addr = peer
            .address
            .parse()
            .map_err(|_| PathError::Local(format!("address of {}: {:?} is not IP:PORT", peer.node, peer.address)))?;
        let slot = self.cached.slot((peer.node.clone(), addr, purpose));
        // The connection in use, and the number of datagrams that it had received before this attempt.
        let used = Mutex::new(None);
        let used = || used.lock().unwrap_or_else(PoisonError::into_inner);
        let mut attempt = pin!(async {
            let connection = self.connection(&slot, peer, addr).await?;
            *used() = Some((connection.clone(), datagrams_received(&connection)));
            let done = work.clone()(connection.clone()).await;
            if done.is_ok() || !connection.is_of_earlier_life() {
                return done;
            }
            let connection = self.connection(&slot, peer, addr).await?;
            *used() = Some((connection.clone(), datagrams_received(&connection)));
            work(connection).await
        });
        if let Ok(done) = deadline.within(Duration::ZERO, &mut attempt).await {
            return done;
        }
        let timed_out = PathError::TimedOut { peer: peer.node.clone(), limit_ms: millis(deadline.limit), doubt: None };
        let Some((connection, before)) = used().take() else { return Err(timed_out) };
        if datagrams_received(&connection) != before {
            return deadline.within(grace, attempt).await.unwrap_or(Err(timed_out));
        }
        if let Ok(mut cached) = slot.try_lock() {
            cached.take_if(|cached| cached.quinn().stable_id() == connection.quinn().stable_id());
        }
        Err(timed_out)
    }

    /// Drops the cached connections to a peer, which are useless once it has restarted.
    pub(super) fn forget(&self, node: &NodeName) {
        self.cached.forget(|(peer, _, _)| peer == node);
    }

    /// Drops every cached connection.
    pub(super) fn clear(&self) {
        self.cached.clear();
    }

    async fn connection(
        &self,
        slot: &Slot<Connection>,
        peer: &Peer,
        addr: SocketAddr,
    ) -> Result<Connection, PathError> {
        let mut cached = slot.lock().await;
        if let Some(connection) = cached.as_ref().filter(|connection| connection.is_open()) {
            return Ok(connection.clone());
        }
        *cached = None;
        let connection = self.endpoint.connect(addr, Some(&peer.node)).await.map_err(|error| match error {
            NetError::Unreachable { detail, .. } => PathError::PeerGone { peer: peer.node.clone(), detail },
            NetError::Identity { detail, .. } => PathError::Refused { peer: peer.node.clone(), detail },
            NetError::Bind { .. } | NetError::Tls(_) | NetError::Full { .. } | NetError::Closed => {
                PathError::Local(error.to_string())
            }
        })?;
        *cached = Some(connection.clone());
        Ok(connection)
    }
}

/// Datagrams that have arrived on a connection.
fn datagrams_received(connection: &Connection) -> u64 {
    connection.quinn().stats().udp_rx.datagrams
}

pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
