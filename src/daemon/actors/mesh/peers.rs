//! The connection pool: one connection to each member, dialled eagerly and usable from any runtime.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use seam_io::net::{Connection, Endpoint, EndpointCounters};
use seam_types::model::NodeName;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;

use super::frames::StreamError;
use super::shared_stream::SharedStream;
use super::stats::{Drops, MeshStats, TrafficKind};

/// Maximum packets queued for a connection that is being dialled.
const MAX_BACKLOG: usize = 16;
/// Maximum peers in the table.
const MAX_PEERS: usize = seam_cores::mesh::MAX_MEMBERS;
/// Two connections opened within this time count as a simultaneous dial.
const SIMULTANEOUS_DIAL: Duration = Duration::from_secs(2);
/// Grace period in which a redundant connection may finish its streams.
const GRACE: Duration = Duration::from_secs(3);
/// Backoff after a failed dial.
const REDIAL: Duration = Duration::from_millis(500);

/// The connections of one node.
pub(super) struct Peers {
    me: NodeName,
    endpoint: Endpoint,
    runtime: Handle,
    stats: Arc<MeshStats>,
    table: Mutex<BTreeMap<NodeName, Peer>>,
    /// Passes each new connection to the task that reads from it.
    opened: tokio::sync::mpsc::Sender<Connection>,
}

struct Peer {
    addr: Option<SocketAddr>,
    is_up: bool,
    connection: watch::Sender<Dial>,
    since: Instant,
    initiator: NodeName,
    backlog: VecDeque<Bytes>,
    /// The connection's shared RPC stream, opened at the first call.
    rpc_channel: Option<Arc<RpcChannel>>,
}

/// A connection and its shared RPC stream.
pub(super) struct RpcChannel {
    pub(super) connection: Connection,
    pub(super) stream: Arc<SharedStream>,
}

#[derive(Clone)]
enum Dial {
    Idle { failed: Option<Instant> },
    InProgress,
    Open(Connection),
}

impl Peers {
    pub(super) fn new(
        me: NodeName,
        endpoint: Endpoint,
        stats: Arc<MeshStats>,
        opened: tokio::sync::mpsc::Sender<Connection>,
    ) -> Arc<Self> {
        let table = Mutex::new(BTreeMap::new());
        Arc::new(Self { me, endpoint, runtime: Handle::current(), stats, table, opened })
    }

    /// Records a live member's address, and dials it if necessary.
    pub(super) fn mark_up(self: &Arc<Self>, name: &NodeName, addr: SocketAddr) {
        let mut table = self.lock();
        if let Some(peer) = entry(&mut table, name) {
            let moved = peer.addr.replace(addr).is_some_and(|old| old != addr);
            peer.is_up = true;
            if moved && peer.open().is_some_and(|connection| connection.remote() != addr) {
                // The member has moved, so the open connection leads to its previous incarnation. Drop it.
                peer.rpc_channel = None;
                peer.connection.send_replace(Dial::Idle { failed: None });
            }
            self.dial(name, peer);
        }
    }

    /// Marks a member as down, so that it gets no calls. Also forgets the members that were already down and have no
    /// connection.
    pub(super) fn mark_down(&self, name: &NodeName) {
        let mut table = self.lock();
        table.retain(|_, peer| {
            peer.is_up || peer.open().is_some() || matches!(*peer.connection.borrow(), Dial::InProgress)
        });
        if let Some(peer) = table.get_mut(name) {
            peer.is_up = false;
            peer.backlog.clear();
        }
    }

    /// Sends a packet, or queues it while the peer is dialled.
    pub(super) fn send(self: &Arc<Self>, to: &NodeName, addr: SocketAddr, packet: Bytes) {
        let mut table = self.lock();
        let Some(peer) = entry(&mut table, to) else { return self.stats.count_drop(Drops::Dial) };
        if let Some(connection) = peer.open() {
            return self.send_on(&connection, packet);
        }
        peer.addr = Some(addr);
        if peer.backlog.len() >= MAX_BACKLOG {
            peer.backlog.pop_front();
            self.stats.count_drop(Drops::Dial);
        }
        peer.backlog.push_back(packet);
        self.dial(to, peer);
    }

