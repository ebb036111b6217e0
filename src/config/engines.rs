//! `[[engines]]`: any number of engines, on this host or elsewhere.

use std::path::PathBuf;
use std::time::Duration;

use seam_engines::{Connector, EngineKind, Facts, Secret};
use seam_router::EngineRole;
use seam_types::model::{NodeName, Role};
use serde::{Deserialize, Serialize};

use super::engine::{connector, default_bytes_per_token};
use super::units::{Span, size};
use super::{Config, EngineUrl, LocalEngineConfig};

const DEFAULT_STUCK_AFTER: Duration = Duration::from_secs(30);

/// One entry of `[[engines]]`. Apart from `name`, `role`, `nics` and the default of `kind`, its keys are those of
/// `[engine]`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EngineEntry {
    pub url: EngineUrl,
    #[serde(default = "default_role")]
    pub role: EngineRole,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<NodeName>,
    /// The engine's kind; detected automatically if it is not set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<EngineKind>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertise: Option<EngineUrl>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token_file: Option<PathBuf>,
    /// The engine's API key from `--api-key`. A `token_file` takes precedence over it.
    #[serde(skip)]
    pub key: Option<Secret>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<PathBuf>,
    /// A copy of `[engine_tls]`.
    #[serde(skip)]
    pub tls: EngineTls,
    /// How long the engine may make no progress before it counts as stuck. If set explicitly, this is also a timeout
    /// for the requests on an engine that makes no progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) stuck_after: Option<Span>,
    #[serde(default = "default_bytes_per_token", with = "size")]
    pub kv_bytes_per_token: u64,
    #[serde(default)]
    pub priority: bool,
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "connector")]
    pub connector: Option<Connector>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bootstrap: Option<EngineUrl>,
    #[serde(default, skip_serializing_if = "Facts::is_empty")]
    pub facts: Facts,
    /// The NIC ports that carry the engine's KV caches, in the order of its ranks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nics: Vec<String>,
    /// The engine's rack. Transfers between two racks share an uplink, so this lets a finding name the uplink as the
    /// cause of slow transfers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rack: Option<Rack>,
}

/// The name of a rack. Every Kubernetes label value that is not empty is valid.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "toml::Value")]
pub struct Rack(String);

impl Rack {
    pub fn new(name: &str) -> Result<Self, String> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.:/".contains(c);
        if (1..=63).contains(&name.len()) && name.chars().all(is_allowed) {
            return Ok(Self(name.to_owned()));
        }
        Err(format!("found {:?}, allowed 1 to 63 letters, digits and any of -_.:/", format!("{name:.80}")))
    }

    pub fn name(&self) -> String {
        self.0.clone()
    }
}

impl TryFrom<toml::Value> for Rack {
    type Error = String;

    fn try_from(value: toml::Value) -> Result<Self, String> {
        match value {
            toml::Value::String(name) => Self::new(&name),
            // Racks are often numbered, and `--set engine.rack=7` gives an integer.
            toml::Value::Integer(number) => Self::new(&number.to_string()),
            other => Err(format!("found a value of type {}, allowed a name or a whole number", other.type_str())),
        }
    }
}

/// `[engine_tls]`: how this process connects to every `https://` engine.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EngineTls {
    /// The CAs of the engines that have no `ca` of their own.
    pub ca: Vec<PathBuf>,
    /// The client certificate, for engines that ask for one.
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
}

fn default_role() -> EngineRole {
    EngineRole::Both
}

impl EngineEntry {
    /// The mesh role of the host that runs this engine.
    pub(super) fn mesh_role(&self) -> Role {
        match self.role {
            EngineRole::Prefill => Role::Prefill,
            EngineRole::Decode | EngineRole::Both => Role::Decode,
        }
    }

    pub fn stuck_after(&self) -> Duration {
        self.stuck_after.map_or(DEFAULT_STUCK_AFTER, |Span(duration)| duration)
    }

    pub fn has_default_timeout(&self) -> bool {
        self.stuck_after.is_none()
    }

    /// The engine's connector: the one that its kind implies, the configured one, or the default.
    pub fn connector_for(&self, kind: Option<EngineKind>) -> Connector {
        kind.and_then(|kind| kind.adapter().fixed_connector).or(self.connector).unwrap_or_default()
    }

    /// Converts `[engine]` to an entry. The entry's `role` is only a placeholder, because the engine in `[engine]`
    /// takes its roles from the node.
    pub(crate) fn from_section(section: &LocalEngineConfig) -> Self {
        let section = section.clone();
        Self {
            url: section.url,
            role: EngineRole::Decode,
            name: None,
            kind: Some(section.kind),
            advertise: section.advertise,
            token_file: section.token_file,
            key: None,
            ca: section.ca,
            tls: EngineTls::default(),
            stuck_after: section.stuck_after,
            kv_bytes_per_token: section.kv_bytes_per_token,
            priority: section.priority,
            connector: section.connector,
            bootstrap: section.bootstrap,
            facts: section.facts,
            rack: section.rack,
            nics: Vec::new(),
        }
    }

