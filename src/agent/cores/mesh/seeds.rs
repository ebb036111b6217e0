//! Finding the others: what a starting node asks of its seeds, and how it keeps in touch with them.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use ractor::ActorRef;
use tokio::time::{Instant, sleep, timeout};

use super::MeshStartError;
use super::actor::Message;
use super::frames::{Hello, HelloReply, Kind, PATIENCE, StreamError, read_message, write_question};
use super::mailbox::Mailbox;
use super::peers::Peers;
use crate::agent::addresses::{Resolver as _, System};
use crate::codec;
use crate::mesh::Input;
use crate::model::{Generation, NodeName};
use crate::net::{Connection, Endpoint, HostPort, NetError, reaches};

/// A node that starts waits this long for what its seeds know of it.
const START_PATIENCE: Duration = Duration::from_secs(1);
/// Whoever holds this node's name already has this long to say so.
const HOLDER_PATIENCE: Duration = Duration::from_millis(400);
/// Between two attempts at a seed that does not answer.
const RETRY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));
/// The backoff stays at or below `.0` for the first `.1` without a seed. A headless Service gets its addresses only as
/// its pods start.
const EAGER_RETRY: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(60));
/// Between two looks at a seed that does.
const LOOK: Duration = Duration::from_secs(10);
/// Between two checks that its connection is still open.
const CHECK: Duration = Duration::from_secs(1);
/// What Debian's /etc/hosts gives the host's own name.
const DEBIAN_HOST: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 1, 1));
/// Addresses of one seed that are tried.
const MAX_ADDRS: usize = 8;
/// One that does not answer keeps the next one waiting for so long.
const HEAD_START: Duration = Duration::from_millis(200);

/// Where this node itself listens, so that it does not take itself for another.
#[derive(Clone, Copy, Debug)]
pub(super) struct Own {
    pub(super) advertised: SocketAddr,
    pub(super) bound: SocketAddr,
}

impl Own {
    pub(super) fn is(&self, addr: SocketAddr) -> bool {
        let bound = self.bound.ip();
        let here = |ip: IpAddr| reaches(bound, ip) && std::net::UdpSocket::bind((ip, 0)).is_ok();
        let listens = bound == addr.ip() || bound.is_unspecified() && here(addr.ip());
        addr == self.advertised || addr.port() == self.bound.port() && listens
    }
}

/// What others told a node that starts. Any of it may be false.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Seen {
    /// The latest life of its name.
    pub(super) life: Option<Generation>,
    /// The latest of their clocks, in milliseconds since the Unix epoch.
    pub(super) wall_ms: u64,
}

/// Who is starting.
pub(super) struct Starting<'a> {
    pub(super) me: &'a NodeName,
    pub(super) own: Own,
    pub(super) endpoint: &'a Endpoint,
    pub(super) seeds: &'a [HostPort],
}

impl Starting<'_> {
    /// What others know of this node's name and of the time, as far as they answer in time.
    ///
    /// # Errors
    /// A process of the same name is running.
    pub(super) async fn seen(&self) -> Result<Seen, MeshStartError> {
        let nothing = || Ok(Seen::default());
        let ask = async |seed: &HostPort| timeout(START_PATIENCE, self.ask(seed)).await.unwrap_or_else(|_| nothing());
        let mut seen = Seen::default();
        for answer in join_all(self.seeds.iter().map(ask)).await {
            let Seen { life, wall_ms } = answer?;
            seen = Seen { life: seen.life.max(life), wall_ms: seen.wall_ms.max(wall_ms) };
        }
        Ok(seen)
    }

    /// Whether no seed is anyone else.
    pub(super) async fn alone(&self) -> bool {
        for seed in self.seeds {
            let addrs = timeout(START_PATIENCE, resolve(seed, self.own)).await.unwrap_or_default();
            if addrs.is_empty() || !addrs.into_iter().all(|addr| self.own.is(addr)) {
                return false;
            }
        }
        true
    }

    async fn ask(&self, seed: &HostPort) -> Result<Seen, MeshStartError> {
        let answer = first_of(resolve(seed, self.own).await, |addr| self.ask_at(addr)).await;
        answer.unwrap_or_else(|| Ok(Seen::default()))
    }

    /// Nothing comes back if nobody else answers there.
    async fn ask_at(&self, addr: SocketAddr) -> Option<Result<Seen, MeshStartError>> {
        if self.own.is(addr) {
            return None;
        }
        let connection = self.endpoint.connect(addr, None).await.ok()?;
        if connection.peer() == self.me {
            return Some(Err(self.taken(addr)));
        }
        let HelloReply { known, wall_ms, .. } = hello(&connection, self.me).await.ok()?;
        let Some((generation, holder)) = known else { return Some(Ok(Seen { life: None, wall_ms })) };
        let dial = timeout(HOLDER_PATIENCE, self.endpoint.connect(holder, Some(self.me)));
        if !self.own.is(holder) && matches!(dial.await, Ok(Ok(_))) {
            return Some(Err(self.taken(holder)));
        }
        Some(Ok(Seen { life: Some(generation), wall_ms }))
    }

    fn taken(&self, addr: SocketAddr) -> MeshStartError {
        MeshStartError::NameTaken { node: self.me.clone(), addr }
    }
}

