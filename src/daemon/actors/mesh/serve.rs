//! The mesh's server side: reads peers' packets and handles their requests.

use std::sync::Arc;
use std::time::Instant;

use ractor::ActorRef;
use seam_cores::mesh::{Input, first};
use seam_io::net::{Connection, Endpoint, RecvStream, SendStream};
use seam_types::codec::{self, Blob, Wire};
use seam_types::model::{LeaseCall, NodeName};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, mpsc, oneshot};

use super::frames::{
    Hello, HelloReply, Kind, MESSAGE_TIMEOUT, StreamError, read_bytes, read_bytes_or_end, read_call, read_kind,
    read_message, sync_limit, with_timeout, write_message,
};
use super::mailbox::Mailbox;
use super::message::Message;
use super::peers::Peers;
use super::stats::{Drops, MeshStats, TrafficKind};
use super::views::View;
use super::{LeaseServer, requests, shared_stream};
use crate::clock::wall_ms;

/// Maximum lease calls in flight, over all peers.
const MAX_CALLS: usize = 2048;
/// Maximum open JSON requests, over all peers. Each running gateway keeps one open to every host.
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
    /// The runtime that serves the shared RPC streams. The RPC handlers run on it too, so a batch of calls needs only
    /// one wakeup.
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
                // This peer is another process with this node's name. It may only send `Hello`, which is used to
                // resolve the name conflict.
                tokio::spawn(self.clone().serve_streams(connection));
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
            tokio::spawn(self.clone().serve_streams(connection));
        }
    }

    async fn packets(self, connection: Connection) {
        while let Ok(bytes) = connection.quinn().read_datagram().await {
            self.stats.received(TrafficKind::Packet, bytes.len());
            let input = Input::Packet { from: connection.peer().clone(), bytes: Blob(bytes.to_vec()) };
            self.mailbox.packet(&self.actor, input);
        }
    }

    async fn serve_streams(self, connection: Connection) {
        let read_permits = Arc::new(Semaphore::new(MAX_READ));
        // Take a permit before accepting each stream. Acquiring cannot fail, because the semaphore is never closed.
        // While no permit is free, new streams wait unaccepted, and the connection's own limits bound their number.
        while let Ok(read_permit) = Arc::clone(&read_permits).acquire_owned().await {
            let Ok((send, receive)) = connection.quinn().accept_bi().await else { return };
            let server = self.clone();
            let peer = connection.peer().clone();
            tokio::spawn(async move {
                if let Err(error) = server.handle_stream(&peer, send, receive, read_permit).await {
                    tracing::debug!(%peer, %error, "failed to handle a peer request");
                }
            });
        }
    }

    /// Handles one request; dropping the stream closes it. `read_permit` is held until the
    /// request has been read.
    async fn handle_stream(
        self,
        peer: &NodeName,
        mut send: SendStream,
        mut receive: RecvStream,
        read_permit: OwnedSemaphorePermit,
    ) -> Result<(), StreamError> {
        let kind = read_kind(&mut receive).await?;
        match kind {
            Kind::Hello => self.hello(&mut send, &mut receive).await,
            _ if *peer == self.me => Err(StreamError("the peer has this node's name".to_owned())),
            Kind::Sync | Kind::Named => self.sync(peer, sync_limit(kind), &mut send, &mut receive).await,
            Kind::Lease => {
                let call = read_call(&mut receive).await?;
                drop(read_permit);
                write_message(&mut send, &self.lease(peer, call).await?).await
            }
            Kind::Json => {
                let (request, _open) = self.read_request(&mut receive).await?;
                drop(read_permit);
                requests::forward_responses(&*self.leases, &self.stats, peer, request, &mut send).await
            }
            Kind::SharedStream => {
                let runtime = self.runtime.clone();
                let context = Arc::new((self, peer.clone()));
                runtime.spawn(shared_stream::serve(send, receive, move |call| {
                    let context = Arc::clone(&context);
                    async move {
                        let (server, peer) = &*context;
                        let response = server.handle_call(peer, &call).await;
                        response
                            .inspect_err(|error| tracing::debug!(%peer, %error, "failed to handle a peer call"))
                            .unwrap_or_default()
                    }
                }));
                Ok(())
            }
        }
    }

    /// Handles a call from the shared stream.
    async fn handle_call(&self, peer: &NodeName, mut call: &[u8]) -> Result<Vec<u8>, StreamError> {
        match read_kind(&mut call).await? {
            Kind::Lease => self.lease(peer, read_call(&mut call).await?).await,
            Kind::Json => {
                let (request, _open) = self.read_request(&mut call).await?;
                let response =
                    with_timeout(async { Ok(requests::first_response(&*self.leases, peer, request).await) }).await?;
                let response = response.ok_or_else(|| StreamError("unknown request".to_owned()))?;
                self.stats.sent(TrafficKind::Question, response.len());
                Ok(response)
            }
            kind @ (Kind::Hello | Kind::Sync | Kind::Named | Kind::SharedStream) => {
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
        let permit = self.mailbox.acquire().await;
        let (reply, response) = oneshot::channel();
        // If the actor has stopped, the reply channel is dropped, and the wait below fails.
        let _ = self.actor.cast(Message::View(View::Incarnation(hello.name, reply), permit));
        let known = response.await.map_err(StreamError::broken)?;
        self.write(send, &HelloReply { known, wall_ms: wall_ms(), age_ms: self.age_ms() }).await
    }

    async fn sync(
        &self,
        peer: &NodeName,
        limit: usize,
        send: &mut (impl AsyncWrite + Unpin),
        receive: &mut (impl AsyncRead + Unpin),
    ) -> Result<(), StreamError> {
        let bytes = read_bytes(receive, limit).await?;
        self.stats.received(TrafficKind::Sync, bytes.len());
        let permit = self.mailbox.acquire().await.ok_or_else(|| StreamError("closed".to_owned()))?;
        let (reply, response) = oneshot::channel();
        // If the actor has stopped, the reply channel is dropped, and the wait below fails.
        let _ = self.actor.cast(Message::SyncAsked { from: peer.clone(), bytes, reply, permit });
        let response = response.await.map_err(StreamError::broken)?;
        write_message(send, &response).await?;
        self.stats.sent(TrafficKind::Sync, response.len());

        let Some(bytes) = read_bytes_or_end(receive, limit).await? else { return Ok(()) };
        self.stats.received(TrafficKind::Sync, bytes.len());
        let permit = self.mailbox.acquire().await;
        let input = Input::SyncPushed { from: peer.clone(), bytes: Blob(bytes) };
        let _ = self.actor.cast(Message::Input(input, permit));
        Ok(())
    }

    async fn lease(&self, peer: &NodeName, (call, bytes): (LeaseCall, usize)) -> Result<Vec<u8>, StreamError> {
        self.stats.received(TrafficKind::Lease, bytes);
        let _permit = self.try_permit(&self.calls, "too many lease calls at once")?;
        if let LeaseCall::Ask(ask) = &call
            && ask.holder != *peer
        {
            self.stats.count_refusal(seam_cores::mesh::Refusal::WrongSource);
            return Err(StreamError(format!("the peer requested a lease on behalf of {}", ask.holder)));
        }
        let reply =
            tokio::time::timeout(MESSAGE_TIMEOUT, self.leases.call(peer, call)).await.map_err(StreamError::broken)?;
        let reply = codec::encode(&first::CallReply::from(reply)).map_err(StreamError::broken)?;
        self.stats.sent(TrafficKind::Lease, reply.len());
        Ok(reply)
    }

    /// Reads a JSON request, and takes a permit from the limit on open requests.
    async fn read_request(
        &self,
        receive: &mut (impl AsyncRead + Unpin),
    ) -> Result<(Vec<u8>, SemaphorePermit<'_>), StreamError> {
        let request = read_bytes(receive, requests::MAX_REQUEST_BYTES).await?;
        self.stats.received(TrafficKind::Question, request.len());
        Ok((request, self.try_permit(&self.open, "too many open requests")?))
    }

    fn try_permit<'a>(&self, semaphore: &'a Semaphore, full_message: &str) -> Result<SemaphorePermit<'a>, StreamError> {
        semaphore.try_acquire().map_err(|_| {
            self.stats.count_drop(Drops::Questions);
            StreamError(full_message.to_owned())
        })
    }

    async fn write<T: Wire>(&self, send: &mut (impl AsyncWrite + Unpin), message: &T) -> Result<(), StreamError> {
        write_message(send, &codec::encode(message).map_err(StreamError::broken)?).await
    }
}
