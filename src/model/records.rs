//! What a node says about itself through the mesh: the bodies of its records. The envelope that
//! versions and signs them is the mesh core's.

use serde::{Deserialize, Serialize};

use super::{BackendKind, ModelName, NodeName, PathHealth, PathId, PoolName, RailName, RiskGroup};

/// What a node does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// Computes KV caches and asks for paths.
    Prefill,
    /// Grants leases and receives KV caches.
    Decode,
    /// Asks for paths on behalf of others.
    Router,
}

impl Role {
    /// The name in configuration and JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Prefill => "prefill",
            Self::Decode => "decode",
            Self::Router => "router",
        }
    }
}

/// One network attachment as a node advertises it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RailRecord {
    /// The node's own name of it.
    pub name: RailName,
    /// Rails pair within one group.
    pub group: RailName,
    /// What moves bytes on it.
    pub backend: BackendKind,
    /// Where it listens, in the backend's own words (a socket address for `quic` and `mock`).
    pub address: String,
    /// Its bandwidth in gigabits per second.
    pub bandwidth_gbps: f64,
}

/// Who a node is. Rare, large, sent on streams only.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// The node.
    pub node: NodeName,
    /// What it does.
    pub roles: Vec<Role>,
    /// The pool it decodes for.
    pub pool: Option<PoolName>,
    /// The model it serves.
    pub model: Option<ModelName>,
    /// Nodes of unequal tags never pair.
    pub compat: Option<ModelName>,
    /// Hosts that fail together.
    pub risk_group: Option<RiskGroup>,
    /// Its rails, in order of preference.
    pub rails: Vec<RailRecord>,
    /// Its certificate chain's end entity, DER.
    pub certificate: Vec<u8>,
}

impl NodeRecord {
    /// Whether the node has a role.
    #[must_use]
    pub fn has_role(&self, role: Role) -> bool {
        self.roles.contains(&role)
    }

    /// Whether KV caches leave from it. A router without a rail only passes questions on.
    #[must_use]
    pub fn sends(&self) -> bool {
        (self.has_role(Role::Prefill) || self.has_role(Role::Router)) && !self.rails.is_empty()
    }
}

/// How loaded a decode host is. Small, frequent, sent as a rumour.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LoadRecord {
    /// Counts the changes of this host's headroom in this life; the larger is the newer. A lease's
    /// quote carries the same count.
    pub revision: u64,
    /// Sessions in use.
    pub active_sessions: u32,
    /// Sessions that fit.
    pub max_sessions: u32,
    /// The share from which the host counts as soft saturated, in (0, 1].
    pub soft_fraction: f64,
    /// KV bytes free for leases.
    pub kv_bytes_free: u64,
    /// Bytes leased and not yet delivered.
    pub inbound_bytes: u64,
    /// The engine's time per output token in milliseconds, where known.
    pub token_time_ms: Option<f64>,
    /// The host takes no new work.
    pub draining: bool,
}

/// What a host says of itself beyond what the first release understands. It has named fields: a later version
/// adds some, an earlier one skips them, and each has a default for a host that has not said it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostRecord {
    /// The program that runs there, [`BUILD`](crate::BUILD); empty for one of the first release.
    pub build: String,
    /// It was restarted, and grants nothing until it knows what its earlier life had granted. Its
    /// [`LoadRecord`] says that it is full, which is all that the first release understands.
    pub recovering: bool,
    /// Its engine used to report its load by the clock and has fallen silent: what the host says of its
    /// headroom is that engine's last word.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub engine_silent: bool,
    /// The inference engine beside it, where there is one.
    pub engine: Option<HostEngine>,
    /// The orders that were given to it, and hold.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub orders: Vec<super::Order>,
}

impl HostRecord {
    /// Whether the host recovers still, if so many of its KV bytes are free: its headroom is told sooner than
    /// this record, and is none until then.
    #[must_use]
    pub fn recovers(&self, kv_bytes_free: u64) -> bool {
        self.recovering && kv_bytes_free == 0
    }
}

/// Which inference engine a host has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostEngine {
    /// Which program it is: `vllm`.
    pub kind: String,
    /// Where others reach it.
    pub url: String,
}

/// One path that is not healthy, as an observer at its source or destination sees it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ObservedPath {
    /// The path.
    pub path: PathId,
    /// What the observer measured.
    pub health: PathHealth,
}

/// An observer's paths that are not healthy, one bounded chunk of them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PathsRecord {
    /// Which chunk this is; a chunk replaces the earlier one of the same number.
    pub chunk: u16,
    /// The paths in it; none when all are healthy again.
    pub paths: Vec<ObservedPath>,
}
