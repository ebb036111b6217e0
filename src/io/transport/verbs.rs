//! The RDMA verbs backend: one queue pair per link, with writes straight into the peer's arena.
//!
//! libibverbs is loaded at run time, so that a host without it still starts. One thread owns the connected queue pairs
//! and sleeps until the device has a completion; a second thread watches the port. Queue pairs are set up on other
//! threads, because that can block. Unlike NIXL and UCX, verbs can fence a peer (block its writes): each session has
//! its own queue pair at the receiver, and nothing sent to that queue pair can land once it is destroyed.
//!
//! The configuration and device discovery through sysfs are in every build; the rest needs the feature `verbs`.

#[cfg(feature = "verbs")]
mod api;
#[cfg(feature = "verbs")]
mod device;
#[cfg(feature = "verbs")]
mod event_loop;
#[cfg(feature = "verbs")]
mod fabric;
#[cfg(any(test, feature = "verbs"))]
mod handshake;
#[cfg(feature = "verbs")]
mod pair;
#[cfg(any(test, feature = "verbs"))]
mod plan;
#[cfg(feature = "verbs")]
mod queue_pair;
#[cfg(feature = "verbs")]
mod region;
#[cfg(any(test, feature = "verbs"))]
mod resolver;
#[cfg(feature = "verbs")]
mod setup;
#[cfg(any(test, feature = "verbs"))]
mod status;
pub mod sysfs;
#[cfg(feature = "verbs")]
mod watch;
#[cfg(any(test, feature = "verbs"))]
mod window;
#[cfg(feature = "verbs")]
mod worker;

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

#[cfg(feature = "verbs")]
pub use device::{VerbsError, try_load};
#[cfg(feature = "verbs")]
pub use fabric::Verbs;

/// DSCP 26 with ECN, which RoCE networks are commonly configured for.
pub(crate) const ROCE_TRAFFIC_CLASS: u8 = 106;

/// The `rails.verbs` table of the configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct VerbsConfig {
    /// The RDMA device's name. Defaults to the one that has the rail's address, or else to the first usable one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub device: Option<String>,
    /// The device's port, 1 to 255. Defaults to the first usable one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u8>,
    /// The index of the port's address (GID). Defaults to that of the rail's address, or else to the best one of a
    /// suitable type.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gid_index: Option<u8>,
    /// The packets' traffic class, by which the network recognises lossless traffic. On Ethernet, the upper six bits
    /// are the DSCP and the lower two are ECN. Defaults to 106 on Ethernet, as in UCX, and to 0 on InfiniBand.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub traffic_class: Option<u8>,
    /// The service level, 0 to 15, which on Ethernet is the VLAN priority. Defaults to 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_level: Option<u8>,
    /// The path of `libibverbs.so.1` or of its directory. Defaults to the system's library.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub library: Option<PathBuf>,
}

#[cfg(any(test, feature = "verbs"))]
impl VerbsConfig {
    fn traffic_class(&self, is_ethernet: bool) -> u8 {
        self.traffic_class.unwrap_or(if is_ethernet { ROCE_TRAFFIC_CLASS } else { 0 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_on_ethernet_are_marked_unless_something_else_is_configured() {
        let configured = |traffic_class| VerbsConfig { traffic_class, ..VerbsConfig::default() };
        let classes =
            [None, Some(0), Some(255)].map(|class| [true, false].map(|of| configured(class).traffic_class(of)));
        assert_eq!(classes, [[106, 0], [0, 0], [255, 255]]);
    }
}
