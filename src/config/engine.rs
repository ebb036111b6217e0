//! `[engine]`: the inference engine beside an agent.

use std::path::PathBuf;

use seam_engines::{Connector, EngineKind, Facts};
use serde::{Deserialize, Deserializer, Serialize};

use super::units::{Span, size};
use super::{EngineUrl, Rack};

/// `[engine]`: the inference engine beside this agent.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LocalEngineConfig {
    /// The engine's kind.
    #[serde(default = "default_kind")]
    pub kind: EngineKind,
    /// The URL at which this agent reaches the engine.
    pub url: EngineUrl,
    /// The URL at which other hosts reach the engine. Defaults to `url`. If `url` is on loopback and the mesh is not,
    /// its host is replaced with the mesh's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advertise: Option<EngineUrl>,
    /// A file with the engine's API key (vLLM's `--api-key`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token_file: Option<PathBuf>,
    /// A PEM file with the CAs that verify an `https://` engine. Defaults to each gateway's system trust store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<PathBuf>,
    /// The engine counts as stuck if it has requests but makes no progress for this long.
    pub(super) stuck_after: Option<Span>,
    /// KV bytes per token, used until the value is learned from transfers.
    #[serde(default = "default_bytes_per_token", with = "size")]
    pub kv_bytes_per_token: u64,
    /// Whether vLLM runs with `--scheduling-policy priority`, which its API does not reveal.
    #[serde(default)]
    pub priority: bool,
    /// vLLM's KV connector, which its API does not reveal. Defaults to NIXL.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "connector")]
    pub connector: Option<Connector>,
    /// The bootstrap server of an SGLang or Mooncake prefill engine. Defaults to the host of `advertise` and the
    /// standard port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bootstrap: Option<EngineUrl>,
    /// Compatibility facts for pairing, which extend or override those that the engine reports. An empty value removes
    /// a fact.
    #[serde(default, skip_serializing_if = "Facts::is_empty")]
    pub facts: Facts,
    /// The engine's rack.
    pub rack: Option<Rack>,
}

fn default_kind() -> EngineKind {
    EngineKind::Vllm
}

pub(super) fn default_bytes_per_token() -> u64 {
    128 << 10
}

/// Parses a connector's name.
pub(super) fn connector<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Connector>, D::Error> {
    String::deserialize(from)?.parse().map(Some).map_err(serde::de::Error::custom)
}
