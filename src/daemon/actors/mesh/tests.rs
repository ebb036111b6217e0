//! Tests with authenticated peers that misbehave.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use seam_cores::mesh::{Input, MeshSize};
use seam_io::net::{Connection, Endpoint, NodeIdentity, Traffic};
use seam_types::model::{LeaseCall, LeaseCallReply, NodeName};
use tokio::sync::mpsc;

use super::frames::{Kind, encode_request, read_kind, write_message};
use super::message::Message;
use super::peers::Peers;
use super::seeds::{OwnAddrs, Starting};
use super::{EventSink, LeaseServer, MeshHandle, MeshSettings, MeshStats, TrafficKind, calls, exchange, shared_stream};

/// Streams that a peer of the mesh may open at once.
const STREAMS: usize = 256;

/// The timeout after which a test counts as hung.
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

struct NoLeases;

impl LeaseServer for NoLeases {
    fn call<'a>(&'a self, _: &'a NodeName, _: LeaseCall) -> futures_util::future::BoxFuture<'a, LeaseCallReply> {
        Box::pin(async { LeaseCallReply::Changed(false) })
    }
}

fn name(text: &str) -> NodeName {
    NodeName::new(text).unwrap()
}

fn loopback() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 0))
}

fn identity(dir: &Path, node: &str) -> NodeIdentity {
    NodeIdentity::dev("faulty", &name(node), dir).unwrap()
}

fn endpoint(dir: &Path, node: &str) -> Endpoint {
    Endpoint::bind(loopback(), &identity(dir, node), Traffic::Mesh).unwrap()
}

async fn start(dir: &Path, node: &str) -> MeshHandle {
    let settings = MeshSettings {
        node: name(node),
        cluster: "faulty".to_owned(),
        bind: loopback(),
        advertise: None,
        seeds: Vec::new(),
        size: MeshSize::Local,
        data_dir: dir.join(node),
        seed: 7,
    };
    let sink: EventSink = Arc::new(|_| {});
    MeshHandle::start(settings, Arc::new(identity(dir, node)), sink, Arc::new(NoLeases)).await.unwrap()
}

#[tokio::test]
async fn idle_exchange_streams_do_not_block_the_actor() {
    let dir = tempfile::tempdir().unwrap();
    let mesh = start(dir.path(), "a").await;
    let faulty = endpoint(dir.path(), "b");
    let connection = faulty.connect(mesh.addr(), Some(&name("a"))).await.unwrap();
    let mut idle = Vec::new();
    for _ in 0..STREAMS - 1 {
        let (mut send, receive) = connection.quinn().open_bi().await.unwrap();
        send.write_all(&[Kind::Sync as u8]).await.unwrap();
        idle.push((send, receive));
    }
    // Once this packet has arrived, so have the streams.
    connection.quinn().send_datagram(Bytes::from_static(b"no packet")).unwrap();
    while mesh.stats().bytes_in(TrafficKind::Packet) == 0 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }

    for _ in 0..3 {
        assert_eq!(mesh.members().await.len(), 1);
    }
    let stopped = idle.iter_mut().filter_map(|(send, _)| send.stopped().now_or_never());
    assert_eq!(stopped.count(), 0, "the actor waited for streams that were idle");
    mesh.leave().await;
}

#[tokio::test]
async fn starting_node_reads_the_clock_of_its_seed() {
    let dir = tempfile::tempdir().unwrap();
    let mesh = start(dir.path(), "a").await;
    let me = name("b");
    let endpoint = endpoint(dir.path(), "b");
    let seeds = [mesh.addr().to_string().parse().unwrap()];
    let own = OwnAddrs { advertised: endpoint.local_addr(), bound: endpoint.local_addr() };
    let seen = Starting { me: &me, own, endpoint: &endpoint, seeds: &seeds }.query_seeds().await.unwrap();
    assert_eq!(seen.generation, None);
    assert!(seen.wall_ms >= mesh.generation(), "{seen:?} is before the seed's own generation");
    mesh.leave().await;
}

#[tokio::test]
async fn calls_share_a_stream_only_while_the_peer_keeps_it_open() {
    for has_shared_streams in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let other = endpoint(dir.path(), "b");
        let (opened, _connections) = mpsc::channel::<Connection>(4);
        let peers = Peers::new(name("a"), endpoint(dir.path(), "a"), Arc::default(), opened);
        peers.mark_up(&name("b"), other.local_addr());
        let connection = other.accept().await.unwrap();
        let (streams, mut kinds) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Ok((mut send, mut receive)) = connection.quinn().accept_bi().await {
                let kind = read_kind(&mut receive).await.unwrap();
                streams.send(kind).unwrap();
                match kind {
                    Kind::SharedStream if has_shared_streams => {
                        _ = tokio::spawn(shared_stream::serve(send, receive, async |_| b"shared".into()))
                    }
                    Kind::SharedStream => {}
                    _ => write_message(&mut send, b"own").await.unwrap(),
                }
            }
        });
        let request = encode_request(Kind::Json, b"{}").unwrap();
        let call = async || calls::call(&peers, &name("b"), &request, 10).await.unwrap();
        let wanted = if has_shared_streams { &b"shared"[..] } else { b"own" };
        let mut seen = Vec::new();
        while call().await != wanted || !seen.contains(&Kind::SharedStream) {
            seen.extend(std::iter::from_fn(|| kinds.try_recv().ok()));
        }
        while kinds.try_recv().is_ok() {}
        for _ in 0..10 {
            assert_eq!(call().await, wanted);
        }
        let later: Vec<Kind> = std::iter::from_fn(|| kinds.try_recv().ok()).collect();
        assert_eq!(later, vec![Kind::Json; if has_shared_streams { 0 } else { 10 }]);
    }
}

/// A mock gossip actor that forwards its messages.
struct Listener;

impl Actor for Listener {
    type Msg = Message;
    type State = mpsc::UnboundedSender<Message>;
    type Arguments = mpsc::UnboundedSender<Message>;

    async fn pre_start(
        &self,
        _: ActorRef<Message>,
        messages: mpsc::UnboundedSender<Message>,
    ) -> Result<Self::State, ActorProcessingErr> {
        Ok(messages)
    }

    async fn handle(
        &self,
        _: ActorRef<Message>,
        message: Message,
        messages: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        messages.send(message)?;
        Ok(())
    }
}

#[tokio::test]
async fn an_exchange_with_a_peer_that_admits_no_stream_times_out() {
    let dir = tempfile::tempdir().unwrap();
    let faulty = endpoint(dir.path(), "b");
    let stats = Arc::new(MeshStats::default());
    let (opened, _connections) = mpsc::channel::<Connection>(4);
    let peers = Peers::new(name("a"), endpoint(dir.path(), "a"), Arc::clone(&stats), opened);
    let to = name("b");
    let addr = faulty.local_addr();
    let (connection, _accepted) = tokio::join!(peers.to(&to, addr), faulty.accept());
    let connection = connection.unwrap();
    let mut all = Vec::new();
    for _ in 0..STREAMS {
        all.push(connection.quinn().open_bi().await.unwrap());
    }

    let (messages, mut received) = mpsc::unbounded_channel();
    let (actor, _) = Actor::spawn(None, Listener, messages).await.unwrap();
    let running = exchange::initiate(Arc::clone(&peers), stats, actor, 9, to, addr, vec![0]);
    tokio::time::timeout(TEST_TIMEOUT, running).await.unwrap();
    let message = received.recv().await;
    assert!(matches!(message, Some(Message::Input(Input::SyncFailed { exchange: 9 }, None))), "{message:?}");
    assert!(connection.is_open());
}
