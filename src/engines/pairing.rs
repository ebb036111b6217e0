//! Decides whether a prefill and a decode engine can exchange a KV cache.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Connector;
use super::connector::BootstrapServer;

/// Properties that two engines must share, by name. A property that only one engine reports is ignored.
pub type Facts = BTreeMap<String, String>;

/// The fact that names the version of a model's weights.
pub const REVISION: &str = "revision";

/// The properties that the router needs to pair an engine with another.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pairing {
    /// The engine's KV connector.
    pub connector: Connector,
    /// The properties that a partner must share, such as `version`, `block_size`, `kv_type` and `revision`.
    pub facts: Facts,
    /// The host (without brackets) and port of the engine's bootstrap server, if its connector has one.
    pub bootstrap: Option<(String, u16)>,
    /// The ranks that the bootstrap server lists. Each comes with the id by which decode engines address that rank.
    pub ranks: Vec<(u32, String)>,
    /// The maximum prompt length in tokens, if the engine must not be sent longer prompts.
    pub max_prompt_tokens: Option<u64>,
}

impl Pairing {
    /// The server at which decode engines reach this engine; `None` if the engine has not reported it.
    pub fn bootstrap_server(&self) -> Option<BootstrapServer<'_>> {
        let (host, port) = self.bootstrap.as_ref()?;
        Some(BootstrapServer { host, port: *port, ranks: &self.ranks })
    }

    /// The tokens in a block of the KV cache.
    pub fn block_tokens(&self) -> Option<u64> {
        self.facts.get("block_size")?.parse().ok()
    }

    /// Whether one engine can decode from the other's KV cache.
    pub fn is_compatible(&self, other: &Self) -> bool {
        self.connector == other.connector
            && self.connector != Connector::Unknown
            && self.conflicting_fact(other).is_none()
    }

    /// Describes the difference that makes two engines incompatible.
    pub fn difference(&self, other: &Self) -> String {
        if self.connector == other.connector
            && let Some((name, ours, theirs)) = self.conflicting_fact(other)
        {
            format!("{name} {ours:?} and {theirs:?}")
        } else {
            format!("connector {} and {}", self.connector.name(), other.connector.name())
        }
    }

    fn conflicting_fact<'a>(&'a self, other: &'a Self) -> Option<(&'a String, &'a String, &'a String)> {
        let conflict = |(name, ours)| Some((name, ours, other.facts.get(name).filter(|theirs| *theirs != ours)?));
        self.facts.iter().find_map(conflict)
    }
}
