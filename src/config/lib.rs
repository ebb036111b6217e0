//! The agent's configuration: one TOML file, parsed and validated as a whole at startup and at each reload. A loaded
//! [`Config`] is always valid. An error lists every problem, each with its key, the value found and the values allowed.
//!
//! To add a key, add a field to the struct of its section, such as [`GatewayConfig`]. The key is then parsed, settable
//! with `--set`, printed by `--check`, hashed, and suggested for misspellings. Make the field an `Option` if its absence
//! has a meaning. A range belongs in `check`, and `reload` says which keys change without a restart. Tests require each
//! key in `configs/seam.toml` and `docs/reference/configuration.md`.

mod address;
mod check;
pub mod discovery;
mod engine;
mod engine_defaults;
mod engine_url;
mod engines;
mod error;
mod gateway;
mod kv_network;
mod load;
mod nics;
pub mod plan;
mod policy;
mod policy_file;
mod reader;
mod reload;
mod secret;
mod sections;
pub mod source;
mod state_dir;
mod suggest;
#[cfg(test)]
mod tests;
mod thresholds;
mod units;

use std::path::PathBuf;

use seam_io::net::{Advertised, Secrets};
use seam_types::model::{Role, Workload};
use serde::{Deserialize, Serialize};

pub use engine::LocalEngineConfig;
pub use engine_defaults::{MAX_SESSIONS as DEFAULT_SESSIONS_PER_RANK, probe_port};
pub use engine_url::EngineUrl;
pub use engines::{EngineEntry, EngineSpec, EngineTls, Rack};
pub use error::{ConfigError, Problem};
pub use gateway::{ClassRule, GatewayConfig};
pub use nics::NicsConfig;
pub use policy::{PolicyConfig, WorkloadConfig};
pub use policy_file::{PolicyText, Said};
pub use sections::{
    ApiConfig, ApiTls, ArenaConfig, CapacityConfig, CapacityKind, DecodeConfig, JournalConfig, MeshConfig,
    MetricsConfig, NodeConfig, ProbeConfig, RailConfig, RecordsConfig, TlsConfig, TransferConfig,
};
pub use source::{ConfigSource, Fallbacks};
pub use suggest::unknown_key;
pub use units::{format_size, parse_duration, parse_size};

/// Maximum number of engines that one agent watches.
pub const MAX_ENGINES: usize = 4_096;

/// The configuration of one agent or gateway.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The agent's identity and roles.
    pub node: NodeConfig,
    /// Mesh membership and failure detection.
    #[serde(default)]
    pub mesh: MeshConfig,
    /// Mutual TLS between agents.
    #[serde(default)]
    pub tls: TlsConfig,
    /// The HTTP API.
    #[serde(default)]
    pub api: ApiConfig,
    /// The inference engine beside this agent. Settings that the engine reports need not be configured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engine: Option<LocalEngineConfig>,
    /// The OpenAI-compatible gateway for all engines of the mesh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway: Option<GatewayConfig>,
    /// This host's decode capacity. Without the role `decode`, a gateway may set only `max_sessions`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub decode: Option<DecodeConfig>,
    /// This host's network attachments, in order of preference.
    #[serde(default)]
    pub rails: Vec<RailConfig>,
    /// Path probing.
    #[serde(default)]
    pub probe: ProbeConfig,
    /// The routing policy.
    #[serde(default)]
    pub policy: PolicyConfig,
    /// Which component moves the KV caches, and the time limits of transfers.
    #[serde(default)]
    pub transfer: TransferConfig,
    /// This host's registered KV memory; needed when Seam moves the bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub arena: Option<ArenaConfig>,
    /// The metrics endpoint and its limits.
    #[serde(default)]
    pub metrics: MetricsConfig,
    /// The on-disk journal of every core's inputs; disabled without this section.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub journal: Option<JournalConfig>,
    /// Decision records as JSON lines; disabled without this section.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub records: Option<RecordsConfig>,
    /// Any number of engines, on this host or elsewhere.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub engines: Vec<EngineEntry>,
    /// How this process connects to `https://` engines.
    #[serde(default, skip_serializing_if = "is_default")]
    pub engine_tls: EngineTls,
    /// Which NICs the agent watches and probes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub nics: NicsConfig,

    /// The source to read again at a reload.
    #[serde(skip)]
    pub source: ConfigSource,
    /// What the agent does without, because it was started without a complete file.
    #[serde(skip)]
    pub fallbacks: Fallbacks,
    /// Settings that were dropped or ignored, with the reasons.
    #[serde(skip)]
    pub warnings: Vec<String>,
    /// The subset of `warnings` about keys that have no effect. These are also reported as findings.
    #[serde(skip)]
    pub keys_without_effect: Vec<String>,
    /// The cluster secrets from `SEAM_SECRET`, unless `[tls]` names other credentials.
    #[serde(skip)]
    env_secrets: Option<Secrets>,
}

