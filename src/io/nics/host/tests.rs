//! Tests with the sysfs trees of whole hosts. The ids and rates come from public dumps: NVIDIA's DGX user guides,
//! scitix/sichek and leptonai/gpud.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;

use seam_cores::nics::ranks::{self, EngineLayout};
use seam_types::core::Mono;
use tempfile::TempDir;

use super::*;

const COMPUTE: &str = "MT_0000000838";
const STORAGE: &str = "MT_0000000834";
const NVLINK_MANAGEMENT: &str = "MT_0000001121";

struct Host {
    sysfs: TempDir,
    nics: HostNics,
    selection: Selection,
    required: Vec<String>,
    seconds: u64,
}

impl Host {
    fn new() -> Self {
        Self {
            sysfs: TempDir::new().unwrap(),
            nics: HostNics::default(),
            selection: Selection::default(),
            required: Vec::new(),
            seconds: 0,
        }
    }

    /// Eight GPUs, each behind a PCIe switch with its ConnectX-7, and two storage ports of the same chip.
    fn hgx() -> Self {
        let host = Self::new();
        for number in 0..8 {
            let switch = 0x10 * (number + 1);
            let gpu = host.pci(&[switch, switch + 1], &format!("bus/pci/devices/0000:{:02x}:00.0", switch + 1));
            fs::write(gpu.join("vendor"), "0x10de").unwrap();
            fs::write(gpu.join("class"), "0x030200").unwrap();
            host.port(&format!("mlx5_{number}"), &[switch, switch + 2], COMPUTE, 400);
        }
        host.port("mlx5_8", &[0xa0, 0xa1], STORAGE, 200);
        host.port("mlx5_9", &[0xa0, 0xa2], COMPUTE, 200);
        host
    }

    /// Like `hgx`, but with AMD accelerators whose driver has not been loaded.
    fn instinct() -> Self {
        let host = Self::hgx();
        for gpu in Vec::from_iter(topology::gpus(host.sysfs.path())) {
            fs::write(gpu.join("vendor"), "0x1002").unwrap();
            fs::write(gpu.join("class"), "0x120000").unwrap();
        }
        host
    }

    fn kfd_node(&self, number: usize) -> PathBuf {
        self.sysfs.path().join(format!("class/kfd/kfd/topology/nodes/{number}"))
    }

    /// Writes KFD's nodes: those of two CPUs, and then one for each partition of each GPU in `order`.
    fn load_kfd(&self, order: [u32; 8], partitions: u32) {
        let nodes_of = |gpu: u32| (0..partitions).map(move |part| (304, ((0x10 * (gpu + 1) + 1) << 8) | part));
        let nodes = [(0, 0); 2].into_iter().chain(order.into_iter().flat_map(nodes_of));
        for (number, (simds, location)) in nodes.enumerate() {
            fs::create_dir_all(self.kfd_node(number)).unwrap();
            let properties = format!("simd_count {simds}\nsimd_id_base 0\nlocation_id {location}\ndomain 0\n");
            fs::write(self.kfd_node(number).join("properties"), properties).unwrap();
        }
    }

    /// The ranks of the host's only engine that use a port, or may use it.
    fn ranks_of(&mut self, port: &str, ranks: usize) -> Vec<u16> {
        let nics = self.read();
        let nic = nics.iter().find(|nic| nic.name == port).unwrap();
        ranks::of_port(nic, &nics, EngineLayout { listed: &[], ranks, is_only_engine: true })
    }

    /// Makes the folder of a PCI device, given the bus numbers from the root down to it, and a link to that folder.
    fn pci(&self, buses: &[u8], link: &str) -> PathBuf {
        let addresses: PathBuf = buses.iter().map(|bus| format!("0000:{bus:02x}:00.0")).collect();
        let folder = self.sysfs.path().join("devices/pci0000:00").join(addresses);
        let link = self.sysfs.path().join(link);
        fs::create_dir_all(&folder).unwrap();
        fs::create_dir_all(link.parent().unwrap()).unwrap();
        symlink(&folder, link).unwrap();
        folder
    }

    fn port(&self, name: &str, buses: &[u8], board: &str, gbps: u32) {
        self.pci(buses, &format!("class/infiniband/{name}/device"));
        for (file, content) in [
            ("device/vendor", "0x15b3"),
            ("device/device", "0x1021"),
            ("board_id", board),
            ("ports/1/link_layer", "InfiniBand"),
            ("ports/1/state", "4: ACTIVE"),
            ("ports/1/rate", &format!("{gbps} Gb/sec (4X NDR)")),
            ("ports/1/counters/symbol_error", "0"),
        ] {
            self.write(name, file, content);
        }
    }

