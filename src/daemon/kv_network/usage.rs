//! Reads the traffic counters of this host's TCP connections and RDMA ports, and the KV bytes that its engines report
//! as fetched.

use std::collections::BTreeMap;
use std::net::IpAddr;

use seam_config::Config;
use seam_cores::kv_network::carrier::{Channel, Detector};
use seam_cores::kv_network::ports::{Port, rdma_ports};
use seam_cores::kv_network::restarts::Restarts;
use seam_cores::kv_network::tcp::{Connection, Meter};
use seam_cores::nics::Nic;
use seam_io::net::device::Interface;
use seam_io::net::tcp_sockets;
use seam_types::model::{NodeName, Role};

use super::handles::Handles;
use super::state::{Route, State};
use crate::engine::EngineReport;

/// A connection that sends this many segments between two readings is assumed to carry KV caches, and so shows their
/// route.
const BULK_SEGMENTS: u64 = 100;

#[derive(Default)]
pub(super) struct Usage {
    meter: Meter,
    detector: Detector,
    restarts: Restarts,
    /// The number of peers at the last reading. The byte totals below are from the same reading.
    peers: usize,
    fetched_bytes: u64,
    rdma_bytes: Vec<(Channel, u64)>,
}

impl Usage {
    /// Takes one reading. This blocks while the kernel lists its connections.
    pub(super) fn read(&mut self, handles: &Handles, config: &Config, interfaces: &[Interface], nics: &[Nic]) {
        if let Some(hosted) = handles.hosted.as_ref() {
            self.follow_restarts(&hosted.report(), config, nics, &mut handles.kv_network.lock());
        }
        let owners = peers_by_address(&handles.kv_network.lock());
        if owners.is_empty() {
            return;
        }
        let mut http_ports = Vec::from_iter(config.hosted_engines().iter().map(|engine| engine.entry.url.port()));
        http_ports.extend(config.gateway.as_ref().map(|gateway| gateway.bind.port()));
        let read = tcp_sockets::read(&|it| owners.contains_key(&it.remote.ip()) && it.may_carry_kv(&http_ports));
        let mut state = handles.kv_network.lock();
        state.socket_error = read.as_ref().err().map(ToString::to_string);
        let mut connections = read.unwrap_or_default();
        if connections.len() == tcp_sockets::MAX_CONNECTIONS {
            handles.cores.metrics.dropped("kv_network");
        }
        self.meter.subtract_previous(&mut connections);
        state.links.record_connections(&connections);

        let interface_of =
            |it: &Connection| Some(interfaces.iter().find(|own| own.subnet.address == it.local.ip())?.name.clone());
        let faulty = Vec::from_iter(state.links.iter().filter(|it| it.fault().is_some()).map(|it| it.theirs.address()));
        for (to, route) in &mut state.routes {
            // Ignore a connection over a faulty link that sends nothing but retransmissions. It stays open long after
            // the engine has given up on it.
            let is_left =
                |it: &Connection| faulty.contains(&Some(*to)) && it.counts.sent_segments == it.counts.resent_segments;
            let mut own = connections.iter().filter(|it| it.remote.ip() == *to);
            if own.clone().all(|it| it.local.ip() != route.source || is_left(it))
                && let Some(bulk) = own.find(|it| it.counts.sent_segments >= BULK_SEGMENTS)
                && let Some(interface) = interface_of(bulk)
            {
                *route = Route { interface, source: bulk.local.ip(), is_observed: true };
            }
        }
        if config.has_role(Role::Decode)
            && let Some(hosted) = handles.hosted.as_ref()
        {
            let over_tcp = connections.iter().filter_map(|it| {
                let peer = owners.get(&it.remote.ip())?.clone();
                Some((
                    Channel::Tcp { interface: interface_of(it)?, address: it.local.ip(), peer },
                    it.counts.received_bytes,
                ))
            });
            let received = over_tcp.chain(self.read_rdma(nics)).collect();
            self.detector.lacks_rdma_counters =
                rdma_ports(nics).any(|nic| nic.is_up && nic.rdma_received_bytes.is_none());
            // Note whether there are new peers, because the first reading of their connections includes all their past
            // traffic. `compare` skips such a reading, unless the engines report how many bytes they have fetched.
            let has_new_peers = std::mem::replace(&mut self.peers, state.callers.len()) < self.peers;
            self.compare(&hosted.report(), received, has_new_peers);
            if let Some(carrier) = &mut self.detector.verdict {
                carrier.routes.retain(|peer, _| state.callers.contains_key(peer));
            }
            state.carrier.clone_from(&self.detector.verdict);
            state.is_network_idle = state.socket_error.is_none() && self.detector.bypasses_network();
        }
    }

    fn follow_restarts(&mut self, report: &EngineReport, config: &Config, nics: &[Nic], state: &mut State) {
        let engines = Vec::from_iter(report.engines().map(|it| &it.status));
        let has_restarted = self.restarts.update(&engines, nics);
        state.restarts += u64::from(has_restarted);
        state.abandoned = if config.kv_interfaces().is_empty() { self.restarts.abandoned_ports() } else { Vec::new() };
        self.detector.has_faulty_link = state.callers.values().any(|caller| caller.request.has_faulty_link);
        if std::mem::take(&mut state.has_restarted_caller) || has_restarted {
            self.detector.record_restart();
        }
        self.detector.record_waiting(engines.iter().any(|it| it.load.is_read && it.load.waiting > 0));
    }

    /// The bytes that each RDMA port has received since the last reading.
    fn read_rdma(&mut self, nics: &[Nic]) -> Vec<(Channel, u64)> {
        let totals = nics.iter().filter_map(|nic| Some((Channel::Rdma(nic.name.clone()), nic.rdma_received_bytes?)));
        let previous = std::mem::replace(&mut self.rdma_bytes, totals.collect());
        let increase = |(channel, before): (Channel, u64)| {
            let (_, total) = self.rdma_bytes.iter().find(|(known, _)| *known == channel)?;
            Some((channel, total.checked_sub(before)?))
        };
        previous.into_iter().filter_map(increase).collect()
    }

    fn compare(&mut self, report: &EngineReport, received: Vec<(Channel, u64)>, has_new_peers: bool) {
        let total = report.engines().map(|it| it.status.fetched_bytes).fold(0, u64::saturating_add);
        let increase = total.saturating_sub(std::mem::replace(&mut self.fetched_bytes, total));
        // Use the engines' count of fetched bytes if they export one. A total of zero could also mean that they export
        // none. In that case, look for the count of failed transfers: an engine that exports it also exports its
        // fetched bytes.
        if total > 0 || report.engines().any(|it| it.status.transfer_failures.is_some()) {
            self.detector.update(Some(increase), received);
        } else if !has_new_peers && report.engines().any(|it| it.status.load.requests() > 0) {
            self.detector.update(None, received);
        }
    }
}

/// Maps IP addresses to the peers that own them. Bridges such as `docker0` have the same address on every host, so one
/// of this host's own addresses identifies a peer only if that peer runs on this host too.
fn peers_by_address(state: &State) -> BTreeMap<IpAddr, NodeName> {
    let mut owners = BTreeMap::new();
    for (name, caller) in &state.callers {
        let addresses = &caller.request.addresses;
        let own = addresses.iter().filter(|it| *addresses == state.addresses || !state.addresses.contains(it));
        owners.extend(own.map(|address| (*address, name.clone())));
    }
    for (name, ports) in &state.peers {
        owners
            .extend(ports.iter().filter_map(Port::address).filter(|it| !it.is_loopback()).map(|it| (it, name.clone())));
    }
    owners
}
