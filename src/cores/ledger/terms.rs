//! The ledger's settings and the engine's status report.

use seam_types::model::{LeaseId, ModelName};
use serde::{Deserialize, Serialize};

/// The ledger's part of the configuration.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Settings {
    /// Session capacity, unless the engine reports its own; at least 1.
    pub max_sessions: u32,
    /// The fraction of sessions in use at which the host counts as soft saturated, in (0, 1].
    pub soft_fraction: f64,
    /// KV capacity in bytes, unless the engine reports its own.
    pub kv_bytes: u64,
    /// The arena's size if Seam transfers the KV cache; `None` if the engine does.
    pub arena_bytes: Option<u64>,
    /// The model that this host serves; a lease request for another is refused.
    pub model: Option<ModelName>,
    /// Maximum number of leases, in any stage.
    pub max_leases: usize,
    /// The longest time to live that is granted, in milliseconds.
    pub max_ttl_ms: u64,
    /// How long a lease stays fenced without confirmation that writes have stopped, in milliseconds.
    pub fence_max_ms: u64,
    /// Whether an expired lease without an open stream can be freed at once. True if every write asks this ledger
    /// first, or if the engine is polled and counts its own requests. False if an engine that is not polled moves the
    /// bytes.
    pub writes_are_gated: bool,
    /// Minimum interval between load records, in milliseconds.
    pub load_interval_ms: u64,
}

/// A decode engine's status report.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct EngineWord {
    /// Active sessions.
    pub active_sessions: u32,
    /// Session capacity.
    pub max_sessions: Option<u32>,
    /// Free KV bytes.
    pub kv_bytes_free: Option<u64>,
    /// Its time per output token in milliseconds.
    pub token_time_ms: Option<f64>,
    /// The leases that the engine's counts include. A listed lease is taken as included from this report until it is
    /// released. If this list is given, no other lease is taken as included.
    pub adopted: Option<Vec<LeaseId>>,
    /// The time of the reading, in milliseconds since the Unix epoch. Without `adopted`, every lease delivered before
    /// it counts as included.
    pub as_of_ms: Option<u64>,
    /// The engine's start time, which identifies its incarnation. A different value means a restart, which loses
    /// earlier deliveries. It is compared only for equality.
    #[serde(default)]
    pub started_ms: Option<u64>,
}
