//! The mesh's dedicated thread. The mesh runs on its own current-thread runtime, so that neither the policy nor bulk
//! transfers delay membership.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ractor::{Actor, ActorRef};
use seam_cores::mesh::{MeshCore, RecordSigner, Settings};
use seam_io::net::{Endpoint, HostPort, NodeIdentity, Traffic};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};

use super::actor::{Dependencies, Gossip, Shared};
use super::mailbox::{Latest, Mailbox};
use super::message::Message;
use super::name_conflict::ConflictWatch;
use super::peers::Peers;
use super::seeds::{self, LiveNetwork, OwnAddrs, Starting};
use super::serve::Server;
use super::stats::MeshStats;
use super::views::View;
use super::{EventSink, Incarnation, Inner, LeaseServer, MeshHandle, MeshSettings, MeshStartError, generation};
use crate::clock::wall_ms;

/// Maximum new connections queued for the reader.
const MAX_OPENED: usize = 256;
/// Interval between updates of the member gauges.
const COUNT_EVERY: Duration = Duration::from_secs(1);

/// The RPC handler, and the runtime that started the mesh.
type Leases = (Arc<dyn LeaseServer>, Handle);

pub(super) async fn start(
    settings: MeshSettings,
    identity: Arc<NodeIdentity>,
    events: EventSink,
    leases: Arc<dyn LeaseServer>,
    incarnation: Incarnation,
) -> Result<MeshHandle, MeshStartError> {
    let (started, start) = oneshot::channel();
    let leases = (leases, Handle::current());
    let failed = |error: std::io::Error| MeshStartError::Thread(error.to_string());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
    let body = move || {
        runtime.block_on(run(settings, identity, events, (leases, incarnation), started));
        // Requests in flight are abandoned.
        runtime.shutdown_background();
    };
    std::thread::Builder::new().name("seam-mesh".to_owned()).spawn(body).map_err(failed)?;
    start.await.unwrap_or_else(|_| Err(MeshStartError::Thread("the thread exited immediately".to_owned())))
}

async fn run(
    settings: MeshSettings,
    identity: Arc<NodeIdentity>,
    events: EventSink,
    (leases, incarnation): (Leases, Incarnation),
    started: oneshot::Sender<Result<MeshHandle, MeshStartError>>,
) {
    let (running, mut stop) = oneshot::channel();
    let (ended_tx, ended) = watch::channel(false);
    let mesh = match Mesh::start(&settings, &identity, events, leases, incarnation).await {
        Ok(mesh) => mesh,
        // The caller may be gone.
        Err(error) => return drop(started.send(Err(error))),
    };
    let Mesh { addr, actor, mut stopped, peers, mailbox, latest, shared, stats, endpoint } = mesh;
    let left = Arc::clone(&shared);
    let inner = Inner {
        addr: Mutex::new(addr),
        actor: actor.clone(),
        peers: Arc::clone(&peers),
        mailbox,
        latest,
        shared,
        stats,
        endpoint: endpoint.clone(),
        ended,
        _running: running,
    };
    let handle = MeshHandle { inner: Arc::new(inner) };
    if started.send(Ok(handle)).is_ok() {
        tokio::select! {
            _ = &mut stop => {}
            _ = &mut stopped => {
                if !left.left.load(Ordering::Relaxed) && left.fault.get().is_none() {
                    tracing::error!("mesh failed: the gossip actor stopped unexpectedly");
                }
                peers.flush().await;
            }
        }
    }
    actor.stop(None);
    endpoint.close().await;
    // There may be no receiver.
    let _ = ended_tx.send(true);
}

struct Mesh {
    addr: SocketAddr,
    actor: ActorRef<Message>,
    stopped: tokio::task::JoinHandle<()>,
    peers: Arc<Peers>,
    mailbox: Mailbox,
    latest: Arc<Latest>,
    shared: Arc<Shared>,
    stats: Arc<MeshStats>,
    endpoint: Endpoint,
}

