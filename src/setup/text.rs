//! The configuration as an operator would have written it: what differs from the defaults, each section with its why.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use toml::{Table, Value, toml};

use super::{CONFIG_FILE, Setup};
use crate::config::{AgentConfig, Config, ConfigError, LocalEngineKind, Problem, probe_port};
use crate::model::Role;
use crate::net::certs::{CA_CERT, file_names};

const HEAD: &str = "# Written by `seamctl init`. `seamctl files config` has every other key, with its default.\n";

/// From the mesh's usual port to the gateway's.
const GATEWAY_STEP: u16 = 4;

/// Sections in their order, with what is said above them. Those that only a setting names follow.
const SECTIONS: [(&str, &str); 7] = [
    ("node", "Who this agent is. Its certificate has the same name."),
    ("mesh", "How agents find each other (UDP). Seeds are two or three hosts that are seldom down at once."),
    ("tls", "How agents know each other."),
    ("api", "For seamctl and the console. Beyond loopback it needs token_file."),
    ("engine", "The engine beside this agent. One with --api-key needs token_file, a file with that key."),
    ("gateway", "OpenAI's API for all engines of the mesh. Without token_file whoever reaches it may use it."),
    ("rails", "The networks whose paths are measured (UDP). Rails pair with those of their group on other hosts."),
];

impl Setup {
    /// The text of the configuration, and what an agent reads from it.
    ///
    /// # Errors
    /// Every key that an agent would refuse.
    pub fn config(&self) -> Result<(String, Config), ConfigError> {
        let origin = self.dir.join(CONFIG_FILE).display().to_string();
        let mut table = self.table();
        for setting in &self.settings {
            setting.apply(&mut table).map_err(|key| {
                let detail = "has no keys of its own that could be set; set all of it at once".to_owned();
                ConfigError {
                    origin: origin.clone(),
                    problems: vec![Problem { line: None, key: key.to_owned(), detail }],
                }
            })?;
        }
        let text = written(table);
        match AgentConfig::from_toml(&text, &origin) {
            Ok(config) => Ok((text, config.base)),
            Err(mut error) => {
                // They would be lines of a file that nobody gets to see.
                error.problems.iter_mut().for_each(|problem| problem.line = None);
                Err(error)
            }
        }
    }

    fn table(&self) -> Table {
        let path = |path: &Path| path.display().to_string();
        let (name, data_dir, seeds) = (self.name.as_str(), path(&self.data_dir), self.seeds.clone());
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
            if *kind != LocalEngineKind::default() {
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

    /// A name may lead to any address of the host.
    fn bind_ip(&self) -> IpAddr {
        let by_name = if self.address.is_loopback() { Ipv4Addr::LOCALHOST } else { Ipv4Addr::UNSPECIFIED };
        self.address.ip().unwrap_or(by_name.into())
    }

    /// Clients come by any network of the host.
    fn gateway_ip(&self) -> IpAddr {
        match self.bind_ip() {
            ip if ip.is_loopback() => ip,
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        }
    }

    /// The mesh's network, which any two hosts share, and that of each RDMA port. Fabrics often join only the ports
    /// of one name, so each has a group of its own.
    fn rails(&self) -> Vec<Table> {
        let first = probe_port(self.port);
        let bind = SocketAddr::new(self.bind_ip(), first).to_string();
        let mut rails = vec![toml! { name = "mesh" bind = bind }];
        // Where the mesh's rail listens everywhere, its port is taken on every address.
        let port = if self.bind_ip().is_unspecified() { probe_port(first) } else { first };
        for rdma in self.rdma.iter().filter(|rdma| rdma.ip != self.bind_ip()) {
            let (name, bind) = (rdma.name.as_str(), SocketAddr::new(rdma.ip, port).to_string());
            let mut rail = toml! { name = name group = name bind = bind };
            rail.extend(rdma.gbps.map(|gbps| ("bandwidth_gbps".to_owned(), gbps.into())));
            rails.push(rail);
        }
        rails
    }
}

fn written(mut table: Table) -> String {
    let mut text = HEAD.to_owned();
    // A key outside of every section has to come first, for the reader to refuse it by its own name.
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
            engine: Some(("http://127.0.0.1:8000".parse().unwrap(), LocalEngineKind::Vllm)),
            rdma: vec![RdmaPort { name: "mlx5_0".into(), ip: "198.51.100.1".parse().unwrap(), gbps: Some(400.0) }],
            settings: vec!["decode.max_sessions=256".parse().unwrap()],
        }
    }

    #[test]
    fn a_host_with_all_of_it_reads_as_an_operator_would_write_it() {
        insta::assert_snapshot!(decode_host().config().unwrap().0);
    }

    #[test]
    fn every_kind_of_address_gives_places_to_listen_that_do_not_clash() {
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
            ("rails.name=x", "/etc/seam/agent.toml: rails: has no keys of its own"),
        ] {
            let setup = Setup { settings: vec![setting.parse().unwrap()], ..decode_host() };
            let error = setup.config().unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
