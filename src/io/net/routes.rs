//! Finds the local interface that leads to a peer's NIC port, including on hosts with source-based policy routing.

use std::io::Read;
use std::net::IpAddr;

use seam_cores::kv_network::ports::{Port, RailDistance};

use super::device::Interface;
use super::local::own_address_towards;
use super::netlink;

/// The size of `rtmsg`.
const ROUTE_BYTES: usize = 12;

/// Among the interfaces that have a route to `port`, returns the one that is most likely on the same rail as `port`.
/// Without source-based routing rules, only one interface has a route.
pub fn interface_towards<'a>(port: &Port, interfaces: &'a [Interface]) -> Option<&'a Interface> {
    let to = port.address()?;
    let usual = own_address_towards(to).and_then(|own| interfaces.iter().find(|it| it.subnet.address == own));
    let usual_egress = usual.and_then(|own| egress_index(own.subnet.address, to));
    let has_own_route =
        |own: &Interface| usual_egress != Some(own.index) && egress_index(own.subnet.address, to) == Some(own.index);
    let mut ranked = Vec::from_iter(
        interfaces.iter().filter_map(|own| Some((RailDistance::between(&own.name, own.subnet, port)?, own))),
    );
    ranked.sort_by_key(|(distance, _)| *distance);
    ranked.into_iter().map(|(_, own)| own).find(|own| Some(*own) == usual || has_own_route(own))
}

/// Returns the index of the outgoing interface, as `ip route get TO from FROM` would find it. This needs no privileges,
/// and sends no packet.
fn egress_index(from: IpAddr, to: IpAddr) -> Option<u32> {
    let (family, bits) = if to.is_ipv4() { (libc::AF_INET, 32) } else { (libc::AF_INET6, 128) };
    let mut body = vec![family as u8, bits, bits];
    body.resize(ROUTE_BYTES, 0);
    for (kind, address) in [(libc::RTA_DST, to), (libc::RTA_SRC, from)] {
        let octets = match address {
            IpAddr::V4(address) => address.octets().to_vec(),
            IpAddr::V6(address) => address.octets().to_vec(),
        };
        body.extend((4 + octets.len() as u16).to_ne_bytes());
        body.extend(kind.to_ne_bytes());
        body.extend(octets);
    }
    let mut socket = netlink::open(libc::NETLINK_ROUTE).ok()?;
    socket.send(&netlink::request(libc::RTM_GETROUTE, 0, &body)).ok()?;
    let mut response = [0; 1_024];
    let length = socket.read(&mut response).ok()?;
    let (libc::RTM_NEWROUTE, route) = netlink::next_message(&mut response.get(..length)?)? else { return None };
    netlink::bytes(netlink::attribute(route.get(ROUTE_BYTES..)?, libc::RTA_OIF)?, 0).map(u32::from_ne_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::device::interface_of;

    #[test]
    fn the_kernel_names_the_interface_of_a_route_and_refuses_a_bad_source() {
        let loopback = [127, 0, 0, 1].into();
        let multicast = [224, 0, 0, 1].into();
        assert_eq!(egress_index(loopback, loopback), Some(interface_of(loopback).unwrap().index));
        assert_eq!(egress_index(multicast, loopback), None);
    }
}
