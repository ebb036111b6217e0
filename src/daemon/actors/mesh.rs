//! The gossip actor and its networking, on a dedicated thread.
//!
//! ```text
//! connections ──▶ packets ─────▶ mailbox ──▶ gossip actor (mesh core) ──▶ events
//!      │                            ▲              │
//!      ├──▶ exchanges ──────────────┘              └──▶ peers (connections)
//!      └──▶ lease calls ──▶ LeaseServer
//! ```
//!
//! Lease calls bypass the actor. They go from the caller's runtime straight to the peer's connection, where they share
//! one stream.

mod actor;
mod calls;
mod error;
mod exchange;
mod frames;
mod generation;
mod lease_server;
mod mailbox;
mod message;
mod name_conflict;
mod peers;
mod requests;
mod seeds;
mod serve;
mod settings;
mod shared_stream;
mod stats;
mod thread;
mod views;

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use ractor::ActorRef;
use seam_cores::mesh::{Input, RecordSigner, first};
use seam_io::net::{Endpoint, EndpointCounters, NetError, NodeIdentity, RenewError};
use seam_types::api::MemberLine;
use seam_types::codec::{self, Wire as _};
use seam_types::model::{
    Generation, HostRecord, LeaseCall, LeaseCallReply, LoadRecord, NodeName, NodeRecord, Order, PathsRecord,
};
use tokio::sync::{oneshot, watch};

use self::actor::Shared;
use self::frames::{Kind, StreamError, check_reply, lease_call};
use self::mailbox::{Latest, Mailbox};
use self::message::Message;
use self::peers::Peers;
use self::settings::validate;
use self::views::View;
use crate::clock::Clock;
pub use actor::EventSink;
pub use error::MeshStartError;
pub use lease_server::LeaseServer;
pub(crate) use requests::Responses;
pub(crate) use settings::Incarnation;
pub use settings::MeshSettings;
pub use stats::{Drops, MeshStats, TrafficKind};

/// A handle to this node's mesh membership. Clones share it; the mesh stops when the last is dropped.
#[derive(Clone)]
pub struct MeshHandle {
    inner: Arc<Inner>,
}

struct Inner {
    addr: Mutex<SocketAddr>,
    actor: ActorRef<Message>,
    peers: Arc<Peers>,
    mailbox: Mailbox,
    latest: Arc<Latest>,
    shared: Arc<Shared>,
    stats: Arc<MeshStats>,
    endpoint: Endpoint,
    ended: watch::Receiver<bool>,
    /// Dropping this sender stops the mesh's thread.
    _running: oneshot::Sender<()>,
}

impl MeshHandle {
    /// Listens, determines this incarnation's generation, and starts to join. Startup takes about a second if the seeds
    /// do not respond. The join is retried in the background indefinitely.
    ///
    /// # Errors
    /// See [`MeshStartError`].
    pub async fn start(
        settings: MeshSettings,
        identity: Arc<NodeIdentity>,
        events: EventSink,
        leases: Arc<dyn LeaseServer>,
    ) -> Result<Self, MeshStartError> {
        let incarnation = Incarnation { clock: Clock::start(), is_stored: true, tape: Box::new(|_| Ok(None)) };
        Self::start_incarnation(settings, identity, events, leases, incarnation).await
    }

    /// As [`start`](Self::start), with the clock and journal of an agent.
    pub(crate) async fn start_incarnation(
        settings: MeshSettings,
        identity: Arc<NodeIdentity>,
        events: EventSink,
        leases: Arc<dyn LeaseServer>,
        incarnation: Incarnation,
    ) -> Result<Self, MeshStartError> {
        validate(&settings, &identity)?;
        thread::start(settings, identity, events, leases, incarnation).await
    }

    /// This incarnation's generation. It increases if this node learns that a higher generation has been used under its
    /// name.
    #[must_use]
    pub fn generation(&self) -> Generation {
        self.inner.shared.generation.load(Ordering::Relaxed)
    }

