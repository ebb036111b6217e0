//! Finds the device ordinals of GPUs: the numbers by which an engine's ranks select them.
//!
//! NVIDIA GPUs are numbered by PCI address. HIP numbers AMD GPUs in the order of their topology nodes in the kernel's
//! compute driver (KFD), which often differs from the PCI order.

use std::path::{Path, PathBuf};

use super::topology::AMD;
use crate::transport::verbs::sysfs::{numbers, text};

const KFD_NODES: &str = "class/kfd/kfd/topology/nodes";

/// Returns the ordinals of each GPU in `gpus`, which lists PCI folders sorted by address. A partitioned GPU has several
/// ordinals. Returns `None` unless the ordinals of every GPU are known.
pub(super) fn read(sysfs: &Path, gpus: &[PathBuf]) -> Option<Vec<Vec<u16>>> {
    if !gpus.iter().any(|gpu| text(&gpu.join("vendor")).as_deref() == Some(AMD)) {
        return Some((0..=u16::MAX).take(gpus.len()).map(|ordinal| vec![ordinal]).collect());
    }
    let position = |address: String| gpus.iter().position(|gpu| gpu.ends_with(&address));
    let mut ordinals = vec![Vec::new(); gpus.len()];
    for (ordinal, node) in (0..=u16::MAX).zip(gpu_nodes(sysfs)?) {
        // For a GPU partition, KFD stores the partition's number in place of the PCI function number. So if no GPU has
        // the node's address, try the same address with function 0.
        if let Some(gpu) = position(node.address(node.location & 7)).or_else(|| position(node.address(0))) {
            ordinals.get_mut(gpu)?.push(ordinal);
        }
    }
    if ordinals.iter().any(Vec::is_empty) { None } else { Some(ordinals) }
}

/// The KFD node of a GPU, or of one partition of it.
struct Node {
    domain: u32,
    /// The PCI bus, device and function, in 8, 5 and 3 bits.
    location: u32,
}

impl Node {
    /// The PCI address of a function of the node's device, as sysfs writes it.
    fn address(&self, function: u32) -> String {
        let bus = (self.location >> 8) & 0xff;
        let device = (self.location >> 3) & 0x1f;
        format!("{:04x}:{bus:02x}:{device:02x}.{function}", self.domain)
    }
}

/// Returns the KFD nodes of GPUs, in order. Returns `None` if any node is unreadable, which happens in a container that
/// has no access to that node's GPU.
fn gpu_nodes(sysfs: &Path) -> Option<Vec<Node>> {
    let folder = sysfs.join(KFD_NODES);
    let mut nodes = Vec::new();
    for number in numbers(&folder) {
        let properties = text(&folder.join(format!("{number}/properties")))?;
        let property = |name: &str| {
            properties.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse::<u32>().ok())
        };
        // Skip the nodes of CPUs, which have no SIMD units.
        if property("simd_count")? > 0 {
            // Old kernels do not report the domain.
            nodes.push(Node { domain: property("domain").unwrap_or(0), location: property("location_id")? });
        }
    }
    Some(nodes)
}
