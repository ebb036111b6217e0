//! Combines the flags with what is detected on the host into a [`Setup`].

use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::path::{Path, PathBuf};

use anyhow::anyhow;
use seam_config::EngineUrl;
use seam_engines::EngineKind;
use seam_io::net::certs::CA_CERT;
use seam_io::net::{Advertised, DEFAULT_MESH_PORT};
use seam_tools::setup::found::{self, Engine};
use seam_tools::setup::{Setting, Setup};
use seam_types::model::{NodeName, Role};

use super::{Init, hosts};
use crate::exit::Failure;

pub(super) const DEFAULT_ENGINE: &str = "http://127.0.0.1:8000";
/// The state directory of system-wide agents.
const STATE: &str = "/var/lib/seam";
/// The configuration keys that may be set only with their own flag, each with that flag. Other keys are derived from
/// their values.
const BY_FLAG: [(&str, &str); 4] =
    [("node.name", "--name"), ("node.cluster", "--cluster"), ("node.roles", "--role"), ("mesh.seeds", "--seed")];

/// A resolved setup, with the detection results for the report.
pub(super) struct Resolved {
    pub(super) setup: Setup,
    /// The directory to copy the certificates from.
    pub(super) certs: Option<PathBuf>,
    /// Whether the address was detected rather than given.
    pub(super) is_address_found: bool,
    /// Whether the engine responded.
    pub(super) has_engine: bool,
    /// RDMA ports that cannot be probed.
    pub(super) other_ports: Vec<String>,
}

impl Init {
    pub(super) async fn resolve(&self) -> Result<Resolved, Failure> {
        let dir = std::path::absolute(&self.out).map_err(|error| Failure::usage(anyhow!("--out: {error}")))?;
        if let Some((key, flag)) = BY_FLAG.iter().find(|(key, _)| self.set.iter().any(|set| set.key() == *key)) {
            return Err(Failure::usage(anyhow!(
                "--set: found {key}, which other keys are derived from; set it with {flag}"
            )));
        }
        let host = found::host_name();
        let is_gateway_only = !self.role.is_empty() && self.role.iter().all(|role| *role == Role::Router);
        if is_gateway_only && self.engine.is_some() {
            return Err(Failure::usage(anyhow!(
                "--engine needs --role prefill or decode; a gateway has no local engine"
            )));
        }
        let engine = if is_gateway_only { None } else { self.detect_engine().await };
        if let Some(Engine { url, role: Some(role), .. }) = engine.as_ref().filter(|it| !it.suits(&self.role)) {
            let role = role.as_str();
            return Err(Failure::usage(anyhow!(
                "--role: the engine at {url} was started for {role}; use --role {role}"
            )));
        }
        let mut roles = self.role.clone();
        roles.extend(roles.is_empty().then(|| role_of(self.engine.as_ref(), engine.as_ref())));
        roles.sort();
        roles.dedup();
        let has_engine = engine.is_some();
        let engine = match engine {
            Some(Engine { url, kind, .. }) => Some((url, kind)),
            None if roles == [Role::Router] => None,
            None => self.engine.clone().or(DEFAULT_ENGINE.parse().ok()).map(|url| (url, EngineKind::Vllm)),
        };
        let address = self.own_address(&host);
        let measures_rdma = engine.is_some() && !self.no_rdma && !address.is_loopback();
        let (mut rdma, other_ports) =
            if measures_rdma { found::rdma_ports(Path::new("/")) } else { Default::default() };
        // Keep only ports whose address can be bound. A pod's sysfs also lists its host's ports, which the pod cannot
        // use.
        rdma.retain(|port| UdpSocket::bind((port.ip, 0)).is_ok());
        // Without `--certs`, use certificates that an earlier run or the user put in the output directory.
        let certs = self.certs.clone().or_else(|| dir.join(CA_CERT).exists().then(|| self.out.clone()));
        let usual = default_names(&host, self.port);
        let (name, cluster) = match &certs {
            Some(certs) => hosts::identity(certs, self.name.as_ref(), &usual, self.cluster.as_deref())?,
            None => (self.own_name(&usual[0])?, self.cluster.as_deref().unwrap_or(hosts::DEFAULT_CLUSTER).to_owned()),
        };
        let throw_away = (certs.is_none() && address.is_loopback()).then(|| shared_state(&dir).join("dev-ca"));
        let data_dir = match (is_system_wide(&dir), self.port) {
            (true, DEFAULT_MESH_PORT) => STATE.into(),
            (true, _) => Path::new(STATE).join(name.as_str()),
            (false, _) => dir.join("data"),
        };
        let seeds = self.seed.iter().cloned().map(String::from).collect();
        let port = self.port;
        let mut settings = Vec::new();
        if self.no_rdma {
            settings.extend("nics.probe_rdma=false".parse::<Setting>());
        }
        settings.extend_from_slice(&self.set);
        let setup =
            Setup { dir, data_dir, name, roles, address, port, seeds, cluster, throw_away, engine, rdma, settings };
        Ok(Resolved { setup, certs, is_address_found: self.address.is_none(), has_engine, other_ports })
    }

