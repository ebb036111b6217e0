//! Discovers RDMA devices through sysfs: ports, their states, addresses (GIDs) and counters.
//!
//! Commonly installed versions of libibverbs do not report a GID's type, and the order of a port's GIDs means nothing,
//! so the address is chosen by the type read here.

use std::fs;
use std::net::{IpAddr, Ipv6Addr};
use std::path::{Path, PathBuf};

use super::VerbsConfig;

/// The devices' directory, relative to the root.
const DEVICES: &str = "sys/class/infiniband";
/// The maximum number of ports that are read on one host.
const MAX_PORTS: usize = 256;
/// The maximum number of GIDs that are read for one port.
const MAX_GIDS: usize = 1_024;
/// The GID type that is routable between Ethernet networks.
const ROCE_V2: &str = "RoCE v2";
/// The boards that manage the NVLink switches of HGX B200 and B300. Their ports look like InfiniBand at 100 Gb/s, carry
/// no KV, and log a kernel error whenever a counter is read.
const MANAGEMENT_BOARDS: [&str; 2] = ["MT_0000001121", "NVD0000000079"];

/// The error counters read from a port's `counters` and `hw_counters` directories: standard ones, then device-specific
/// ones. Counters that a device lacks are skipped.
const ERRORS: [&str; 25] = [
    "symbol_error",
    "link_error_recovery",
    "link_downed",
    "port_rcv_errors",
    "port_rcv_remote_physical_errors",
    "port_xmit_discards",
    "local_link_integrity_errors",
    "excessive_buffer_overrun_errors",
    "duplicate_request",
    "out_of_sequence",
    "out_of_seq_request",
    "packet_seq_err",
    "implied_nak_seq_err",
    "local_ack_timeout_err",
    "rnr_nak_retry_err",
    "rcvd_rnr_err",
    "rcvd_seq_err",
    "send_rnr_err",
    "retry_exceeded_err",
    "retry_rnr_exceeded_err",
    "completer_retry_err",
    "send_err",
    "req_cqe_error",
    "resp_cqe_error",
    "roce_slow_restart",
];

/// An address of a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gid {
    /// The index in the port's GID table.
    pub index: u32,
    /// The type, as the kernel names it.
    pub kind: String,
    /// The address; `None` if it cannot be read.
    pub raw: Option<[u8; 16]>,
}

/// A port of a device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Port {
    /// The device.
    pub device: String,
    /// The port number, from 1.
    pub number: u8,
    /// The state, as the kernel names it. Only `4: ACTIVE` carries traffic.
    pub state: String,
    /// `Ethernet` or `InfiniBand`.
    pub layer: String,
    /// The GID table entries that are in use.
    pub gids: Vec<Gid>,
    folder: PathBuf,
}

/// An address to use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Address {
    /// The index in the port's GID table.
    pub gid_index: u8,
    /// The address.
    pub gid: [u8; 16],
}

/// Selects one of a port's GIDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GidSelector {
    /// The GID at this index, and no other.
    Index(u8),
    /// Selects the GID of this IP address, or falls back to `Any` if the port does not have the address. That can
    /// happen because a rail may send its control messages from an address of another device.
    Address(IpAddr),
    /// The first GID of the most widely routable kind: IPv4, then IPv6, then link-local.
    Any,
}

impl GidSelector {
    /// A configured index takes precedence over the IP address.
    pub(crate) fn new(index: Option<u8>, address: Option<IpAddr>) -> Self {
        match (index, address) {
            (Some(index), _) => Self::Index(index),
            (None, Some(address)) if !address.is_unspecified() && !address.is_loopback() => Self::Address(address),
            (None, _) => Self::Any,
        }
    }

    fn index(self) -> Option<u8> {
        match self {
            Self::Index(index) => Some(index),
            Self::Address(_) | Self::Any => None,
        }
    }

    /// Whether `gid` is the best possible match, so that it stays the choice even if the port gains addresses later.
    fn is_first_choice(self, gid: [u8; 16]) -> bool {
        match self {
            Self::Index(_) => true,
            Self::Address(address) => is_gid_of(gid, address),
            Self::Any => is_ipv4(&gid),
        }
    }
}

/// A port and the address to use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chosen {
    /// The port.
    pub port: Port,
    /// The index in the port's GID table.
    pub gid_index: u8,
    /// The address.
    pub gid: [u8; 16],
}