    /// The connection to a live member, dialled if necessary.
    pub(super) async fn to_member(self: &Arc<Self>, to: &NodeName) -> Option<Connection> {
        let opening = {
            let mut table = self.lock();
            let peer = table.get_mut(to).filter(|peer| peer.is_up)?;
            if let Some(connection) = peer.open() {
                return Some(connection);
            }
            self.dial(to, peer);
            peer.connection.subscribe()
        };
        opened(opening).await
    }

    /// Returns the shared RPC stream to a live, connected member, and opens the stream if necessary. The stream's task
    /// runs on the runtime of the caller that opened it, so that the mesh's thread is woken only once per batch of
    /// calls.
    pub(super) fn rpc_channel(&self, to: &NodeName) -> Option<Arc<RpcChannel>> {
        let mut table = self.lock();
        let peer = table.get_mut(to).filter(|peer| peer.is_up)?;
        if peer.rpc_channel.as_ref().is_none_or(|shared| !shared.connection.is_open()) {
            let connection = peer.open()?;
            let quinn = connection.quinn().clone();
            let to = to.clone();
            let (stream, driver) = SharedStream::new(async move { Ok(quinn.open_bi().await?) });
            tokio::spawn(async move {
                driver.await.inspect_err(|error| tracing::debug!(%to, %error, "shared stream failed"))
            });
            peer.rpc_channel = Some(Arc::new(RpcChannel { connection, stream }));
        }
        peer.rpc_channel.clone()
    }

    /// The connection to the named node, dialled at `addr` if necessary.
    pub(super) async fn to(self: &Arc<Self>, to: &NodeName, addr: SocketAddr) -> Result<Connection, StreamError> {
        let opening = {
            let mut table = self.lock();
            let peer = entry(&mut table, to).ok_or_else(|| StreamError("too many peers".to_owned()))?;
            if let Some(connection) = peer.open() {
                return Ok(connection);
            }
            peer.addr = Some(addr);
            self.dial(to, peer);
            peer.connection.subscribe()
        };
        opened(opening).await.ok_or_else(|| StreamError(format!("no connection to {to} at {addr}")))
    }

    /// Counters of inbound connections.
    pub(super) fn accepted(&self) -> EndpointCounters {
        self.endpoint.counters()
    }

    /// The open connection to a peer, if there is one.
    pub(super) fn existing(&self, to: &NodeName) -> Option<Connection> {
        self.lock().get(to)?.open()
    }

    /// Adds a new connection. After a simultaneous dial, both ends keep the one opened by the node whose name sorts
    /// first. Otherwise the newer one wins.
    pub(super) fn adopt(&self, connection: Connection, initiator: &NodeName) {
        // Hand the connection to the task that reads new connections. That task lives as long as the mesh, so the send
        // fails only if the task is far behind. In that case, close the connection; the peer will dial again.
        if self.opened.try_send(connection.clone()).is_err() {
            self.stats.count_drop(Drops::Dial);
            self.mark_dial_failed(connection.peer());
            return connection.close("too many connections at once");
        }
        let mut table = self.lock();
        let Some(peer) = entry(&mut table, connection.peer()) else { return };
        let old = peer.open();
        let is_simultaneous = peer.since.elapsed() < SIMULTANEOUS_DIAL && peer.initiator < *initiator;
        let keep_old = is_simultaneous && old.as_ref().is_some_and(|old| old.remote() == connection.remote());
        let surplus = if keep_old { Some(connection) } else { peer.replace(connection, initiator) };
        if !keep_old && let Some(connection) = peer.open() {
            for packet in peer.backlog.drain(..) {
                self.send_on(&connection, packet);
            }
        }
        if let Some(surplus) = surplus {
            self.runtime.spawn(async move {
                tokio::time::sleep(GRACE).await;
                surplus.close("another connection is in use");
            });
        }
    }

