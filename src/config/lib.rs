//! The agent's configuration: one TOML file, parsed and validated as a whole at startup and at each reload. A loaded
//! [`Config`] is always valid. An error lists every problem, each with its key, the value found and the values allowed.

mod added_keys;
mod address;
pub mod agent;
mod check;
mod class_keys;
pub mod discovery;
mod engine;
mod engine_defaults;
mod engine_url;
mod engines;
mod error;
mod gateway;
mod kv_network;
mod nics;
pub mod plan;
mod policy;
mod policy_file;
mod reader;
mod secret;
mod sections;
pub mod source;
mod state_dir;
mod suggest;
mod thresholds;
mod units;

use std::path::{Path, PathBuf};

use seam_io::net::Advertised;
use seam_types::model::{Role, Workload};
use serde::{Deserialize, Serialize};

pub use agent::AgentConfig;
pub use engine::{LocalEngineConfig, LocalEngineKind};
pub use engine_defaults::{MAX_SESSIONS as DEFAULT_SESSIONS_PER_RANK, probe_port};
pub use engine_url::EngineUrl;
pub use engines::{EngineEntry, EngineSpec, EngineTls, Rack};
pub use error::{ConfigError, Problem};
pub use gateway::GatewayOptions;
pub use gateway::{ClassRule, GatewayConfig};
pub use policy::{PolicyConfig, WorkloadConfig};
pub use policy_file::{PolicyText, Said};
pub use sections::{
    ApiConfig, ApiTls, ArenaConfig, DecodeConfig, EngineConfig, EngineKind, JournalConfig, MeshConfig, MetricsConfig,
    NodeConfig, ProbeConfig, RailConfig, RecordsConfig, TlsConfig, TransferConfig,
};
pub use source::ConfigSource;
pub use suggest::unknown_key;
pub use units::{format_size, parse_duration, parse_size};

/// Maximum number of engines that one agent watches.
pub const MAX_ENGINES: usize = 4_096;

/// The configuration of one agent.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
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
    /// This host's decode capacity; only for the role `decode`.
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
    /// Parses `text`; `origin` names it in errors.
    ///
    /// # Errors
    /// Lists every problem found. Unknown and malformed keys are reported first; ranges and cross-key rules are checked
    /// only once every key parses.
    pub fn from_toml(text: &str, origin: &str) -> Result<Self, ConfigError> {
        let document = reader::read::<Self>(text, origin)?;
        let (config, problems) = Self::apply_defaults(&document, check::AddedFacts::default());
        if problems.is_empty() { Ok(config) } else { Err(document.refuse(problems)) }
    }

    /// Fills in the defaults that depend on other keys, and checks the result.
    fn apply_defaults(document: &reader::Document<'_, Self>, added: check::AddedFacts) -> (Self, Vec<Problem>) {
        let mut config = document.value.clone();
        config.policy.apply_defaults(document.has_key(policy::PRS_LIMIT));
        let missing = config.apply_engine_defaults(|key| document.has_key(key));
        // Skip the range checks if a key is missing, or it would also be reported as out of range.
        let problems = if missing.is_empty() { check::check(&config, added) } else { missing };
        (config, problems)
    }

    /// Reads a file.
    ///
    /// # Errors
    /// The file cannot be read, or as [`Config::from_toml`].
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let (text, origin) = reader::read_file(path)?;
        Self::from_toml(&text, &origin)
    }

    /// Validates a configuration that was built in memory.
    ///
    /// # Errors
    /// Every problem found.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let problems = check::check(self, check::AddedFacts::default());
        if problems.is_empty() { Ok(()) } else { Err(ConfigError { origin: "configuration".to_owned(), problems }) }
    }

    /// The effective configuration, with every default written out. It parses back to an equal value.
    #[must_use]
    pub fn to_toml(&self) -> String {
        // The fallback for an error at the end of this function should never be needed. Serialisation fails only for a
        // map with non-string keys or an integer beyond `i64`. The types have no such map, and `validate` bounds every
        // integer.
        let written = match &self.engine {
            None => toml::to_string(self),
            // `[engine]` supersedes `decode.engine`, and validation rejects the two together.
            Some(_) => toml::Table::try_from(self).and_then(|mut table| {
                if let Some(decode) = table.get_mut("decode").and_then(toml::Value::as_table_mut) {
                    decode.remove("engine");
                }
                toml::to_string(&table)
            }),
        };
        written.unwrap_or_else(|error| format!("# failed to serialise the configuration: {error}\n"))
    }

    /// A short fingerprint of the effective configuration, 16 hexadecimal digits.
    #[must_use]
    pub fn hash(&self) -> String {
        fingerprint(&self.to_toml())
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

fn fingerprint(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_hex().chars().take(16).collect()
}
