//! What a gateway knows about an engine that no poll can show. Gateways share these notes and store them on disk, so
//! that a gateway that has just started knows them too.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use seam_types::model::NodeName;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EngineNote {
    /// The engine's host, while an order drains that host. Only the host's agent reports it, and that agent may be
    /// stopped.
    pub(super) drained_host: Option<NodeName>,
    /// The process whose cache has `cache_epoch`.
    pub(super) process: u64,
    pub(super) cache_epoch: u32,
}

/// The notes by the engines' names.
pub type EngineNotes = BTreeMap<NodeName, EngineNote>;

/// The notes that this gateway has not made itself.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ReceivedNotes {
    /// The notes from before the gateway's restart, for the engines that have not been up since.
    pub(super) stored: EngineNotes,
    pub(super) of_peers: BTreeMap<NodeName, EngineNotes>,
}