/// The reason that no port can be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoPort {
    /// The kernel knows no device at all.
    #[error(
        "this host has no RDMA device: load its driver (for Soft-RoCE: rdma link add rxe0 type rxe netdev NAME), or \
         choose another backend"
    )]
    NoDevice,
    /// The configured device or port does not exist, but others do.
    #[error("there is no RDMA {wanted}; available: {there}")]
    Unknown {
        /// The configured device or port.
        wanted: String,
        /// The ports that exist.
        there: String,
    },
    /// The port is not active.
    #[error(
        "port {port} of {device} is in the state {state}, not ACTIVE; bring its network device up (ip link set \
         NAME up; rdma link shows which it is), or check its cable"
    )]
    Down {
        /// The device.
        device: String,
        /// Its port.
        port: u8,
        /// Its state.
        state: String,
    },
    /// The port has no usable address.
    #[error(
        "port {port} of {device} ({layer}) has no address of the type {ROCE_V2}, found: {found}; give its network device \
         an IP address"
    )]
    NoGid {
        /// The device.
        device: String,
        /// Its port.
        port: u8,
        /// The link layer.
        layer: String,
        /// The GID types found.
        found: String,
    },
    /// The configured GID index is not usable.
    #[error("port {port} of {device} has no usable address at index {index}, found: {found}")]
    BadIndex {
        /// The device.
        device: String,
        /// Its port.
        port: u8,
        /// The index.
        index: u8,
        /// The GID types found.
        found: String,
    },
    /// No port is usable; holds the reason for each.
    #[error("no RDMA port can be used: {0}")]
    None(String),
}

impl Port {
    /// Whether the port carries traffic.
    #[must_use]
    pub fn is_active(&self) -> bool {
        is_active(&self.state)
    }

    /// Whether the link layer is Ethernet, which needs a RoCE v2 address.
    #[must_use]
    pub fn is_ethernet(&self) -> bool {
        self.layer == "Ethernet"
    }

    /// Lists the type and index of each address, for messages.
    #[must_use]
    pub fn kinds(&self) -> String {
        let kinds: Vec<String> = self.gids.iter().map(|gid| format!("{} at {}", gid.kind, gid.index)).collect();
        if kinds.is_empty() { "none".to_owned() } else { kinds.join(", ") }
    }

    /// Whether the address has a type that is usable on this port.
    #[must_use]
    pub fn fits(&self, gid: &Gid) -> bool {
        !self.is_ethernet() || gid.kind == ROCE_V2
    }

    /// Reads the port's current state.
    #[cfg(any(test, feature = "verbs"))]
    pub(crate) fn state_now(&self) -> String {
        text(&self.folder.join("state")).unwrap_or_else(|| "gone".to_owned())
    }

    /// The port's speed in gigabits per second, if the kernel reports it.
    #[must_use]
    pub fn gbps(&self) -> Option<f64> {
        text(&self.folder.join("rate"))?.split_once(" Gb/sec")?.0.parse().ok().filter(|gbps| *gbps > 0.0)
    }

