//! This host's network interfaces, and the socket options that tie a socket to one of them.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;

use if_addrs::IfAddr;
use seam_cores::kv_network::ports::Subnet;
use socket2::{Domain, Socket, Type};

/// One address of a network interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interface {
    pub name: String,
    pub index: u32,
    pub subnet: Subnet,
}

/// Whether the host must have the address that a socket is bound to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Binding {
    Local,
    /// The host need not have the address yet. The socket starts to work once the address is assigned (`IP_FREEBIND`).
    Free,
}

/// Returns all of this host's addresses except the link-local ones, with IPv4 addresses first.
pub fn interfaces() -> Vec<Interface> {
    let all = if_addrs::get_if_addrs().unwrap_or_default().into_iter().filter(|it| !it.is_link_local());
    let interface = |it: if_addrs::Interface| {
        let prefix = match &it.addr {
            IfAddr::V4(address) => address.prefixlen,
            IfAddr::V6(address) => address.prefixlen,
        };
        Interface { subnet: Subnet { address: it.ip(), prefix }, index: it.index.unwrap_or(0), name: it.name }
    };
    let (mut first, last): (Vec<_>, Vec<_>) = all.map(interface).partition(|it| it.subnet.address.is_ipv4());
    first.extend(last);
    first
}

pub fn interface_of(address: IpAddr) -> Option<Interface> {
    interfaces().into_iter().find(|it| it.subnet.address == address)
}

/// Returns an interface's MTU. It uses an `ioctl`, because sysfs may show the devices of another network namespace.
pub fn mtu(interface: &str) -> Option<u32> {
    let socket = Socket::new(Domain::UNIX, Type::DGRAM, None).ok()?;
    // SAFETY: a plain C structure, for which all zeros is valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().zip(interface.bytes().take(libc::IFNAMSIZ - 1)) {
        *to = libc::c_char::from_ne_bytes([from]);
    }
    // SAFETY: this request takes an `ifreq` with a NUL-terminated name.
    if unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCGIFMTU as _, &raw mut request) } != 0 {
        return None;
    }
    // SAFETY: the request has set this member of the union.
    u32::try_from(unsafe { request.ifr_ifru.ifru_mtu }).ok()
}

pub fn bind(socket: &Socket, address: SocketAddr, binding: Binding) -> io::Result<()> {
    if binding == Binding::Free {
        // This option covers IPv6 too.
        socket.set_freebind_v4(true)?;
    }
    match socket.bind(&address.into()) {
        Err(error) if error.kind() == ErrorKind::AddrNotAvailable => {
            // Bind the socket to the address's interface, and try again. If that interface is in a VRF (a separate
            // routing domain), its address is available only to sockets that are bound to the interface.
            let Some(interface) = interface_of(address.ip()) else { return Err(error) };
            socket.bind_device(Some(interface.name.as_bytes()))?;
            socket.bind(&address.into())
        }
        bound => bound,
    }
}

/// Makes a socket send through one interface. Unlike with `SO_BINDTODEVICE`, the socket still accepts packets that
/// arrive on other interfaces. That matters on a host that answers ARP requests on all of its interfaces, where a
/// packet can arrive on any of them.
pub(crate) fn pin(socket: &Socket, interface: &Interface) -> io::Result<()> {
    let (level, option) = match interface.subnet.address {
        IpAddr::V4(_) => (libc::IPPROTO_IP, libc::IP_UNICAST_IF),
        IpAddr::V6(_) => (libc::IPPROTO_IPV6, libc::IPV6_UNICAST_IF),
    };
    set_option(socket, level, option, interface.index.to_be_bytes())
}

/// Stops a socket from fragmenting packets, even after a router has reported a smaller MTU.
pub(crate) fn forbid_fragments(socket: &Socket, address: IpAddr) -> io::Result<()> {
    let (level, option, value) = match address {
        IpAddr::V4(_) => (libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, libc::IP_PMTUDISC_PROBE),
        IpAddr::V6(_) => (libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, libc::IPV6_PMTUDISC_PROBE),
    };
    set_option(socket, level, option, value.to_ne_bytes())
}

fn set_option(socket: &Socket, level: i32, option: i32, value: [u8; 4]) -> io::Result<()> {
    // SAFETY: the pointer and the length describe `value`.
    match unsafe { libc::setsockopt(socket.as_raw_fd(), level, option, value.as_ptr().cast(), value.len() as _) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Pins a socket to the interface that has `address`, if another interface is in the same subnet. Linux chooses a route
/// by the destination alone, so without pinning, all packets for that subnet would leave through the same interface.
pub(crate) fn pin_if_ambiguous(socket: &Socket, address: IpAddr) {
    if let Some(own) = ambiguous(&interfaces(), address)
        && let Err(error) = pin(socket, own)
    {
        tracing::warn!(%address, device = own.name, %error, "binding to the device failed; packets may leave by another");
    }
}

pub fn ambiguous(all: &[Interface], address: IpAddr) -> Option<&Interface> {
    let shares_subnet = |own: &Interface, other: &Interface| {
        other.index != own.index
            && other.subnet.address != address
            && other.subnet.contains(address)
            && own.subnet.contains(other.subnet.address)
    };
    all.iter().find(|own| own.subnet.address == address && all.iter().any(|other| shares_subnet(own, other)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_interfaces_that_share_a_subnet_are_pinned() {
        let all =
            [(1, "10.0.0.1", 24), (1, "10.0.0.2", 24), (2, "10.1.0.1", 16), (3, "10.1.1.1", 16), (4, "10.1.2.1", 32)];
        let all = all.map(|(index, address, prefix)| Interface {
            name: String::new(),
            index,
            subnet: Subnet { address: address.parse().unwrap(), prefix },
        });
        let pinned = all.each_ref().map(|it| ambiguous(&all, it.subnet.address).map(|it| it.index));
        assert_eq!(pinned, [None, None, Some(2), Some(3), None]);
    }

    #[test]
    fn an_address_that_the_host_lacks_can_be_bound_freely() {
        let socket = Socket::new(Domain::IPV4, Type::DGRAM, None).unwrap();
        bind(&socket, "198.51.100.77:0".parse().unwrap(), Binding::Free).unwrap();
        assert_ne!(socket.local_addr().unwrap().as_socket().unwrap().port(), 0);
    }
}
