//! Seed discovery: the queries that a node sends to its seeds at startup, and the loop that keeps it connected to them.
//!
//! The backoff does not use `backon`, because its limit changes between attempts.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use ractor::ActorRef;
use seam_cores::mesh::Input;
use seam_io::net::{Connection, Endpoint, HostPort, NetError, reaches};
use seam_types::codec;
use seam_types::model::{Generation, NodeName};
use tokio::time::{Instant, sleep, timeout};

use super::MeshStartError;
use super::frames::{Hello, HelloReply, Kind, MESSAGE_TIMEOUT, StreamError, read_message, write_request};
use super::mailbox::Mailbox;
use super::message::Message;
use super::peers::Peers;
use super::stats::MeshStats;
use crate::addresses::{Resolver as _, System};

/// Timeout for the seeds' responses at startup.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for connecting to a process that is reported to have this node's name.
const HOLDER_TIMEOUT: Duration = Duration::from_millis(400);
/// Initial and maximum backoff for a seed that does not respond.
const RETRY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));
/// The maximum backoff for early retries, and how long retries count as early. That period begins at startup, or at the
/// last contact with the seed. Early retries are fast because a seed may be a headless Kubernetes Service, which gets
/// its addresses only as its pods start.
const EAGER_RETRY: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(60));
/// Interval between lookups of a connected seed.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between checks that a seed's connection is open.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The address that Debian's /etc/hosts gives the host's own name.
const DEBIAN_HOST: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 1, 1));
/// Maximum addresses tried for one seed.
const MAX_ADDRS: usize = 8;
/// Delay before the next address is tried in parallel, as in Happy Eyeballs.
const HEAD_START: Duration = Duration::from_millis(200);

/// This node's own addresses, so that it does not mistake itself for a peer.
#[derive(Clone, Copy, Debug)]
pub(super) struct OwnAddrs {
    pub(super) advertised: SocketAddr,
    pub(super) bound: SocketAddr,
}

impl OwnAddrs {
    pub(super) fn contains(&self, addr: SocketAddr) -> bool {
        let bound = self.bound.ip();
        let here = |ip: IpAddr| reaches(bound, ip) && std::net::UdpSocket::bind((ip, 0)).is_ok();
        let listens = bound == addr.ip() || bound.is_unspecified() && here(addr.ip());
        addr == self.advertised || addr.port() == self.bound.port() && listens
    }
}

/// Untrusted values that the seeds reported to a starting node.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct SeedReport {
    /// The highest generation that the seeds know for this node's name.
    pub(super) generation: Option<Generation>,
    /// The latest time on the seeds' clocks, in milliseconds since the Unix epoch.
    pub(super) wall_ms: u64,
}

/// A node that is starting.
pub(super) struct Starting<'a> {
    pub(super) me: &'a NodeName,
    pub(super) own: OwnAddrs,
    pub(super) endpoint: &'a Endpoint,
    pub(super) seeds: &'a [HostPort],
}

impl Starting<'_> {
    /// Asks the seeds for this name's latest generation and for their clocks. Seeds that time out are ignored.
    ///
    /// # Errors
    /// A process of the same name is running.
    pub(super) async fn query_seeds(&self) -> Result<SeedReport, MeshStartError> {
        let nothing = || Ok(SeedReport::default());
        let query =
            async |seed: &HostPort| timeout(STARTUP_TIMEOUT, self.query_seed(seed)).await.unwrap_or_else(|_| nothing());
        let mut seen = SeedReport::default();
        for response in join_all(self.seeds.iter().map(query)).await {
            let SeedReport { generation, wall_ms } = response?;
            seen = SeedReport { generation: seen.generation.max(generation), wall_ms: seen.wall_ms.max(wall_ms) };
        }
        Ok(seen)
    }

    /// Whether every seed resolves only to this node.
    pub(super) async fn is_only_seed(&self) -> bool {
        for seed in self.seeds {
            let addrs = timeout(STARTUP_TIMEOUT, resolve(seed, self.own)).await.unwrap_or_default();
            if addrs.is_empty() || !addrs.into_iter().all(|addr| self.own.contains(addr)) {
                return false;
            }
        }
        true
    }

    async fn query_seed(&self, seed: &HostPort) -> Result<SeedReport, MeshStartError> {
        let response = first_success(resolve(seed, self.own).await, |addr| self.query_address(addr)).await;
        response.unwrap_or_else(|| Ok(SeedReport::default()))
    }

    /// Returns `None` if `addr` is this node or does not respond.
    async fn query_address(&self, addr: SocketAddr) -> Option<Result<SeedReport, MeshStartError>> {
        if self.own.contains(addr) {
            return None;
        }
        let connection = self.endpoint.connect(addr, None).await.ok()?;
        if connection.peer() == self.me {
            return Some(Err(self.name_taken(addr)));
        }
        let HelloReply { known, wall_ms, .. } = hello(&connection, self.me).await.ok()?;
        let Some((generation, holder)) = known else { return Some(Ok(SeedReport { generation: None, wall_ms })) };
        let dial = timeout(HOLDER_TIMEOUT, self.endpoint.connect(holder, Some(self.me)));
        if !self.own.contains(holder) && matches!(dial.await, Ok(Ok(_))) {
            return Some(Err(self.name_taken(holder)));
        }
        Some(Ok(SeedReport { generation: Some(generation), wall_ms }))
    }

    fn name_taken(&self, addr: SocketAddr) -> MeshStartError {
        MeshStartError::NameTaken { node: self.me.clone(), addr }
    }
}