    fn write(&self, device: &str, file: &str, content: &str) {
        let path = self.sysfs.path().join("class/infiniband").join(device).join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, format!("{content}\n")).unwrap();
    }

    fn remove(&self, device: &str) {
        fs::remove_dir_all(self.sysfs.path().join("class/infiniband").join(device)).unwrap();
    }

    fn read(&mut self) -> Vec<Nic> {
        self.seconds += 1;
        let now = Now { mono: Mono(0).plus_ms(self.seconds * 1_000), wall_ms: 0 };
        self.nics.update(now, self.sysfs.path(), &self.selection, &self.required)
    }

    /// Polls often enough for a fault to be reported, and returns the faults.
    fn faults(&mut self) -> Vec<String> {
        let [.., nics] = [(); 3].map(|()| self.read());
        nics.into_iter().filter_map(|nic| Some(format!("{} {} {:?}", nic.name, nic.fault?, nic.gpus))).collect()
    }
}

#[test]
fn a_healthy_h100_host_has_no_fault_and_a_slow_compute_port_has() {
    let mut host = Host::hgx();
    host.port("uncabled", &[0x10, 0x13], STORAGE, 10);
    host.write("uncabled", "ports/1/state", "1: DOWN");
    assert_eq!(host.faults(), [""; 0]);
    let mut host = Host::hgx();
    host.write("mlx5_3", "ports/1/rate", "100 Gb/sec (1X NDR)");
    assert_eq!(host.faults(), ["mlx5_3 runs at 100 of 400 Gb/s [3]"]);
}

#[test]
fn the_nvlink_management_ports_of_a_b200_host_are_not_read() {
    let mut host = Host::hgx();
    (0..4).for_each(|number| host.port(&format!("mlx5_1{number}"), &[0xb0, 0xb1 + number], NVLINK_MANAGEMENT, 100));
    assert_eq!((host.faults().len(), host.read().len()), (0, 10));
}

#[test]
fn a_port_that_is_down_from_the_start_is_blamed_for_its_own_gpu() {
    let mut host = Host::hgx();
    host.write("mlx5_5", "ports/1/state", "1: DOWN");
    assert_eq!(host.faults(), ["mlx5_5 is down [5]"]);
}

#[test]
fn a_virtual_function_may_come_and_go_unless_it_is_listed() {
    for (listed, expected) in [(&[][..], &[][..]), (&["mlx5_22"], &["mlx5_22 is down [0]"])] {
        let mut host = Host::hgx();
        host.selection.listed = listed.iter().map(ToString::to_string).collect();
        host.port("mlx5_22", &[0x10, 0x14], COMPUTE, 400);
        symlink("../0000:12:00.0", host.sysfs.path().join("class/infiniband/mlx5_22/device/physfn")).unwrap();
        host.read();
        host.write("mlx5_22", "ports/1/state", "1: DOWN");
        assert_eq!(host.faults(), expected);
    }
}

#[test]
fn efa_may_retransmit_under_load() {
    let mut host = Host::new();
    for (file, content) in [("state", "4: ACTIVE"), ("rate", "100 Gb/sec (4X EDR)"), ("link_layer", "Unknown")] {
        host.write("rdmap79s0", &format!("ports/1/{file}"), content);
    }
    for second in 0..5 {
        for (counter, per_s) in [("tx_pkts", 100_000), ("retrans_pkts", 5_000), ("retrans_timeout_events", 0)] {
            host.write("rdmap79s0", &format!("ports/1/hw_counters/{counter}"), &(second * per_s).to_string());
        }
        assert_eq!(host.read()[0].fault, None);
    }
}

#[test]
fn a_counter_that_is_refused_is_missing_and_is_not_read_again_until_the_link_changes() {
    let mut host = Host::new();
    host.port("mlx5_0", &[0x10], COMPUTE, 400);
    let counter = host.sysfs.path().join("class/infiniband/mlx5_0/ports/1/counters/symbol_error");
    // Replace the counter with a directory, so that reading it fails as it does on a restricted port.
    fs::remove_file(&counter).and_then(|()| fs::create_dir(&counter)).unwrap();
    assert_eq!(host.read()[0].errors_per_s, None);
    fs::remove_dir(&counter).and_then(|()| fs::write(&counter, "0")).unwrap();
    assert_eq!(host.read()[0].errors_per_s, None);
    host.write("mlx5_0", "ports/1/state", "1: DOWN");
    let nic = host.read().remove(0);
    assert_eq!((nic.errors_per_s, nic.retransmissions_per_s), (Some(0.0), None));
}

