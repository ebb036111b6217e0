//! Maps this host's RDMA ports to its network interfaces.

use std::path::Path;

use super::port_of_interface;
use crate::net::device::Interface;
use crate::transport::verbs::sysfs::{self, text};
use crate::transport::verbs::{ROCE_TRAFFIC_CLASS, VerbsConfig};

/// What probes need to know about an RDMA port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RdmaDevice {
    /// The interface that has the port's IP address. On InfiniBand, this is the IPoIB interface.
    pub interface: Option<Interface>,
    /// The port, and the traffic class that engines use on it.
    pub verbs: VerbsConfig,
}

/// Looks up an RDMA port by its reported name, which involves reading the port's whole GID table. If the port has the
/// addresses of several `interfaces`, the first of them is chosen.
pub fn rdma_device(root: &Path, name: &str, interfaces: &[Interface]) -> Option<RdmaDevice> {
    let (device, number) = name.split_once(':').unwrap_or((name, "1"));
    let folder = root.join("class/infiniband").join(device);
    let port = sysfs::port(device.to_owned(), folder.join("ports").join(number), number.parse().ok()?)?;
    // A port that is down has no GID for its address, so fall back to finding its interface in sysfs. Use `/sys`,
    // because only a pod's own sysfs shows the pod's interfaces.
    let is_own = |it: &&Interface| port_of_interface(Path::new("/sys"), &it.name).as_deref() == Some(name);
    let by_gid = interfaces.iter().find(|it| port.has_address(it.subnet.address));
    // Use the traffic class that NVIDIA's driver forces on all of the port's traffic, if one is set, because UCX uses
    // that class too.
    let forced = text(&folder.join(format!("tc/{number}/traffic_class")))
        .and_then(|rules| rules.lines().find_map(|rule| rule.strip_prefix("Global tclass=")?.parse().ok()));
    let traffic_class = Some(forced.unwrap_or(if port.is_ethernet() { ROCE_TRAFFIC_CLASS } else { 0 }));
    Some(RdmaDevice {
        interface: by_gid.or_else(|| interfaces.iter().find(is_own)).cloned(),
        verbs: VerbsConfig {
            device: Some(port.device),
            port: Some(port.number),
            traffic_class,
            ..VerbsConfig::default()
        },
    })
}

/// Whether sysfs shows the driver's counters for an RDMA port. They are hidden from other network namespaces.
pub fn shows_counters(root: &Path, name: &str) -> bool {
    let (device, number) = name.split_once(':').unwrap_or((name, "1"));
    root.join(format!("class/infiniband/{device}/ports/{number}/hw_counters")).exists()
}
