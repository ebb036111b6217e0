//! The section `[nics]`.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// Which NICs an agent watches.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct NicsConfig {
    /// The mount point of the host's sysfs.
    pub(crate) sysfs: PathBuf,
    /// The names of ports that are left out.
    pub(crate) ignore: Vec<String>,
}

impl Default for NicsConfig {
    fn default() -> Self {
        Self { sysfs: "/sys".into(), ignore: Vec::new() }
    }
}