#[test]
fn loss_is_found_by_each_drivers_counters() {
    for (packets, counters, expected) in [
        (1_000_000, &[("packet_seq_err", 5_000)][..], "retransmits 5000 times a second"),
        (1_000_000, &[("local_ack_timeout_err", 200), ("rp_cnp_handled", 900)], "has 200 timeouts a second"),
        (1_000_000, &[("req_transport_retries_exceeded", 20)], "gives up 20 connections a second"),
        (100_000, &[("roce_adp_retrans", 20_000)], "retransmits 20000 times a second"),
        (100_000, &[("packet_seq_err", 5_000), ("np_cnp_sent", 6_000)], "retransmits 5000 times a second"),
        (100_000, &[("req_rx_pkt_seq_err", 500)], "retransmits 500 times a second"),
        (100_000, &[("tx_rdma_ack_timeout", 50)], "has 50 timeouts a second"),
        (100_000, &[("packet_seq_err", 5_000), ("rp_cnp_handled", 6_000)], ""),
        (100_000, &[("roce_adp_retrans", 200)], ""),
        // In these cases, the port performs RDMA reads.
        (130_000, &[("rx_pkts", 1_000_000), ("implied_nak_seq_err", 20)], ""),
        (130_000, &[("rx_pkts", 1_000_000), ("implied_nak_seq_err", 500), ("np_cnp_sent", 5_000)], ""),
        (130_000, &[("req_rx_impl_nak_seq_err", 500), ("tx_rdma_cnp_pkts", 5_000)], ""),
        (130_000, &[("rx_pkts", 1_000_000), ("roce_adp_retrans", 2_000)], ""),
        (130_000, &[("rx_pkts", 1_000_000), ("roce_adp_retrans", 20_000)], "retransmits 20000 times a second"),
        (130_000, &[("implied_nak_seq_err", 500), ("rp_cnp_handled", 5_000)], "retransmits 500 times a second"),
        // The agent probes a peer that is unreachable.
        (100, &[("local_ack_timeout_err", 8), ("req_transport_retries_exceeded", 2), ("roce_adp_retrans", 30)], ""),
    ] {
        let mut host = Host::new();
        host.port("nic", &[0x10], COMPUTE, 400);
        let [.., fault] = [0, 1, 2].map(|second| {
            host.write("nic", "ports/1/counters/port_xmit_packets", &(second * packets).to_string());
            for (name, per_s) in counters {
                host.write("nic", &format!("ports/1/hw_counters/{name}"), &(second * per_s).to_string());
            }
            host.read().remove(0).fault.unwrap_or_default()
        });
        assert_eq!(fault, expected, "{counters:?}");
    }
}

#[test]
fn a_pod_that_has_only_virtual_functions_watches_them() {
    let mut host = Host::new();
    host.port("mlx5_22", &[0x10], COMPUTE, 400);
    host.write("mlx5_22", "device/physfn/vendor", "0x15b3");
    host.read();
    host.write("mlx5_22", "ports/1/state", "1: DOWN");
    assert_eq!(host.faults(), ["mlx5_22 is down []"]);
}

#[test]
fn a_bond_has_the_rate_of_its_members_that_are_up() {
    for (has_rdma, mode, down, expected) in [
        (true, "802.3ad 4", "eth0", &["mlx5_bond_0 runs at 200 of 400 Gb/s []"][..]),
        (true, "802.3ad 4", "eth1", &["mlx5_bond_0 runs at 200 of 400 Gb/s []"]),
        (false, "802.3ad 4", "eth1", &["bond0 runs at 200 of 400 Gb/s []"]),
        (true, "active-backup 1", "eth0", &[]),
        (true, "802.3ad 4", "", &[]),
    ] {
        let mut host = Host::new();
        fs::create_dir_all(host.sysfs.path().join("class/infiniband")).unwrap();
        if has_rdma {
            // Without a link, the driver reports 40 Gb/s.
            host.port("mlx5_bond_0", &[0x10], COMPUTE, if down == "eth0" { 40 } else { 200 });
            host.write("mlx5_bond_0", "device/net/eth0/ifindex", "2");
        }
        for (file, content) in [("bonding/slaves", "eth0 eth1"), ("bonding/mode", mode), ("operstate", "up")] {
            host.write("../net/bond0", file, content);
        }
        for member in ["eth0", "eth1"] {
            let state = if member == down { "down" } else { "up" };
            for (file, content) in [("device/vendor", "0x15b3"), ("speed", "200000"), ("operstate", state)] {
                host.write(&format!("../net/{member}"), file, content);
            }
            symlink("../bond0", host.sysfs.path().join("class/net").join(member).join("master")).unwrap();
        }
        assert_eq!(host.faults(), expected, "{mode} without {down}");
        assert_eq!(host.read().len(), 1);
    }
}

