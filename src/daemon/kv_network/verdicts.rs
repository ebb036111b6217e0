//! Passes the faults of links and of configured rails to whatever must avoid them.
//!
//! | the fault counts against | it goes to |
//! | --- | --- |
//! | the ranks of one port | that port's host, which reports it like a fault of its NIC |
//! | a pair of hosts, by a link | this host's paths, and the gateways' record of the pair |
//! | a pair of hosts, by a rail | this host's policy, as a limit on the pair's other rails |

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use seam_config::Config;
use seam_cores::kv_network::fault::Fault;
use seam_cores::kv_network::links::{Link, Scope};
use seam_cores::policy;
use seam_engines::LinkFault;
use seam_findings::Kind;
use seam_types::diagnosis::{self, Topic};
use seam_types::model::{DEFAULT_RAIL, NodeName, NodeRecord, ObservedPath, PathHealth, PathSpec, Role};
use tokio::time::Instant;

use super::handles::Handles;
use super::state::State;
use crate::rpc::gray_pair::GrayPair;
use crate::rpc::kv_ports::PortFault;
use crate::traffic::state::KvRoundTrip;

const READ_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Verdicts {
    /// This host's paths. Each has its health attached only if the path's own probes show that it is degraded.
    paths: Vec<(PathSpec, Option<PathHealth>)>,
    read_at: Option<Instant>,
    senders: Vec<NodeName>,
    remote_faults: Vec<(NodeName, PortFault)>,
    rail_limits: Vec<ObservedPath>,
    /// The decode hosts whose rails are still probed.
    probed_hosts: Vec<NodeName>,
    announced: Vec<diagnosis::Fault>,
}

fn address_of(path: &PathSpec) -> Option<IpAddr> {
    path.address.parse::<SocketAddr>().ok().map(|address| address.ip())
}

impl Verdicts {
    pub(super) fn faults_at(&self, peer: &NodeName) -> Vec<PortFault> {
        self.remote_faults.iter().filter(|(host, _)| host == peer).map(|(_, fault)| fault.clone()).collect()
    }

    pub(super) fn probes_rails_of(&self, peer: &NodeName) -> bool {
        self.probed_hosts.contains(peer)
    }

    /// Whether a link leads to the address at which the mesh reaches its peer.
    pub(super) fn carries_mesh(&self, link: &Link) -> bool {
        let is_default = |path: &PathSpec| path.id.destination == link.peer && path.id.rail.as_str() == DEFAULT_RAIL;
        self.paths.iter().any(|(path, _)| is_default(path) && address_of(path) == link.theirs.address())
    }

    pub(super) async fn read_paths(&mut self, handles: &Handles) {
        if self.read_at.is_some_and(|at| at.elapsed() < READ_INTERVAL) {
            return;
        }
        self.read_at = Some(Instant::now());
        self.senders = handles.cores.hosts(NodeRecord::sends).into_keys().collect();
        let Some(health) = handles.cores.health.get() else { return };
        let read = health.read(|core, _| {
            let degraded = core.paths().filter(|(_, health)| health.state.is_degraded());
            BTreeMap::from_iter(degraded.map(|(path, health)| (path.clone(), health)))
        });
        if let Ok(Some(degraded)) = read.await {
            let with_health = |path: &PathSpec| (path.clone(), degraded.get(&path.id).copied());
            self.paths = handles.cores.read_directory(|directory| directory.paths().map(with_health).collect());
        }
    }

    pub(super) fn publish(&mut self, handles: &Handles, config: &Config, state: &mut State) {
        let node = &config.node.name;
        state.links.drained = handles.console.orders.drained_hosts();
        let bad_rails = self.bad_rails(config, state);
        let under_bad_rails = BTreeSet::from_iter(bad_rails.iter().filter_map(|(.., link)| link.map(Link::key)));
        let has_bad_rail = |link: &Link| under_bad_rails.contains(&link.key());
        let mut own_faults = Vec::new();
        let mut remote_faults = Vec::new();
        // Returns whether the fault is attributed to individual ranks.
        let mut blame_ranks = |link: &Link, text: String, is_severe: bool| {
            let scope = state.links.scope(link, &|link| link.kv_fault().is_some() || has_bad_rail(link));
            if matches!(scope, Scope::TheirRanks | Scope::BothRanks) && !state.links.drained.contains(node) {
                let fault =
                    PortFault { port: link.theirs.name.clone(), text: format!("{text} from {node}"), is_severe };
                remote_faults.push((link.peer.clone(), fault));
            }
            if matches!(scope, Scope::OwnRanks | Scope::BothRanks) {
                own_faults.push(PortFault { port: link.own.name.clone(), text, is_severe });
            }
            scope != Scope::Pair
        };
        let mut of_pairs = BTreeMap::<&NodeName, Fault>::new();
        for (link, fault) in state.links.iter().filter_map(|link| Some((link, link.kv_fault()?))) {
            if !blame_ranks(link, fault.to_string(), fault.is_severe())
                && of_pairs.get(&link.peer).is_none_or(|it| it.loss < fault.loss)
            {
                of_pairs.insert(&link.peer, fault);
            }
        }
        let mut of_rails = BTreeMap::<&NodeName, PathHealth>::new();
        for (path, health, link) in &bad_rails {
            if !link.is_some_and(|link| {
                blame_ranks(link, format!("is {} for probes", health.state), !health.state.carries())
            }) {
                let worst = of_rails.entry(&path.id.destination).or_insert(PathHealth::UNKNOWN);
                *worst = worst.limited_by(health);
            }
        }
        let limit = |(path, _): &(PathSpec, _)| {
            Some(ObservedPath { path: path.id.clone(), health: *of_rails.get(&path.id.destination)? })
        };
        let rail_limits = Vec::from_iter(self.paths.iter().filter_map(limit));
        publish_pairs(handles, &of_pairs);
        if rail_limits != self.rail_limits {
            let paths = rail_limits.clone();
            handles.cores.send_to_policy(policy::Input::Faults { fault: policy::PathFault::OtherRail, paths });
        }
        self.rail_limits = rail_limits;
        self.remote_faults = remote_faults;
        state.own_faults = own_faults;
        self.replace_mesh_probes(handles, config, state);
        self.announce(handles, node, state);
    }

