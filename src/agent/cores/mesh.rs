//! The gossip actor and the network around it, on a thread of its own.
//!
//! ```text
//! connections ──▶ packets ─────▶ mailbox ──▶ gossip actor (mesh core) ──▶ events
//!      │                            ▲              │
//!      ├──▶ exchanges ──────────────┘              └──▶ peers (connections)
//!      └──▶ lease calls ──▶ LeaseServer
//! ```
//!
//! Lease calls never pass through the actor: they go straight to the connection of the peer that
//! is asked, from whichever runtime asks, and share one stream of it.

mod actor;
mod calls;
mod exchange;
mod frames;
mod generation;
mod line;
mod mailbox;
mod peers;
mod questions;
mod rivals;
mod seeds;
mod serve;
mod stats;
mod thread;
mod views;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::BoxFuture;
use ractor::ActorRef;
use tokio::sync::{mpsc, oneshot, watch};

use self::actor::{Message, Shared};
use self::frames::{Kind, StreamError, check_reply, lease_call};
use self::mailbox::{Latest, Mailbox};
use self::peers::Peers;
use self::views::View;
use crate::agent::clock::Clock;
use crate::agent::cores::journal::TapeOf;
use crate::api::MemberLine;
use crate::codec::{self, Wire as _};
use crate::mesh::{Input, MeshCore, MeshEvent, MeshSize, NotEd25519, RecordSigner, first};
use crate::model::{
    Generation, HostRecord, LeaseCall, LeaseCallReply, LoadRecord, NodeName, NodeRecord, Order, PathsRecord,
};
use crate::net::{Endpoint, EndpointCounters, InvalidHostPort, NetError, NodeIdentity, RenewError};
pub(crate) use questions::Answers;
pub use stats::{Drops, MeshStats, TrafficKind};

/// Called with every event, in order, on the mesh's own thread: it must not wait.
pub type EventSink = Arc<dyn Fn(MeshEvent) + Send + Sync>;

/// The mesh's part of the configuration.
#[derive(Clone, Debug)]
pub struct MeshSettings {
    /// This node; the name in its certificate.
    pub node: NodeName,
    /// Its cluster.
    pub cluster: String,
    /// Where to listen; port 0 takes any.
    pub bind: SocketAddr,
    /// Where others reach this node, if not at `bind`; port 0 stands for the bound one.
    pub advertise: Option<SocketAddr>,
    /// Addresses or host names with ports of some of the others.
    pub seeds: Vec<String>,
    /// How fast the mesh beats.
    pub size: MeshSize,
    /// Where the generation is kept.
    pub data_dir: PathBuf,
    /// Seeds every random choice of the mesh core.
    pub seed: u64,
}

/// Answers the lease calls of others.
pub trait LeaseServer: Send + Sync + 'static {
    /// Answers one call; `from` is the name in the caller's certificate, and the holder that an
    /// ask names. Runs on the mesh's own thread, or on the runtime that started the mesh.
    fn call<'a>(&'a self, from: &'a NodeName, call: LeaseCall) -> BoxFuture<'a, LeaseCallReply>;

    /// Answers a question in JSON, once or for as long as there is something to say; `answers` closes when
    /// the asker is gone. What is not understood has no answer, as here.
    fn answer<'a>(
        &'a self,
        from: &'a NodeName,
        question: Vec<u8>,
        answers: mpsc::Sender<Vec<u8>>,
    ) -> BoxFuture<'a, ()> {
        let _ = (from, question, answers);
        Box::pin(std::future::ready(()))
    }
}