#[test]
fn a_card_in_an_older_slot_is_faulty_only_below_that_slots_speed() {
    for shows_slots in [true, false] {
        let mut host = Host::new();
        for (name, bus, speed) in [("a", 0x10, 32), ("b", 0x20, 32), ("c", 0x30, 16)] {
            host.port(name, &[bus, bus + 1], COMPUTE, 800);
            let links = [("current", speed), ("max", 64), ("../max", 32)];
            for (which, speed) in links.into_iter().take(if shows_slots { 3 } else { 2 }) {
                host.write(name, &format!("device/{which}_link_speed"), &format!("{speed}.0 GT/s PCIe"));
                host.write(name, &format!("device/{which}_link_width"), "16");
            }
        }
        assert_eq!(host.faults(), ["c has a PCIe link of x16 at 16 GT/s instead of x16 at 32 GT/s []"]);
    }
}

#[test]
fn representors_are_not_watched_and_do_not_displace_the_uplinks() {
    let mut host = Host::hgx();
    for (device, port) in (0..8).flat_map(|device| (2..=40).map(move |port| (device, port))) {
        host.write(&format!("mlx5_{device}"), &format!("ports/{port}/state"), "4: ACTIVE");
    }
    for (port, device, name) in [(3, "rep0", "pf0vf0"), (4, "plane1", "p1")] {
        host.write("mlx5_0", &format!("ports/{port}/gid_attrs/ndevs/0"), device);
        host.write(&format!("../net/{device}"), "phys_port_name", name);
    }
    host.read();
    for (device, port) in [("mlx5_0", 2), ("mlx5_0", 3), ("mlx5_0", 4), ("mlx5_7", 1)] {
        host.write(device, &format!("ports/{port}/state"), "1: DOWN");
    }
    assert_eq!(host.faults(), ["mlx5_0:4 is down [0]", "mlx5_7 is down [7]"]);
}

#[test]
fn a_port_that_vanishes_is_down_until_it_returns_is_replaced_or_is_ignored() {
    let remedies: [fn(&mut Host); 4] = [
        |host| host.port("mlx5_3", &[0x40, 0x42], COMPUTE, 400),
        |host| host.port("renamed", &[0x40, 0x42], COMPUTE, 400),
        |host| host.port("next_slot", &[0x40, 0x43], COMPUTE, 400),
        |host| host.selection.ignored.push("mlx5_3".to_owned()),
    ];
    for (number, remedy) in remedies.into_iter().enumerate() {
        let mut host = Host::hgx();
        host.read();
        host.remove("mlx5_3");
        host.port("unrelated", &[0xb0, 0xb1], STORAGE, 200);
        assert_eq!(host.faults(), ["mlx5_3 is down (its device is missing) [3]"]);
        assert_eq!(host.read()[4].gpus, [4], "the other ports keep their GPUs and their positions");
        remedy(&mut host);
        let [.., nics] = [(); 10].map(|()| host.read());
        assert!(nics.iter().all(|nic| nic.fault.is_none()) && nics[0].gpus == [0], "remedy {number}: {nics:?}");
    }
}

#[test]
fn a_storage_port_may_vanish_unless_it_is_faulty_or_listed() {
    for (state, is_listed, faults) in [("4: ACTIVE", false, 0), ("1: DOWN", false, 1), ("4: ACTIVE", true, 1)] {
        let mut host = Host::hgx();
        if is_listed {
            host.required.push("mlx5_8".to_owned());
        }
        host.read();
        host.write("mlx5_8", "ports/1/state", state);
        host.faults();
        host.remove("mlx5_8");
        assert_eq!(host.faults().len(), faults, "{state}, {is_listed}");
    }
}

#[test]
fn without_a_topology_any_physical_port_is_missed() {
    for (is_virtual, faults) in [(false, 1), (true, 0)] {
        let mut host = Host::new();
        host.port("mlx5_0", &[0x10], COMPUTE, 400);
        if is_virtual {
            host.write("mlx5_0", "device/physfn/vendor", "0x15b3");
        }
        host.read();
        host.remove("mlx5_0");
        assert_eq!(host.faults().len(), faults);
    }
}

