//! The defaults of a gateway or an agent that is started without a file.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _};

use seam_io::net::{Advertised, DEFAULT_MESH_PORT, local, reaches};
use seam_types::model::{BackendKind, NodeName};
use toml::{Table, Value};

use super::{ConfigSource, gateway_bind, get, set};
use crate::EngineUrl;
use crate::engine_defaults::probe_port;

/// The default rail name, arena size and session limit of an agent that moves KV caches itself. They are meant for
/// trying Seam on one machine.
const RAIL: &str = "r0";
const ARENA_SIZE: &str = "256MiB";
const MAX_SESSIONS: i64 = 64;

/// The fallbacks that an agent without a file uses for keys that are not set.
#[derive(Clone, Copy, Debug, Default)]
pub struct Fallbacks {
    /// The agent has no data directory. A gateway then stores only its orders, in the user's state directory.
    pub no_data_dir: bool,
    /// The agent's CA exists only in its memory, so no other agent can join its mesh.
    pub private_ca: bool,
    /// The API picks any free port if the default one is in use.
    pub any_api_port: bool,
    /// The advertised address was detected automatically, and is updated when the host's address changes.
    pub found_address: bool,
}

pub(super) trait Host {
    fn name(&self) -> String;
    /// The address at which other hosts reach this one.
    fn routable_ip(&self, seeds: &[Advertised]) -> Option<IpAddr>;
}

pub(super) struct ThisHost;

impl Host for ThisHost {
    fn name(&self) -> String {
        local::host_name()
    }

    fn routable_ip(&self, seeds: &[Advertised]) -> Option<IpAddr> {
        // Fall back to resolving the host name: compute nodes and pods may have no default route, and their seeds may
        // not resolve yet.
        let by_name = || (self.name(), 0).to_socket_addrs().ok()?.map(|addr| addr.ip()).find(|ip| !ip.is_loopback());
        local::address(seeds).or_else(by_name)
    }
}

