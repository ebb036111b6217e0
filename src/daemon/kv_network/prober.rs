//! Asks the decode hosts for their KV ports, and sends the probes that are due.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use seam_config::Config;
use seam_cores::kv_network::links::{Links, TRAIN_INTERVAL_MS, Turn, Written};
use seam_cores::kv_network::ports::{Basis, MAX_PORTS, Port, pair};
use seam_io::transport::fabric::{self, FabricError};
use seam_types::core::Mono;
use seam_types::model::{NodeName, Role};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::handles::Handles;
use super::rdma::Write;
use super::state::State;
use super::verdicts::Verdicts;
use crate::rpc::Rpc;
use crate::rpc::client::call_one;
use crate::rpc::kv_ports::{ConnectRequest, PortsRequest, PortsResponse};

/// How often each peer is asked for its KV ports, in milliseconds, as (minimum, time per peer). The interval is the
/// time per peer multiplied by the number of peers, but at least the minimum. A peer without links is asked twice as
/// often, and a peer that has to confirm a packet loss is asked at once.
const REQUEST_INTERVAL_MS: (u64, u64) = (2_000, 100);
/// A peer is reported as not measured after this many consecutive requests for its ports have produced no link to
/// probe.
const MAX_VAIN_REQUESTS: u32 = 5;
/// Normally a peer confirms a packet loss by responding over the mesh, but it cannot respond if mesh traffic uses the
/// same dead link. So a loss on that link also counts as confirmed once the peer has been silent for this many
/// milliseconds. The silence does not mean that the peer has died, because other members have kept it in the mesh all
/// this time.
const SILENCE_MS: u64 = 6_000;

/// The IP addresses of a link's local port and remote port.
type Addresses = [Option<IpAddr>; 2];

enum Event {
    Ports { peer: NodeName, asked_at: Mono, response: Option<PortsResponse> },
    Written { link: u64, addresses: Addresses, result: Result<(Arc<dyn fabric::Link>, Duration), FabricError> },
}

#[derive(Default)]
struct Peer {
    last_request: Option<(Mono, PortsRequest)>,
    is_awaited: bool,
    has_links: bool,
    vain_requests: u32,
    /// When the first of the consecutive unanswered requests to this peer was sent.
    silent_since: Option<Mono>,
}

struct Prober {
    handles: Arc<Handles>,
    config: Arc<Config>,
    peers: BTreeMap<NodeName, Peer>,
    /// The RDMA connection of each link whose last write succeeded, and the addresses that it was made for.
    connections: BTreeMap<u64, (Addresses, Arc<dyn fabric::Link>)>,
    /// The running tasks. There is at most one for each peer and one for each port.
    tasks: JoinSet<Event>,
    verdicts: Verdicts,
}

/// Probes the links to the decode hosts, until this future is dropped.
pub(crate) async fn run(handles: Arc<Handles>, current: watch::Receiver<Arc<Config>>, seed: u64) {
    handles.kv_network.lock().links = Links::new(seed);
    let config = current.borrow().clone();
    let mut prober = Prober {
        handles,
        config,
        peers: BTreeMap::new(),
        connections: BTreeMap::new(),
        tasks: JoinSet::new(),
        verdicts: Verdicts::default(),
    };
    let mut review_at = Instant::now();
    loop {
        let began = Instant::now();
        if began >= review_at {
            review_at = began + Duration::from_millis(TRAIN_INTERVAL_MS);
            prober.config = current.borrow().clone();
            prober.verdicts.read_paths(&prober.handles).await;
            prober.review();
        }
        let next = began + prober.take_turn();
        while let Ok(Some(event)) = timeout_at(next, prober.tasks.join_next()).await {
            if let Ok(event) = event {
                prober.handle(event);
            }
        }
        tokio::time::sleep_until(next).await;
    }
}

impl Prober {
    fn spawn(&mut self, task: BoxFuture<'static, Event>) {
        self.tasks.spawn(task);
    }

    /// Probes one link, and returns the time until the next turn.
    fn take_turn(&mut self) -> Duration {
        let handles = self.handles.clone();
        let now = self.handles.cores.clock.now().mono;
        let State { links, ports, .. } = &mut *handles.kv_network.lock();
        let pause = Duration::from_millis(links.turn_interval_ms(self.config.nics.probes_per_s));
        let Some(Turn { link: id, train, writes }) = links.next_turn(now) else { return pause };
        let Some(link) = links.get(id) else { return pause };
        let port = ports.get_mut(&link.own.name);
        if writes && let Some(fabric) = port.as_ref().and_then(|port| port.fabric.clone()) {
            let from_port = link.own.name.clone();
            let to_port = link.theirs.name.clone();
            let request =
                ConnectRequest { from: self.config.node.name.clone(), from_port, to_port, greeting: Vec::new() };
            let addresses = [link.own.address(), link.theirs.address()];
            // Reuse the connection only if the addresses are unchanged. A queue pair keeps its GIDs, so it would keep
            // probing the network of a port's former address.
            let connection = match self.connections.remove(&id) {
                Some((made_for, connection)) if made_for == addresses => Some(connection),
                _ => None,
            };
            let write = Write { cores: handles.cores.clone(), fabric, peer: link.peer.clone(), request, connection };
            self.spawn(Box::pin(async move { Event::Written { link: id, addresses, result: write.run().await } }));
        } else if writes {
            links.record_write(id, Written::NotSent);
        }
        if let Some((train, port)) = train.zip(port)
            && port.send(&train, links)
        {
            links.record_sent(now, &train);
        }
        pause
    }