    /// Parses an entry that is not part of a file. It goes through text, because deserialising straight from a table
    /// would compile the entry's deserializer a second time.
    pub(super) fn from_table(table: &toml::Table) -> Result<Self, toml::de::Error> {
        let text = table.to_string();
        Self::deserialize(toml::Deserializer::from(toml::de::DeTable::parse(&text)?))
    }
}

impl Config {
    /// Whether an engine runs beside this agent, in `[engine]` or as a hosted entry of `[[engines]]`.
    #[must_use]
    pub fn has_engine(&self) -> bool {
        self.engine.is_some() || self.engines.iter().any(|entry| self.hosts(entry))
    }

    /// Whether this agent hosts the engine (reports it to the mesh), rather than only watching it for its own gateway.
    pub fn hosts(&self, entry: &EngineEntry) -> bool {
        self.has_role(entry.mesh_role())
    }

    /// `decode.max_sessions`, if that is set.
    pub(super) fn max_sessions(&self) -> Option<u32> {
        self.decode.as_ref()?.max_sessions
    }

    /// The engines that this agent reports to the mesh: `[engine]`, and each entry of `[[engines]]` whose role is in
    /// `node.roles`.
    pub fn hosted_engines(&self) -> Vec<EngineSpec> {
        let node = &self.node.name;
        let mut hosted = Vec::new();
        if let Some(section) = &self.engine {
            let entry = EngineEntry { key: self.source.engine_key().cloned(), ..EngineEntry::from_section(section) };
            let spec = self.hosted_engine(node.clone(), entry);
            hosted.push(EngineSpec { roles: self.node.roles.clone(), is_section: true, ..spec });
        }
        let listed = Vec::from_iter(self.engines.iter().filter(|entry| self.hosts(entry)));
        let has_one = self.engine.is_none() && listed.len() == 1;
        for entry in listed {
            let name = match &entry.name {
                Some(name) => name.clone(),
                None if has_one => node.clone(),
                None => derived_name(Some(node), &entry.url),
            };
            hosted.push(self.hosted_engine(name, entry.clone()));
        }
        hosted
    }

    fn hosted_engine(&self, name: NodeName, entry: EngineEntry) -> EngineSpec {
        let address = self.advertised(&entry.url, entry.advertise.as_ref());
        EngineSpec { name, address, ..self.direct_engine(entry) }
    }

    /// The engines that this agent's gateway watches itself.
    pub fn direct_engines(&self) -> Vec<EngineSpec> {
        self.engines.iter().filter(|entry| !self.hosts(entry)).map(|entry| self.direct_engine(entry.clone())).collect()
    }

    pub fn direct_engine(&self, entry: EngineEntry) -> EngineSpec {
        EngineSpec {
            name: entry.name.clone().unwrap_or_else(|| derived_name(None, &entry.url)),
            address: entry.url.clone(),
            roles: vec![entry.mesh_role()],
            max_sessions: self.max_sessions(),
            is_section: false,
            entry: EngineEntry { tls: self.engine_tls.clone(), ..entry },
        }
    }
}

/// The resolved settings with which a watcher polls one engine.
#[derive(Clone, Debug, PartialEq)]
pub struct EngineSpec {
    /// The engine's name, unique in the mesh.
    pub name: NodeName,
    pub entry: EngineEntry,
    /// The URL at which gateways reach the engine.
    pub address: EngineUrl,
    pub roles: Vec<Role>,
    /// `decode.max_sessions`, if that is set.
    pub max_sessions: Option<u32>,
    /// Whether the engine is configured in `[engine]`. Its role is then copied from the node, and may not be the role
    /// that the engine was started with.
    pub is_section: bool,
}

impl EngineSpec {
    /// Returns default polling settings for an engine when only its name, URL and kind are known.
    pub fn with_defaults(name: NodeName, url: EngineUrl, kind: EngineKind) -> Self {
        let entry = EngineEntry {
            url: url.clone(),
            role: default_role(),
            name: None,
            kind: Some(kind),
            advertise: None,
            token_file: None,
            key: None,
            ca: None,
            tls: EngineTls::default(),
            stuck_after: None,
            kv_bytes_per_token: default_bytes_per_token(),
            priority: false,
            connector: None,
            bootstrap: None,
            facts: Facts::new(),
            nics: Vec::new(),
            rack: None,
        };
        Self { name, roles: vec![entry.mesh_role()], entry, address: url, max_sessions: None, is_section: false }
    }
}

/// A name for the engine at `url`, such as `gpu-0-8000`. If `agent` is given, the name starts with the agent's name and
/// omits a loopback host.
fn derived_name(agent: Option<&NodeName>, url: &EngineUrl) -> NodeName {
    let host = (agent.is_none() || !url.is_loopback()).then(|| url.host());
    let port = url.port().to_string();
    let parts = agent.map(NodeName::as_str).into_iter().chain(host).chain([&*port]).chain(url.path().split('/'));
    let name = parts.filter(|part| !part.is_empty()).collect::<Vec<_>>().join("-");
    NodeName::sanitized(&name)
}