/// The I/O that `follow` needs, as a trait so that tests can mock it.
pub(super) trait SeedNetwork: Send + Sync + 'static {
    /// The seed's current addresses; empty if the lookup fails.
    fn resolve<'a>(&'a self, seed: &'a HostPort) -> BoxFuture<'a, Vec<SocketAddr>>;
    /// Connects to any node at `addr`. Returns `None` if it is this node.
    fn connect(&self, addr: SocketAddr) -> BoxFuture<'_, Result<Option<NodeName>, NetError>>;
    /// Whether there is a connection to a node.
    fn connected(&self, node: &NodeName) -> bool;
    /// Reports a reachable seed to the mesh. Returns false once the mesh has stopped.
    fn report_seed(&self, node: NodeName, addr: SocketAddr) -> BoxFuture<'_, bool>;
}

/// Stays connected to one seed until the mesh stops.
pub(super) async fn follow(seed: HostPort, network: impl SeedNetwork) {
    let mut retry = RETRY.0;
    let mut known: Option<(NodeName, SocketAddr)> = None;
    // The cause of the last logged failure. Retries never end, so the same cause is not logged again until the seed has
    // responded.
    let mut warned = None;
    let mut last_contact = Instant::now();
    loop {
        known = match known.filter(|(name, _)| network.connected(name)) {
            Some((name, addr)) => find_lower(&seed, &network, addr).await.or(Some((name, addr))),
            None => find(&seed, &network, &mut warned).await,
        };
        let Some((node, addr)) = known.clone() else {
            tokio::time::sleep(retry).await;
            retry = (retry * 2).min(if last_contact.elapsed() < EAGER_RETRY.1 { EAGER_RETRY.0 } else { RETRY.1 });
            continue;
        };
        retry = RETRY.0;
        if !network.report_seed(node.clone(), addr).await {
            return;
        }
        // Check the connection often: a seed that has been replaced may know no peers until this node reconnects to it.
        let next_lookup = Instant::now() + LOOKUP_INTERVAL;
        loop {
            sleep(CHECK_INTERVAL).await;
            if Instant::now() >= next_lookup || !network.connected(&node) {
                break;
            }
        }
        last_contact = Instant::now();
    }
}

/// Looks for a node at those addresses of the seed that sort before `known`. A seed's name may resolve to many agents,
/// in a different order for each client. If every node kept its first result, the nodes could form separate meshes.
/// They end up in one mesh because they all move to the lowest address.
async fn find_lower(seed: &HostPort, network: &impl SeedNetwork, known: SocketAddr) -> Option<(NodeName, SocketAddr)> {
    let mut addrs = network.resolve(seed).await;
    addrs.retain(|addr| addr.is_ipv4() == known.is_ipv4() && *addr < known);
    addrs.sort();
    first_success(addrs, async |addr| Some((network.connect(addr).await.ok()??, addr))).await
}

/// Resolves a seed and connects to it, unless it is this node. Logs a failure if its cause differs from `warned`.
async fn find(
    seed: &HostPort,
    network: &impl SeedNetwork,
    warned: &mut Option<&'static str>,
) -> Option<(NodeName, SocketAddr)> {
    let addrs = network.resolve(seed).await;
    if addrs.is_empty() && warned.replace("no address") != Some("no address") {
        tracing::warn!(%seed, "failed to join: seed does not resolve to an address that mesh.bind can reach; retrying");
    }
    let failure = Mutex::new(None);
    let connect = |addr| {
        let connecting = network.connect(addr);
        let failure = &failure;
        async move {
            let failed = |error| {
                let mut last_error = failure.lock().unwrap_or_else(PoisonError::into_inner);
                // A certificate error is more informative than a timeout.
                if !matches!(*last_error, Some(NetError::Identity { .. })) {
                    *last_error = Some(error);
                }
            };
            Some((connecting.await.map_err(failed).ok()??, addr))
        }
    };
    let found = first_success(addrs, connect).await;
    let error = failure.into_inner().unwrap_or_else(PoisonError::into_inner);
    if found.is_some() {
        *warned = None;
    } else if let Some(error) = error {
        let cause = match &error {
            NetError::Identity { .. } => "seed and this node do not accept each other's certificate",
            _ => "seed does not respond",
        };
        if warned.replace(cause) != Some(cause) {
            tracing::warn!(%seed, %error, "failed to join: {cause}; retrying");
        }
    }
    found
}