/// Why the mesh did not start. Nothing runs then.
#[derive(Debug, thiserror::Error)]
pub enum MeshStartError {
    /// Others could not reach this node.
    #[error("mesh.advertise: missing; mesh.bind = {bind} is no address that others can reach")]
    NoAddress {
        /// What it would listen on.
        bind: SocketAddr,
    },
    /// Nor could they at the address that they would be told.
    #[error("mesh.advertise: found {advertise}, allowed a concrete address that others can reach")]
    Unspecified {
        /// What they would be told.
        advertise: SocketAddr,
    },
    /// A seed is no address and no name.
    #[error("mesh.seeds[{index}]: {source}")]
    Seed {
        /// Which one, counted from 0.
        index: usize,
        /// What is wrong with it.
        source: InvalidHostPort,
    },
    /// The identity is not the one configured.
    #[error("{field}: {configured:?} is configured, the certificate says {certificate:?}")]
    OtherIdentity {
        /// Which part of it.
        field: &'static str,
        /// What is configured.
        configured: String,
        /// What the certificate says.
        certificate: String,
    },
    /// The node's key cannot sign records.
    #[error(transparent)]
    Key(#[from] NotEd25519),
    /// The endpoint could not be made.
    #[error(transparent)]
    Net(#[from] NetError),
    /// The generation could not be kept.
    #[error("node.data_dir {}: {detail}", dir.display())]
    DataDir {
        /// The folder.
        dir: PathBuf,
        /// What is wrong.
        detail: String,
    },
    /// Another process of the same name takes part in the mesh.
    #[error("node.name: {node} takes part already, at {addr}")]
    NameTaken {
        /// The name.
        node: NodeName,
        /// Where the other one listens.
        addr: SocketAddr,
    },
    /// The journal could not begin.
    #[error("cannot start the journal's thread: {0}")]
    Journal(std::io::Error),
    /// The system refused a thread or a runtime.
    #[error("cannot start the mesh's thread: {0}")]
    Thread(String),
}

/// What the mesh core shares with the other cores of one life.
pub(crate) struct Life {
    pub(crate) clock: Clock,
    /// Whether its generation is stored in `data_dir`. If not, it follows from the clock and from what members know.
    pub(crate) is_stored: bool,
    /// Called once, when the number of the life is known, before the core's first turn.
    pub(crate) tape: Box<dyn FnOnce(Generation) -> std::io::Result<TapeOf<MeshCore>> + Send>,
}

/// One node's place in the mesh. Clones share it; the mesh ends with the last one.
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
    /// Its end is the thread's sign to stop.
    _running: oneshot::Sender<()>,
}

impl MeshHandle {
    /// Listens, finds out which life this is, and starts to join; with seeds that do not answer
    /// this takes about a second. The join itself goes on in the background, for ever if need be.
    ///
    /// # Errors
    /// See [`MeshStartError`]; nothing runs then.
    pub async fn start(
        settings: MeshSettings,
        identity: Arc<NodeIdentity>,
        events: EventSink,
        leases: Arc<dyn LeaseServer>,
    ) -> Result<Self, MeshStartError> {
        let life = Life { clock: Clock::start(), is_stored: true, tape: Box::new(|_| Ok(None)) };
        Self::start_life(settings, identity, events, leases, life).await
    }

    /// As [`start`](Self::start), as part of a larger life.
    pub(crate) async fn start_life(
        settings: MeshSettings,
        identity: Arc<NodeIdentity>,
        events: EventSink,
        leases: Arc<dyn LeaseServer>,
        life: Life,
    ) -> Result<Self, MeshStartError> {
        check(&settings, &identity)?;
        thread::start(settings, identity, events, leases, life).await
    }

    /// This life. It grows if a later life of this node's name turns up.
    #[must_use]
    pub fn generation(&self) -> Generation {
        self.inner.shared.generation.load(Ordering::Relaxed)
    }

    /// Where others reach this node.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        *self.inner.addr.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Others reach this node here from now on; port 0 stands for the bound one.
    pub fn set_addr(&self, mut addr: SocketAddr) {
        if addr.port() == 0 {
            addr.set_port(self.inner.endpoint.local_addr().port());
        }
        *self.inner.addr.lock().unwrap_or_else(PoisonError::into_inner) = addr;
        // An actor that is gone tells nobody.
        let _ = self.inner.actor.cast(Message::Input(Input::Moved(addr), None));
    }