    fn dial(self: &Arc<Self>, name: &NodeName, peer: &mut Peer) {
        let Some(addr) = peer.addr else { return };
        match &*peer.connection.borrow() {
            Dial::Open(connection) if connection.is_open() => return,
            Dial::InProgress => return,
            Dial::Idle { failed: Some(at) } if at.elapsed() < REDIAL => return,
            Dial::Idle { .. } | Dial::Open(_) => {}
        }
        peer.connection.send_replace(Dial::InProgress);
        let peers = Arc::clone(self);
        let name = name.clone();
        self.runtime.spawn(async move {
            match peers.endpoint.connect(addr, Some(&name)).await {
                Ok(connection) => peers.adopt(connection, &peers.me),
                Err(error) => {
                    tracing::debug!(peer = %name, %addr, %error, "connect failed");
                    peers.mark_dial_failed(&name);
                }
            }
        });
    }

    fn mark_dial_failed(&self, name: &NodeName) {
        if let Some(peer) = self.lock().get_mut(name) {
            peer.backlog.clear();
            peer.connection.send_if_modified(|dial| {
                let failed = matches!(dial, Dial::InProgress);
                if failed {
                    *dial = Dial::Idle { failed: Some(Instant::now()) };
                }
                failed
            });
        }
    }

    fn send_on(&self, connection: &Connection, packet: Bytes) {
        let bytes = packet.len();
        // The membership protocol tolerates lost packets.
        if connection.quinn().send_datagram(packet).is_ok() {
            self.stats.sent(TrafficKind::Packet, bytes);
        }
    }

    /// Waits up to about 100 ms for queued packets to leave this host.
    pub(super) async fn flush(&self) {
        let connections: Vec<_> = self.lock().values().filter_map(Peer::open).collect();
        for _ in 0..20 {
            let empty = |connection: &Connection| {
                connection.quinn().datagram_send_buffer_space() >= DATAGRAM_BUFFER || !connection.is_open()
            };
            if connections.iter().all(empty) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeName, Peer>> {
        // Nothing panics under the lock, and the table is consistent between changes.
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The size of a mesh connection's datagram send buffer.
const DATAGRAM_BUFFER: usize = 256 * 1024;

impl Peer {
    fn open(&self) -> Option<Connection> {
        match &*self.connection.borrow() {
            Dial::Open(connection) if connection.is_open() => Some(connection.clone()),
            _ => None,
        }
    }

    /// Switches to `connection`, and returns the previous one if it is open.
    fn replace(&mut self, connection: Connection, initiator: &NodeName) -> Option<Connection> {
        let old = self.open();
        self.since = Instant::now();
        self.initiator = initiator.clone();
        self.rpc_channel = None;
        self.connection.send_replace(Dial::Open(connection));
        old
    }
}

fn entry<'a>(table: &'a mut BTreeMap<NodeName, Peer>, name: &NodeName) -> Option<&'a mut Peer> {
    if table.len() >= MAX_PEERS && !table.contains_key(name) {
        let gone = table.iter().find(|(_, peer)| !peer.is_up && peer.open().is_none()).map(|(name, _)| name.clone())?;
        table.remove(&gone);
    }
    let new = || Peer {
        addr: None,
        is_up: false,
        connection: watch::Sender::new(Dial::Idle { failed: None }),
        since: Instant::now(),
        initiator: name.clone(),
        backlog: VecDeque::new(),
        rpc_channel: None,
    };
    Some(table.entry(name.clone()).or_insert_with(new))
}

async fn opened(mut opening: watch::Receiver<Dial>) -> Option<Connection> {
    loop {
        match &*opening.borrow_and_update() {
            Dial::Open(connection) if connection.is_open() => return Some(connection.clone()),
            Dial::InProgress => {}
            Dial::Idle { .. } | Dial::Open(_) => return None,
        }
        opening.changed().await.ok()?;
    }
}
