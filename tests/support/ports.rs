//! Picks ports for processes that bind them a little later. They are below the kernel's ephemeral range, so that
//! nothing else is assigned one in between.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::atomic::{AtomicU16, Ordering};

/// The testbed's ports start at 20,000. This range ends 1,000 earlier, because an agent's default rail has its mesh
/// port plus 1,000.
const FIRST: u16 = 10_000;
const COUNT: u16 = 9_000;

static NEXT: AtomicU16 = AtomicU16::new(0);

/// An address of this host that is free for TCP and UDP.
pub(crate) fn free() -> SocketAddr {
    // Test programs that run concurrently start at different ports.
    let begin = std::process::id().wrapping_mul(509) % u32::from(COUNT);
    loop {
        let at = (begin + u32::from(NEXT.fetch_add(1, Ordering::Relaxed))) % u32::from(COUNT);
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, FIRST + u16::try_from(at).unwrap()));
        if TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok() {
            return address;
        }
    }
}
