//! What an agent knows about its KV network, and its responses to other agents and to operators.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use seam_cores::kv_network::carrier::Carrier;
use seam_cores::kv_network::links::Links;
use seam_cores::kv_network::ports::{Basis, MAX_PORTS, Port};
use seam_cores::kv_network::report::{HostView, unmeasured};
use seam_cores::nics::Nic;
use seam_io::transport::fabric::{Entry, FabricError};
use seam_types::diagnosis::{Fault, names};
use seam_types::model::NodeName;
use tokio::sync::{Notify, watch};

use super::port::OpenPort;
use crate::rpc::gray_pair::GrayPair;
use crate::rpc::kv_ports::{ConnectRequest, ConnectResponse, PortFault, PortsRequest, PortsResponse};

/// The maximum number of addresses that are kept for one caller.
pub(super) const MAX_ADDRESSES: usize = 256;
/// How long the faults that a caller has reported stay in effect unless it repeats them, as (minimum, time per member).
/// The duration is the time per member multiplied by the size of the mesh, but at least the minimum.
const FAULT_EXPIRY: (Duration, Duration) = (Duration::from_secs(30), Duration::from_millis(300));

#[derive(Default)]
pub(crate) struct KvNetwork {
    state: Mutex<State>,
    /// The decode hosts to which all transfers cross a faulty link.
    pub(crate) gray_pairs: watch::Sender<Vec<GrayPair>>,
    /// Wakes the survey early, because a peer needs a port that is not open.
    pub(super) needs_survey: Notify,
}

/// The state of this host's KV network. Its maps have entries only for current members and their ports.
#[derive(Default)]
pub(super) struct State {
    pub(super) is_enabled: bool,
    pub(super) addresses: Vec<IpAddr>,
    /// The names of the ports that carry this host's KV caches, and how they were chosen.
    pub(super) chosen: Vec<String>,
    pub(super) basis: Basis,
    /// The open ports, which are those in `chosen` and those that `routes` uses.
    pub(super) ports: BTreeMap<String, OpenPort>,
    /// If some configured port names do not exist on this host: those names, and the names that do exist.
    pub(super) unknown_names: Option<(String, String)>,
    /// The ports that are down and that the engines no longer use, because the engines have restarted without them.
    pub(super) abandoned: Vec<String>,
    /// The number of times that this host's engines have restarted.
    pub(super) restarts: u64,

    /// An engine at the other end of a faulty link has restarted since the last survey.
    pub(super) has_restarted_caller: bool,
    pub(super) callers: BTreeMap<NodeName, Caller>,
    pub(super) carrier: Option<Carrier>,
    /// KV caches arrive, but neither TCP connections nor RDMA ports carry them.
    pub(super) is_network_idle: bool,
    pub(super) socket_error: Option<String>,

    /// The ports of each decode host.
    pub(super) peers: BTreeMap<NodeName, Vec<Port>>,
    /// The decode hosts that do not respond, or that have no port which can be paired with a port of this host.
    pub(super) unlinked: Vec<NodeName>,
    /// How TCP reaches each address in `peers`.
    pub(super) routes: BTreeMap<IpAddr, Route>,
    pub(super) links: Links,
    pub(super) own_faults: Vec<PortFault>,
}

/// Where packets to a peer's port leave this host.
pub(super) struct Route {
    pub(super) interface: String,
    pub(super) source: IpAddr,
    /// Whether a connection between the engines has been seen to use this route.
    pub(super) is_observed: bool,
}

/// A prefill host that probes this one.
pub(super) struct Caller {
    pub(super) request: PortsRequest,
    received_at: Instant,
    /// The queue pairs that receive this caller's RDMA probes. Each is stored with the names of the two ports that it
    /// connects: the caller's, and then this host's.
    queue_pairs: Vec<((String, String), Arc<dyn Entry>)>,
}

