//! Probe trains (short bursts of UDP packets) and their acknowledgements. Packets are never retransmitted, so every
//! loss is visible.
//!
//! The receiver acknowledges each packet by returning its header, and keeps no state. It ignores packets that lack the
//! receiver's token, which only mesh members know. Both ends use the kernel's receive timestamps, so a busy CPU does
//! not inflate the measured round-trip time.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::{Buf, BufMut};
use seam_cores::kv_network::train::{Ack, FLOWS, PACKETS, TIMED_PACKETS, Train, is_large};
use socket2::{Domain, Socket, Type};

use super::device::{self, Binding, Interface};

const HEADER_BYTES: usize = 26;
/// The packet type of a probe, stored in the packet's first byte. If the packet layout ever changes, `PROBE` and `ACK`
/// must get new values.
const PROBE: u8 = 1;
const ACK: u8 = 2;
/// The maximum number of packets that one call reads from a socket, so that a flood cannot hold its thread.
const MAX_READS: usize = 4_096;
/// The requested size of a socket's receive buffer. The kernel caps it at `net.core.rmem_max`.
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;
/// The `ioctl` that returns the arrival time of the packet that was read last.
const SIOCGSTAMP: u32 = 0x8906;

/// How the packets of one port leave the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Egress {
    pub interface: Interface,
    /// Whether packets leave through `interface` regardless of the routing table, as an RDMA port's packets do.
    pub is_pinned: bool,
    /// Whether this is an RDMA port. Its probes must not be fragmented, because RDMA, unlike TCP, cannot adapt to a
    /// smaller path MTU.
    pub is_rdma: bool,
    pub traffic_class: u8,
}

impl Egress {
    fn open(&self, port: u16) -> io::Result<UdpSocket> {
        let address = SocketAddr::new(self.interface.subnet.address, port);
        let socket = Socket::new(Domain::for_address(address), Type::DGRAM.nonblocking(), None)?;
        socket.set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
        match address.ip() {
            IpAddr::V4(_) => socket.set_tos_v4(self.traffic_class.into())?,
            IpAddr::V6(_) => socket.set_tclass_v6(self.traffic_class.into())?,
        }
        if self.is_rdma {
            device::forbid_fragments(&socket, address.ip())?;
        }
        if self.is_pinned {
            device::pin(&socket, &self.interface)?;
        }
        device::bind(&socket, address, Binding::Local)?;
        let socket = UdpSocket::from(socket);
        // Query a timestamp once, because the kernel enables timestamps only at the first query.
        arrival_us(&socket);
        Ok(socket)
    }
}

#[derive(Clone, Copy)]
struct Header {
    kind: u8,
    packet: u8,
    token: u64,
    link: u64,
    train: u32,
    /// The time at which the probe was sent, in microseconds. The receiver adds its own processing time to this value
    /// when it acknowledges the probe, so that the sender's round-trip time excludes that processing.
    sent_us: u32,
}

impl Header {
    fn write(self, mut to: &mut [u8]) {
        to.put_u8(self.kind);
        to.put_u8(self.packet);
        to.put_u64(self.token);
        to.put_u64(self.link);
        to.put_u32(self.train);
        to.put_u32(self.sent_us);
    }

    fn read(bytes: &[u8; HEADER_BYTES]) -> Self {
        let mut from = bytes.as_slice();
        Self {
            kind: from.get_u8(),
            packet: from.get_u8(),
            token: from.get_u64(),
            link: from.get_u64(),
            train: from.get_u32(),
            sent_us: from.get_u32(),
        }
    }
}

/// Reads the queued packets, and calls `each` for those of type `kind`. Returns whether the socket is now empty.
fn receive(socket: &UdpSocket, kind: u8, each: &mut dyn FnMut(Header, SocketAddr)) -> bool {
    let mut bytes = [0; HEADER_BYTES];
    for _ in 0..MAX_READS {
        // Read only the header. The kernel discards the rest of a larger packet without copying it.
        let Ok((length, from)) = socket.recv_from(&mut bytes) else { return true };
        let header = Header::read(&bytes);
        if length == HEADER_BYTES && header.kind == kind && header.packet < PACKETS {
            each(header, from);
        }
    }
    false
}

/// The sender of probes on one NIC port. Each flow has its own UDP source port, so that switches spread the flows over
/// their paths.
pub struct Sender(Vec<UdpSocket>);

impl Sender {
    pub fn open(egress: &Egress) -> io::Result<Self> {
        (0..FLOWS).map(|_| egress.open(0)).collect::<io::Result<_>>().map(Self)
    }

    /// Sends one train. Returns false if this host's own buffers were full. A packet that has no route counts as lost.
    pub fn send(&self, train: &Train) -> bool {
        let ip_and_udp_bytes = if train.to.is_ipv4() { 28 } else { 48 };
        let mut large = vec![0; usize::from(train.frame_bytes).saturating_sub(ip_and_udp_bytes).max(HEADER_BYTES)];
        let mut small = [0; HEADER_BYTES];
        (0..PACKETS).zip(self.0.iter().cycle()).all(|(packet, socket)| {
            let bytes = if is_large(train.number, packet) { large.as_mut_slice() } else { &mut small };
            Header {
                kind: PROBE,
                packet,
                token: train.token,
                link: train.link,
                train: train.number,
                sent_us: now_us(),
            }
            .write(bytes);
            !is_full(socket.send_to(bytes, train.to))
        })
    }

