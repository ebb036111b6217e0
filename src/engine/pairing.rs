//! How an engine hands KV to another one, and with which others it can.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::connector::Calls;

/// What moves KV between two engines, which says how a gateway has to call them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Connector {
    /// vLLM's NixlConnector: the first leg answers with what the second needs.
    #[default]
    Nixl,
    /// Its NixlPushConnector: the same legs.
    NixlPush,
    /// Its MooncakeConnector: both legs at once, with one name.
    Mooncake,
    /// A cache that both engines share, such as LMCache: two plain legs in turn.
    SharedCache,
    /// SGLang in the mode prefill or decode: both legs at once, with one room, and no request without.
    Sglang,
    /// One of a later version.
    #[serde(other)]
    Unknown,
}

impl Connector {
    /// Whether the first leg's answer names the KV.
    #[must_use]
    pub fn is_nixl(self) -> bool {
        matches!(self.protocol().calls, Calls::SequentialWithParameters)
    }

    /// Whether both legs are sent at once.
    #[must_use]
    pub fn is_together(self) -> bool {
        matches!(self.protocol().calls, Calls::Concurrent(_))
    }
}

/// What two engines must agree in, by name. A fact that one of them does not know tells nothing apart.
pub type Facts = BTreeMap<String, String>;

/// What it takes to put an engine in a pair.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pairing {
    /// What moves its KV.
    pub connector: Connector,
    /// Such as `version`, `block_size`, `kv_type` and `revision`.
    pub facts: Facts,
    /// Where decode engines meet it, if both legs go at once: the host, without brackets, and the port.
    pub bootstrap: Option<(String, u16)>,
    /// Its data parallel ranks, and what Mooncake calls each.
    pub ranks: Vec<(u32, String)>,
    /// Tokens of the longest prompt that it takes, where a longer one must not be sent.
    pub max_prompt_tokens: Option<u64>,
}

impl Pairing {
    /// Whether one can go on from the other's KV.
    #[must_use]
    pub fn fits(&self, other: &Self) -> bool {
        self.connector == other.connector && self.connector != Connector::Unknown && self.other_fact(other).is_none()
    }

    /// What keeps the two apart, in words, where they do not fit.
    #[must_use]
    pub fn difference(&self, other: &Self) -> String {
        match self.other_fact(other).filter(|_| self.connector == other.connector) {
            Some((name, own, its)) => format!("{name} {own:?} and {its:?}"),
            None => format!("connector {:?} and {:?}", self.connector, other.connector),
        }
    }

    fn other_fact<'a>(&'a self, other: &'a Self) -> Option<(&'a String, &'a String, &'a String)> {
        self.facts.iter().find_map(|(name, own)| Some((name, own, other.facts.get(name).filter(|its| *its != own)?)))
    }
}