    pub(super) async fn detect_engine(&self) -> Option<Engine> {
        match &self.engine {
            Some(url) => found::engine(std::slice::from_ref(url)).await,
            None => found::engine_for(&self.role, &found::usual_urls(&self.role)).await,
        }
    }

    /// The address to advertise. Unless a flag gives it, this is loopback for a mesh on a single host, and otherwise
    /// the detected address. If no address is detected, it is the host name.
    pub(super) fn own_address(&self, host: &str) -> Advertised {
        let has_certs = self.certs.is_some() || self.out.join(CA_CERT).exists();
        let is_single_host =
            if self.seed.is_empty() { !has_certs } else { self.seed.iter().all(Advertised::is_loopback) };
        let found = || if is_single_host { Some(IpAddr::V4(Ipv4Addr::LOCALHOST)) } else { found::address(&self.seed) };
        let by_name = || Advertised { host: host.to_owned(), port: None };
        self.address.clone().unwrap_or_else(|| found().map_or_else(by_name, Advertised::from))
    }

    fn own_name(&self, usual: &str) -> Result<NodeName, Failure> {
        let refused =
            |error| Failure::usage(anyhow!("this host's name is not a valid agent name, so --name is needed: {error}"));
        self.name.clone().map_or_else(|| usual.parse().map_err(refused), Ok)
    }
}

/// An agent's default names: the host name with and without its domain. A non-default port is appended, to distinguish
/// the agents of one host.
pub(super) fn default_names(host: &str, port: u16) -> [String; 2] {
    let short = host.split('.').next().unwrap_or(host);
    [host, short].map(|host| if port == DEFAULT_MESH_PORT { host.to_owned() } else { format!("{host}-{port}") })
}

/// The default role. An engine that reports no role is treated as decode, which can also serve aggregated requests.
pub(super) fn role_of(named: Option<&EngineUrl>, found: Option<&Engine>) -> Role {
    match (named, found) {
        (None, None) => Role::Router,
        _ => found.and_then(|engine| engine.role).unwrap_or(Role::Decode),
    }
}

/// Whether a configuration in `dir` is for a system service rather than for the current user.
pub(super) fn is_system_wide(dir: &Path) -> bool {
    dir.starts_with("/etc")
}

/// A state directory that this agent shares with the same user's other agents on this host. `dir` is the directory of
/// its configuration.
fn shared_state(dir: &Path) -> PathBuf {
    match std::env::home_dir() {
        _ if is_system_wide(dir) => STATE.into(),
        Some(home) => home.join(".local/state/seam"),
        None => dir.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_agent_on_a_host_gets_different_default_names() {
        assert_eq!(default_names("gpu-1.example", 7981), ["gpu-1.example", "gpu-1"]);
        assert_eq!(default_names("gpu-1.example", 7991), ["gpu-1.example-7991", "gpu-1-7991"]);
    }
}