impl KvNetwork {
    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn serve_ports(
        &self,
        mut request: PortsRequest,
        is_member: &dyn Fn(&NodeName) -> bool,
    ) -> PortsResponse {
        let is_member = is_member(&request.from);
        let mut state = self.lock();
        // If only some prefill hosts have fallen back to TCP, give each caller the kind of port that its own transfers
        // use.
        let mixed = state.carrier.as_ref().filter(|it| state.basis == Basis::Observed && !it.rdma.is_empty());
        let wants_rdma = mixed.map(|carrier| !carrier.tcp_peers.contains(&request.from));
        let ports = state.chosen.iter().filter_map(|name| state.ports.get(name)).map(OpenPort::describe);
        let observed = if state.basis == Basis::Observed { state.carrier.as_ref() } else { None };
        let ports = ports.filter(|port| port.is_rdma || observed.is_none_or(|it| it.serves(&request.from, &port.name)));
        let ports = ports.filter(|port| wants_rdma.is_none_or(|wanted| port.is_rdma == wanted)).collect();
        request.addresses.truncate(MAX_ADDRESSES);
        request.faults.truncate(MAX_PORTS);
        if is_member && state.is_enabled {
            let known = state.callers.remove(&request.from);
            state.has_restarted_caller |=
                request.has_faulty_link && known.as_ref().is_some_and(|it| it.request.restarts < request.restarts);
            let queue_pairs = known.map(|it| it.queue_pairs).unwrap_or_default();
            state.callers.insert(request.from.clone(), Caller { request, received_at: Instant::now(), queue_pairs });
        }
        PortsResponse { ports }
    }

    pub(crate) async fn serve_connect(&self, request: ConnectRequest) -> ConnectResponse {
        let fabric = self.lock().ports.get(&request.to_port).and_then(|port| port.fabric.clone());
        let Some(fabric) = fabric else { return ConnectResponse::default() };
        let welcome = match fabric.welcome(&request.from, request.greeting).await {
            Ok(welcome) => welcome,
            Err(error) => {
                tracing::debug!(peer = %request.from, port = request.to_port, %error, "accepting RDMA probes failed");
                return ConnectResponse { welcome: None, is_unreachable: matches!(error, FabricError::PeerGone(_)) };
            }
        };
        let mut state = self.lock();
        let Some(Caller { queue_pairs, .. }) = state.callers.get_mut(&request.from) else {
            return ConnectResponse::default();
        };
        let ports = (request.from_port, request.to_port);
        queue_pairs.retain(|(known, _)| *known != ports);
        queue_pairs.insert(0, (ports, welcome.entry));
        queue_pairs.truncate(2 * MAX_PORTS);
        ConnectResponse { welcome: Some(welcome.words), is_unreachable: false }
    }

    /// Marks which of this host's NICs carry KV caches, and adds the faults that probes have attributed to individual
    /// ports.
    pub(crate) fn annotate(&self, nics: &mut [Nic]) {
        let state = self.lock();
        let is_used = |nic: &Nic| match state.basis {
            Basis::Configured | Basis::Observed => state.chosen.contains(&nic.name),
            _ => state.links.iter().any(|link| link.own.name == nic.name),
        };
        // Mark NICs as used or unused only if at least one of them is known to be in use. There may be none, because
        // the interface in use may be a VLAN or a bridge, which hides the NIC below it.
        let is_known = nics.iter().any(is_used);
        let faults = state.own_faults.iter().chain(state.callers.values().flat_map(|caller| &caller.request.faults));
        let is_bypassed = state.do_all_transfers_bypass_nics();
        for nic in nics {
            // Mark an RDMA port as unused only if the operator has configured the ports. A lack of traffic is not
            // enough, because a port that has always been broken carries none either.
            if is_known && (is_used(nic) || nic.rdma_layer.is_none() || state.basis == Basis::Configured) {
                nic.carries_kv = Some(is_used(nic));
            }
            if is_bypassed || state.abandoned.contains(&nic.name) {
                nic.carries_kv = Some(false);
            }
            if nic.fault.is_none()
                && let Some(fault) = faults.clone().find(|fault| fault.port == nic.name)
            {
                nic.fault = Some(fault.text.clone());
                nic.may_be_remote = true;
                nic.bandwidth_ratio = if fault.is_severe { Some(0.0) } else { None };
            }
        }
    }

