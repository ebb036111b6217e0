//! Deserialisers for listen addresses.

use std::net::SocketAddr;

use serde::{Deserialize, Deserializer, de::Error};

/// Parses a local address to listen on.
pub(super) fn bind<'de, D: Deserializer<'de>>(from: D) -> Result<SocketAddr, D::Error> {
    parse(&String::deserialize(from)?).map_err(Error::custom)
}

pub(super) fn parse(text: &str) -> Result<SocketAddr, String> {
    // `localhost` is the only name that needs no DNS lookup.
    let address = match text.strip_prefix("localhost:") {
        Some(port) => format!("127.0.0.1:{port}").parse(),
        None => text.parse(),
    };
    address.map_err(|_| {
        let found: String = text.chars().take(80).collect();
        let allowed = "an IP address of this host and a port, such as \"0.0.0.0:7985\" or \"[::]:7985\"";
        format!("found {found:?}, allowed {allowed}")
    })
}

/// Like [`bind`], for an optional key.
pub(super) fn bind_if_any<'de, D: Deserializer<'de>>(from: D) -> Result<Option<SocketAddr>, D::Error> {
    bind(from).map(Some)
}
