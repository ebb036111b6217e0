//! The cores' snapshots, and their decoders.
//!
//! These decoders are a large part of Seam's machine code, and each runs once for a file. They have a crate of their
//! own so that a release build need hardly optimise them. Generic code is compiled in the crate that uses it, so no other
//! crate should decode these types directly.

use seam_cores::ledger::Ledger;
use seam_cores::policy::Policy;
use seam_cores::{health, mesh};
use seam_router::Router;
use seam_types::codec::{self, CodecError};
use seam_types::model::coded;
use serde::{Deserialize, Serialize};

coded!(
    /// A journaled core.
    Part {
        /// Path health.
        Health = "health",
        /// The policy.
        Policy = "policy",
        /// The ledger of a decode host.
        Ledger = "ledger",
        /// The mesh.
        Mesh = "mesh",
    }
);

/// The state of one core. [Restore](seam_types::core::Core::restore) it before use, because the journal omits derived
/// data.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Snapshot {
    /// The health core's state.
    Health(Box<health::Snapshot>),
    /// The policy's state.
    Policy(Box<Policy>),
    /// The ledger's state.
    Ledger(Box<Ledger>),
    /// The state of a mesh core before its first step. A running one cannot be serialised.
    Mesh(Box<mesh::Snapshot>),
    /// A placeholder for a running mesh core, whose log can be replayed only from the start of the incarnation.
    MeshRunning,
}

impl Snapshot {
    /// Decodes a snapshot of a journal.
    ///
    /// # Errors
    /// The bytes are not a snapshot.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        codec::decode_named("snapshot", bytes)
    }

    /// The core that this snapshot belongs to.
    #[must_use]
    pub fn part(&self) -> Part {
        match self {
            Self::Health(_) => Part::Health,
            Self::Policy(_) => Part::Policy,
            Self::Ledger(_) => Part::Ledger,
            Self::Mesh(_) | Self::MeshRunning => Part::Mesh,
        }
    }
}

/// Decodes the router's state from the first entry of a routing log.
///
/// # Errors
/// The entry is not a snapshot of this build.
pub fn decode_router(entry: &[u8]) -> Result<Box<Router>, CodecError> {
    #[derive(Deserialize)]
    #[serde(rename_all = "snake_case")]
    enum Entry {
        Snapshot { router: Box<Router> },
    }
    let Entry::Snapshot { router } = codec::decode_named("routing entry", entry)?;
    Ok(router)
}