    /// Whether this node has met another, or was told of no other.
    #[must_use]
    pub fn joined(&self) -> bool {
        self.inner.shared.joined.load(Ordering::Relaxed)
    }

    /// What this node says it is, from now on.
    pub fn publish_node(&self, record: NodeRecord) {
        self.publish(Input::PublishNode(record));
    }

    /// Its headroom, from now on. Of several that are published at once only the last counts.
    pub fn publish_load(&self, record: LoadRecord) {
        self.publish(Input::PublishLoad(record));
    }

    /// Its paths that are not healthy, from now on, all of them; see [`crate::mesh::MAX_CHUNKS`]
    /// and [`crate::mesh::MAX_RUMOUR`] for how many fit.
    pub fn publish_paths(&self, chunks: Vec<PathsRecord>) {
        self.publish(Input::PublishPaths(chunks));
    }

    /// Asks another node's ledger. Nothing comes back if it could not be asked, or did not answer
    /// in time; it may have done what was asked all the same.
    pub async fn call_lease(&self, node: &NodeName, call: LeaseCall, deadline: Duration) -> Option<LeaseCallReply> {
        let reply = tokio::time::timeout(deadline, self.inner.call(node, &call)).await.ok()?;
        reply.inspect_err(|error| tracing::debug!(%node, %error, "lease call failed")).ok()
    }

    /// As [`ask`](Self::ask), for a question whose one answer is short and comes soon. It waits for as long as it is
    /// polled.
    pub(crate) async fn ask_briefly(&self, node: &NodeName, question: &[u8]) -> Option<Vec<u8>> {
        let Inner { peers, stats, .. } = &*self.inner;
        let call = frames::question(Kind::Json, question).ok()?;
        stats.sent(TrafficKind::Question, question.len());
        let answer = calls::call(peers, node, &call, questions::MAX_ANSWER).await;
        let answer = answer.inspect_err(|error| tracing::debug!(%node, %error, "no answer")).ok()?;
        stats.received(TrafficKind::Question, answer.len());
        Some(answer)
    }

    /// Asks another node in JSON; nothing comes back if it cannot be asked.
    pub(crate) async fn ask(&self, node: &NodeName, question: &[u8]) -> Option<Answers> {
        Answers::to(&self.inner.peers, &self.inner.stats, node, question).await
    }

    /// Where another node is connected, and how long a round trip to it takes; none if it cannot be reached.
    pub(crate) async fn round_trip(&self, node: &NodeName) -> Option<(IpAddr, Duration)> {
        let connection = self.inner.peers.to_member(node).await?;
        Some((connection.remote().ip(), connection.quinn().rtt()))
    }

    /// Presents `identity`, a renewed certificate of this node, from now on: new connections prove
    /// it, and every record of this node is signed anew with its key. Open connections stay. Until
    /// the new node record has reached everyone, which takes a few exchanges, others may refuse
    /// and count what the new key signed.
    ///
    /// # Errors
    /// See [`RenewError`]; nothing changed then.
    pub fn set_identity(&self, identity: &NodeIdentity) -> Result<(), RenewError> {
        let signer =
            RecordSigner::from_pkcs8(identity.private_key_pkcs8()).map_err(|error| NetError::Tls(error.to_string()))?;
        self.inner.endpoint.set_identity(identity)?;
        let certificate = identity.certificate_for_mesh();
        // An actor that is gone signs nothing.
        let _ = self.inner.actor.cast(Message::Renewed { signer: Box::new(signer), certificate });
        Ok(())
    }

    /// What this node presents now.
    pub(crate) fn identity(&self) -> NodeIdentity {
        self.inner.endpoint.identity()
    }

    /// What this node says of itself beyond all that, from now on.
    pub fn publish_host(&self, record: HostRecord) {
        self.publish(Input::PublishHost(record));
    }

