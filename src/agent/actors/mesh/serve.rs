//! The mesh's server side: reads peers' packets and handles their requests.

use std::sync::Arc;
use std::time::Instant;

use ractor::ActorRef;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, mpsc, oneshot};

use super::frames::{
    Hello, HelloReply, Kind, PATIENCE, StreamError, most, read_bytes, read_bytes_or_end, read_call, read_kind,
    read_message, within, write_message,
};
use super::mailbox::Mailbox;
use super::message::Message;
use super::peers::Peers;
use super::stats::{Drops, MeshStats, TrafficKind};
use super::views::View;
use super::{LeaseServer, line, questions};
use crate::agent::clock::wall_ms;
use crate::base::codec::{self, Blob, Wire};
use crate::base::model::{LeaseCall, NodeName};
use crate::cores::mesh::{Input, first};
use crate::io::net::{Connection, Endpoint, RecvStream, SendStream};

/// Maximum lease calls in flight, over all peers.
const MAX_CALLS: usize = 2048;
/// Maximum open JSON requests, over all peers. Each gateway keeps one open at each host while it runs.
const MAX_OPEN: usize = 4096;
/// Maximum streams read concurrently per connection, so that a slow peer blocks only itself.
const MAX_READ: usize = 8;

/// State shared by the request handlers.
#[derive(Clone)]
pub(super) struct Server {
    pub(super) me: NodeName,
    pub(super) actor: ActorRef<Message>,
    pub(super) mailbox: Mailbox,
    pub(super) stats: Arc<MeshStats>,
    pub(super) leases: Arc<dyn LeaseServer>,
    pub(super) calls: Arc<Semaphore>,
    pub(super) open: Arc<Semaphore>,
    pub(super) started: Instant,
    /// The runtime that serves shared streams. Their handlers run there, so it is woken once per batch.
    runtime: Handle,
}

impl Server {
    pub(super) fn new(
        me: NodeName,
        actor: ActorRef<Message>,
        mailbox: Mailbox,
        stats: Arc<MeshStats>,
        (leases, runtime): (Arc<dyn LeaseServer>, Handle),
        started: Instant,
    ) -> Self {
        let calls = Arc::new(Semaphore::new(MAX_CALLS));
        let open = Arc::new(Semaphore::new(MAX_OPEN));
        Self { me, actor, mailbox, stats, leases, calls, open, started, runtime }
    }

    fn age_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Accepts connections until the endpoint closes.
    pub(super) async fn accept(self, endpoint: Endpoint, peers: Arc<Peers>) {
        while let Some(connection) = endpoint.accept().await {
            if *connection.peer() == self.me {
                // A process with the same name may only send `Hello`, to resolve the conflict.
                tokio::spawn(self.clone().questions(connection));
            } else {
                let initiator = connection.peer().clone();
                peers.adopt(connection, &initiator);
            }
        }
    }

    /// Reads from every connection, inbound or outbound.
    pub(super) async fn read(self, mut opened: mpsc::Receiver<Connection>) {
        while let Some(connection) = opened.recv().await {
            tokio::spawn(self.clone().packets(connection.clone()));
            tokio::spawn(self.clone().questions(connection));
        }
    }

    async fn packets(self, connection: Connection) {
        while let Ok(bytes) = connection.quinn().read_datagram().await {
            self.stats.received(TrafficKind::Packet, bytes.len());
            let input = Input::Packet { from: connection.peer().clone(), bytes: Blob(bytes.to_vec()) };
            self.mailbox.packet(&self.actor, input);
        }
    }

    async fn questions(self, connection: Connection) {
        let places = Arc::new(Semaphore::new(MAX_READ));
        // The semaphore is never closed. Streams without a permit wait unaccepted, within the connection's own limits.
        while let Ok(place) = Arc::clone(&places).acquire_owned().await {
            let Ok((send, receive)) = connection.quinn().accept_bi().await else { return };
            let (server, peer) = (self.clone(), connection.peer().clone());
            tokio::spawn(async move {
                if let Err(error) = server.answer(&peer, send, receive, place).await {
                    tracing::debug!(%peer, %error, "failed to handle a peer request");
                }
            });
        }
    }

    /// Handles one request; dropping the stream closes it. `place` is the connection's read permit, held until the
    /// request has been read.
    async fn answer(
        self,
        peer: &NodeName,
        mut send: SendStream,
        mut receive: RecvStream,
        place: OwnedSemaphorePermit,
    ) -> Result<(), StreamError> {
        let kind = read_kind(&mut receive).await?;
        match kind {
            Kind::Hello => self.hello(&mut send, &mut receive).await,
            _ if *peer == self.me => Err(StreamError("the peer has this node's name".to_owned())),
            Kind::Sync | Kind::Named => self.sync(peer, most(kind), &mut send, &mut receive).await,
            Kind::Lease => {
                let call = read_call(&mut receive).await?;
                drop(place);
                write_message(&mut send, &self.lease(peer, call).await?).await
            }
            Kind::Json => {
                let (question, _open) = self.question(&mut receive).await?;
                drop(place);
                questions::answer(&*self.leases, &self.stats, peer, question, &mut send).await
            }
            Kind::Line => {
                let (runtime, asked) = (self.runtime.clone(), Arc::new((self, peer.clone())));
                runtime.spawn(line::serve(send, receive, move |call| {
                    let asked = Arc::clone(&asked);
                    async move {
                        let (server, peer) = &*asked;
                        let answer = server.answer_briefly(peer, &call).await;
                        answer
                            .inspect_err(|error| tracing::debug!(%peer, %error, "failed to handle a peer call"))
                            .unwrap_or_default()
                    }
                }));
                Ok(())
            }
        }
    }

