//! Bind addresses and advertised addresses.

use std::net::SocketAddr;

use serde::{Deserialize, Deserializer, de::Error};

use super::{Config, RailConfig};
use crate::io::net::Advertised;

/// Parses a local address to listen on.
pub(super) fn bind<'de, D: Deserializer<'de>>(from: D) -> Result<SocketAddr, D::Error> {
    let text = String::deserialize(from)?;
    // `localhost` is the only name that needs no DNS lookup.
    let address = match text.strip_prefix("localhost:") {
        Some(port) => format!("127.0.0.1:{port}").parse(),
        None => text.parse(),
    };
    address.map_err(|_| {
        let found: String = text.chars().take(80).collect();
        let allowed = "an IP address of this host and a port, such as \"0.0.0.0:7985\" or \"[::]:7985\"";
        Error::custom(format!("found {found:?}, allowed {allowed}"))
    })
}

/// Like [`bind`], for an optional key.
pub(super) fn bind_if_any<'de, D: Deserializer<'de>>(from: D) -> Result<Option<SocketAddr>, D::Error> {
    bind(from).map(Some)
}

impl Config {
    /// The advertised address of this host's mesh endpoint.
    #[must_use]
    pub fn mesh_host(&self) -> Advertised {
        let told = self.mesh.advertise.clone().unwrap_or_else(|| self.mesh.bind.ip().into());
        Advertised { port: None, ..told }
    }

    /// A rail's advertised address, if it differs from its bind address. A rail that listens on all interfaces is
    /// advertised at the mesh's host.
    #[must_use]
    pub fn rail_advertise(&self, rail: &RailConfig) -> Option<Advertised> {
        let everywhere = || rail.bind.ip().is_unspecified().then(|| self.mesh_host());
        rail.advertise.clone().or_else(everywhere)
    }
}
