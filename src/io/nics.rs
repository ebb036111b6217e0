//! Reads a host's RDMA ports and physical network devices from sysfs, without privileges.
//!
//! The files are described in the kernel's `Documentation/ABI`: `sysfs-class-infiniband`, `sysfs-class-net`,
//! `sysfs-class-net-statistics` and `sysfs-bus-pci`.

mod bond;
mod counters;
pub mod devices;
mod host;
mod inventory;
mod ordinals;
mod topology;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use seam_cores::nics::{PcieLink, Reading};

use crate::transport::verbs::sysfs::{self, is_active, names, numbers, text};
use bond::{Bond, is_up, network_gbps};
use counters::{NET_COUNTERS, RDMA_COUNTERS, Source, add_counters};
pub use host::HostNics;

/// The maximum number of ports that are read.
const MAX_PORTS: usize = 256;

/// The ports that the operator has explicitly included or excluded.
#[derive(Default)]
pub struct Selection {
    pub ignored: Vec<String>,
    /// The ports that the configuration names for engines and rails. They are read even if they would normally be
    /// skipped, as SR-IOV virtual functions are on a host.
    pub listed: Vec<String>,
}

impl Selection {
    fn includes(&self, name: &String, serves_others: impl FnOnce() -> bool) -> bool {
        !self.ignored.contains(name) && (self.listed.contains(name) || !serves_others())
    }
}

fn is_virtual_function(folder: &Path) -> bool {
    folder.join("device/physfn").symlink_metadata().is_ok()
}

/// Returns a pod's RDMA devices if all of its NICs are virtual functions, and nothing otherwise. `sysfs` must be the
/// pod's own sysfs, which lists the pod's network devices.
pub fn own_functions(sysfs: &Path) -> Vec<String> {
    let net = sysfs.join("class/net");
    let physical =
        Vec::from_iter(names(&net).iter().map(|name| net.join(name)).filter(|it| it.join("device").exists()));
    if !physical.iter().all(|folder| is_virtual_function(folder)) {
        return Vec::new();
    }
    physical.iter().flat_map(|folder| names(&folder.join("device/infiniband"))).collect()
}