#[test]
fn a_port_that_is_missing_from_the_start_is_found_by_its_gpu() {
    let mut host = Host::hgx();
    host.selection.ignored = vec!["eno2".to_owned(), "gpu5-nic".to_owned()];
    host.remove("mlx5_3");
    host.remove("mlx5_5");
    assert_eq!(host.faults(), ["gpu3-nic is down (its device is missing) [3]"]);
    host.port("mlx5_3", &[0x40, 0x42], COMPUTE, 400);
    assert_eq!(host.faults(), [""; 0]);
    host.selection.ignored.push("mlx5_3".to_owned());
    assert_eq!(host.faults(), [""; 0], "an ignored port is not missing");
    let mut host = Host { required: vec!["mlx5_2".to_owned(), "mlx5_3".to_owned()], ..Host::hgx() };
    host.remove("mlx5_3");
    assert_eq!(host.faults(), ["mlx5_3 is down (its device is missing) [3]"]);
    let mut host = Host::hgx();
    (4..10).for_each(|number| host.remove(&format!("mlx5_{number}")));
    assert_eq!(host.faults(), [""; 0], "the host was built with four ports");
}

#[test]
fn a_port_does_not_hide_its_missing_sibling() {
    let mut host = Host::new();
    for number in 0..8 {
        let switch = 0x10 + number / 2;
        let bus = 0x20 + number;
        let gpu = host.pci(&[switch, bus], &format!("bus/pci/devices/0000:{bus:02x}:00.0"));
        fs::write(gpu.join("vendor"), "0x10de").unwrap();
        fs::write(gpu.join("class"), "0x030200").unwrap();
        host.port(&format!("mlx5_{number}"), &[switch, 0x30 + number], COMPUTE, 400);
    }
    host.read();
    host.remove("mlx5_2");
    host.remove("mlx5_3");
    host.port("renamed", &[0x11, 0x33], COMPUTE, 400);
    assert_eq!(host.faults(), ["mlx5_2 is down (its device is missing) [2, 3]"]);
    host.nics = HostNics::default();
    assert_eq!(host.faults(), ["gpu2-nic is down (its device is missing) [2, 3]"]);
}

/// The GPUs, counted by PCI address, in the order of their KFD nodes.
const KFD_ORDER: [u32; 8] = [3, 2, 0, 1, 7, 6, 4, 5];

#[test]
fn ranks_follow_pci_addresses_on_nvidia_hosts_and_kfd_nodes_on_amd_hosts() {
    let tied = |mut host: Host| Vec::from_iter((0..8).flat_map(|port| host.ranks_of(&format!("mlx5_{port}"), 8)));
    assert_eq!(tied(Host::hgx()), [0, 1, 2, 3, 4, 5, 6, 7]);
    let mut host = Host::instinct();
    host.load_kfd(KFD_ORDER, 1);
    assert_eq!(host.read()[0].gpus, [0], "operators see GPUs in the order of their PCI addresses");
    assert_eq!(tied(host), [2, 3, 1, 0, 6, 7, 5, 4]);
}

#[test]
fn no_rank_is_singled_out_while_the_order_of_amd_gpus_is_unknown() {
    let every_rank = Vec::from_iter(0..8);
    let mut host = Host::instinct();
    assert_eq!(host.ranks_of("mlx5_0", 8), every_rank, "the driver is not loaded");
    assert_eq!(host.ranks_of("mlx5_8", 8), [0; 0], "a storage port still serves no rank");
    host.load_kfd(KFD_ORDER, 1);
    assert_eq!(host.ranks_of("mlx5_0", 8), [2]);
    fs::remove_file(host.kfd_node(3).join("properties")).unwrap();
    assert_eq!(host.ranks_of("mlx5_0", 8), every_rank, "a node is unreadable");
    fs::remove_dir(host.kfd_node(3)).unwrap();
    assert_eq!(host.ranks_of("mlx5_0", 7), every_rank[..7], "a GPU has no node");
}

#[test]
fn the_partitions_of_an_amd_gpu_share_its_port() {
    let mut host = Host::instinct();
    host.load_kfd(KFD_ORDER, 2);
    assert_eq!(host.ranks_of("mlx5_0", 16), [4, 5]);
    assert_eq!(host.ranks_of("mlx5_0", 8), Vec::from_iter(0..8), "the engine has only some of the partitions");
}
