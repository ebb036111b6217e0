//! The counters of a port. Each RDMA driver names its own `hw_counters`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::Path;

use seam_cores::nics::CounterKind::{
    BrokenConnections, CongestionNotices, EarlyRetransmissions, LinkDowns, LinkErrors, ReadRetries, ReceivedBytes,
    ReceivedPackets, Retransmissions, SentBytes, SentNotices, SentPackets, Timeouts,
};
use seam_cores::nics::{Counter, CounterKind};

/// A counter's file, what it counts, and its width in bits if the counter saturates.
pub(super) type Source = (&'static str, CounterKind, Option<u32>);

/// The counters of an RDMA port. For each kind of packet or byte counter, only the first file that exists is read.
pub(super) const RDMA_COUNTERS: &[Source] = &[
    // The standard InfiniBand counters, which mlx4 and mlx5 also provide for RoCE.
    ("counters/link_downed", LinkDowns, Some(8)),
    ("counters/symbol_error", LinkErrors, Some(16)),
    ("counters/port_rcv_errors", LinkErrors, Some(16)),
    ("counters/port_xmit_packets", SentPackets, None),
    ("counters/port_rcv_packets", ReceivedPackets, None),
    ("counters/port_xmit_data", SentBytes, None),
    ("counters/port_rcv_data", ReceivedBytes, None),
    // NVIDIA: mlx5.
    ("hw_counters/local_ack_timeout_err", Timeouts, None),
    ("hw_counters/packet_seq_err", Retransmissions, None),
    ("hw_counters/implied_nak_seq_err", ReadRetries, None),
    ("hw_counters/np_cnp_sent", SentNotices, None),
    ("hw_counters/rp_cnp_handled", CongestionNotices, None),
    ("hw_counters/roce_adp_retrans", EarlyRetransmissions, None),
    ("hw_counters/req_transport_retries_exceeded", BrokenConnections, None),
    // AMD: ionic.
    ("hw_counters/tx_rdma_ack_timeout", Timeouts, None),
    ("hw_counters/req_rx_pkt_seq_err", Retransmissions, None),
    ("hw_counters/req_rx_impl_nak_seq_err", ReadRetries, None),
    ("hw_counters/req_tx_retry_excd_err", BrokenConnections, None),
    ("hw_counters/tx_rdma_cnp_pkts", SentNotices, None),
    ("hw_counters/rx_rdma_cnp_pkts", CongestionNotices, None),
    ("hw_counters/tx_rdma_ucast_pkts", SentPackets, None),
    ("hw_counters/rx_rdma_ucast_pkts", ReceivedPackets, None),
    ("hw_counters/tx_rdma_ucast_bytes", SentBytes, None),
    ("hw_counters/rx_rdma_ucast_bytes", ReceivedBytes, None),
    // Broadcom: bnxt_re. AWS's efa has the same names for its traffic counters.
    ("hw_counters/to_retransmits", Timeouts, None),
    ("hw_counters/seq_err_naks_rcvd", Retransmissions, None),
    ("hw_counters/max_retry_exceeded", BrokenConnections, None),
    ("hw_counters/tx_cnp_pkts", SentNotices, None),
    ("hw_counters/rx_cnp_pkts", CongestionNotices, None),
    ("hw_counters/tx_pkts", SentPackets, None),
    ("hw_counters/rx_pkts", ReceivedPackets, None),
    ("hw_counters/tx_bytes", SentBytes, None),
    ("hw_counters/rx_bytes", ReceivedBytes, None),
    // AWS: efa. `retrans_pkts` is left out, because EFA retransmits under ordinary congestion and sends no congestion
    // notifications.
    ("hw_counters/retrans_timeout_events", Timeouts, None),
    // Intel: irdma.
    ("hw_counters/RetransSegs", Retransmissions, None),
    ("hw_counters/tcpRetransSegs", Retransmissions, None),
    ("hw_counters/cnpSent", SentNotices, None),
    ("hw_counters/cnpHandled", CongestionNotices, None),
    ("hw_counters/ip4OutPkts", SentPackets, None),
    ("hw_counters/ip4InPkts", ReceivedPackets, None),
    ("hw_counters/ip4OutOctets", SentBytes, None),
    ("hw_counters/ip4InOctets", ReceivedBytes, None),
    // Soft-RoCE: rxe.
    ("hw_counters/completer_retry_err", Timeouts, None),
    ("hw_counters/rcvd_seq_err", Retransmissions, None),
    ("hw_counters/retry_exceeded_err", BrokenConnections, None),
    ("hw_counters/sent_pkts", SentPackets, None),
    ("hw_counters/rcvd_pkts", ReceivedPackets, None),
    ("hw_counters/sent_bytes", SentBytes, None),
    ("hw_counters/rcvd_bytes", ReceivedBytes, None),
];
pub(super) const NET_COUNTERS: &[Source] = &[
    ("carrier_down_count", LinkDowns, None),
    ("statistics/rx_crc_errors", LinkErrors, None),
    ("statistics/rx_frame_errors", LinkErrors, None),
    ("statistics/tx_packets", SentPackets, None),
    ("statistics/rx_packets", ReceivedPackets, None),
    ("statistics/tx_bytes", SentBytes, None),
    ("statistics/rx_bytes", ReceivedBytes, None),
];
/// InfiniBand's data counters are in words of this many bytes.
const WORD_BYTES: u64 = 4;

pub(super) fn add_counters(
    counters: &mut BTreeMap<&'static str, Counter>,
    folder: &Path,
    sources: &[Source],
    refused: &mut BTreeSet<&'static str>,
) {
    for &(file, kind, bits) in sources {
        let is_traffic = matches!(kind, SentPackets | ReceivedPackets | SentBytes | ReceivedBytes);
        if refused.contains(file) || is_traffic && counters.values().any(|it| it.kind == kind) {
            continue;
        }
        let value = match std::fs::read_to_string(folder.join(file)).map(|text| text.trim().parse::<u64>()) {
            Ok(Ok(value)) => value,
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            // For an unavailable counter, the read fails with EINVAL or returns `N/A (no PMA)`.
            Ok(Err(_)) | Err(_) => {
                refused.insert(file);
                continue;
            }
        };
        let is_saturated = bits.is_some_and(|bits| value == (1 << bits) - 1);
        let value = if file.ends_with("_data") { value.wrapping_mul(WORD_BYTES) } else { value };
        counters.insert(file, Counter { kind, value, is_saturated });
    }
}

/// Returns the received bytes according to the RDMA counters, or `None` if `counters` has no such counter. The network
/// device's byte counter, which `counters` may hold instead, is not used, because it excludes RDMA traffic.
pub(super) fn rdma_received_bytes(counters: &BTreeMap<&'static str, Counter>) -> Option<u64> {
    let mut sources = RDMA_COUNTERS.iter().filter(|(_, kind, _)| *kind == ReceivedBytes);
    sources.find_map(|(file, ..)| counters.get(file)).map(|counter| counter.value)
}
