//! The bodies of the records that a node publishes through the mesh. The mesh core adds the envelope that versions and
//! signs them.

use serde::{Deserialize, Serialize};

use super::{BackendKind, ModelName, NodeName, PathHealth, PathId, PoolName, RailName, RiskGroup};
use crate::codec::Wire;

/// Any record has at most this many bytes.
pub const MAX_RECORD: usize = 16 * 1024;

/// A node's role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// Computes KV caches and asks for paths.
    Prefill,
    /// Grants leases and receives KV caches.
    Decode,
    /// A gateway: asks for paths on behalf of others.
    #[serde(alias = "gateway")]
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
    /// The rail's name on this node.
    pub name: RailName,
    /// The rail's group. Paths connect only rails of the same group.
    pub group: RailName,
    /// The transport backend.
    pub backend: BackendKind,
    /// The listening address, in the backend's format (a socket address for `quic` and `mock`).
    pub address: String,
    /// Its bandwidth in gigabits per second.
    pub bandwidth_gbps: f64,
}

/// A node's identity, roles and rails. It is large and changes rarely, so it is sent only on streams.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// The node.
    pub node: NodeName,
    /// The node's roles.
    pub roles: Vec<Role>,
    /// Its decode pool, if it is a decode host.
    pub pool: Option<PoolName>,
    /// The model it serves.
    pub model: Option<ModelName>,
    /// The compatibility tag. Nodes with different tags never pair.
    pub compat: Option<ModelName>,
    /// The node's failure domain.
    pub risk_group: Option<RiskGroup>,
    /// Its rails, in order of preference.
    pub rails: Vec<RailRecord>,
    /// Its leaf certificate, in DER.
    pub certificate: Vec<u8>,
}

impl NodeRecord {
    /// Whether the node has a role.
    #[must_use]
    pub fn has_role(&self, role: Role) -> bool {
        self.roles.contains(&role)
    }

    /// Whether the node sends KV caches. That takes the prefill or router role and at least one rail; a gateway without
    /// a rail only forwards routing requests.
    #[must_use]
    pub fn sends(&self) -> bool {
        (self.has_role(Role::Prefill) || self.has_role(Role::Router)) && !self.rails.is_empty()
    }
}

/// A decode host's headroom. It is small and changes often, so it is piggybacked on gossip packets.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LoadRecord {
    /// Increases with every change of this host's headroom within an incarnation. Lease quotes use the same counter.
    pub revision: u64,
    /// Sessions in use.
    pub active_sessions: u32,
    /// Maximum number of sessions.
    pub max_sessions: u32,
    /// The share of `max_sessions` at which the host counts as soft saturated (nearly full), in (0, 1].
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

/// The part of a host's status that is encoded with field names: a later version may add fields,
/// an earlier one skips them, and missing ones take their defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostRecord {
    /// The name of the agent's build.
    pub build: String,
    /// The host restarted, and grants nothing until its previous incarnation's leases are accounted for. Its
    /// [`LoadRecord`] reports it as full, because that record may arrive before this one.
    pub recovering: bool,
    /// The engine has stopped its periodic load reports, so the host's headroom is the last known value.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub engine_silent: bool,
    /// The host's inference engine, if it has one.
    pub engine: Option<HostEngine>,
    /// The orders that this host received and still publishes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub orders: Vec<super::Order>,
}

impl Wire for HostRecord {
    const NAME: &'static str = "host record";
    const LIMIT: usize = MAX_RECORD;
}

impl HostRecord {
    /// Whether the host is still recovering. A recovering host reports no free KV bytes, so free bytes in its load
    /// record mean that recovery has ended, even if this slower-spreading record still says otherwise.
    #[must_use]
    pub fn recovers(&self, kv_bytes_free: u64) -> bool {
        self.recovering && kv_bytes_free == 0
    }
}

/// A host's inference engine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostEngine {
    /// The kind of engine, such as `vllm`.
    pub kind: String,
    /// The engine's advertised URL.
    pub url: String,
}

/// One path that is not healthy, as an observer at its source or destination sees it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ObservedPath {
    /// The path.
    pub path: PathId,
    /// The observer's measurements.
    pub health: PathHealth,
}

/// One size-limited chunk of the list of paths that an observer sees as unhealthy.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PathsRecord {
    /// The chunk's number; it replaces the earlier chunk of that number.
    pub chunk: u16,
    /// The unhealthy paths in this chunk. Empty once they have all recovered.
    pub paths: Vec<ObservedPath>,
}
