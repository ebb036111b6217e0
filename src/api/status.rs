//! What a node knows, as the API shows it.

use serde::{Deserialize, Serialize};

use crate::model::{Evidence, Extent, Generation, LeaseId, NodeName, PathHealth, PathId, PoolName, RequestId, Role};

/// `GET /v1/status`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Status {
    /// This node.
    pub node: NodeName,
    /// Its cluster.
    pub cluster: String,
    /// This life.
    pub generation: Generation,
    /// What it does.
    pub roles: Vec<Role>,
    /// The pool it decodes for.
    pub pool: Option<PoolName>,
    /// The version of this program.
    pub version: String,
    /// The profile that decides.
    pub profile: String,
    /// `seam` or `engine`.
    pub mover: String,
    /// The configuration's fingerprint.
    pub config_hash: String,
    /// How often the configuration was read anew and taken in this life.
    #[serde(default)]
    pub config_reloads: u64,
    /// Since when it runs, in milliseconds.
    pub uptime_ms: u64,
    /// Whether it takes no new work.
    pub draining: bool,
    /// Whether it grants no leases because it does not know yet what its earlier life granted.
    #[serde(default)]
    pub recovering: bool,
    /// Whether it has joined a mesh, or is the only one it was told of.
    pub ready: bool,
    /// Where the mesh listens.
    pub mesh_addr: String,
    /// The arena, where there is one: its file and its size in bytes.
    pub arena: Option<(String, u64)>,
    /// Members alive, this node included.
    pub members_alive: u32,
    /// Paths by state.
    pub paths: Vec<(String, u32)>,
    /// Decisions made in this life.
    pub decisions: u64,
    /// Leases that this host has granted and not taken back.
    pub leases_granted: u32,
    /// Leases that this host holds on others.
    pub leases_held: u32,
    /// What others still need of this host, in words; nothing once a drained one may be stopped.
    #[serde(default)]
    pub busy: Vec<String>,
    /// What is amiss, in words: with its engine, or with hosts that no probe reaches.
    #[serde(default)]
    pub notes: Vec<String>,
}

impl Status {
    /// How each note of pod discovery begins.
    pub(crate) const DISCOVERY_NOTE: &str = "discovery: ";

    /// The notes on why Kubernetes pods are not engines of this agent's gateway.
    pub fn discovery_notes(&self) -> impl Iterator<Item = &str> {
        self.notes.iter().map(String::as_str).filter(|note| note.starts_with(Self::DISCOVERY_NOTE))
    }
}

/// One line of `GET /v1/members`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MemberLine {
    /// The member.
    pub node: NodeName,
    /// Its life.
    pub generation: Generation,
    /// `alive`, `suspect` or `down`.
    pub state: String,
    /// Where its mesh endpoint listens.
    pub mesh_addr: String,
    /// What it does, once its record is known.
    pub roles: Vec<Role>,
    /// Its pool.
    pub pool: Option<PoolName>,
    /// Sessions in use and sessions that fit, where known.
    pub sessions: Option<(u32, u32)>,
    /// KV bytes free, where known.
    pub kv_bytes_free: Option<u64>,
    /// Whether it takes no new work.
    pub draining: bool,
    /// The program that runs there, by its version and commit; none for one of the first release, and while it
    /// is not known.
    #[serde(default)]
    pub version: Option<String>,
    /// Whether it was restarted, and grants nothing until it knows what its earlier life had granted.
    #[serde(default)]
    pub recovering: bool,
    /// Where its inference engine is reached, if it has one and that is known.
    #[serde(default)]
    pub engine_url: Option<String>,
    /// How that engine is, where this agent follows it: its own, and on gateways all of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engine: Option<EngineLine>,
}

/// A member's inference engine.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EngineLine {
    /// `up`, `dead`, `asleep`, `stuck` or `unknown`.
    pub state: String,
    /// Where gateways reach it.
    pub url: String,
    /// What is wrong, in words; empty where nothing is.
    pub detail: String,
    /// What it serves.
    pub models: Vec<String>,
    /// Requests that it runs, and that wait in it.
    pub requests: u32,
}

/// One line of `GET /v1/paths`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PathLine {
    /// The path.
    pub path: PathId,
    /// The destination's pool.
    pub pool: Option<PoolName>,
    /// What is known of it.
    pub health: PathHealth,
    /// Whose samples they are.
    pub evidence: Evidence,
    /// How old the newest is, in milliseconds.
    pub age_ms: Option<u64>,
}

/// One line of `GET /v1/leases`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LeaseLine {
    /// The lease.
    pub id: LeaseId,
    /// `granted`, `delivered` or `fenced` on the host that granted it; `held` on the holder.
    pub state: String,
    /// Who holds it.
    pub holder: NodeName,
    /// For which request.
    pub request_id: RequestId,
    /// How many bytes.
    pub kv_bytes: u64,
    /// Where in the arena.
    pub extents: Vec<Extent>,
    /// Until it expires, in milliseconds; absent when it no longer can.
    pub expires_in_ms: Option<u64>,
}