    /// Handles a call from the shared stream.
    async fn answer_briefly(&self, peer: &NodeName, mut call: &[u8]) -> Result<Vec<u8>, StreamError> {
        match read_kind(&mut call).await? {
            Kind::Lease => self.lease(peer, read_call(&mut call).await?).await,
            Kind::Json => {
                let (question, _open) = self.question(&mut call).await?;
                let answer = within(async { Ok(questions::first_answer(&*self.leases, peer, question).await) }).await?;
                let answer = answer.ok_or_else(|| StreamError("unknown request".to_owned()))?;
                self.stats.sent(TrafficKind::Question, answer.len());
                Ok(answer)
            }
            kind @ (Kind::Hello | Kind::Sync | Kind::Named | Kind::Line) => {
                Err(StreamError(format!("{kind:?} needs a stream of its own")))
            }
        }
    }

    async fn hello(
        &self,
        send: &mut (impl AsyncWrite + Unpin),
        receive: &mut (impl AsyncRead + Unpin),
    ) -> Result<(), StreamError> {
        let hello: Hello = read_message(receive).await?;
        let permit = self.mailbox.room().await;
        let (reply, answer) = oneshot::channel();
        // A stopped actor drops the channel.
        let _ = self.actor.cast(Message::View(View::Life(hello.name, reply), permit));
        let known = answer.await.map_err(StreamError::broken)?;
        self.write(send, &HelloReply { known, wall_ms: wall_ms(), age_ms: self.age_ms() }).await
    }

    async fn sync(
        &self,
        peer: &NodeName,
        most: usize,
        send: &mut (impl AsyncWrite + Unpin),
        receive: &mut (impl AsyncRead + Unpin),
    ) -> Result<(), StreamError> {
        let bytes = read_bytes(receive, most).await?;
        self.stats.received(TrafficKind::Sync, bytes.len());
        let permit = self.mailbox.room().await.ok_or_else(|| StreamError("closed".to_owned()))?;
        let (reply, answer) = oneshot::channel();
        // A stopped actor drops the channel.
        let _ = self.actor.cast(Message::SyncAsked { from: peer.clone(), bytes, reply, permit });
        let answer = answer.await.map_err(StreamError::broken)?;
        write_message(send, &answer).await?;
        self.stats.sent(TrafficKind::Sync, answer.len());

        let Some(bytes) = read_bytes_or_end(receive, most).await? else { return Ok(()) };
        self.stats.received(TrafficKind::Sync, bytes.len());
        let permit = self.mailbox.room().await;
        let input = Input::SyncPushed { from: peer.clone(), bytes: Blob(bytes) };
        let _ = self.actor.cast(Message::Input(input, permit));
        Ok(())
    }

    async fn lease(&self, peer: &NodeName, (call, bytes): (LeaseCall, usize)) -> Result<Vec<u8>, StreamError> {
        self.stats.received(TrafficKind::Lease, bytes);
        let _slot = self.slot(&self.calls, "too many lease calls at once")?;
        if let LeaseCall::Ask(ask) = &call
            && ask.holder != *peer
        {
            self.stats.count_refusal(crate::cores::mesh::Refusal::WrongSource);
            return Err(StreamError(format!("the peer requested a lease on behalf of {}", ask.holder)));
        }
        let reply = tokio::time::timeout(PATIENCE, self.leases.call(peer, call)).await.map_err(StreamError::broken)?;
        let reply = codec::encode(&first::CallReply::from(reply)).map_err(StreamError::broken)?;
        self.stats.sent(TrafficKind::Lease, reply.len());
        Ok(reply)
    }

    /// Reads a JSON request, and takes a permit from the limit on open requests.
    async fn question(
        &self,
        receive: &mut (impl AsyncRead + Unpin),
    ) -> Result<(Vec<u8>, SemaphorePermit<'_>), StreamError> {
        let question = read_bytes(receive, questions::MAX_QUESTION).await?;
        self.stats.received(TrafficKind::Question, question.len());
        Ok((question, self.slot(&self.open, "too many open requests")?))
    }

    fn slot<'a>(&self, room: &'a Semaphore, full: &str) -> Result<SemaphorePermit<'a>, StreamError> {
        room.try_acquire().map_err(|_| {
            self.stats.count_drop(Drops::Questions);
            StreamError(full.to_owned())
        })
    }

    async fn write<T: Wire>(&self, send: &mut (impl AsyncWrite + Unpin), message: &T) -> Result<(), StreamError> {
        write_message(send, &codec::encode(message).map_err(StreamError::broken)?).await
    }
}