    /// Returns the degraded paths whose rail is configured and may carry KV caches. Each path comes with its health,
    /// and with the probed link to the same address, if there is one.
    fn bad_rails<'a>(&'a self, config: &Config, state: &'a State) -> Vec<(&'a PathSpec, PathHealth, Option<&'a Link>)> {
        if config.rails.len() < 2 || !config.engines_choose_rails() {
            return Vec::new();
        }
        let with_link = |(path, health): &'a (PathSpec, Option<PathHealth>)| {
            let health = (*health)?;
            let rail = config.kv_rails().find(|rail| rail.name == path.id.rail)?;
            let links = state.links.iter().filter(|link| link.peer == path.id.destination);
            let link = links.clone().find(|link| link.theirs.address() == address_of(path));
            let is_used = link.is_some_and(|link| !link.theirs.is_bypassed)
                && links.clone().any(|link| link.own.address() == Some(rail.bind.ip()));
            // If any link to this peer is measured, the links show which rails carry KV caches, so keep the path only
            // if its rail is in use. Otherwise any rail may carry them.
            if is_used || !links.clone().any(Link::is_measured) { Some((path, health, link)) } else { None }
        };
        self.paths.iter().filter_map(with_link).collect()
    }

    /// If the KV caches use a different network than the default rail, replaces that rail's probes with the round-trip
    /// times of the KV links.
    fn replace_mesh_probes(&mut self, handles: &Handles, config: &Config, state: &State) {
        let mut round_trips = BTreeMap::new();
        self.probed_hosts.clear();
        for (path, degraded) in &self.paths {
            let peer = &path.id.destination;
            let links = state.links.iter().filter(|link| link.peer == *peer);
            if config.rails.iter().any(|rail| rail.is_implied)
                && links.clone().all(|link| link.theirs.address() != address_of(path))
                && let Some(us) = links.filter_map(Link::base_round_trip_us).max()
            {
                let awaits_canary = degraded.is_some_and(|health| health.failed_bytes > 0);
                round_trips.insert(peer.clone(), KvRoundTrip { time: Duration::from_micros(us.into()), awaits_canary });
            } else if self.probed_hosts.last() != Some(peer) {
                self.probed_hosts.push(peer.clone());
            }
        }
        let probes_here = |sender| state.callers.get(sender).is_none_or(|caller| caller.request.probes_rails);
        let is_probed = config.has_role(Role::Decode) && self.senders.iter().any(probes_here);
        let has_peers = !round_trips.is_empty() || !state.callers.is_empty();
        handles.traffic.lateness.set_idle(has_peers && self.probed_hosts.is_empty() && !is_probed);
        handles.traffic.kv_round_trips.send_replace(round_trips);
    }

    /// Logs the faults that have begun or ended, and adds them to the console's history.
    fn announce(&mut self, handles: &Handles, node: &NodeName, state: &State) {
        if self.announced.is_empty() && state.links.iter().all(|link| link.fault().is_none()) {
            return;
        }
        let mut current = state.links.findings(node);
        current.retain(|it| it.topic == Topic::KvNetwork);
        let overlap = |one: &diagnosis::Fault, other: &diagnosis::Fault| {
            one.parts.iter().zip(&other.parts).all(|(one, other)| one == other)
        };
        for new in current
            .iter()
            .filter(|new| !self.announced.iter().any(|old| old.parts == new.parts && !old.has_other_cause(new)))
        {
            tracing::warn!("{new}");
            handles.console.history.record(node, Kind::Other, new.line());
        }
        for old in self.announced.iter().filter(|old| !current.iter().any(|new| overlap(old, new))) {
            let mut links = state.links.iter().filter(|link| old.parts.get(1).is_none_or(|peer| link.peer == *peer));
            let outcome = if links.clone().any(|link| link.theirs.is_bypassed && link.fault().is_some()) {
                "bypassed by the KV caches"
            } else if links.any(Link::is_measured) {
                "resolved"
            } else {
                "no longer measured"
            };
            let text = format!("{outcome}: {}", old.line());
            tracing::info!("{text}");
            handles.console.history.record(node, Kind::Other, text);
        }
        self.announced = current;
    }
}

fn publish_pairs(handles: &Handles, faults: &BTreeMap<&NodeName, Fault>) {
    let pairs = Vec::from_iter(faults.iter().map(|(to, fault)| GrayPair {
        to: (*to).clone(),
        health: fault.health(),
        blame: None,
    }));
    if *handles.kv_network.gray_pairs.borrow() != pairs {
        handles.kv_network.gray_pairs.send_replace(pairs);
    }
    if let Some(hosted) = handles.hosted.as_ref() {
        let faults = faults.iter().map(|(to, it)| LinkFault {
            to: (*to).clone(),
            text: it.to_string(),
            is_severe: it.is_severe(),
        });
        hosted.set_link_faults(faults.collect());
    }
}
