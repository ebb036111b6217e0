//! Generates the configuration file: only the keys that a host needs, with a comment above each section.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use seam_config::{Config, ConfigError, Problem, probe_port};
use seam_engines::EngineKind;
use seam_io::net::certs::{CA_CERT, file_names};
use seam_types::model::Role;
use toml::{Table, Value, toml};

use super::{CONFIG_FILE, Setup};

const HEAD: &str = "# Written by `seamctl init`. `seamctl files config` lists all other keys and their defaults.\n";

/// The gateway port's offset from the mesh port.
const GATEWAY_STEP: u16 = 4;

/// The sections in output order, with their comments. Sections that only a setting adds come last.
const SECTIONS: [(&str, &str); 7] = [
    ("node", "This agent's identity. Its certificate must have the same name."),
    ("mesh", "Membership and gossip (UDP). As seeds, list two or three hosts that are rarely down together."),
    ("tls", "Mutual TLS between agents."),
    ("api", "The API for seamctl and the console. A non-loopback address requires token_file."),
    ("engine", "The local engine. If it runs with --api-key, set token_file to a file that holds the key."),
    ("gateway", "The OpenAI-compatible API for all engines. Without token_file, clients are not authenticated."),
    ("rails", "The networks to probe (UDP). A rail pairs with the rails of the same group on other hosts."),
];

impl Setup {
    /// Returns the configuration as text, and parsed as an agent would parse it.
    ///
    /// # Errors
    /// Lists every key that an agent would reject.
    pub fn config(&self) -> Result<(String, Config), ConfigError> {
        let origin = self.dir.join(CONFIG_FILE).display().to_string();
        let mut table = self.table();
        for setting in &self.settings {
            setting.apply(&mut table).map_err(|key| {
                let detail = "is not a table, so its keys cannot be set one by one; set the whole value".to_owned();
                ConfigError {
                    origin: origin.clone(),
                    problems: vec![Problem { line: None, key: key.to_owned(), detail }],
                }
            })?;
        }
        let text = written(table);
        match Config::from_toml(&text, &origin) {
            Ok(config) => Ok((text, config)),
            Err(mut error) => {
                // Line numbers would refer to a file that is never written.
                error.problems.iter_mut().for_each(|problem| problem.line = None);
                Err(error)
            }
        }
    }

    fn table(&self) -> Table {
        let path = |path: &Path| path.display().to_string();
        let name = self.name.as_str();
        let data_dir = path(&self.data_dir);
        let seeds = self.seeds.clone();
        let cluster = self.cluster.as_str();
        let roles: Vec<&str> = self.roles.iter().map(|role| role.as_str()).collect();
        let mesh = SocketAddr::new(self.bind_ip(), self.port).to_string();
        let api = SocketAddr::from((Ipv4Addr::LOCALHOST, self.port.saturating_sub(1))).to_string();
        let mut table = toml! {
            [node]
            name = name
            cluster = cluster
            roles = roles
            data_dir = data_dir
            [mesh]
            bind = mesh
            seeds = seeds
            [api]
            bind = api
        };
        let mut set = |section: &str, key: &str, value: Value| {
            if let Value::Table(section) = table.entry(section).or_insert_with(|| Table::new().into()) {
                section.insert(key.to_owned(), value);
            }
        };
        if self.address.is_loopback() {
            set("mesh", "size", "local".into());
        } else if self.address.ip().is_none() {
            set("mesh", "advertise", self.address.host.as_str().into());
        }
        if let Some(dir) = &self.throw_away {
            set("tls", "dev", true.into());
            set("tls", "dev_dir", path(dir).into());
        } else {
            let [cert, key] = file_names(&self.name);
            for (setting, file) in [("ca", CA_CERT), ("cert", &cert), ("key", &key)] {
                set("tls", setting, path(&self.dir.join(file)).into());
            }
        }
        if let Some((url, kind)) = &self.engine {
            set("engine", "url", url.to_string().into());
            if *kind != EngineKind::Vllm {
                set("engine", "kind", kind.as_str().into());
            }
        }
        if self.roles.contains(&Role::Router) {
            let bind = SocketAddr::new(self.gateway_ip(), self.port.saturating_add(GATEWAY_STEP));
            set("gateway", "bind", bind.to_string().into());
        }
        if !self.rdma.is_empty() {
            table.insert("rails".to_owned(), self.rails().into());
        }
        table
    }

    /// The mesh's bind address. If the host is given by a name other than loopback, the mesh binds to all interfaces,
    /// because the name may resolve to any of the host's addresses.
    fn bind_ip(&self) -> IpAddr {
        let by_name = if self.address.is_loopback() { Ipv4Addr::LOCALHOST } else { Ipv4Addr::UNSPECIFIED };
        self.address.ip().unwrap_or(by_name.into())
    }

