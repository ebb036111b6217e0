//! The link rates of network devices and bonds.
//!
//! A bond's RDMA port reports the bond's state, but the rate of its first member. A lost link can therefore be detected
//! only by reading the members.

use std::path::Path;

use seam_cores::nics::Reading;

use crate::transport::verbs::sysfs::text;

pub(super) struct Bond {
    pub(super) name: String,
    pub(super) members: Vec<String>,
    /// The rates of the members that are up.
    rates: Vec<f64>,
    is_active_backup: bool,
}

impl Bond {
    /// Returns the bond that the network device in `folder` belongs to. `net` is the sysfs folder that lists all
    /// network devices.
    pub(super) fn of(net: &Path, folder: &Path) -> Option<Self> {
        let master = folder.join("master");
        let members = Vec::from_iter(text(&master.join("bonding/slaves"))?.split_whitespace().map(str::to_owned));
        let up = members.iter().map(|name| net.join(name)).filter(|member| is_up(member));
        Some(Self {
            name: master.read_link().ok()?.file_name()?.to_str()?.to_owned(),
            rates: up.filter_map(|member| network_gbps(&member)).collect(),
            is_active_backup: text(&master.join("bonding/mode")).is_some_and(|mode| mode.starts_with("active-backup")),
            members,
        })
    }

    /// Sets the rate of the bond's `port` from the rates of the bond's members.
    pub(super) fn apply(&self, port: &mut Reading) {
        let Some(fastest) = self.rates.iter().copied().reduce(f64::max) else { return };
        if self.is_active_backup {
            port.gbps = Some(fastest);
            return;
        }
        // While all members are up, the bond's port reports the rate of a single member. That rate may be lower than
        // the rates that the members themselves report, so use it as a cap on each of them.
        let limit = if self.rates.len() == self.members.len() { port.gbps.unwrap_or(fastest) } else { fastest };
        port.gbps = Some(self.rates.iter().map(|rate| rate.min(limit)).sum());
        port.bonded_gbps = Some(fastest * self.members.len() as f64);
    }
}

pub(super) fn is_up(folder: &Path) -> bool {
    text(&folder.join("operstate")).is_some_and(|state| state == "up")
}

/// Reads a network device's rate in Gb/s. The file `speed` is in Mb/s. If the rate is unknown, the file is unreadable
/// or contains -1, possibly printed as an unsigned number.
pub(super) fn network_gbps(folder: &Path) -> Option<f64> {
    let mbps: i32 = text(&folder.join("speed"))?.parse().ok()?;
    if mbps > 0 && mbps != 0xffff { Some(f64::from(mbps) / 1e3) } else { None }
}