    /// One line about this host's KV network; `None` if it has no partner for transfers.
    pub(crate) fn summary(&self, node: &NodeName, nics: &[Nic]) -> Option<String> {
        let state = self.lock();
        let mut parts = Vec::from_iter(state.view(node, nics).map(|view| view.summary()));
        if !state.peers.is_empty() || !state.unlinked.is_empty() {
            parts.push(state.links.summary());
        }
        if parts.is_empty() { None } else { Some(parts.join("; ")) }
    }

    pub(crate) fn faults(&self, node: &NodeName, nics: &[Nic]) -> Vec<Fault> {
        let state = self.lock();
        let mut all = state.links.findings(node);
        if let Some((unknown, known)) = &state.unknown_names {
            let found =
                unmeasured(&format!("{unknown} on {node}"), &format!("give --kv-interface some of these: {known}"));
            all.push(found.with_figures("it is no RDMA port, and no interface with an address"));
        }
        all.extend(state.view(node, nics).and_then(|view| view.finding()));
        if !state.unlinked.is_empty() {
            let advice = "check that agent, or name the devices of both hosts with --kv-interface";
            let found = unmeasured(&format!("the KV network between {node} and {}", names(&state.unlinked)), advice);
            all.push(found.with_figures("the agent there does not respond, or has other kinds of ports"));
        }
        all
    }
}

impl State {
    /// Whether incoming KV caches bypass the chosen ports. Only RDMA counters can show that, because the engine's TCP
    /// connections may be in another network namespace.
    pub(super) fn are_ports_bypassed(&self) -> bool {
        self.is_network_idle && self.basis == Basis::RdmaPorts
    }

    fn do_all_transfers_bypass_nics(&self) -> bool {
        let incoming = self.callers.values().map(|_| self.are_ports_bypassed());
        let outgoing = self.peers.values().map(|ports| ports.iter().any(|port| port.is_bypassed));
        incoming.chain(outgoing).reduce(|all, it| all && it).unwrap_or(false)
    }

    /// Clears the faults that a caller has not repeated in time. A member that has stopped probing would never withdraw
    /// them itself.
    pub(super) fn expire_faults(&mut self, now: Instant, members: usize) {
        let expiry = FAULT_EXPIRY.0.max(FAULT_EXPIRY.1 * members as u32);
        for caller in self.callers.values_mut().filter(|it| now.duration_since(it.received_at) >= expiry) {
            caller.request.faults.clear();
            caller.request.has_faulty_link = false;
        }
    }

    fn view<'a>(&'a self, node: &'a NodeName, nics: &'a [Nic]) -> Option<HostView<'a>> {
        if self.callers.is_empty() {
            return None;
        }
        let carrier = self.carrier.as_ref();
        let socket_error = self.socket_error.as_deref();
        Some(HostView { node, basis: self.basis, ports: &self.chosen, carrier, nics, socket_error })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefill_hosts_nics_count_until_all_decode_hosts_bypass_them() {
        for (peers, expected) in [(&[][..], None), (&[true, false], None), (&[true, true], Some(false))] {
            let network = KvNetwork::default();
            for (name, &is_bypassed) in ["d0", "d1"].into_iter().zip(peers) {
                network.lock().peers.insert(name.parse().unwrap(), vec![Port { is_bypassed, ..Port::default() }]);
            }
            let mut nics = [Nic::default()];
            network.annotate(&mut nics);
            assert_eq!(nics[0].carries_kv, expected, "{peers:?}");
        }
    }

    #[test]
    fn a_fault_ends_when_its_reporter_stops_probing() {
        let network = KvNetwork::default();
        network.lock().is_enabled = true;
        let request = PortsRequest {
            from: "p0".parse().unwrap(),
            addresses: Vec::new(),
            faults: vec![PortFault { port: "eth1".into(), text: "drops all packets".into(), is_severe: true }],
            has_faulty_link: true,
            probes_rails: false,
            restarts: 0,
        };
        network.serve_ports(request, &|_| true);
        for (silence, is_faulty) in [(Duration::ZERO, true), (FAULT_EXPIRY.0, false)] {
            network.lock().expire_faults(Instant::now() + silence, 3);
            let mut nics = [Nic { name: "eth1".into(), ..Nic::default() }];
            network.annotate(&mut nics);
            assert_eq!(nics[0].fault.is_some(), is_faulty);
        }
    }
}
