//! Chooses the ports that carry a host's KV caches, and pairs those of two hosts.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::carrier::Carrier;
use crate::nics::Nic;

/// The most ports of one host that are probed.
pub const MAX_PORTS: usize = 64;

/// An address, and the length of its network's prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subnet {
    pub address: IpAddr,
    pub prefix: u8,
}

impl Subnet {
    pub fn contains(self, other: IpAddr) -> bool {
        self.difference(other).is_some_and(|bits| bits.leading_zeros() >= self.prefix.into())
    }

    /// The XOR of this address and `other`, with an IPv4 result shifted into the highest bits. Returns `None` if the
    /// two addresses are of different IP families.
    fn difference(self, other: IpAddr) -> Option<u128> {
        match (self.address, other) {
            (IpAddr::V4(own), IpAddr::V4(other)) => Some(u128::from(own.to_bits() ^ other.to_bits()) << 96),
            (IpAddr::V6(own), IpAddr::V6(other)) => Some(own.to_bits() ^ other.to_bits()),
            _ => None,
        }
    }
}

/// Ranks this host's interfaces by how likely each is on the rail of a peer's port. The lowest is the likeliest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RailDistance {
    is_in_other_subnet: bool,
    has_other_name: bool,
    /// The XOR of the two addresses, so that a smaller value means a more similar address. An interface on the same
    /// rail tends to have the most similar one, because address plans encode the rail in a few bits, either before or
    /// after the host's bits.
    address_difference: u128,
}

impl RailDistance {
    /// `None` unless the port has an address of the interface's family.
    pub fn between(interface: &str, subnet: Subnet, theirs: &Port) -> Option<Self> {
        let address = theirs.address()?;
        Some(Self {
            is_in_other_subnet: !subnet.contains(address),
            has_other_name: interface != theirs.name,
            address_difference: subnet.difference(address)?,
        })
    }
}

/// An RDMA port or a network interface, as its agent describes it to others. Later versions may add fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Port {
    pub name: String,
    pub is_rdma: bool,
    pub subnet: Option<Subnet>,
    /// The size of a full IP packet of a KV transfer.
    pub frame_bytes: u16,
    /// The port can send and receive RDMA probes.
    pub has_verbs: bool,
    /// Some ranks of the host's engines do not use this port.
    pub spares_ranks: bool,
    /// The host's KV caches arrive without crossing the network.
    pub is_bypassed: bool,
    pub listener: Option<Listener>,
}

/// Where a port receives trains.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listener {
    pub udp_port: u16,
    pub token: u64,
    /// The packets that the host itself has dropped.
    pub overflows: u64,
}

impl Port {
    pub fn address(&self) -> Option<IpAddr> {
        self.subnet.map(|subnet| subnet.address)
    }
}

/// How a host's ports were chosen, from the best evidence to the weakest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Basis {
    Configured,
    Observed,
    RdmaPorts,
    Rails,
    OnlyInterface,
    #[default]
    Unknown,
}

/// What is known about a host's ports. The lists of strings hold device names.
#[derive(Default)]
pub struct Clues<'a> {
    pub configured: &'a [String],
    pub carrier: Option<&'a Carrier>,
    pub nics: &'a [Nic],
    /// The interfaces of the configured rails.
    pub rails: &'a [String],
    /// All interfaces that have an address, without loopback.
    pub interfaces: &'a [String],
}

/// Returns the RDMA ports that are meant to be up. If any ports are near the GPUs, only those are returned, because the
/// others serve storage or management.
pub fn rdma_ports(nics: &[Nic]) -> impl Iterator<Item = &Nic> {
    let has_topology = nics.iter().any(|nic| !nic.gpus.is_empty());
    let in_use = nics.iter().filter(|nic| nic.rdma_layer.is_some() && (nic.is_up || nic.fault.is_some()));
    in_use.filter(move |nic| !has_topology || !nic.gpus.is_empty())
}

pub fn choose(clues: &Clues<'_>) -> (Basis, Vec<String>) {
    let observed = clues.carrier.map(|carrier| {
        let is_near = |nic: &&Nic| !nic.gpus.is_empty();
        let near = Vec::from_iter(rdma_ports(clues.nics).filter(is_near).map(|nic| nic.name.clone()));
        // If any port near the GPUs has carried traffic, choose all ports near the GPUs and no others. Traffic on other
        // ports may be storage traffic, which the counters cannot tell from KV caches. An idle port near the GPUs may
        // belong to a rank that has not fetched anything yet.
        let rdma = if near.iter().any(|name| carrier.rdma.contains(name)) { near } else { carrier.rdma.clone() };
        rdma.into_iter().chain(carrier.tcp.iter().map(|(interface, _)| interface.clone())).collect()
    });
    let options = [
        (Basis::Configured, clues.configured.to_vec()),
        (Basis::Observed, observed.unwrap_or_default()),
        (Basis::RdmaPorts, rdma_ports(clues.nics).map(|nic| nic.name.clone()).collect()),
        (Basis::Rails, clues.rails.to_vec()),
        (Basis::OnlyInterface, if clues.interfaces.len() == 1 { clues.interfaces.to_vec() } else { Vec::new() }),
    ];
    options.into_iter().find(|(_, ports)| !ports.is_empty()).unwrap_or_default()
}

/// Pairs each port of either host with a port of the other host. Two hosts with eight rails each thus get eight links,
/// and not one for every combination of ports.
pub fn pair<'a>(own: &[&'a Port], theirs: &[&'a Port]) -> Vec<(&'a Port, &'a Port)> {
    let of_theirs = theirs.iter().enumerate().filter_map(|(at, port)| Some((partner(port, at, own)?, *port)));
    let mut pairs = Vec::from_iter(of_theirs);
    for (at, port) in own.iter().enumerate() {
        if pairs.iter().all(|(paired, _)| paired.name != port.name) {
            pairs.extend(partner(port, at, theirs).map(|other| (*port, other)));
        }
    }
    pairs
}

/// Picks the port in `others` that is most likely on the same rail as `port`, because fabrics often connect only the
/// ports of one rail. Ports are matched by subnet, then by name, and then by position.
fn partner<'a>(port: &Port, position: usize, others: &[&'a Port]) -> Option<&'a Port> {
    let is_near = |other: &&Port| port.subnet.zip(other.address()).is_some_and(|(own, other)| own.contains(other));
    let near = Vec::from_iter(others.iter().copied().filter(is_near));
    let candidates = if near.is_empty() { others } else { &near };
    let by_position = candidates.get(position.checked_rem(candidates.len())?);
    candidates.iter().find(|other| other.name == port.name).or(by_position).copied()
}
