//! Tests with mock sysfs trees. The trees follow the drivers' documentation, and none was copied from real hardware.

use seam_cores::nics::CounterKind::{self, *};
use tempfile::TempDir;

use super::*;

/// Builds a sysfs tree. A line that ends in `/` names a folder under `class`. Each following `file = content` line
/// creates a file in that folder.
fn tree(listing: &str) -> TempDir {
    let sysfs = TempDir::new().unwrap();
    let mut folder = "";
    for line in listing.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let Some((file, content)) = line.split_once(" = ") else {
            folder = line;
            continue;
        };
        let path = sysfs.path().join("class").join(folder).join(file);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, format!("{content}\n")).unwrap();
    }
    sysfs
}

fn read(sysfs: &Path) -> Vec<Reading> {
    Reader::default().read(sysfs, &Selection::default())
}

/// The sums of the counters, grouped as operators see them.
fn sums(reading: &Reading) -> [u64; 7] {
    let groups: [&[CounterKind]; 7] = [
        &[LinkDowns],
        &[LinkErrors],
        &[Retransmissions, Timeouts],
        &[CongestionNotices],
        &[SentPackets],
        &[SentBytes],
        &[ReceivedBytes],
    ];
    groups.map(|kinds| reading.counters.values().filter(|it| kinds.contains(&it.kind)).map(|it| it.value).sum())
}

#[test]
fn an_nvidia_infiniband_port_has_its_rate_its_slot_and_bytes_from_words() {
    let sysfs = tree(
        "infiniband/mlx5_3/device/
            vendor = 0x15b3
            device = 0x1021
            current_link_speed = 16.0 GT/s PCIe
            current_link_width = 8
            max_link_speed = 32.0 GT/s PCIe
            max_link_width = 16
        infiniband/mlx5_3/ports/1/
            state = 4: ACTIVE
            link_layer = InfiniBand
            rate = 100 Gb/sec (1X NDR)
            counters/link_downed = 2
            counters/symbol_error = 65535
            counters/port_rcv_errors = 1
            counters/port_xmit_packets = 9
            counters/port_xmit_data = 100
            counters/port_rcv_data = 200
            hw_counters/local_ack_timeout_err = 3
            hw_counters/packet_seq_err = 4",
    );
    let [port] = &read(sysfs.path())[..] else { panic!("not one port") };
    assert_eq!((&*port.name, port.is_up, port.gbps, port.lanes), ("mlx5_3", true, Some(100.0), Some(1)));
    assert_eq!(port.pcie, Some((PcieLink { gt_per_s: 16.0, lanes: 8 }, PcieLink { gt_per_s: 32.0, lanes: 16 })));
    assert_eq!((port.model.as_deref(), sums(port)), (Some("0x15b3:0x1021"), [2, 65_536, 7, 0, 9, 400, 800]));
    assert!(port.counters["counters/symbol_error"].is_saturated && !port.counters["counters/link_downed"].is_saturated);
}

#[test]
fn a_broadcom_roce_port_takes_in_its_network_device() {
    let sysfs = tree(
        "infiniband/bnxt_re0/
            device/net/ens1/ifindex = 2
            ports/1/state = 4: ACTIVE
            ports/1/link_layer = Ethernet
            ports/1/rate = 200 Gb/sec (4X HDR)
            ports/1/counters/symbol_error = N/A (no PMA)
            ports/1/hw_counters/to_retransmits = 5
            ports/1/hw_counters/rx_cnp_pkts = 6
            ports/1/hw_counters/tx_bytes = 1000
        net/ens1/
            device/vendor = 0x14e4
            dev_port = 0
            carrier_down_count = 1
            statistics/rx_crc_errors = 8
            statistics/tx_bytes = 77",
    );
    let [port] = &read(sysfs.path())[..] else { panic!("not one port") };
    assert_eq!((port.rdma_layer.as_deref(), sums(port)), (Some("Ethernet"), [1, 8, 5, 6, 0, 1_000, 0]));
}

#[test]
fn ports_of_aws_intel_and_soft_roce_are_read_by_their_own_names() {
    let sysfs = tree(
        "infiniband/efa_0/
            device/current_link_speed = Unknown
            device/current_link_width = 0
            ports/1/state = 4: ACTIVE
            ports/1/hw_counters/retrans_timeout_events = 1
            ports/1/hw_counters/rx_bytes = 2
        infiniband/irdma0/ports/2/
            state = 1: DOWN
            rate = 2.5 Gb/sec (1X SDR)
            hw_counters/cnpHandled = 3
            hw_counters/ip4OutOctets = 4
        infiniband/rxe0/ports/1/hw_counters/
            completer_retry_err = 5
            sent_pkts = 6",
    );
    let found = Vec::from_iter(read(sysfs.path()).iter().map(|it| (it.name.clone(), it.is_up, it.pcie, sums(it))));
    let expected = [
        ("efa_0", true, [0, 0, 1, 0, 0, 0, 2]),
        ("irdma0:2", false, [0, 0, 0, 3, 0, 4, 0]),
        ("rxe0", false, [0, 0, 5, 0, 6, 0, 0]),
    ];
    assert_eq!(found, expected.map(|(name, is_up, sums)| (name.to_owned(), is_up, None, sums)));
}

#[test]
fn only_physical_network_devices_are_read_and_have_a_rate() {
    let listing = "net/
        eno1/device/vendor = 0x8086
        eno1/operstate = up
        eno1/speed = 25000
        eth0/device/vendor = 0x1af4
        eth0/speed = -1
        lo/speed = 10000";
    let sysfs = tree(listing);
    let loopback = IpAddr::from([127, 0, 0, 1]);
    let found = Vec::from_iter(read(sysfs.path()).into_iter().map(|it| (it.name, it.is_up, it.gbps)));
    assert_eq!(found, [("eno1".to_owned(), true, Some(25.0)), ("eth0".to_owned(), false, None)]);
    assert_eq!(port_of_address(sysfs.path(), loopback), None);
    assert_eq!(read(&sysfs.path().join("absent")), []);
}

#[test]
fn a_pod_owns_its_virtual_functions_and_a_host_does_not() {
    let pod = "net/
        eth0/operstate = up
        net1/device/physfn/vendor = 0x15b3
        net1/device/infiniband/mlx5_12/board_id = B
    ";
    assert_eq!(own_functions(tree(pod).path()), ["mlx5_12"]);
    assert_eq!(own_functions(tree(&format!("{pod}ens1/device/vendor = 0x15b3")).path()), [""; 0]);
}
