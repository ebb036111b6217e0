//! The section `[nics]`.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// Which NICs an agent watches and probes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NicsConfig {
    /// The mount point of the host's sysfs.
    pub sysfs: PathBuf,
    /// The names of the NIC ports to ignore.
    pub ignore: Vec<String>,
    /// The network devices or RDMA ports that carry the engines' KV caches. If the list is empty, the agent detects
    /// them.
    pub kv: Vec<String>,
    /// The maximum number of probe trains (bursts of packets) that a prefill host sends per second. 0 disables these
    /// probes on a host of any role.
    pub probes_per_s: u32,
    pub probe_rdma: bool,
    /// The traffic class of probes. Defaults to each port's own traffic class.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub traffic_class: Option<u8>,
}

impl Default for NicsConfig {
    fn default() -> Self {
        Self {
            sysfs: "/sys".into(),
            ignore: Vec::new(),
            kv: Vec::new(),
            probes_per_s: 40,
            probe_rdma: true,
            traffic_class: None,
        }
    }
}