    /// The orders that it has given and that hold, from now on; they stand in that record.
    pub(crate) fn publish_orders(&self, orders: Vec<Order>) {
        if self.inner.latest.put_orders(orders) {
            // An actor that is gone publishes nothing.
            let _ = self.inner.actor.cast(Message::Publish);
        }
    }

    /// Everyone known, this node included.
    pub async fn members(&self) -> Vec<MemberLine> {
        self.view(View::Members).await.unwrap_or_default()
    }

    /// Every record that holds, as JSON.
    pub async fn records(&self) -> Vec<serde_json::Value> {
        self.view(View::Records).await.unwrap_or_default()
    }

    /// The kind of every record that this node holds, and its age in milliseconds.
    pub(crate) async fn record_ages_ms(&self) -> Vec<(&'static str, u64)> {
        self.view(View::Ages).await.unwrap_or_default()
    }

    /// What the mesh counts.
    #[must_use]
    pub fn stats(&self) -> &MeshStats {
        &self.inner.stats
    }

    /// What happened to the connections that others opened.
    #[must_use]
    pub fn connections(&self) -> EndpointCounters {
        self.inner.peers.accepted()
    }

    /// Tells the others that this node leaves, and ends its mesh.
    pub async fn leave(&self) {
        let (done, left) = oneshot::channel();
        // An actor that is gone has left.
        if self.inner.actor.cast(Message::Leave(done)).is_ok() {
            let _ = left.await;
        }
        self.ended().await;
    }

    /// Waits until the mesh has ended. If nobody asked it to, something is wrong with it.
    pub async fn ended(&self) {
        // The sender is gone once the thread is.
        let _ = self.inner.ended.clone().wait_for(|ended| *ended).await;
    }

    /// Why the mesh ended unasked, where that is known: an older process of the same name was found.
    #[must_use]
    pub fn fault(&self) -> Option<&str> {
        self.inner.shared.fault.get().map(String::as_str)
    }

    /// What this node says of itself in one of the ways above.
    pub(crate) fn publish(&self, input: Input) {
        if self.inner.latest.put(input) {
            // An actor that is gone publishes nothing.
            let _ = self.inner.actor.cast(Message::Publish);
        }
    }

    async fn view<T>(&self, question: impl FnOnce(oneshot::Sender<T>) -> View) -> Option<T> {
        let permit = self.inner.mailbox.room().await;
        let (reply, answer) = oneshot::channel();
        self.inner.actor.cast(Message::View(question(reply), permit)).ok()?;
        answer.await.ok()
    }
}

impl Inner {
    async fn call(&self, node: &NodeName, call: &LeaseCall) -> Result<LeaseCallReply, StreamError> {
        let (question, bytes) = lease_call(call)?;
        self.stats.sent(TrafficKind::Lease, bytes);
        let answer = calls::call(&self.peers, node, &question, first::CallReply::LIMIT).await?;
        self.stats.received(TrafficKind::Lease, answer.len());
        let reply = codec::decode::<first::CallReply>(&answer).map_err(StreamError::broken)?.into();
        check_reply(node, call, &reply).map(|()| reply)
    }
}

fn check(settings: &MeshSettings, identity: &NodeIdentity) -> Result<(), MeshStartError> {
    if settings.advertise.is_none() && settings.bind.ip().is_unspecified() {
        return Err(MeshStartError::NoAddress { bind: settings.bind });
    }
    if let Some(advertise) = settings.advertise.filter(|advertise| advertise.ip().is_unspecified()) {
        return Err(MeshStartError::Unspecified { advertise });
    }
    let same = |field, configured: &str, certificate: &str| {
        if configured == certificate {
            return Ok(());
        }
        let (configured, certificate) = (configured.to_owned(), certificate.to_owned());
        Err(MeshStartError::OtherIdentity { field, configured, certificate })
    };
    same("node.name", settings.node.as_str(), identity.node().as_str())?;
    same("node.cluster", &settings.cluster, identity.cluster())
}

#[cfg(test)]
mod tests;
