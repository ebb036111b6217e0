//! The flags that join a mesh, as a gateway, as the agent beside an engine, or as an agent that moves KV caches itself.

use std::net::IpAddr;

use clap::{ArgMatches, Args, ValueEnum};
use seam_config::source::ConfigSource;
use seam_router::EngineRole;
use seam_types::model::{BackendKind, NodeName};
use toml::Value;

use super::engines;

#[derive(Clone, Copy, ValueEnum)]
enum Role {
    Prefill,
    Decode,
    Both,
}

#[derive(Args)]
#[command(next_help_heading = "Mesh")]
pub(super) struct MeshFlags {
    /// Run as an agent of this role, not as a gateway. It needs --engine or --rail.
    #[arg(long, value_enum, ignore_case = true, overrides_with = "role")]
    role: Option<Role>,
    /// The engine beside this agent, and optionally its bootstrap port; repeatable.
    #[arg(long, value_names = ["URL", "BOOTSTRAP_PORT"], num_args = 1..)]
    engine: Vec<String>,
    /// Move KV caches over a rail of this backend: quic, or mock, which is quic with faults that you can inject. Builds
    /// with those features also have nixl, ucx and verbs.
    #[arg(long, value_name = "BACKEND", requires = "role", conflicts_with_all = ["engine", "config"])]
    #[arg(overrides_with = "rail")]
    rail: Option<BackendKind>,
    /// This member's name in the mesh [default: from the host's name].
    #[arg(long, value_name = "NAME", overrides_with = "name")]
    name: Option<NodeName>,
    /// Listen for the mesh on this address only. On a loopback address such as 127.0.0.2 the API listens there too, so
    /// that several agents can share a machine.
    #[arg(long, value_name = "IP", overrides_with = "address", value_parser = super::parse_host)]
    address: Option<IpAddr>,
    /// Mesh members to contact in order to join, such as a gateway's host or a headless Service; repeatable.
    #[arg(long, value_name = "HOST[:PORT]", num_args = 1..)]
    seed: Vec<String>,
    /// The network devices or RDMA ports that carry the engine's KV caches [default: detected].
    #[arg(long, value_name = "NAME", num_args = 1..)]
    kv_interface: Vec<String>,
    /// A file with the cluster's secret, from `seamctl secret` [default: the secret in SEAM_SECRET].
    #[arg(long, value_name = "FILE", overrides_with = "secret_file")]
    secret_file: Option<String>,
}

impl MeshFlags {
    pub(super) fn is_agent(&self) -> bool {
        self.role.is_some()
    }

    pub(super) fn is_given(&self) -> bool {
        self.is_agent()
            || !self.engine.is_empty()
            || !self.seed.is_empty()
            || !self.kv_interface.is_empty()
            || self.secret_file.is_some()
    }

    pub(super) fn apply(&self, matches: &ArgMatches, source: &mut ConfigSource) -> Result<(), String> {
        self.add_engines(matches, source)?;
        if let Some(name) = &self.name {
            source.set(&format!("node.name={}", Value::from(name.as_str())))?;
        }
        if let Some(address) = self.address {
            source.set_address(address);
        }
        for (values, flag, key, allowed) in [
            (&self.seed, "--seed", "mesh.seeds", "HOST or HOST:PORT"),
            (&self.kv_interface, "--kv-interface", "nics.kv", "a name such as eth1 or mlx5_0"),
        ] {
            let items = values.iter().flat_map(|value| value.split(|c: char| c == ',' || c.is_whitespace()));
            let items: Vec<_> = items.filter(|item| !item.is_empty()).collect();
            match (values.is_empty(), items.is_empty()) {
                (true, _) => {}
                (false, true) => return Err(format!("{flag}: found an empty value, allowed {allowed}")),
                (false, false) => source.set(&format!("{key}={}", Value::from(items)))?,
            }
        }
        self.secret_file.as_deref().map_or(Ok(()), |path| source.set(&format!("tls.secret_file={}", Value::from(path))))
    }

    fn add_engines(&self, matches: &ArgMatches, source: &mut ConfigSource) -> Result<(), String> {
        let (role, node_role) = match self.role {
            None if self.engine.is_empty() => return Ok(()),
            None => return Err("--engine needs --role prefill, decode or both".to_owned()),
            Some(Role::Prefill) => (EngineRole::Prefill, "prefill"),
            Some(Role::Decode) => (EngineRole::Decode, "decode"),
            Some(Role::Both) => (EngineRole::Both, "decode"),
        };
        let listed =
            engines::parse(&[engines::Flag::new("--engine", role, &self.engine, matches.indices_of("engine"))]);
        if !listed.problems.is_empty() {
            return Err(listed.problems.join("\n"));
        }
        match self.rail {
            Some(_) if role == EngineRole::Both => {
                return Err("--role: found both, allowed prefill or decode with --rail".to_owned());
            }
            Some(backend) => source.set_rail(backend),
            None if listed.engines.is_empty() => {
                return Err(
                    "--role needs --engine URL, such as --engine http://127.0.0.1:8000, or --rail mock for an \
                            agent without an engine"
                        .to_owned(),
                );
            }
            None => {}
        }
        for engine in &listed.engines {
            source.add_hosted_engine(&engine.url, role, engine.bootstrap_port);
        }
        source.set(&format!("node.roles=[\"{node_role}\"]"))
    }
}