/// A port whose counters are still to be read.
struct Found {
    reading: Reading,
    counters: Vec<(PathBuf, &'static [Source])>,
    /// The folder of its PCI device.
    device: PathBuf,
}

/// Polls a host's ports, and remembers which counters cannot be read.
#[derive(Default)]
struct Reader {
    /// For each port: whether it was up at the last poll, and the counters that have failed to read since it last went
    /// up or down. Those counters are not retried, because each attempt may log a kernel error.
    refused: BTreeMap<String, (bool, BTreeSet<&'static str>)>,
}

impl Reader {
    /// Reads the selected ports under `sysfs`.
    fn read(&mut self, sysfs: &Path, selection: &Selection) -> Vec<Reading> {
        let net = sysfs.join("class/net");
        let mut devices = Vec::from_iter(names(&net).into_iter().filter(|name| net.join(name).join("device").exists()));
        let mut found = rdma_ports(sysfs, selection, &mut devices);
        found.extend(network_ports(&net, selection, devices));
        let mut before = std::mem::take(&mut self.refused);
        if found.len() > MAX_PORTS {
            found.retain(|port| port.reading.is_up || before.contains_key(&port.reading.name));
            found.truncate(MAX_PORTS);
        }
        limit_by_slots(&mut found);
        let read = |Found { mut reading, counters, .. }| {
            let known = before.remove(&reading.name).filter(|(was_up, _)| *was_up == reading.is_up);
            let mut refused = known.unwrap_or_default().1;
            for (folder, sources) in counters {
                add_counters(&mut reading.counters, &folder, sources, &mut refused);
            }
            reading.rdma_received_bytes = counters::rdma_received_bytes(&reading.counters);
            self.refused.insert(reading.name.clone(), (reading.is_up, refused));
            reading
        };
        found.into_iter().map(read).collect()
    }
}

/// Finds the selected RDMA ports. A network device that belongs to an RDMA port is not reported separately: its
/// counters are added to the RDMA port's, and it is removed from `devices`.
fn rdma_ports(root: &Path, selection: &Selection, devices: &mut Vec<String>) -> Vec<Found> {
    let rdma = root.join("class/infiniband");
    let net = root.join("class/net");
    let all = names(&rdma);
    let with_rdma = Vec::from_iter(all.iter().flat_map(|device| names(&rdma.join(device).join("device/net"))));
    devices.retain(|name| !with_rdma.contains(name));
    // On a host, skip virtual functions: they belong to pods, and go down when those pods exit. If only virtual
    // functions are visible, this process is in the pod that owns them.
    let is_host = all.iter().any(|device| !is_virtual_function(&rdma.join(device)));
    let mut found = Vec::new();
    for device in &all {
        let folder = rdma.join(device);
        let own_devices = names(&folder.join("device/net"));
        for port in numbers(&folder.join("ports")) {
            let name = port_name(device, port);
            let port_folder = folder.join("ports").join(port.to_string());
            let serves_others = || is_host && is_virtual_function(&folder) || !sysfs::carries_data(root, device, port);
            if !selection.includes(&name, serves_others) {
                continue;
            }
            let is_of_port = |it: &PathBuf| {
                parse(&it.join("dev_port")).unwrap_or(0) == port.saturating_sub(1) && !sysfs::is_representor(it)
            };
            let own = own_devices.iter().map(|name| net.join(name)).find(is_of_port);
            let mut reading = rdma_port(name, &folder, &port_folder);
            // Treat a bond as one port only if exactly one of its members has an RDMA port. In a software bond, each
            // member keeps its own RDMA port, and those ports are reported separately.
            let is_one_port = |bond: &Bond| bond.members.iter().filter(|it| with_rdma.contains(it)).count() == 1;
            if let Some(bond) = own.as_ref().and_then(|own| Bond::of(&net, own)).filter(is_one_port) {
                bond.apply(&mut reading);
                devices.retain(|name| !bond.members.contains(name));
            }
            let counters = [(port_folder, RDMA_COUNTERS)].into_iter().chain(own.map(|own| (own, NET_COUNTERS)));
            found.push(Found { reading, counters: counters.collect(), device: folder.join("device") });
        }
    }
    found
}

/// Finds the selected ports among the network `devices`. A bond is reported in place of its members, unless the
/// operator has listed the members.
fn network_ports(net: &Path, selection: &Selection, devices: Vec<String>) -> Vec<Found> {
    let mut found = Vec::<Found>::new();
    for device in devices {
        let folder = net.join(&device);
        if !selection.includes(&device, || is_virtual_function(&folder) || sysfs::is_representor(&folder)) {
            continue;
        }
        let bond = if selection.listed.contains(&device) { None } else { Bond::of(net, &folder) };
        let name = bond.as_ref().map_or(device, |bond| bond.name.clone());
        if selection.ignored.contains(&name) || found.iter().any(|port| port.reading.name == name) {
            continue;
        }
        let folder = net.join(&name);
        let device = folder.join("device");
        let mut reading = Reading { name, is_up: is_up(&folder), gbps: network_gbps(&folder), ..hardware(&device) };
        match bond {
            Some(bond) => bond.apply(&mut reading),
            None => reading.identity = text(&folder.join("address")),
        }
        found.push(Found { reading, counters: vec![(folder, NET_COUNTERS)], device });
    }
    found
}

/// Lowers the PCIe link that each card is expected to reach to what the card's slot supports. If sysfs does not show
/// the slot and the host has several cards of the same model, the expected speed is the highest current speed among
/// those cards.
fn limit_by_slots(ports: &mut [Found]) {
    let speeds = ports.iter().filter_map(|it| Some((it.reading.model.clone(), it.reading.pcie?.0.gt_per_s)));
    let speeds = Vec::from_iter(speeds);
    for Found { reading, device, .. } in ports {
        let Some((_, best)) = reading.pcie.as_mut().filter(|(link, best)| link != best) else { continue };
        let alike = speeds.iter().filter(|(model, _)| *model == reading.model).map(|(_, speed)| *speed);
        if let Some(slot) = pcie_link(&device.join(".."), "max") {
            *best = PcieLink { gt_per_s: best.gt_per_s.min(slot.gt_per_s), lanes: best.lanes.min(slot.lanes) };
        } else if alike.clone().count() > 1 {
            best.gt_per_s = alike.fold(0.0, f64::max);
        }
    }
}

/// The name under which an RDMA port is reported: the device's name, plus `:port` for ports after the first.
pub fn port_name(device: &str, port: u32) -> String {
    if port > 1 { format!("{device}:{port}") } else { device.to_owned() }
}

/// The name and rate of the physical or bonded port that has this address. Virtual devices are excluded, because the
/// rate that they report is fictitious.
pub fn port_of_address(sysfs: &Path, address: IpAddr) -> Option<(String, Option<f64>)> {
    let interface = if_addrs::get_if_addrs().ok()?.into_iter().find(|interface| interface.ip() == address)?;
    let name = port_of_interface(sysfs, &interface.name)?;
    Some((name, network_gbps(&sysfs.join("class/net").join(&interface.name))))
}

/// The name of the port that a physical or bonded network device belongs to.
fn port_of_interface(sysfs: &Path, interface: &str) -> Option<String> {
    let net = sysfs.join("class/net");
    let folder = net.join(interface);
    if !folder.join("device").exists() && !folder.join("bonding").exists() {
        return None;
    }
    let members = text(&folder.join("bonding/slaves")).unwrap_or_else(|| interface.to_owned());
    let rdma_port = |member: &str| {
        let port = parse::<u32>(&net.join(member).join("dev_port")).unwrap_or(0).saturating_add(1);
        Some(port_name(names(&net.join(member).join("device/infiniband")).first()?, port))
    };
    Some(members.split_whitespace().find_map(rdma_port).unwrap_or_else(|| interface.to_owned()))
}

fn rdma_port(name: String, device: &Path, folder: &Path) -> Reading {
    // The file contains a text such as `400 Gb/sec (4X NDR)`.
    let rate = text(&folder.join("rate")).unwrap_or_default();
    let hardware = hardware(&device.join("device"));
    let board = text(&device.join("board_id"));
    Reading {
        name,
        identity: text(&device.join("node_guid")).or(board.clone()),
        // Prefer the board id as the model, because the same chip is sold on boards with different rates.
        model: board.or(hardware.model.clone()),
        rdma_layer: Some(text(&folder.join("link_layer")).unwrap_or_else(|| "Unknown".to_owned())),
        is_up: text(&folder.join("state")).is_some_and(|state| is_active(&state)),
        gbps: leading_number(&rate),
        lanes: rate.split_once('(').and_then(|(_, width)| width.split_once('X')?.0.parse().ok()),
        ..hardware
    }
}

/// Reads the speed and width of a device's PCIe link. `which` is `current` or `max`.
fn pcie_link(device: &Path, which: &str) -> Option<PcieLink> {
    // The file contains a text such as `16.0 GT/s PCIe`. A virtual function reports `Unknown`, and no lanes.
    let gt_per_s = leading_number(&text(&device.join(format!("{which}_link_speed")))?)?;
    let lanes = parse(&device.join(format!("{which}_link_width"))).filter(|lanes| (1..=32).contains(lanes))?;
    Some(PcieLink { gt_per_s, lanes })
}

/// Reads the model and the PCIe link from a PCI device's folder. The other fields keep their defaults.
fn hardware(device: &Path) -> Reading {
    let model = text(&device.join("vendor")).zip(text(&device.join("device")));
    let model = model.map(|(vendor, device)| format!("{vendor}:{device}"));
    Reading { model, pcie: pcie_link(device, "current").zip(pcie_link(device, "max")), ..Reading::default() }
}

fn parse<T: std::str::FromStr>(path: &Path) -> Option<T> {
    text(path)?.parse().ok()
}

fn leading_number(text: &str) -> Option<f64> {
    text.split(' ').next()?.parse().ok().filter(|number: &f64| number.is_finite() && *number > 0.0)
}

#[cfg(test)]
mod tests;