    /// Judges the links, publishes the verdicts, and sends the requests that are due.
    fn review(&mut self) {
        let handles = self.handles.clone();
        let now = self.handles.cores.clock.now().mono;
        let mut members = handles.cores.hosts(|record| record.has_role(Role::Decode));
        let state = &mut *handles.kv_network.lock();
        if !state.is_enabled || !self.config.has_role(Role::Prefill) {
            members.clear();
        }
        self.peers.retain(|peer, _| members.contains_key(peer));
        state.peers.retain(|peer, _| members.contains_key(peer));
        state.links.retain_peers(&|peer| members.contains_key(peer));
        self.connections.retain(|link, _| state.links.get(*link).is_some());
        state.ports.values_mut().for_each(|port| port.read_acks(&mut state.links));
        let unconfirmed = state.links.settle(now);
        let unlinked = self.peers.iter().filter(|(_, peer)| peer.vain_requests >= MAX_VAIN_REQUESTS);
        state.unlinked = unlinked.map(|(name, _)| name.clone()).collect();
        self.verdicts.publish(&handles, &self.config, state);

        let faulty = Vec::from_iter(state.links.iter().filter(|link| link.kv_fault().is_some()).map(|link| &link.peer));
        let interval_ms = REQUEST_INTERVAL_MS.0.max(REQUEST_INTERVAL_MS.1 * members.len() as u64);
        for name in members.into_keys() {
            let request = PortsRequest {
                from: self.config.node.name.clone(),
                addresses: state.addresses.clone(),
                faults: self.verdicts.faults_at(&name),
                has_faulty_link: faulty.contains(&&name),
                restarts: state.restarts,
                probes_rails: self.verdicts.probes_rails_of(&name),
            };
            let peer = self.peers.entry(name.clone()).or_default();
            let interval_ms = if peer.has_links { interval_ms } else { interval_ms / 2 };
            let is_due = peer
                .last_request
                .as_ref()
                .is_none_or(|(at, last)| now.ms_since(*at) >= interval_ms || *last != request);
            if peer.is_awaited || !is_due && !unconfirmed.contains(&name) {
                continue;
            }
            peer.is_awaited = true;
            peer.last_request = Some((now, request.clone()));
            let cores = handles.cores.clone();
            self.spawn(Box::pin(async move {
                let response = call_one(&cores, &request.from.clone(), &name, &Rpc::KvPorts(request)).await;
                Event::Ports { peer: name, asked_at: now, response }
            }));
        }
    }

    fn handle(&mut self, event: Event) {
        let network = &self.handles.kv_network;
        let state = &mut *network.lock();
        match event {
            Event::Written { link, addresses, result: Ok((connection, took)) } => {
                self.connections.insert(link, (addresses, connection));
                state.links.record_write(link, Written::Passed { us: took.as_micros() as u32 });
            }
            Event::Written { link, result: Err(error), .. } => {
                tracing::debug!(peer = state.links.get(link).map(|it| it.peer.as_str()), %error, "RDMA probe failed");
                let is_lost = matches!(error, FabricError::PeerGone(_) | FabricError::TimedOut);
                state.links.record_write(link, if is_lost { Written::Failed } else { Written::NotSent });
            }
            Event::Ports { peer: name, asked_at, response } => {
                let Some(peer) = self.peers.get_mut(&name) else { return };
                peer.is_awaited = false;
                peer.vain_requests = peer.vain_requests.saturating_add(1);
                let now = self.handles.cores.clock.now().mono;
                let Some(PortsResponse { mut ports }) = response else {
                    if now.ms_since(*peer.silent_since.get_or_insert(asked_at)) >= SILENCE_MS {
                        state
                            .links
                            .confirm(now, asked_at, &|link| link.peer == name && self.verdicts.carries_mesh(link));
                    }
                    return;
                };
                peer.silent_since = None;
                ports.truncate(MAX_PORTS);
                if state.basis == Basis::Configured {
                    // If an operator has configured the ports, never treat them as bypassed.
                    ports.iter_mut().for_each(|port| port.is_bypassed = false);
                }
                let own = Vec::from_iter(state.ports.values().map(|open| open.port.clone()));
                let pairs = pair_ports(state, &own, &ports);
                peer.has_links = !pairs.is_empty();
                // Do not report a peer without ports as unmeasured, because that peer reports the problem itself.
                if peer.has_links || ports.is_empty() {
                    peer.vain_requests = 0;
                }
                let omitted = state.links.update_peer(now, asked_at, &name, pairs);
                if omitted > 0 {
                    self.handles.cores.metrics.dropped_many("kv_network", omitted as u64);
                }
                let known = state.peers.get(&name).into_iter().flatten();
                if !known.map(Port::address).eq(ports.iter().map(Port::address)) {
                    network.needs_survey.notify_one();
                }
                state.peers.insert(name, ports);
            }
        }
    }
}

/// Chooses which local port probes which of the peer's ports. RDMA ports and configured ports are paired rail by rail.
/// For TCP, the route to the peer decides.
fn pair_ports<'a>(state: &State, own: &'a [Port], theirs: &'a [Port]) -> Vec<(&'a Port, &'a Port)> {
    let named = |name: &String| own.iter().find(|port| port.name == *name);
    let mut pairs = Vec::new();
    for is_rdma in [true, false] {
        let chosen = Vec::from_iter(state.chosen.iter().filter_map(named).filter(|port| port.is_rdma == is_rdma));
        let theirs = Vec::from_iter(theirs.iter().filter(|port| port.is_rdma == is_rdma));
        let is_configured = state.basis == Basis::Configured || state.basis == Basis::Rails && theirs.len() > 1;
        if is_rdma || is_configured && !chosen.is_empty() {
            pairs.extend(pair(&chosen, &theirs));
        } else {
            pairs.extend(
                theirs
                    .into_iter()
                    .filter_map(|port| Some((named(&state.routes.get(&port.address()?)?.interface)?, port))),
            );
        }
    }
    pairs
}
