//! The response bodies of the API's status, member, path and lease queries.

use serde::{Deserialize, Serialize};

use crate::model::{
    Evidence, Extent, Generation, LeaseId, NodeName, PathHealth, PathId, PoolName, RequestId, Role, coded,
};

/// `GET /v1/status`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Status {
    /// This node.
    pub node: NodeName,
    /// The name of this node's cluster.
    pub cluster: String,
    /// This incarnation of the agent.
    pub generation: Generation,
    /// This node's roles.
    pub roles: Vec<Role>,
    /// Its decode pool, if it is a decode host.
    pub pool: Option<PoolName>,
    /// The version of this program.
    pub version: String,
    /// The policy profile in use.
    pub profile: String,
    /// The component that transfers KV bytes: `seam` or `engine`.
    pub mover: String,
    /// The configuration's fingerprint.
    pub config_hash: String,
    /// The number of successful config reloads in this incarnation.
    #[serde(default)]
    pub config_reloads: u64,
    /// The uptime, in milliseconds.
    pub uptime_ms: u64,
    /// Whether this node is drained and accepts no new work.
    pub draining: bool,
    /// Whether this node is recovering from a crash. It grants no new leases until the leases of its previous
    /// incarnation are accounted for.
    #[serde(default)]
    pub recovering: bool,
    /// Whether this node is ready: it has reached a peer, or has no seeds to contact.
    pub ready: bool,
    /// Why this node's gateway fails its readiness check. `None` if it passes, or if the node has no gateway.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway_unready: Option<Unready>,
    /// The mesh's listen address.
    pub mesh_addr: String,
    /// The arena's file and size in bytes, if there is one.
    pub arena: Option<(String, u64)>,
    /// Members alive, this node included.
    pub members_alive: u32,
    /// The number of paths in each state. A path that only seems healthy counts as `unproven` or `stale`.
    pub paths: Vec<(String, u32)>,
    /// The number of decisions in this incarnation.
    pub decisions: u64,
    /// Active leases that this host has granted.
    pub leases_granted: u32,
    /// The number of leases that other hosts have granted to this host.
    pub leases_held: u32,
    /// The work that a drain still waits for, as text. Empty once a drained host can be stopped.
    #[serde(default)]
    pub busy: Vec<String>,
    /// Warnings, such as engine problems or hosts that no probe reaches.
    #[serde(default)]
    pub notes: Vec<String>,
}

/// Why a gateway fails its readiness check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Unready {
    /// It has been told to stop.
    Stopping,
    /// An operator has drained it.
    Drained,
    /// It has just started, and waits for the drains and verdicts of its mesh.
    Starting,
    /// No engine or pair can serve a request.
    #[serde(other)]
    NoEngine,
}

impl Status {
    /// The prefix of every note about pod discovery.
    pub const DISCOVERY_NOTE: &str = "discovery: ";

    /// The warnings from Kubernetes pod discovery, which explain why pods are not used as engines.
    pub fn discovery_notes(&self) -> impl Iterator<Item = &str> {
        self.notes.iter().map(String::as_str).filter(|note| note.starts_with(Self::DISCOVERY_NOTE))
    }
}

/// One line of `GET /v1/members`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MemberLine {
    /// The member.
    pub node: NodeName,
    /// Its incarnation.
    pub generation: Generation,
    /// `alive`, `suspect` or `down`.
    pub state: String,
    /// The address of its mesh endpoint.
    pub mesh_addr: String,
    /// The member's roles. Empty until its node record has arrived.
    pub roles: Vec<Role>,
    /// Its pool.
    pub pool: Option<PoolName>,
    /// Sessions in use and session capacity, if known.
    pub sessions: Option<(u32, u32)>,
    /// Free KV bytes, if known.
    pub kv_bytes_free: Option<u64>,
    /// Whether the member is draining and accepts no new work.
    pub draining: bool,
    /// The member's version and commit. `None` if they are not known yet.
    #[serde(default)]
    pub version: Option<String>,
    /// Whether the member is recovering from a crash. It grants no new leases until the leases of its previous
    /// incarnation are accounted for.
    #[serde(default)]
    pub recovering: bool,
    /// The URL of its inference engine, if known.
    #[serde(default)]
    pub engine_url: Option<String>,
    /// The status of the member's engine, if this agent tracks it. An agent tracks only its own engine, and a gateway
    /// tracks all engines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engine: Option<EngineLine>,
}

/// A member's inference engine.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EngineLine {
    /// `up`, `dead`, `asleep`, `stuck` or `unknown`.
    pub state: String,
    /// The URL at which gateways reach it.
    pub url: String,
    /// The current problem, as text; empty if there is none.
    pub detail: String,
    /// The models that it serves.
    pub models: Vec<String>,
    /// The number of the engine's running and queued requests.
    pub requests: u32,
}

coded!(
    /// The reason a path's state cannot be trusted.
    Doubt {
        /// It has too few samples.
        Unproven = "unproven",
        /// Its newest sample is too old.
        Stale = "stale",
    }
);

/// One line of `GET /v1/paths`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PathLine {
    /// The path.
    pub path: PathId,
    /// The destination's pool.
    pub pool: Option<PoolName>,
    /// The path's measurements.
    pub health: PathHealth,
    /// Set if the measurements cannot be trusted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub doubt: Option<Doubt>,
    /// The origin of the samples.
    pub evidence: Evidence,
    /// The age of the newest sample, in milliseconds.
    pub age_ms: Option<u64>,
}

/// One line of `GET /v1/leases`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LeaseLine {
    /// The lease.
    pub id: LeaseId,
    /// `granted`, `delivered` or `fenced` on the host that granted it; `held` on the holder.
    pub state: String,
    /// The host that holds the lease.
    pub holder: NodeName,
    /// The request that the lease is for.
    pub request_id: RequestId,
    /// The size, in bytes.
    pub kv_bytes: u64,
    /// The location in the arena.
    pub extents: Vec<Extent>,
    /// The time until it expires, in milliseconds; absent once it cannot expire.
    pub expires_in_ms: Option<u64>,
}