/// Two configurations are equal if [`Config::to_toml`] gives the same text, wherever they were loaded from.
impl PartialEq for Config {
    fn eq(&self, other: &Self) -> bool {
        self.to_toml() == other.to_toml()
    }
}

/// The source of an agent's certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Credentials {
    /// Files provided by the operator.
    Files {
        /// The CA's certificate, PEM.
        ca: PathBuf,
        /// This node's certificate, PEM.
        cert: PathBuf,
        /// The certificate's private key, PEM.
        key: PathBuf,
    },
    /// A development CA, which is created if it does not exist.
    Dev {
        /// The CA's directory.
        dir: PathBuf,
    },
}

impl Config {
    /// The effective configuration, with the defaults written out. It parses back to an equal value.
    #[must_use]
    pub fn to_toml(&self) -> String {
        // The hash covers the order of the keys, so changing this rule changes the hashes of unchanged files.
        let is_sorted = self.has_engine() || self.gateway.is_some() || self.tls.secret_file.is_some();
        let written = if is_sorted { toml::to_string(&self.to_table()) } else { toml::to_string(self) };
        written.unwrap_or_else(|error| format!("# failed to serialise the configuration: {error}\n"))
    }

    fn to_table(&self) -> toml::Table {
        // Serialisation fails only for a map with non-string keys or an integer beyond `i64`. The types have no such
        // map, and `validate` bounds every integer.
        toml::Table::try_from(self).unwrap_or_default()
    }

    /// A short fingerprint of the effective configuration, 16 hexadecimal digits.
    #[must_use]
    pub fn hash(&self) -> String {
        blake3::hash(self.to_toml().as_bytes()).to_hex().chars().take(16).collect()
    }

    /// Whether this agent has a role.
    #[must_use]
    pub fn has_role(&self, role: Role) -> bool {
        self.node.roles.contains(&role)
    }

    /// Returns the built-in classes, followed by the additional configured ones. A configured class replaces a built-in
    /// class of the same name.
    #[must_use]
    pub fn workloads(&self) -> Vec<Workload> {
        self.policy.classes()
    }

    /// The advertised address of this host's mesh endpoint.
    #[must_use]
    pub fn mesh_host(&self) -> Advertised {
        let advertised = self.mesh.advertise.clone().unwrap_or_else(|| self.mesh.bind.ip().into());
        Advertised { port: None, ..advertised }
    }

    /// A rail's advertised address, if it differs from its bind address. A rail that listens on all interfaces is
    /// advertised at the mesh's host.
    #[must_use]
    pub fn rail_advertise(&self, rail: &RailConfig) -> Option<Advertised> {
        let everywhere = || rail.bind.ip().is_unspecified().then(|| self.mesh_host());
        rail.advertise.clone().or_else(everywhere)
    }

    /// The source of the agent's certificate.
    #[must_use]
    pub fn credentials(&self) -> Credentials {
        match (&self.tls.ca, &self.tls.cert, &self.tls.key) {
            (Some(ca), Some(cert), Some(key)) if !self.tls.dev => {
                Credentials::Files { ca: ca.clone(), cert: cert.clone(), key: key.clone() }
            }
            _ => {
                Credentials::Dev { dir: self.tls.dev_dir.clone().unwrap_or_else(|| self.node.data_dir.join("dev-ca")) }
            }
        }
    }
}

/// For `#[serde(skip_serializing_if = "…")]` on a key that is printed only if it differs from its default.
fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
