//! Finds the RDMA ports that are nearest to each GPU in the PCIe tree.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::transport::verbs::sysfs::{names, text};

const NVIDIA: &str = "0x10de";
pub(super) const AMD: &str = "0x1002";
/// The PCI vendor and class of GPUs: NVIDIA's 3D and VGA controllers, and AMD's accelerators and display controllers.
const GPUS: [(&str, &str); 4] = [(NVIDIA, "0x0302"), (NVIDIA, "0x0300"), (AMD, "0x1200"), (AMD, "0x0380")];

/// The name of an RDMA port, and the folder of its PCI device.
pub(super) type PlacedPort = (String, PathBuf);

/// The folder of an RDMA port's PCI device.
pub(super) fn place(sysfs: &Path, port: &str) -> Option<PathBuf> {
    sysfs.join("class/infiniband").join(port.split(':').next()?).join("device").canonicalize().ok()
}

/// Whether two paths name the same device, or devices that share a PCIe bridge.
pub(super) fn are_near(one: &Path, other: &Path) -> bool {
    shared_bridges(one, other) > 0
}

/// Returns placeholders, named like `gpu3-nic`, for RDMA ports that appear to be missing, assuming that all GPUs of a
/// host are equipped alike. A PCIe switch is taken to lack a port if two conditions hold: the switch has fewer ports
/// than GPUs, and at least three quarters of the host's GPUs have more ports nearby than this switch has.
pub(super) fn gaps(sysfs: &Path, in_use: &[PlacedPort], unused: &[PlacedPort]) -> Vec<PlacedPort> {
    let count = |gpu: &Path, ports: &[PlacedPort]| ports.iter().filter(|(_, port)| are_near(gpu, port)).count();
    let gpus = Vec::from_iter(gpus(sysfs));
    let mut gaps = Vec::new();
    for (number, gpu) in gpus.iter().enumerate() {
        let ports = count(gpu, in_use) + count(gpu, unused) + count(gpu, &gaps);
        let neighbours = gpus.iter().filter(|other| are_near(gpu, other)).count();
        // Compare only GPUs at the same depth of the tree. A GPU at another depth, such as a display adapter, is
        // attached differently.
        let alike = gpus.iter().filter(|other| other.iter().count() == gpu.iter().count());
        if ports < neighbours && alike.filter(|other| count(other, in_use) > ports).count() * 4 >= gpus.len() * 3 {
            let sibling = in_use.iter().map(|(_, port)| port).find(|port| are_near(gpu, port));
            gaps.push((format!("gpu{number}-nic"), sibling.unwrap_or(gpu).clone()));
        }
    }
    gaps
}

/// Maps each RDMA port to the GPUs for which it is a nearest port. The map is empty unless every GPU shares a PCIe
/// switch with a port, because in a flat tree, as in most virtual machines, any port may serve any GPU.
///
/// `unused` lists the ports that have never been up. They normally serve no GPU, however near they are. The exception
/// is a GPU that has only unused ports nearby while most GPUs have a port in use. That GPU's nearest ports were meant
/// to be up, so they are mapped to it.
pub(super) fn nearest_gpus(sysfs: &Path, in_use: &[PlacedPort], unused: &[PlacedPort]) -> BTreeMap<String, Vec<u16>> {
    let gpus = Vec::from_iter(gpus(sysfs));
    let is_served = |gpu: &&PathBuf| in_use.iter().any(|(_, port)| are_near(gpu, port));
    let are_most_served = gpus.iter().filter(is_served).count() * 2 > gpus.len();
    let mut nearest = BTreeMap::<String, Vec<u16>>::new();
    for (number, gpu) in (0..=u16::MAX).zip(&gpus) {
        let ports = if are_most_served && !is_served(&gpu) { unused } else { in_use };
        let Some(most @ 1..) = ports.iter().map(|(_, port)| shared_bridges(gpu, port)).max() else {
            return BTreeMap::new();
        };
        for (name, _) in ports.iter().filter(|(_, port)| shared_bridges(gpu, port) == most) {
            nearest.entry(name.clone()).or_default().push(number);
        }
    }
    nearest
}