type Defaults = Vec<(&'static str, Value)>;

impl ConfigSource {
    /// Fills in the required keys that would otherwise come from a file.
    pub(super) fn fill_in(&self, table: &mut Table, host: &impl Host) -> Result<Fallbacks, String> {
        let has = |key| get(table, key).is_some();
        let has_secret = has("tls.secret_file") || self.env_secrets.is_some() && !has("tls.dev") && !has("tls.cert");
        let fallbacks = Fallbacks {
            no_data_dir: !has("node.data_dir"),
            private_ca: !has("tls") && !has_secret,
            any_api_port: !has("api.bind"),
            found_address: !has("mesh.advertise"),
        };
        let needs_peers = !self.hosted.is_empty() || self.rail.is_some() || !seeds(table).is_empty();
        if needs_peers && fallbacks.private_ca {
            return Err("joining a mesh needs the cluster's secret: pass --secret-file FILE or set SEAM_SECRET. \
                        `seamctl secret` creates one; give the same secret to every agent and gateway"
                .to_owned());
        }
        let mut defaults = match self.hosted.first() {
            Some(engine) => vec![("node.name", agent_name(table, engine, host).as_str().into())],
            None if self.rail.is_some() => vec![("node.name", NodeName::sanitized(&host.name()).as_str().into())],
            None => gateway(table, host),
        };
        if has_secret || needs_peers && !has("tls.dev") {
            defaults.extend(open_mesh(table, host));
        } else {
            defaults.push(("mesh.bind", "127.0.0.1:0".into()));
        }
        defaults.extend(fallbacks.private_ca.then(|| ("tls.dev", true.into())));
        set_missing(table, defaults);
        if let Some(backend) = self.rail {
            // Apply these defaults last, because they depend on the node's name and the mesh's address, which the
            // defaults above may have set.
            set_missing(table, own_transfers(table, backend));
        }
        Ok(fallbacks)
    }
}

fn set_missing(table: &mut Table, defaults: Defaults) {
    for (key, value) in defaults {
        if get(table, key).is_none() {
            // Ignore the error. If a section has the wrong type, validation of the whole configuration reports it
            // later.
            let _ = set(table, key, value);
        }
    }
}

/// The rail, the arena and the decode capacity of an agent that moves KV caches itself.
fn own_transfers(table: &Table, backend: BackendKind) -> Defaults {
    let name = NodeName::sanitized(get(table, "node.name").and_then(Value::as_str).unwrap_or_default());
    let mut defaults: Defaults =
        vec![("arena.path", format!("/dev/shm/seam-{name}").into()), ("arena.size", ARENA_SIZE.into())];
    if let Some(mesh) = mesh_bind(table) {
        let bind = SocketAddr::new(mesh.ip(), probe_port(mesh.port())).to_string();
        let keys = [("name", RAIL), ("backend", backend.as_str()), ("bind", &bind)];
        let rail: Table = keys.into_iter().map(|(key, value)| (key.to_owned(), value.into())).collect();
        defaults.push(("rails", vec![rail].into()));
    }
    let roles = get(table, "node.roles").and_then(Value::as_array);
    if roles.is_some_and(|roles| roles.contains(&"decode".into())) {
        let kv_bytes = get(table, "arena.size").cloned().unwrap_or_else(|| ARENA_SIZE.into());
        defaults.push(("decode.pool", "default".into()));
        defaults.push(("decode.max_sessions", MAX_SESSIONS.into()));
        defaults.push(("decode.kv_bytes", kv_bytes));
    }
    defaults
}

fn gateway(table: &Table, host: &impl Host) -> Defaults {
    let bind = gateway_bind(table);
    let name = NodeName::sanitized(&format!("{}-{}", host.name(), bind.port()));
    let mut defaults: Defaults = vec![
        ("node.name", name.as_str().into()),
        ("node.roles", vec!["router"].into()),
        ("gateway.bind", bind.to_string().into()),
    ];
    // A gateway on loopback is not behind a load balancer, so it can shut down without a notice period.
    defaults.extend(bind.ip().is_loopback().then(|| ("gateway.notice", "0s".into())));
    defaults
}

/// The agent's default name, which is the host name. An agent on a non-default mesh port probably shares its host, so
/// its engine's port is appended.
fn agent_name(table: &Table, engine: &Table, host: &impl Host) -> NodeName {
    let shares_host = mesh_bind(table).is_some_and(|bind| bind.port() != DEFAULT_MESH_PORT);
    let url = engine.get("url").and_then(|url| url.as_str()?.parse::<EngineUrl>().ok());
    if shares_host && let Some(url) = url {
        NodeName::sanitized(&format!("{}-{}", host.name(), url.port()))
    } else {
        NodeName::sanitized(&host.name())
    }
}

/// Returns the defaults for a mesh that listens on all interfaces. If the host has no routable address,
/// `mesh.advertise` gets no default, and validation later reports it as missing.
fn open_mesh(table: &Table, host: &impl Host) -> Defaults {
    let bind = mesh_bind(table);
    if bind.is_some_and(|bind| !bind.ip().is_unspecified()) {
        return Vec::new();
    }
    let ip = match get(table, "mesh.advertise") {
        Some(set) => advertised(set).and_then(|advertised| advertised.ip()),
        None => host.routable_ip(&seeds(table)).filter(|ip| bind.is_none_or(|bind| reaches(bind.ip(), *ip))),
    };
    let any: IpAddr = match ip {
        Some(IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
        Some(IpAddr::V4(_)) | None => Ipv4Addr::UNSPECIFIED.into(),
    };
    let mut defaults: Defaults = vec![("mesh.bind", SocketAddr::new(any, DEFAULT_MESH_PORT).to_string().into())];
    defaults.extend(ip.map(|ip| ("mesh.advertise", ip.to_string().into())));
    defaults
}

fn mesh_bind(table: &Table) -> Option<SocketAddr> {
    crate::address::parse(get(table, "mesh.bind")?.as_str()?).ok()
}

/// The valid entries of `mesh.seeds`. Validation reports invalid ones later.
fn seeds(table: &Table) -> Vec<Advertised> {
    let listed = get(table, "mesh.seeds").and_then(Value::as_array).into_iter().flatten();
    listed.filter_map(advertised).collect()
}

fn advertised(value: &Value) -> Option<Advertised> {
    value.as_str()?.to_owned().try_into().ok()
}

#[cfg(test)]
mod tests {
    use seam_router::EngineRole;

    use super::*;
    use crate::Config;

    struct Pod(Option<&'static str>);

    impl Host for Pod {
        fn name(&self) -> String {
            "gpu-7".to_owned()
        }

        fn routable_ip(&self, _: &[Advertised]) -> Option<IpAddr> {
            self.0.map(|ip| ip.parse().unwrap())
        }
    }

    fn load(is_agent: bool, ip: Option<&'static str>, settings: &[&str]) -> Result<Config, String> {
        let mut source = ConfigSource::default();
        let mut table = Table::new();
        if is_agent {
            source.add_hosted_engine(&"http://127.0.0.1:8000".parse().unwrap(), EngineRole::Decode, None);
            source.set("node.roles=['decode']")?;
        }
        settings.iter().chain(&["tls.secret_file=/s"]).try_for_each(|setting| source.set(setting))?;
        source.apply(&mut table).unwrap();
        source.fill_in(&mut table, &Pod(ip))?;
        Config::from_toml(&table.to_string(), "flags").map_err(|error| error.to_string())
    }

    /// Formats the agent's name, its mesh's listen and advertised addresses, and its engine's advertised URL.
    fn summary(config: &Config) -> String {
        let engines = config.hosted_engines().into_iter().map(|engine| format!(" {}", engine.address));
        format!("{} {} {}{}", config.node.name, config.mesh.bind, config.mesh_host().host, String::from_iter(engines))
    }

    #[test]
    fn an_agent_is_named_after_its_host_and_advertises_the_routable_address() {
        for (ip, settings, expected) in [
            ("10.0.0.7", &[][..], "gpu-7 0.0.0.0:7981 10.0.0.7 http://10.0.0.7:8000"),
            ("fd00::7", &[], "gpu-7 [::]:7981 fd00::7 http://[fd00::7]:8000"),
            ("10.0.0.7", &["mesh.advertise=fd00::8"], "gpu-7 [::]:7981 fd00::8 http://[fd00::8]:8000"),
            ("10.0.0.7", &["mesh.bind=0.0.0.0:7982"], "gpu-7-8000 0.0.0.0:7982 10.0.0.7 http://10.0.0.7:8000"),
            ("10.0.0.7", &["mesh.bind=localhost:1", "node.name=a"], "a 127.0.0.1:1 127.0.0.1 http://127.0.0.1:8000"),
        ] {
            let config = load(true, Some(ip), settings).unwrap();
            assert_eq!(summary(&config), expected);
            assert!(config.gateway.is_none() && config.rails.len() == 1, "{}", config.to_toml());
        }
        assert!(load(true, None, &[]).unwrap_err().contains("mesh.advertise: the key is missing"));
    }

    #[test]
    fn a_gateway_with_a_secret_can_be_joined() {
        let config = load(false, Some("10.0.0.7"), &[]).unwrap();
        assert_eq!(summary(&config), "gpu-7-7985 0.0.0.0:7981 10.0.0.7");
        assert_eq!(Config::from_toml(&config.to_toml(), "again").unwrap().tls, config.tls);
    }
}
