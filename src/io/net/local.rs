//! This host's own name and address.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};

use super::{Advertised, DEFAULT_MESH_PORT};

/// Addresses reserved for documentation (RFC 5737, RFC 3849). No specific route should cover them, so looking one up
/// finds the default route.
const ELSEWHERE: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1))];

/// The kernel's host name.
#[must_use]
pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Returns the source address that this host uses to reach the first non-loopback seed. Falls back to the source
/// address of the default route.
#[must_use]
pub fn address(seeds: &[Advertised]) -> Option<IpAddr> {
    let looked_up = seeds.iter().filter_map(|seed| (seed.host.as_str(), 0).to_socket_addrs().ok()).flatten();
    // Skip loopback addresses: Debian resolves a host's own name to one.
    looked_up.map(|seed| seed.ip()).filter(|ip| !ip.is_loopback()).chain(ELSEWHERE).find_map(own_address_towards)
}

/// The source address that the kernel would use to reach `to`. Connecting a UDP socket looks up the route without
/// sending anything.
pub(crate) fn own_address_towards(to: IpAddr) -> Option<IpAddr> {
    let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(SocketAddr::new(to, DEFAULT_MESH_PORT)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}
