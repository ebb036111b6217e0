//! Where a gateway without `node.data_dir` stores its orders.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use seam_types::model::NodeName;

use super::Config;

/// Seam's directory for this user's state: `seam` in `XDG_STATE_HOME`, or else the service's `StateDirectory=`, or else
/// `~/.local/state/seam`.
pub(super) fn from_env() -> Option<PathBuf> {
    if let Some(dir) = first_path_in("XDG_STATE_HOME") {
        return Some(dir.join("seam"));
    }
    first_path_in("STATE_DIRECTORY").or_else(|| Some(std::env::home_dir()?.join(".local/state/seam")))
}

fn first_path_in(variable: &str) -> Option<PathBuf> {
    std::env::split_paths(&std::env::var_os(variable)?).find(|path| path.is_absolute())
}

impl Config {
    /// The directory for the orders of a gateway that has no data directory.
    pub fn gateway_state_dir(&self) -> Option<PathBuf> {
        let name = folder_name(&self.node.name, self.gateway.as_ref()?.bind)?;
        Some(self.source.state_dir.as_ref()?.join("gateways").join(name))
    }
}

/// A name that is the same after a restart, and differs between gateways that run at the same time. A gateway that
/// picks a free port has no such name.
fn folder_name(node: &NodeName, bind: SocketAddr) -> Option<String> {
    if bind.port() == 0 {
        return None;
    }
    // A gateway stays the same one when its operator opens it to other hosts.
    if bind.ip().is_unspecified() || bind.ip() == Ipv4Addr::LOCALHOST {
        return Some(format!("{node}@{}", bind.port()));
    }
    Some(format!("{node}@{bind}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateways_that_can_run_together_have_different_folders() {
        for (bind, expected) in [
            ("127.0.0.1:7985", Some("g@7985")),
            ("0.0.0.0:7985", Some("g@7985")),
            ("127.0.0.1:7986", Some("g@7986")),
            ("127.0.0.2:7985", Some("g@127.0.0.2:7985")),
            ("[::1]:7985", Some("g@[::1]:7985")),
            ("127.0.0.1:0", None),
        ] {
            assert_eq!(folder_name(&"g".parse().unwrap(), bind.parse().unwrap()).as_deref(), expected);
        }
    }
}