impl Mesh {
    async fn start(
        settings: &MeshSettings,
        identity: &NodeIdentity,
        events: EventSink,
        leases: Leases,
        incarnation: Incarnation,
    ) -> Result<Self, MeshStartError> {
        let started = Instant::now();
        let seeds = parse_seeds(&settings.seeds)?;
        let signer = RecordSigner::from_pkcs8(identity.private_key_pkcs8())?;
        let endpoint = Endpoint::bind(settings.bind, identity, Traffic::Mesh)?;
        let bound = endpoint.local_addr();
        let mut addr = settings.advertise.unwrap_or(bound);
        if addr.port() == 0 {
            addr.set_port(bound.port());
        }
        let own = OwnAddrs { advertised: addr, bound };
        let me = &settings.node;
        let starting = Starting { me, own, endpoint: &endpoint, seeds: &seeds };
        let (seen, is_only_seed) = tokio::join!(starting.query_seeds(), starting.is_only_seed());
        let seen = seen?;
        let data_dir = incarnation.is_stored.then(|| settings.data_dir.clone());
        let generation = generation::next(data_dir.as_deref(), wall_ms(), seen)?;
        let tape = (incarnation.tape)(generation).map_err(MeshStartError::Journal)?;

        let stats = Arc::new(MeshStats::default());
        let mailbox = Mailbox::new(Arc::clone(&stats));
        let latest = Arc::new(Latest::default());
        let shared = Arc::new(Shared::default());
        shared.generation.store(generation, Ordering::Relaxed);
        let (opened, connections) = mpsc::channel(MAX_OPENED);
        let peers = Peers::new(me.clone(), endpoint.clone(), Arc::clone(&stats), opened);
        let core = MeshCore::new(Settings {
            node: me.clone(),
            cluster: settings.cluster.clone(),
            ca_der: identity.accepted_cas(),
            addr,
            generation,
            size: settings.size,
            seed: settings.seed,
        });
        let persist = move |generation| {
            if let Some(Err(error)) = data_dir.as_ref().map(|dir| generation::write(dir, generation)) {
                tracing::error!(%error, "failed to store the new generation");
            }
        };
        let (conflicts, claims) = mpsc::channel(1);
        let deps = Dependencies {
            core,
            tape,
            clock: incarnation.clock,
            signer,
            certificate: identity.certificate_for_mesh(),
            peers: Arc::clone(&peers),
            latest: Arc::clone(&latest),
            shared: Arc::clone(&shared),
            stats: Arc::clone(&stats),
            events,
            conflicts,
            is_only_seed,
            persist: Box::new(persist),
        };
        let failed = |error: ractor::SpawnErr| MeshStartError::Thread(error.to_string());
        let (actor, stopped) = Gossip::spawn(None, Gossip, deps).await.map_err(failed)?;

        let server = Server::new(me.clone(), actor.clone(), mailbox.clone(), Arc::clone(&stats), leases, started);
        tokio::spawn(server.clone().accept(endpoint.clone(), Arc::clone(&peers)));
        tokio::spawn(server.read(connections));
        for seed in seeds {
            let network = LiveNetwork {
                own,
                me: me.clone(),
                endpoint: endpoint.clone(),
                peers: Arc::clone(&peers),
                actor: actor.clone(),
                mailbox: mailbox.clone(),
                stats: Arc::clone(&stats),
            };
            tokio::spawn(seeds::follow(seed, network));
        }
        let watch = ConflictWatch {
            me: me.clone(),
            own,
            started,
            endpoint: endpoint.clone(),
            actor: actor.clone(),
            shared: Arc::clone(&shared),
        };
        tokio::spawn(watch.run(claims));
        tokio::spawn(update_member_gauges(actor.clone(), Arc::clone(&stats)));
        Ok(Self { addr, actor, stopped, peers, mailbox, latest, shared, stats, endpoint })
    }
}

fn parse_seeds(seeds: &[String]) -> Result<Vec<HostPort>, MeshStartError> {
    let parse = |(index, seed): (usize, &String)| seed.parse().map_err(|source| MeshStartError::Seed { index, source });
    seeds.iter().enumerate().map(parse).collect()
}

/// Updates the gauges of members by state.
async fn update_member_gauges(actor: ActorRef<Message>, stats: Arc<MeshStats>) {
    loop {
        let (reply, counts) = oneshot::channel();
        if actor.cast(Message::View(View::Counts(reply), None)).is_err() {
            return;
        }
        let Ok(counts) = counts.await else { return };
        stats.set_members(counts);
        tokio::time::sleep(COUNT_EVERY).await;
    }
}