    /// The advertised address.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        *self.inner.addr.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the advertised address; port 0 means the bound port.
    pub fn set_addr(&self, mut addr: SocketAddr) {
        if addr.port() == 0 {
            addr.set_port(self.inner.endpoint.local_addr().port());
        }
        *self.inner.addr.lock().unwrap_or_else(PoisonError::into_inner) = addr;
        // Fails only if the actor has stopped.
        let _ = self.inner.actor.cast(Message::Input(Input::Moved(addr), None));
    }

    /// Whether this node has reached a peer, or has no seeds to reach.
    #[must_use]
    pub fn joined(&self) -> bool {
        self.inner.shared.joined.load(Ordering::Relaxed)
    }

    /// Whether this node had no seeds other than itself when it started.
    pub(crate) fn is_only_seed(&self) -> bool {
        self.inner.shared.is_only_seed.load(Ordering::Relaxed)
    }

    /// Publishes this node's record.
    pub fn publish_node(&self, record: NodeRecord) {
        self.publish(Input::PublishNode(record));
    }

    /// Publishes this node's load. Updates that arrive together are coalesced to the last.
    pub fn publish_load(&self, record: LoadRecord) {
        self.publish(Input::PublishLoad(record));
    }

    /// Publishes the complete list of this node's unhealthy paths. See `MAX_CHUNKS` and
    /// `MAX_RUMOUR` in the mesh core for the limits.
    pub fn publish_paths(&self, chunks: Vec<PathsRecord>) {
        self.publish(Input::PublishPaths(chunks));
    }

    /// Calls another node's ledger. Returns `None` on failure or timeout; the call may still have taken effect.
    pub async fn call_lease(&self, node: &NodeName, call: LeaseCall, deadline: Duration) -> Option<LeaseCallReply> {
        let reply = tokio::time::timeout(deadline, self.inner.call(node, &call)).await.ok()?;
        reply.inspect_err(|error| tracing::debug!(%node, %error, "lease call failed")).ok()
    }

    /// As [`Self::request_stream`], for a request with one short, prompt response. The caller must apply a timeout.
    pub(crate) async fn request_once(&self, node: &NodeName, request: &[u8]) -> Option<Vec<u8>> {
        let Inner { peers, stats, .. } = &*self.inner;
        let call = frames::encode_request(Kind::Json, request).ok()?;
        stats.sent(TrafficKind::Question, request.len());
        let response = calls::call(peers, node, &call, requests::MAX_RESPONSE_BYTES).await;
        let response = response.inspect_err(|error| tracing::debug!(%node, %error, "peer request failed")).ok()?;
        stats.received(TrafficKind::Question, response.len());
        Some(response)
    }

    /// Sends a JSON request to another node. Returns `None` if it cannot be sent.
    pub(crate) async fn request_stream(&self, node: &NodeName, request: &[u8]) -> Option<Responses> {
        Responses::request(&self.inner.peers, &self.inner.stats, node, request).await
    }

    /// Another node's IP address and round-trip time, or `None` if it is unreachable.
    pub async fn round_trip(&self, node: &NodeName) -> Option<(IpAddr, Duration)> {
        let connection = self.inner.peers.to_member(node).await?;
        Some((connection.remote().ip(), connection.quinn().rtt()))
    }

    /// Switches to `identity`, a renewed certificate of this node. New connections present it, and all of this node's
    /// records are signed again with its key. Open connections stay. Until the new node record has spread, which takes
    /// a few exchanges, peers may refuse and count records signed with the new key.
    ///
    /// # Errors
    /// See [`RenewError`]; the identity is then unchanged.
    pub fn set_identity(&self, identity: &NodeIdentity) -> Result<(), RenewError> {
        let signer =
            RecordSigner::from_pkcs8(identity.private_key_pkcs8()).map_err(|error| NetError::Tls(error.to_string()))?;
        self.inner.endpoint.set_identity(identity)?;
        let certificate = identity.certificate_for_mesh();
        // Fails only if the actor has stopped.
        let _ = self.inner.actor.cast(Message::Renewed { signer: Box::new(signer), certificate });
        Ok(())
    }