/// What following a seed needs of the world.
pub(super) trait Seek: Send + Sync + 'static {
    /// Where the seed is by now; nowhere, if its name is not known.
    fn resolve<'a>(&'a self, seed: &'a HostPort) -> BoxFuture<'a, Vec<SocketAddr>>;
    /// Connects to whoever is there. Nothing comes back if that is this node itself.
    fn connect(&self, addr: SocketAddr) -> BoxFuture<'_, Result<Option<NodeName>, NetError>>;
    /// Whether there is a connection to a node.
    fn connected(&self, node: &NodeName) -> bool;
    /// Tells the mesh that a seed is there; false once nobody listens any more.
    fn seen(&self, node: NodeName, addr: SocketAddr) -> BoxFuture<'_, bool>;
}

/// Keeps in touch with one seed for as long as anybody listens.
pub(super) async fn follow(seed: HostPort, world: impl Seek) {
    let mut retry = RETRY.0;
    let mut known: Option<(NodeName, SocketAddr)> = None;
    // Said once until the seed has answered again: it is tried for ever.
    let mut warned = None;
    let mut last_contact = Instant::now();
    loop {
        known = match known.filter(|(name, _)| world.connected(name)) {
            Some((name, addr)) => lower(&seed, &world, addr).await.or(Some((name, addr))),
            None => find(&seed, &world, &mut warned).await,
        };
        let Some((node, addr)) = known.clone() else {
            tokio::time::sleep(retry).await;
            retry = (retry * 2).min(if last_contact.elapsed() < EAGER_RETRY.1 { EAGER_RETRY.0 } else { RETRY.1 });
            continue;
        };
        retry = RETRY.0;
        if !world.seen(node.clone(), addr).await {
            return;
        }
        // A seed that was replaced may know nobody, so it has to be found soon.
        let next_look = Instant::now() + LOOK;
        loop {
            sleep(CHECK).await;
            if Instant::now() >= next_look || !world.connected(&node) {
                break;
            }
        }
        last_contact = Instant::now();
    }
}

/// Whoever answers at an address of the seed below the `known` one. A name may stand for many agents, and list them in
/// another order for each who asks: those who stayed with their first answer would form several meshes, and all who go
/// down end at one.
async fn lower(seed: &HostPort, world: &impl Seek, known: SocketAddr) -> Option<(NodeName, SocketAddr)> {
    let mut addrs = world.resolve(seed).await;
    addrs.retain(|addr| addr.is_ipv4() == known.is_ipv4() && *addr < known);
    addrs.sort();
    first_of(addrs, async |addr| Some((world.connect(addr).await.ok()??, addr))).await
}

/// Looks a seed up and connects to it, whoever it is, unless it is this node itself. Warns whenever the reason why it
/// cannot is another than that in `warned`.
async fn find(seed: &HostPort, world: &impl Seek, warned: &mut Option<&'static str>) -> Option<(NodeName, SocketAddr)> {
    let addrs = world.resolve(seed).await;
    if addrs.is_empty() && warned.replace("no address") != Some("no address") {
        tracing::warn!(%seed, "seed does not resolve to an address that mesh.bind can reach; retrying");
    }
    let unanswered = Mutex::new(None);
    let connect = |addr| {
        let (connecting, unanswered) = (world.connect(addr), &unanswered);
        async move {
            let failed = |error| {
                let mut told = unanswered.lock().unwrap_or_else(PoisonError::into_inner);
                // One that answers says more than those that do not.
                if !matches!(*told, Some(NetError::Identity { .. })) {
                    *told = Some(error);
                }
            };
            Some((connecting.await.map_err(failed).ok()??, addr))
        }
    };
    let found = first_of(addrs, connect).await;
    let error = unanswered.into_inner().unwrap_or_else(PoisonError::into_inner);
    if found.is_some() {
        *warned = None;
    } else if let Some(error) = error {
        let what = match &error {
            NetError::Identity { .. } => "seed and this node do not accept each other's certificate",
            _ => "seed does not answer",
        };
        if warned.replace(what) != Some(what) {
            tracing::warn!(%seed, %error, "{what}; retrying");
        }
    }
    found
}

