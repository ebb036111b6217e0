//! QUIC transport parameters, by kind of traffic and by whether the peer is on loopback.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use quinn::congestion::CubicConfig;
use quinn::{MtuDiscoveryConfig, ServerConfig, TransportConfig, VarInt};
use socket2::{Domain, Protocol, Socket, Type};

use crate::net::device::{self, Binding};

const KIB: u32 = 1024;
const MIB: u32 = 1024 * KIB;

/// The largest datagram sent over the loopback device. Segmentation offload (GSO) is turned off there: a whole GSO
/// batch must stay under 64 KiB, so it could hold only one datagram of this size.
const LOOPBACK_MTU: u16 = 65_000;

/// The round-trip time assumed before the first measurement. It is lower than QUIC's default of 333 ms, because a lost
/// first datagram is resent after three times this value, and the default would delay such a handshake by a second.
const INITIAL_RTT: Duration = Duration::from_millis(100);

/// Endpoint options that an operator may need to change for a network or a kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EndpointOptions {
    /// Whether to use UDP segmentation offload (GSO) in the kernel or the NIC, which is four times as fast where it
    /// works. Rails over loopback never use it.
    pub segmentation_offload: bool,
}

impl Default for EndpointOptions {
    fn default() -> Self {
        Self { segmentation_offload: true }
    }
}

/// The kind of traffic that an endpoint carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    /// Small, latency-sensitive messages: membership, records, leases. Datagrams are enabled, and the idle timeout is
    /// five seconds.
    Mesh,
    /// KV transfers and path probes, with large flow-control windows.
    Rail,
    /// Control messages for KV transfers that a library performs; tuned like the mesh.
    Fabric,
}

impl Traffic {
    /// The name of the first version of the protocol.
    pub(super) fn alpn(self) -> &'static [u8] {
        match self {
            Self::Mesh => b"seam-mesh/1",
            Self::Rail => b"seam-rail/1",
            Self::Fabric => b"seam-fabric/1",
        }
    }

    /// The protocols that this side offers, the preferred one first. Version 2 of a rail adds the checksum XXH3.
    pub(super) fn protocols(self) -> Vec<&'static [u8]> {
        match self {
            Self::Mesh => vec![self.alpn()],
            Self::Rail => vec![b"seam-rail/2", self.alpn()],
            Self::Fabric => vec![b"seam-fabric/2", self.alpn()],
        }
    }

    /// The largest datagram accepted, in bytes.
    pub(super) fn max_payload(self) -> u16 {
        match self {
            Self::Mesh | Self::Fabric => 1_472,
            Self::Rail => LOOPBACK_MTU,
        }
    }

    pub(super) fn socket(self, addr: SocketAddr, binding: Binding) -> io::Result<UdpSocket> {
        let buffer = match self {
            Self::Mesh | Self::Fabric => MIB,
            Self::Rail => 4 * MIB,
        };
        let socket = Socket::new(Domain::for_address(addr), Type::DGRAM, Some(Protocol::UDP))?;
        // Best effort: the system caps the buffers, and not every system has dual-stack sockets.
        let _ = socket.set_recv_buffer_size(buffer as usize);
        let _ = socket.set_send_buffer_size(buffer as usize);
        if addr.is_ipv6() {
            let _ = socket.set_only_v6(false);
        }
        device::bind(&socket, addr, binding)?;
        if self != Self::Mesh {
            device::pin_if_ambiguous(&socket, addr.ip());
        }
        Ok(socket.into())
    }

    /// The configuration of a connection to `peer`.
    pub(super) fn transport(self, peer: IpAddr, options: EndpointOptions) -> TransportConfig {
        let mut config = TransportConfig::default();
        config.initial_rtt(INITIAL_RTT).enable_segmentation_offload(options.segmentation_offload);
        match self {
            Self::Mesh | Self::Fabric => {
                idle(&mut config, 5_000);
                config
                    .keep_alive_interval(Some(Duration::from_millis(1_500)))
                    .max_concurrent_bidi_streams(VarInt::from_u32(256))
                    .max_concurrent_uni_streams(VarInt::from_u32(256))
                    .stream_receive_window(VarInt::from_u32(256 * KIB))
                    .receive_window(VarInt::from_u32(2 * MIB))
                    .send_window(u64::from(2 * MIB))
                    .datagram_receive_buffer_size(Some((256 * KIB) as usize))
                    .datagram_send_buffer_size((256 * KIB) as usize);
            }
            Self::Rail => {
                idle(&mut config, 10_000);
                let mut cubic = CubicConfig::default();
                cubic.initial_window(u64::from(MIB));
                // Make the connection's receive window several times as large as a stream's. A stream is not read while
                // its write waits for the lease ledger, and with the larger window such a stream does not block the
                // others.
                config
                    .keep_alive_interval(Some(Duration::from_secs(3)))
                    .max_concurrent_bidi_streams(VarInt::from_u32(64))
                    .max_concurrent_uni_streams(VarInt::from_u32(1))
                    .stream_receive_window(VarInt::from_u32(8 * MIB))
                    .receive_window(VarInt::from_u32(32 * MIB))
                    .send_window(u64::from(8 * MIB))
                    .datagram_receive_buffer_size(None)
                    .congestion_controller_factory(Arc::new(cubic));
                if is_loopback(peer) {
                    let mut discovery = MtuDiscoveryConfig::default();
                    discovery.upper_bound(LOOPBACK_MTU);
                    config.mtu_discovery_config(Some(discovery)).enable_segmentation_offload(false);
                }
            }
        }
        config
    }
}

/// The server's two configurations: for peers on this machine, and for all others.
pub(super) struct ServerConfigs {
    loopback: Arc<ServerConfig>,
    remote: Arc<ServerConfig>,
}

impl ServerConfigs {
    pub(super) fn new(server: &ServerConfig, traffic: Traffic, options: EndpointOptions) -> Self {
        let with = |peer: IpAddr| {
            let mut config = server.clone();
            let mut transport = traffic.transport(peer, options);
            if traffic != Traffic::Mesh {
                // The only one-way stream of a rail is the server's greeting.
                transport.max_concurrent_uni_streams(VarInt::from_u32(0));
            }
            config.transport_config(Arc::new(transport));
            Arc::new(config)
        };
        Self { loopback: with(IpAddr::from([127, 0, 0, 1])), remote: with(IpAddr::from([0, 0, 0, 0])) }
    }

    pub(super) fn for_peer(&self, peer: IpAddr) -> Arc<ServerConfig> {
        Arc::clone(if is_loopback(peer) { &self.loopback } else { &self.remote })
    }
}

/// Whether `peer` is a loopback address. This includes the IPv4-mapped form that a dual-stack socket reports.
fn is_loopback(peer: IpAddr) -> bool {
    peer.to_canonical().is_loopback()
}

fn idle(config: &mut TransportConfig, limit_ms: u32) {
    config.max_idle_timeout(Some(VarInt::from_u32(limit_ms).into()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segmentation_offload_is_optional_and_always_off_on_loopback() {
        let remote = IpAddr::from([10, 0, 0, 1]);
        let loopback = IpAddr::from([127, 0, 0, 1]);
        let offloads = |peer, segmentation_offload| {
            let config = Traffic::Rail.transport(peer, EndpointOptions { segmentation_offload });
            format!("{config:?}").contains("enable_segmentation_offload: true")
        };
        assert!(offloads(remote, true));
        assert!(!offloads(remote, false));
        assert!(!offloads(loopback, true));
    }
}