    /// Reads the port's error counters.
    #[must_use]
    pub fn errors(&self) -> Vec<(&'static str, u64)> {
        let read = |name: &'static str| {
            let folders = ["hw_counters", "counters"].into_iter();
            let mut found = folders.filter_map(|folder| text(&self.folder.join(folder).join(name))?.parse().ok());
            found.next().map(|count| (name, count))
        };
        ERRORS.into_iter().filter_map(read).collect()
    }

    /// Whether the port has reliable-connection queue pairs. AWS's EFA, whose link layer is unknown, has none.
    pub fn has_connections(&self) -> bool {
        self.layer != "Unknown"
    }

    /// Whether this IP address is among the port's GIDs.
    pub(crate) fn has_address(&self, address: IpAddr) -> bool {
        self.gids.iter().filter_map(|gid| gid.raw).any(|raw| is_gid_of(raw, address))
    }

    /// The index of the first partition in which the port is a full member. UCX chooses the same partition.
    #[cfg(any(test, feature = "verbs"))]
    pub(super) fn partition_index(&self) -> u16 {
        const FULL_MEMBER: u16 = 0x8000;
        let key = |index: u16| {
            let key = text(&self.folder.join(format!("pkeys/{index}")))?;
            Some((index, u16::from_str_radix(key.trim_start_matches("0x"), 16).ok()?))
        };
        (0..=u16::MAX).map_while(key).find(|(_, key)| *key > FULL_MEMBER).map_or(0, |(index, _)| index)
    }

    fn choose(&self, selector: GidSelector) -> Result<Chosen, NoPort> {
        if !self.has_connections() {
            let device = &self.device;
            return Err(NoPort::None(format!("{device} has no reliable connections, like EFA; use the backend nixl")));
        }
        if !self.is_active() {
            let device = self.device.clone();
            let port = self.number;
            return Err(NoPort::Down { device, port, state: self.state.clone() });
        }
        let Address { gid_index, gid } = self.address(selector)?;
        Ok(Chosen { port: self.clone(), gid_index, gid })
    }

    /// Looks up the address to use. Call it for each connection: an address that is removed and added again may get
    /// another index, and a device rejects the index of an empty entry.
    ///
    /// # Errors
    /// [`NoPort`] says what the port has instead.
    pub fn address_now(&self, index: Option<u8>) -> Result<Address, NoPort> {
        self.select_address(GidSelector::new(index, None))
    }

    /// Like [`address_now`](Self::address_now), but for any selector.
    pub(crate) fn select_address(&self, selector: GidSelector) -> Result<Address, NoPort> {
        // A GID table has up to 1,024 files, so skip rereading it if the best possible GID is still at its known index.
        if let Ok(known) = self.address(selector)
            && selector.is_first_choice(known.gid)
            && gid(&self.folder, known.gid_index.into())
                .is_some_and(|gid| gid.raw == Some(known.gid) && self.fits(&gid))
        {
            return Ok(known);
        }
        Self { gids: gids(&self.folder), ..self.clone() }.address(selector)
    }

    fn address(&self, selector: GidSelector) -> Result<Address, NoPort> {
        let index = selector.index();
        let device = self.device.clone();
        let port = self.number;
        let usable = |gid: &&Gid| self.fits(gid) && gid.raw.is_some_and(|raw| raw != [0; 16]);
        let wanted = |gid: &&Gid| index.is_none_or(|index| gid.index == u32::from(index));
        let order = |gid: &&Gid| (!gid.raw.is_some_and(|raw| selector.is_first_choice(raw)), rank(gid), gid.index);
        let best = self.gids.iter().filter(usable).filter(wanted).min_by_key(order);
        let chosen = best.and_then(|gid| Some(Address { gid_index: u8::try_from(gid.index).ok()?, gid: gid.raw? }));
        match (chosen, index) {
            (Some(address), _) => Ok(address),
            (None, Some(index)) => Err(NoPort::BadIndex { device, port, index, found: self.kinds() }),
            (None, None) => Err(NoPort::NoGid { device, port, layer: self.layer.clone(), found: self.kinds() }),
        }
    }
}

/// Whether a port in this state carries traffic.
#[must_use]
pub fn is_active(state: &str) -> bool {
    state.ends_with("ACTIVE")
}

/// Whether a GID is an IPv4-mapped address.
#[must_use]
pub fn is_ipv4(gid: &[u8; 16]) -> bool {
    u128::from_be_bytes(*gid) >> 32 == 0xffff
}

fn is_gid_of(gid: [u8; 16], address: IpAddr) -> bool {
    !address.is_unspecified() && Ipv6Addr::from(gid).to_canonical() == address.to_canonical()
}

/// Orders addresses by reach: IPv4, then IPv6, then link-local.
fn rank(gid: &Gid) -> u8 {
    match gid.raw {
        Some(raw) if is_ipv4(&raw) => 0,
        Some([0xfe, second, ..]) if second & 0xc0 == 0x80 => 2,
        _ => 1,
    }
}

/// Whether a port leads to the network. That is false for an NVLink management port, and for a representor (a port that
/// stands for a PCI function on the card's embedded switch, in switchdev mode).
pub(crate) fn carries_data(sysfs: &Path, device: &str, port: u32) -> bool {
    let folder = sysfs.join("class/infiniband").join(device);
    if text(&folder.join("board_id")).is_some_and(|board| MANAGEMENT_BOARDS.contains(&&*board)) {
        return false;
    }
    if port <= 1 {
        return true;
    }
    let file = |name: &str| text(&folder.join(format!("ports/{port}/{name}")));
    match file("gid_attrs/ndevs/0") {
        Some(interface) => !is_representor(&sysfs.join("class/net").join(interface)),
        // Without a GID, the port's interface is unknown, so go by the number of ports. A device with more than two
        // Ethernet ports is in switchdev mode, and its ports after the first are taken to be representors.
        None => !folder.join("ports/3").exists() || file("link_layer").as_deref() == Some("InfiniBand"),
    }
}

/// Whether a network device represents a PCI function on the card's embedded switch. A representor has a port name such
/// as `pf0vf3`, while an uplink has a name such as `p0`.
pub(crate) fn is_representor(folder: &Path) -> bool {
    text(&folder.join("phys_port_name")).is_some_and(|name| name.contains("pf"))
}

/// If `config` names neither a device nor a port, fills in the port that has `address`.
pub fn at_address(root: &Path, config: VerbsConfig, address: IpAddr) -> VerbsConfig {
    if config.device.is_some() || config.port.is_some() {
        return config;
    }
    match ports(root).into_iter().find(|port| port.has_address(address)) {
        Some(port) => VerbsConfig { device: Some(port.device), port: Some(port.number), ..config },
        None => config,
    }
}