/// The PCI folders of the GPUs, sorted by address. `nvidia-smi` uses the same order.
pub(super) fn gpus(sysfs: &Path) -> impl Iterator<Item = PathBuf> {
    let devices = sysfs.join("bus/pci/devices");
    names(&devices).into_iter().filter_map(move |address| {
        let folder = devices.join(address).canonicalize().ok()?;
        let (vendor, class) = text(&folder.join("vendor")).zip(text(&folder.join("class")))?;
        GPUS.iter().any(|gpu| vendor == gpu.0 && class.starts_with(gpu.1)).then_some(folder)
    })
}

/// The number of bridges above both devices. A device's folder is like `devices/pci0000:16/0000:16:01.0/0000:17:00.0`.
fn shared_bridges(one: &Path, other: &Path) -> usize {
    let shared = one.iter().zip(other).take_while(|(one, other)| one == other);
    shared.filter(|(name, _)| name.to_str().is_some_and(|name| name.matches(':').count() == 2)).count()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use tempfile::TempDir;

    use super::*;

    /// Builds a tree of GPUs and ports, each given by the bus numbers from the root down to it.
    fn nearest(gpus: &[&[u8]], ports: &[(&str, &[u8])]) -> Vec<(String, Vec<u16>)> {
        let sysfs = TempDir::new().unwrap();
        let add = |buses: &[u8], vendor: &str, class: &str, link: &str| {
            let addresses: PathBuf = buses.iter().map(|bus| format!("0000:{bus:02x}:00.0")).collect();
            let folder = sysfs.path().join("devices/pci0000:00").join(addresses);
            let link = sysfs.path().join(link);
            fs::create_dir_all(&folder).unwrap();
            fs::create_dir_all(link.parent().unwrap()).unwrap();
            fs::write(folder.join("vendor"), vendor).unwrap();
            fs::write(folder.join("class"), class).unwrap();
            symlink(folder, link).unwrap();
        };
        add(&[1], "0x1a03\n", "0x030000\n", "bus/pci/devices/0000:01:00.0");
        for buses in gpus {
            add(buses, "0x10de\n", "0x030200\n", &format!("bus/pci/devices/0000:{:02x}:00.0", buses.last().unwrap()));
        }
        for (name, buses) in ports {
            add(buses, "0x15b3\n", "0x020700\n", &format!("class/infiniband/{name}/device"));
        }
        let (unused, in_use): (Vec<_>, Vec<_>) = ports
            .iter()
            .map(|(name, _)| ((*name).to_owned(), place(sysfs.path(), name).unwrap()))
            .partition(|(name, _)| name.starts_with("down"));
        nearest_gpus(sysfs.path(), &in_use, &unused).into_iter().collect()
    }

    #[test]
    fn each_gpu_has_the_ports_behind_its_nearest_switch() {
        let gpus: [&[u8]; 3] = [&[0x40, 0x41, 0x42], &[0x10, 0x11, 0x12], &[0x10, 0x11, 0x13]];
        let ports: [(&str, &[u8]); 4] =
            [("a", &[0x10, 0x11, 0x14]), ("b", &[0x40, 0x43]), ("c", &[0x10, 0x15]), ("storage", &[0x70, 0x71])];
        assert_eq!(nearest(&gpus, &ports), [("a".to_owned(), vec![0, 1]), ("b".to_owned(), vec![2])]);
    }

    #[test]
    fn nothing_is_tied_if_a_gpu_shares_no_switch_with_a_port() {
        assert_eq!(nearest(&[&[0x10, 0x11], &[0x20]], &[("a", &[0x10, 0x12]), ("b", &[0x21])]), []);
    }

    #[test]
    fn a_port_that_never_came_up_is_tied_only_if_it_is_the_exception() {
        let gpus: [&[u8]; 3] = [&[0x10, 0x11], &[0x20, 0x21], &[0x30, 0x31]];
        let tied = |names: [&str; 4]| {
            let places: [&[u8]; 4] = [&[0x10, 0x12], &[0x10, 0x13], &[0x20, 0x22], &[0x30, 0x32]];
            Vec::from_iter(nearest(&gpus, &Vec::from_iter(names.into_iter().zip(places))).into_iter().map(|it| it.0))
        };
        assert_eq!(tied(["a", "down-spare", "b", "down-dead"]), ["a", "b", "down-dead"]);
        assert_eq!(tied(["a", "down-spare", "down-1", "down-2"]), [""; 0], "a host with one cable");
    }
}