    /// The gateway's bind address: all interfaces unless the mesh is on loopback, because clients may arrive on any of
    /// the host's networks.
    fn gateway_ip(&self) -> IpAddr {
        match self.bind_ip() {
            ip if ip.is_loopback() => ip,
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        }
    }

    /// Returns one rail for the mesh network, which all hosts share, and one rail per RDMA port. Fabrics often connect
    /// only the ports that have the same name on each host, so each port's rail gets a group named after the port.
    fn rails(&self) -> Vec<Table> {
        let first = probe_port(self.port);
        let bind = SocketAddr::new(self.bind_ip(), first).to_string();
        let mut rails = vec![toml! { name = "mesh" bind = bind }];
        // If the mesh rail binds to the wildcard address, it occupies its port on every address, so the RDMA rails need
        // another port.
        let port = if self.bind_ip().is_unspecified() { probe_port(first) } else { first };
        for rdma in self.rdma.iter().filter(|rdma| rdma.ip != self.bind_ip()) {
            let name = rdma.name.as_str();
            let bind = SocketAddr::new(rdma.ip, port).to_string();
            let mut rail = toml! { name = name group = name bind = bind };
            rail.extend(rdma.gbps.map(|gbps| ("bandwidth_gbps".to_owned(), gbps.into())));
            rails.push(rail);
        }
        rails
    }
}

fn written(mut table: Table) -> String {
    let mut text = HEAD.to_owned();
    // Write top-level keys before any section. A key written after a section header would belong to that section, and
    // an error about the key would then give the wrong name.
    let loose = table.iter().filter(|(name, value)| !value.is_table() && *name != "rails");
    let loose: Table = loose.map(|(name, value)| (name.clone(), value.clone())).collect();
    table.retain(|name, _| !loose.contains_key(name));
    text += &loose.to_string();
    for (name, why) in SECTIONS {
        if let Some(section) = table.remove(name) {
            text += &format!("\n# {why}\n{}", Table::from_iter([(name.to_owned(), section)]));
        }
    }
    if !table.is_empty() {
        text += &format!("\n{table}");
    }
    text
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::setup::found::RdmaPort;

    pub(in crate::setup) fn decode_host() -> Setup {
        Setup {
            dir: "/etc/seam".into(),
            data_dir: "/var/lib/seam".into(),
            name: "gpu-1".parse().unwrap(),
            roles: vec![Role::Decode, Role::Router],
            address: "192.0.2.1".parse::<IpAddr>().unwrap().into(),
            port: 7981,
            seeds: vec!["gpu-0".into()],
            cluster: "prod".into(),
            throw_away: None,
            engine: Some(("http://127.0.0.1:8000".parse().unwrap(), EngineKind::Vllm)),
            rdma: vec![RdmaPort { name: "mlx5_0".into(), ip: "198.51.100.1".parse().unwrap(), gbps: Some(400.0) }],
            settings: vec!["decode.max_sessions=256".parse().unwrap()],
        }
    }

    #[test]
    fn a_host_with_all_of_it_reads_as_an_operator_would_write_it() {
        insta::assert_snapshot!(decode_host().config().unwrap().0);
    }

    #[test]
    fn bind_addresses_do_not_clash_for_any_kind_of_host_address() {
        for (address, mesh, gateway, rails) in [
            ("2001:db8::1", "[2001:db8::1]:7981", "[::]:7985", &["[2001:db8::1]:8981", "198.51.100.1:8981"][..]),
            ("gpu-1.example", "0.0.0.0:7981", "0.0.0.0:7985", &["0.0.0.0:8981", "198.51.100.1:9981"]),
            ("198.51.100.1", "198.51.100.1:7981", "0.0.0.0:7985", &["198.51.100.1:8981"]),
        ] {
            let setup = Setup { address: address.to_owned().try_into().unwrap(), ..decode_host() };
            let (_, config) = setup.config().unwrap();
            assert_eq!(config.mesh_host().host, address);
            assert_eq!(config.mesh.bind.to_string(), mesh);
            assert_eq!(config.gateway.unwrap().bind.to_string(), gateway);
            assert_eq!(config.rails.iter().map(|rail| rail.bind.to_string()).collect::<Vec<_>>(), rails);
        }
    }

    #[test]
    fn a_setting_that_an_agent_would_refuse_is_named() {
        for (setting, expected) in [
            ("decode.max_session=3", "/etc/seam/agent.toml: decode.max_session: unknown key"),
            ("decode.max_sessions=0", "/etc/seam/agent.toml: decode.max_sessions: found 0"),
            ("sessions=3", "/etc/seam/agent.toml: sessions: unknown key"),
            ("rails.name=x", "/etc/seam/agent.toml: rails: is not a table"),
        ] {
            let setup = Setup { settings: vec![setting.parse().unwrap()], ..decode_host() };
            let error = setup.config().unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
