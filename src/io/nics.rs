//! Reads a host's RDMA ports and physical network devices from sysfs, without privileges.
//!
//! The files are described in the kernel's `Documentation/ABI`: `sysfs-class-infiniband`, `sysfs-class-net`,
//! `sysfs-class-net-statistics` and `sysfs-bus-pci`. Each RDMA driver names its own `hw_counters`.

mod host;
mod topology;

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use crate::cores::nics::CounterKind::{
    CongestionNotices, LinkDowns, LinkErrors, ReceivedBytes, Retransmissions, SentBytes, SentPackets,
};
use crate::cores::nics::{Counter, CounterKind, PcieLink, Reading};
use crate::io::transport::verbs::sysfs::{is_active, names, numbers, text};
pub(crate) use host::HostNics;

/// The most ports that are read.
const MAX_PORTS: usize = 256;

/// A counter's file, what it counts, and its width in bits if it stops at its largest value.
type Source = (&'static str, CounterKind, Option<u32>);

/// The counters of an RDMA port. Of those for traffic, only the first that exists is read.
const RDMA_COUNTERS: &[Source] = &[
    // InfiniBand's own, which mlx4 and mlx5 also have for RoCE.
    ("counters/link_downed", LinkDowns, Some(8)),
    ("counters/symbol_error", LinkErrors, Some(16)),
    ("counters/port_rcv_errors", LinkErrors, Some(16)),
    ("counters/port_xmit_packets", SentPackets, None),
    ("counters/port_xmit_data", SentBytes, None),
    ("counters/port_rcv_data", ReceivedBytes, None),
    // NVIDIA: mlx5.
    ("hw_counters/local_ack_timeout_err", Retransmissions, None),
    ("hw_counters/packet_seq_err", Retransmissions, None),
    ("hw_counters/implied_nak_seq_err", Retransmissions, None),
    ("hw_counters/np_cnp_sent", CongestionNotices, None),
    ("hw_counters/rp_cnp_handled", CongestionNotices, None),
    // Broadcom: bnxt_re. AWS's efa has the same names for its traffic.
    ("hw_counters/to_retransmits", Retransmissions, None),
    ("hw_counters/seq_err_naks_rcvd", Retransmissions, None),
    ("hw_counters/tx_cnp_pkts", CongestionNotices, None),
    ("hw_counters/rx_cnp_pkts", CongestionNotices, None),
    ("hw_counters/tx_pkts", SentPackets, None),
    ("hw_counters/tx_bytes", SentBytes, None),
    ("hw_counters/rx_bytes", ReceivedBytes, None),
    // AWS: efa. Not `retrans_pkts`: its transport resends under ordinary congestion, and sends no notices of that.
    ("hw_counters/retrans_timeout_events", Retransmissions, None),
    // Intel: irdma.
    ("hw_counters/RetransSegs", Retransmissions, None),
    ("hw_counters/tcpRetransSegs", Retransmissions, None),
    ("hw_counters/cnpSent", CongestionNotices, None),
    ("hw_counters/cnpHandled", CongestionNotices, None),
    ("hw_counters/ip4OutPkts", SentPackets, None),
    ("hw_counters/ip4OutOctets", SentBytes, None),
    ("hw_counters/ip4InOctets", ReceivedBytes, None),
    // Soft-RoCE: rxe.
    ("hw_counters/completer_retry_err", Retransmissions, None),
    ("hw_counters/sent_pkts", SentPackets, None),
    ("hw_counters/sent_bytes", SentBytes, None),
    ("hw_counters/rcvd_bytes", ReceivedBytes, None),
];
const NET_COUNTERS: &[Source] = &[
    ("carrier_down_count", LinkDowns, None),
    ("statistics/rx_crc_errors", LinkErrors, None),
    ("statistics/rx_frame_errors", LinkErrors, None),
    ("statistics/tx_packets", SentPackets, None),
    ("statistics/tx_bytes", SentBytes, None),
    ("statistics/rx_bytes", ReceivedBytes, None),
];
/// InfiniBand's data counters are in words of this many bytes.
const WORD_BYTES: u64 = 4;

/// The boards that manage the NVLink switches of HGX B200 and B300. Their ports look like InfiniBand at 100 Gb/s, carry
/// no KV, and log a kernel error whenever a counter is read.
const MANAGEMENT_BOARDS: [&str; 2] = ["MT_0000001121", "NVD0000000079"];

/// The ports that an operator has named.
#[derive(Default)]
pub(crate) struct Selection {
    pub(crate) ignored: Vec<String>,
    /// Those of engines and rails. Only these are read of the virtual functions, which go down when their pod ends.
    pub(crate) listed: Vec<String>,
}

impl Selection {
    fn includes(&self, name: &String, folder: &Path) -> bool {
        let is_for_others = || {
            folder.join("device/physfn").symlink_metadata().is_ok()
                || text(&folder.join("board_id")).is_some_and(|board| MANAGEMENT_BOARDS.contains(&&*board))
        };
        !self.ignored.contains(name) && (self.listed.contains(name) || !is_for_others())
    }
}

/// Reads a host's ports again and again.
#[derive(Default)]
struct Reader {
    /// For each port, whether it was up, and the counters that its driver has refused to read since it came to be so.
    /// They are not tried again, because each attempt may log a kernel error.
    refused: BTreeMap<String, (bool, BTreeSet<&'static str>)>,
}

impl Reader {
    /// Reads the selected ports under `sysfs`. A network device that belongs to an RDMA port only adds its counters to
    /// that.
    fn read(&mut self, sysfs: &Path, selection: &Selection) -> Vec<Reading> {
        let (rdma, net) = (sysfs.join("class/infiniband"), sysfs.join("class/net"));
        let mut devices: Vec<String> =
            names(&net).into_iter().filter(|name| net.join(name).join("device").exists()).collect();
        let (mut readings, mut before) = (Vec::new(), std::mem::take(&mut self.refused));
        let mut add = |mut reading: Reading, folders: &[(&Path, &[Source])]| {
            let known = before.remove(&reading.name).filter(|(was_up, _)| *was_up == reading.is_up);
            let mut refused = known.unwrap_or_default().1;
            for (folder, sources) in folders {
                add_counters(&mut reading.counters, folder, sources, &mut refused);
            }
            self.refused.insert(reading.name.clone(), (reading.is_up, refused));
            readings.push(reading);
        };
        for device in names(&rdma) {
            let folder = rdma.join(&device);
            let own_devices = names(&folder.join("device/net"));
            devices.retain(|name| !own_devices.contains(name));
            for port in numbers(&folder.join("ports")) {
                let (name, port_folder) = (port_name(&device, port), folder.join("ports").join(port.to_string()));
                if !selection.includes(&name, &folder) {
                    continue;
                }
                let is_of_port = |it: &PathBuf| parse(&it.join("dev_port")).unwrap_or(0) == port.saturating_sub(1);
                let own = own_devices.iter().map(|name| net.join(name)).find(is_of_port);
                let folders = [(&*port_folder, RDMA_COUNTERS)].into_iter();
                let folders = Vec::from_iter(folders.chain(own.as_deref().map(|own| (own, NET_COUNTERS))));
                add(rdma_port(name, &folder, &port_folder), &folders);
            }
        }
        for name in devices.into_iter().filter(|name| selection.includes(name, &net.join(name))).take(MAX_PORTS) {
            let folder = net.join(&name);
            add(network_device(&folder, name), &[(&folder, NET_COUNTERS)]);
        }
        readings.truncate(MAX_PORTS);
        readings
    }
}

/// The name of an RDMA port in readings.
pub(crate) fn port_name(device: &str, port: u32) -> String {
    if port > 1 { format!("{device}:{port}") } else { device.to_owned() }
}

/// The name and rate of the physical or bonded port that has this address. Virtual devices report a made-up rate.
pub(crate) fn port_of_address(sysfs: &Path, address: IpAddr) -> Option<(String, Option<f64>)> {
    let interface = if_addrs::get_if_addrs().ok()?.into_iter().find(|interface| interface.ip() == address)?;
    let folder = sysfs.join("class/net").join(&interface.name);
    let port = parse::<u32>(&folder.join("dev_port")).unwrap_or(0).saturating_add(1);
    let name =
        names(&folder.join("device/infiniband")).first().map_or(interface.name, |device| port_name(device, port));
    (folder.join("device").exists() || folder.join("bonding").exists()).then(|| (name, network_gbps(&folder)))
}

fn rdma_port(name: String, device: &Path, folder: &Path) -> Reading {
    // As in `400 Gb/sec (4X NDR)`.
    let rate = text(&folder.join("rate")).unwrap_or_default();
    let hardware = hardware(&device.join("device"));
    Reading {
        name,
        // One chip is sold on boards of several rates.
        model: text(&device.join("board_id")).or(hardware.model.clone()),
        rdma_layer: Some(text(&folder.join("link_layer")).unwrap_or_else(|| "Unknown".to_owned())),
        is_up: text(&folder.join("state")).is_some_and(|state| is_active(&state)),
        gbps: leading_number(&rate),
        lanes: rate.split_once('(').and_then(|(_, width)| width.split_once('X')?.0.parse().ok()),
        ..hardware
    }
}

fn network_device(folder: &Path, name: String) -> Reading {
    let is_up = text(&folder.join("operstate")).is_some_and(|state| state == "up");
    Reading { name, is_up, gbps: network_gbps(folder), ..hardware(&folder.join("device")) }
}

/// `speed` is in Mb/s. Where it is unknown, it is -1, the same as an unsigned number, or unreadable.
fn network_gbps(folder: &Path) -> Option<f64> {
    parse::<i32>(&folder.join("speed")).filter(|mbps| *mbps > 0 && *mbps != 0xffff).map(|mbps| f64::from(mbps) / 1e3)
}

/// A reading with only the fields that a PCI device's folder has.
fn hardware(device: &Path) -> Reading {
    let link = |which: &str| {
        // As in `16.0 GT/s PCIe`. A virtual function has `Unknown`, and no lanes.
        let gt_per_s = leading_number(&text(&device.join(format!("{which}_link_speed")))?)?;
        let lanes = parse(&device.join(format!("{which}_link_width"))).filter(|lanes| (1..=32).contains(lanes))?;
        Some(PcieLink { gt_per_s, lanes })
    };
    let model = text(&device.join("vendor")).zip(text(&device.join("device")));
    let model = model.map(|(vendor, device)| format!("{vendor}:{device}"));
    Reading { model, pcie: link("current").zip(link("max")), ..Reading::default() }
}

fn add_counters(
    counters: &mut BTreeMap<&'static str, Counter>,
    folder: &Path,
    sources: &[Source],
    refused: &mut BTreeSet<&'static str>,
) {
    for &(file, kind, bits) in sources {
        let is_traffic = matches!(kind, SentPackets | SentBytes | ReceivedBytes);
        if refused.contains(file) || is_traffic && counters.values().any(|it| it.kind == kind) {
            continue;
        }
        let value = match std::fs::read_to_string(folder.join(file)).map(|text| text.trim().parse::<u64>()) {
            Ok(Ok(value)) => value,
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            // The read fails with EINVAL, or gives `N/A (no PMA)`.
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

fn parse<T: std::str::FromStr>(path: &Path) -> Option<T> {
    text(path)?.parse().ok()
}

fn leading_number(text: &str) -> Option<f64> {
    text.split(' ').next()?.parse().ok().filter(|number: &f64| number.is_finite() && *number > 0.0)
}

#[cfg(test)]
mod tests;