    /// The acknowledgements that have arrived since the last call.
    pub fn read(&self) -> Vec<Ack> {
        let mut acks = Vec::new();
        for socket in &self.0 {
            receive(socket, ACK, &mut |Header { link, train, packet, sent_us, .. }, _| {
                let arrival_us = if packet < TIMED_PACKETS { arrival_us(socket) } else { None };
                // Discard a negative round-trip time, which occurs if the clock was set back.
                let round_trip_us = arrival_us.map(|us| us.wrapping_sub(sent_us)).filter(|us| us.cast_signed() >= 0);
                acks.push(Ack { link, train, packet, round_trip_us });
            });
        }
        acks
    }
}

/// The receiver of probes on one NIC port.
pub struct Responder {
    pub socket: UdpSocket,
    pub token: u64,
    pub port: u16,
    unsent: AtomicU64,
}

impl Responder {
    pub fn open(egress: &Egress, port: u16) -> io::Result<Self> {
        let socket = egress.open(port)?;
        let token = getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?;
        Ok(Self { port: socket.local_addr()?.port(), socket, token, unsent: AtomicU64::new(0) })
    }

    /// Acknowledges the packets that have arrived. Returns whether the socket is now empty.
    pub fn acknowledge(&self) -> bool {
        receive(&self.socket, PROBE, &mut |mut header, from| {
            if header.token != self.token {
                return;
            }
            if header.packet < TIMED_PACKETS
                && let Some(arrival_us) = arrival_us(&self.socket)
            {
                header.sent_us = header.sent_us.wrapping_add(now_us().wrapping_sub(arrival_us));
            }
            let mut bytes = [0; HEADER_BYTES];
            Header { kind: ACK, ..header }.write(&mut bytes);
            if is_full(self.socket.send_to(&bytes, from)) {
                self.unsent.fetch_add(1, Ordering::Relaxed);
            }
        })
    }

    /// The number of packets that this host has dropped because its own buffers were full.
    pub fn overflows(&self) -> u64 {
        let mut info = [0_u32; libc::SK_MEMINFO_DROPS as usize + 1];
        let mut length = size_of_val(&info) as libc::socklen_t;
        // SAFETY: the pointer and the length describe `info`, which stays zero if the call fails.
        unsafe {
            libc::getsockopt(
                self.socket.as_raw_fd(),
                libc::SOL_SOCKET,
                libc::SO_MEMINFO,
                info.as_mut_ptr().cast(),
                &raw mut length,
            )
        };
        let [.., drops] = info;
        u64::from(drops) + self.unsent.load(Ordering::Relaxed)
    }
}

fn is_full(sent: io::Result<usize>) -> bool {
    sent.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
}

/// The wall-clock time in microseconds, which wraps after 71 minutes. The kernel's timestamps use the same clock.
fn now_us() -> u32 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO).as_micros() as u32
}

fn arrival_us(socket: &UdpSocket) -> Option<u32> {
    let mut time = libc::timeval { tv_sec: 0, tv_usec: 0 };
    // SAFETY: this request writes one `timeval`.
    match unsafe { libc::ioctl(socket.as_raw_fd(), SIOCGSTAMP as _, &raw mut time) } {
        0 => Some((time.tv_sec as u32).wrapping_mul(1_000_000).wrapping_add(time.tv_usec as u32)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use socket2::SockRef;

    use super::*;

    fn ends() -> (Sender, Responder, Train) {
        let address = IpAddr::from([127, 0, 0, 1]);
        let egress = Egress {
            interface: device::interface_of(address).unwrap(),
            is_pinned: true,
            is_rdma: true,
            traffic_class: 106,
        };
        let responder = Responder::open(&egress, 0).unwrap();
        let to = SocketAddr::new(address, responder.port);
        let train = Train { link: 7, number: 3, to, token: responder.token, frame_bytes: 1_500 };
        (Sender::open(&egress).unwrap(), responder, train)
    }

    /// Runs until each packet of one train is either acknowledged or counted as an overflow.
    fn exchange(sender: &Sender, responder: &Responder) -> Vec<Ack> {
        let mut acks = Vec::new();
        let began = Instant::now();
        while acks.len() as u64 + responder.overflows() < PACKETS.into() {
            assert!(began.elapsed().as_secs() < 60, "{acks:?}");
            responder.acknowledge();
            acks.extend(sender.read());
        }
        acks
    }

    #[test]
    fn only_packets_with_the_token_are_acknowledged_in_their_traffic_class() {
        let (sender, responder, train) = ends();
        assert!(sender.send(&Train { token: !train.token, number: 2, ..train }) && sender.send(&train));
        let acks = exchange(&sender, &responder);
        assert!(acks.iter().all(|ack| (ack.link, ack.train) == (7, 3)), "{acks:?}");
        assert_eq!(acks.iter().fold(0, |all, ack| all | 1 << ack.packet), u32::MAX);
        assert_eq!([&sender.0[0], &responder.socket].map(|it| SockRef::from(it).tos_v4().unwrap()), [106; 2]);
    }

    #[test]
    fn a_responder_counts_what_its_own_buffer_has_dropped() {
        let (sender, responder, train) = ends();
        SockRef::from(&responder.socket).set_recv_buffer_size(1).unwrap();
        sender.send(&train);
        assert_eq!(exchange(&sender, &responder).len() as u64 + responder.overflows(), 32);
    }
}