/// All ports of this host, by device and number. Those that carry no data come last.
#[must_use]
pub fn ports(root: &Path) -> Vec<Port> {
    let devices = root.join(DEVICES);
    let of = |device: String| {
        let ports = devices.join(&device).join("ports");
        numbers(&ports).into_iter().map(move |number| (device.clone(), ports.clone(), number))
    };
    let all = names(&devices).into_iter().flat_map(of);
    let (first, last): (Vec<_>, Vec<_>) =
        all.partition(|(device, _, number)| carries_data(&root.join("sys"), device, *number));
    first
        .into_iter()
        .chain(last)
        .filter_map(|(device, ports, number)| port(device, ports.join(number.to_string()), number))
        .take(MAX_PORTS)
        .collect()
}

/// The port that is configured, or else the first that can be used.
///
/// # Errors
/// If no matching port is usable; [`NoPort`] gives the reason for each.
pub fn choose(root: &Path, config: &VerbsConfig) -> Result<Chosen, NoPort> {
    choose_for(root, config, None)
}

/// Like [`choose`], but prefers the GID of `address` unless an index is configured.
pub fn choose_for(root: &Path, config: &VerbsConfig, address: Option<IpAddr>) -> Result<Chosen, NoPort> {
    let all = ports(root);
    if all.is_empty() {
        return Err(NoPort::NoDevice);
    }
    let is_configured = |port: &&Port| {
        let carries_data = || carries_data(&root.join("sys"), &port.device, port.number.into());
        config.device.as_ref().map_or_else(carries_data, |device| port.device == *device)
            && config.port.is_none_or(|number| port.number == number)
    };
    let mut tried: Vec<Result<Chosen, NoPort>> = Vec::new();
    for port in all.iter().filter(is_configured) {
        match port.choose(GidSelector::new(config.gid_index, address)) {
            Ok(chosen) => return Ok(chosen),
            error => tried.push(error),
        }
    }
    let mut errors: Vec<NoPort> = tried.into_iter().filter_map(Result::err).collect();
    match (errors.pop(), errors.is_empty()) {
        (Some(only), true) => Err(only),
        (Some(last), false) => {
            let reasons: Vec<String> = errors.iter().chain([&last]).map(ToString::to_string).collect();
            Err(NoPort::None(reasons.join("; ")))
        }
        (None, _) => {
            let there: Vec<String> = all.iter().map(|port| format!("{} port {}", port.device, port.number)).collect();
            let device = config.device.as_deref().map_or("device".to_owned(), |device| format!("device {device}"));
            let port = config.port.map_or(String::new(), |port| format!(" with a port {port}"));
            Err(NoPort::Unknown { wanted: format!("{device}{port}"), there: there.join(", ") })
        }
    }
}

pub(crate) fn port(device: String, folder: PathBuf, number: u32) -> Option<Port> {
    let of = |file: &str| text(&folder.join(file)).unwrap_or_else(|| "unknown".to_owned());
    let state = of("state");
    let layer = of("link_layer");
    let number = u8::try_from(number).ok()?;
    Some(Port { device, number, state, layer, gids: gids(&folder), folder })
}

/// Reads the GID table entries that are in use.
fn gids(folder: &Path) -> Vec<Gid> {
    numbers(&folder.join("gid_attrs/types")).into_iter().take(MAX_GIDS).filter_map(|index| gid(folder, index)).collect()
}

fn gid(folder: &Path, index: u32) -> Option<Gid> {
    // Reading the type of an unused entry fails.
    let kind = text(&folder.join(format!("gid_attrs/types/{index}"))).filter(|kind| !kind.is_empty())?;
    let raw = text(&folder.join(format!("gids/{index}"))).and_then(|text| parsed(&text));
    Some(Gid { index, kind, raw })
}

/// Parses a GID as sysfs prints it: eight groups of four digits.
fn parsed(text: &str) -> Option<[u8; 16]> {
    let address: Ipv6Addr = text.parse().ok()?;
    Some(address.octets())
}

pub(crate) fn text(path: &Path) -> Option<String> {
    Some(fs::read_to_string(path).ok()?.trim().to_owned())
}

pub(crate) fn names(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut names: Vec<String> = entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.sort();
    names
}

pub(crate) fn numbers(folder: &Path) -> Vec<u32> {
    let mut numbers: Vec<u32> = names(folder).iter().filter_map(|name| name.parse().ok()).collect();
    numbers.sort_unstable();
    numbers
}

#[cfg(test)]
mod tests;