    /// The current identity.
    pub fn identity(&self) -> NodeIdentity {
        self.inner.endpoint.identity()
    }

    /// Publishes this node's host record.
    pub(crate) fn publish_host(&self, record: HostRecord) {
        self.publish(Input::PublishHost(record));
    }

    /// Publishes this node's active orders, as part of its host record.
    pub(crate) fn publish_orders(&self, orders: Vec<Order>) {
        if self.inner.latest.put_orders(orders) {
            // Fails only if the actor has stopped.
            let _ = self.inner.actor.cast(Message::Publish);
        }
    }

    /// All known members, including this node.
    pub async fn members(&self) -> Vec<MemberLine> {
        self.view(View::Members).await.unwrap_or_default()
    }

    /// Every current record, as JSON.
    pub async fn records(&self) -> Vec<serde_json::Value> {
        self.view(View::Records).await.unwrap_or_default()
    }

    /// The kind of every record that this node holds, and its age in milliseconds.
    pub(crate) async fn record_ages_ms(&self) -> Vec<(&'static str, u64)> {
        self.view(View::Ages).await.unwrap_or_default()
    }

    /// Whether another member recently left cleanly, as opposed to dying. Does not wait for the gossip actor.
    pub fn has_left(&self, node: &NodeName) -> bool {
        self.inner.shared.has_left(node)
    }

    /// The mesh's counters.
    #[must_use]
    pub fn stats(&self) -> &MeshStats {
        &self.inner.stats
    }

    /// Counters of inbound connections.
    #[must_use]
    pub fn connections(&self) -> EndpointCounters {
        self.inner.peers.accepted()
    }

    /// Announces this node's departure and stops the mesh.
    pub async fn leave(&self) {
        let (done, left) = oneshot::channel();
        // If the actor has already stopped, there is nothing left to do.
        if self.inner.actor.cast(Message::Leave(done)).is_ok() {
            let _ = left.await;
        }
        self.ended().await;
    }

    /// Waits until the mesh has stopped. Unless `leave` was called, that is a failure.
    pub async fn ended(&self) {
        // An error means that the sender was dropped, which also shows that the thread has ended.
        let _ = self.inner.ended.clone().wait_for(|ended| *ended).await;
    }

    /// The cause of an unexpected stop, if known. The only such cause is an older process with the same node name.
    #[must_use]
    pub fn fault(&self) -> Option<&str> {
        self.inner.shared.fault.get().map(String::as_str)
    }

    /// Publishes the record in a `Publish…` input.
    pub fn publish(&self, input: Input) {
        if self.inner.latest.put(input) {
            // Fails only if the actor has stopped.
            let _ = self.inner.actor.cast(Message::Publish);
        }
    }

    async fn view<T>(&self, query: impl FnOnce(oneshot::Sender<T>) -> View) -> Option<T> {
        let permit = self.inner.mailbox.acquire().await;
        let (reply, response) = oneshot::channel();
        self.inner.actor.cast(Message::View(query(reply), permit)).ok()?;
        response.await.ok()
    }
}

impl Inner {
    async fn call(&self, node: &NodeName, call: &LeaseCall) -> Result<LeaseCallReply, StreamError> {
        let (request, bytes) = lease_call(call)?;
        self.stats.sent(TrafficKind::Lease, bytes);
        let response = calls::call(&self.peers, node, &request, first::CallReply::LIMIT).await?;
        self.stats.received(TrafficKind::Lease, response.len());
        let reply = codec::decode::<first::CallReply>(&response).map_err(StreamError::broken)?.into();
        check_reply(node, call, &reply).map(|()| reply)
    }
}

#[cfg(test)]
mod tests;