/// Tries several addresses and returns the first success (Happy Eyeballs). Each attempt starts `HEAD_START` after the
/// previous one, or as soon as one fails.
async fn first_success<T, F: Future<Output = Option<T>>>(
    addrs: Vec<SocketAddr>,
    attempt: impl Fn(SocketAddr) -> F,
) -> Option<T> {
    let mut rest = addrs.into_iter().take(MAX_ADDRS);
    let mut in_flight: FuturesUnordered<F> = rest.next().map(&attempt).into_iter().collect();
    loop {
        let is_last = rest.len() == 0;
        tokio::select! {
            result = in_flight.next() => match result {
                Some(None) => {}
                // An attempt succeeded, or none is left.
                response => return response.flatten(),
            },
            () = sleep(HEAD_START), if !is_last => {}
        }
        in_flight.extend(rest.next().map(&attempt));
    }
}

/// The real network, resolver and mesh.
pub(super) struct LiveNetwork {
    pub(super) own: OwnAddrs,
    pub(super) me: NodeName,
    pub(super) endpoint: Endpoint,
    pub(super) peers: Arc<Peers>,
    pub(super) actor: ActorRef<Message>,
    pub(super) mailbox: Mailbox,
    pub(super) stats: Arc<MeshStats>,
}

impl SeedNetwork for LiveNetwork {
    fn resolve<'a>(&'a self, seed: &'a HostPort) -> BoxFuture<'a, Vec<SocketAddr>> {
        Box::pin(async move {
            let addrs = resolve(seed, self.own).await;
            if addrs.is_empty() {
                self.stats.set_join_failure(format!("the seed {seed} has no usable address"), "check --seed, and DNS");
            }
            addrs
        })
    }

    fn connect(&self, addr: SocketAddr) -> BoxFuture<'_, Result<Option<NodeName>, NetError>> {
        Box::pin(async move {
            if self.own.contains(addr) {
                return Ok(None);
            }
            let connection = self.endpoint.connect(addr, None).await.inspect_err(|error| {
                let advice = match error {
                    NetError::Identity { .. } => "give it the seed's --secret-file or CA, and the same cluster name",
                    _ => "check that the seed runs, and that UDP reaches its port",
                };
                self.stats.set_join_failure(error.to_string(), advice);
            })?;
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

    fn report_seed(&self, node: NodeName, addr: SocketAddr) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let Some(permit) = self.mailbox.acquire().await else { return false };
            self.actor.cast(Message::Input(Input::SeedSeen { node, addr }, Some(permit))).is_ok()
        })
    }
}

async fn resolve(seed: &HostPort, own: OwnAddrs) -> Vec<SocketAddr> {
    let found = System.look_up(&seed.host).await.unwrap_or_else(|error| {
        tracing::debug!(%seed, %error, "seed lookup failed");
        Vec::new()
    });
    let found = found.into_iter().map(|ip| unalias(&seed.host, ip, own.bound.ip())).collect();
    dial_order(found, own.bound.ip()).into_iter().map(|ip| SocketAddr::new(ip, seed.port)).collect()
}

/// Replaces a loopback address with the bound address if `host` appears to be this host's own name. Many systems
/// resolve their own name to loopback, where an agent that is bound to another address does not listen.
fn unalias(host: &str, found: IpAddr, bound: IpAddr) -> IpAddr {
    let is_name = host != "localhost" && host.parse::<IpAddr>().is_err();
    let is_alias = found == DEBIAN_HOST || found.is_loopback() && !bound.is_loopback();
    if is_name && is_alias && !bound.is_unspecified() { bound } else { found }
}

/// A seed's addresses that are reachable from `own`, with IPv4 and IPv6 interleaved in case one family is broken.
fn dial_order(found: Vec<IpAddr>, own: IpAddr) -> Vec<IpAddr> {
    let mut fours = 0;
    let mut sixes = 0;
    let rank = |ip: IpAddr| {
        let rank = if ip.is_ipv4() { &mut fours } else { &mut sixes };
        *rank += 1;
        (*rank, ip)
    };
    let mut ranked: Vec<(usize, IpAddr)> = found.into_iter().filter(|ip| reaches(own, *ip)).map(rank).collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, ip)| ip).collect()
}

pub(super) async fn hello(connection: &Connection, name: &NodeName) -> Result<HelloReply, StreamError> {
    let query = async {
        let (mut send, mut receive) = connection.quinn().open_bi().await.map_err(StreamError::broken)?;
        let bytes = codec::encode(&Hello { name: name.clone() }).map_err(StreamError::broken)?;
        write_request(&mut send, Kind::Hello, &bytes).await?;
        read_message(&mut receive).await
    };
    timeout(MESSAGE_TIMEOUT, query).await.map_err(StreamError::broken)?
}

#[cfg(test)]
mod tests;
