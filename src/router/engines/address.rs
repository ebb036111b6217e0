//! Decides whether two URLs name the same engine.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

/// The address that an engine listens on. An operator and an agent may spell the same address differently.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Address {
    /// A name in lower case, or an IP address without brackets. Empty if unknown.
    pub host: String,
    /// The TCP port.
    pub port: u16,
    /// The path prefix, for an engine behind a proxy.
    pub path: String,
    /// The addresses that `host` resolved to; empty if it has not been resolved.
    pub ips: Vec<IpAddr>,
}

impl Address {
    pub(crate) fn sockets(&self) -> impl Iterator<Item = SocketAddr> {
        self.ips.iter().map(|ip| SocketAddr::new(*ip, self.port))
    }

    /// Whether both addresses name the same engine. Two unrelated names for one IP address count as different engines,
    /// because an ingress may route them by `Host`.
    pub fn is_same_engine(&self, other: &Self) -> bool {
        if self.host.is_empty() || self.port != other.port || self.path != other.path {
            return false;
        }
        let is_alias = |short: &str, long: &str| {
            let is_qualified = long.strip_prefix(short).is_some_and(|domain| domain.starts_with('.'));
            is_qualified || short == "localhost" || short.parse::<IpAddr>().is_ok()
        };
        let shares_ip = self.ips.iter().any(|ip| other.ips.contains(ip));
        self.host == other.host || shares_ip && (is_alias(&self.host, &other.host) || is_alias(&other.host, &self.host))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(host: &str, port: u16, ip: &str) -> Address {
        Address { host: host.to_owned(), port, path: String::new(), ips: Vec::from_iter(ip.parse()) }
    }

    #[test]
    fn a_name_matches_its_ip_and_its_qualified_form_but_not_another_name() {
        let gpu = address("gpu-0", 8000, "192.0.2.1");
        for (other, is_same) in [
            (address("gpu-0", 8000, ""), true),
            (address("192.0.2.1", 8000, "192.0.2.1"), true),
            (address("gpu-0.example", 8000, "192.0.2.1"), true),
            (address("gpu-0.elsewhere", 8000, "192.0.2.9"), false),
            (address("gpu-1", 8000, "192.0.2.1"), false),
            (address("gpu-0", 8001, "192.0.2.1"), false),
            (Address { path: "/b".to_owned(), ..gpu.clone() }, false),
        ] {
            assert_eq!((gpu.is_same_engine(&other), other.is_same_engine(&gpu)), (is_same, is_same), "{other:?}");
        }
        assert!(!Address::default().is_same_engine(&Address::default()));
    }
}