/// What comes first of trying several addresses, of which some may lead nowhere: each is tried a moment after the one
/// before it, or as soon as one has failed.
async fn first_of<T, F: Future<Output = Option<T>>>(
    addrs: Vec<SocketAddr>,
    attempt: impl Fn(SocketAddr) -> F,
) -> Option<T> {
    let mut rest = addrs.into_iter().take(MAX_ADDRS);
    let mut under_way: FuturesUnordered<F> = rest.next().map(&attempt).into_iter().collect();
    loop {
        let is_last = rest.len() == 0;
        tokio::select! {
            came = under_way.next() => match came {
                Some(None) => {}
                // One has answered, or none is left.
                answer => return answer.flatten(),
            },
            () = sleep(HEAD_START), if !is_last => {}
        }
        under_way.extend(rest.next().map(&attempt));
    }
}

/// The network, the resolver of this host, and the mesh of this node.
pub(super) struct World {
    pub(super) own: Own,
    pub(super) me: NodeName,
    pub(super) endpoint: Endpoint,
    pub(super) peers: Arc<Peers>,
    pub(super) actor: ActorRef<Message>,
    pub(super) mailbox: Mailbox,
}

impl Seek for World {
    fn resolve<'a>(&'a self, seed: &'a HostPort) -> BoxFuture<'a, Vec<SocketAddr>> {
        Box::pin(resolve(seed, self.own))
    }

    fn connect(&self, addr: SocketAddr) -> BoxFuture<'_, Result<Option<NodeName>, NetError>> {
        Box::pin(async move {
            if self.own.is(addr) {
                return Ok(None);
            }
            let connection = self.endpoint.connect(addr, None).await?;
            if *connection.peer() == self.me {
                return Ok(None);
            }
            let name = connection.peer().clone();
            self.peers.adopt(connection, &self.me);
            Ok(Some(name))
        })
    }

    fn connected(&self, node: &NodeName) -> bool {
        self.peers.existing(node).is_some()
    }

    fn seen(&self, node: NodeName, addr: SocketAddr) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let Some(permit) = self.mailbox.room().await else { return false };
            self.actor.cast(Message::Input(Input::SeedSeen { node, addr }, Some(permit))).is_ok()
        })
    }
}

async fn resolve(seed: &HostPort, own: Own) -> Vec<SocketAddr> {
    let found = System.look_up(&seed.host).await.unwrap_or_else(|error| {
        tracing::debug!(%seed, %error, "seed not found");
        Vec::new()
    });
    let found = found.into_iter().map(|ip| unalias(&seed.host, ip, own.bound.ip())).collect();
    to_try(found, own.bound.ip()).into_iter().map(|ip| SocketAddr::new(ip, seed.port)).collect()
}

/// Many systems resolve their own name to a loopback address, at which an agent that is bound to one address does not
/// listen. Such a name stands for the bound address.
fn unalias(host: &str, found: IpAddr, bound: IpAddr) -> IpAddr {
    let is_name = host != "localhost" && host.parse::<IpAddr>().is_err();
    let is_alias = found == DEBIAN_HOST || found.is_loopback() && !bound.is_loopback();
    if is_name && is_alias && !bound.is_unspecified() { bound } else { found }
}

/// Of a seed's addresses those to which there is a way from here, of both families by turns: one of them may be broken
/// on the way.
fn to_try(found: Vec<IpAddr>, own: IpAddr) -> Vec<IpAddr> {
    let (mut fours, mut sixes) = (0, 0);
    let place = |ip: IpAddr| {
        let place = if ip.is_ipv4() { &mut fours } else { &mut sixes };
        *place += 1;
        (*place, ip)
    };
    let mut ranked: Vec<(usize, IpAddr)> = found.into_iter().filter(|ip| reaches(own, *ip)).map(place).collect();
    ranked.sort_by_key(|(place, _)| *place);
    ranked.into_iter().map(|(_, ip)| ip).collect()
}

pub(super) async fn hello(connection: &Connection, name: &NodeName) -> Result<HelloReply, StreamError> {
    let ask = async {
        let (mut send, mut receive) = connection.quinn().open_bi().await.map_err(StreamError::broken)?;
        let bytes = codec::encode(&Hello { name: name.clone() }).map_err(StreamError::broken)?;
        write_question(&mut send, Kind::Hello, &bytes).await?;
        read_message(&mut receive).await
    };
    timeout(PATIENCE, ask).await.map_err(StreamError::broken)?
}

#[cfg(test)]
mod tests;
