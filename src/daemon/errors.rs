//! The errors that an agent's parts return: at startup, and from a service call.

use seam_io::arena::ArenaError;
use seam_io::net::{NetError, TlsError};
use seam_io::transport::mock::InvalidFaults;

use crate::actors::mesh::MeshStartError;
use crate::addresses::NoAddress;
use crate::folder::FolderError;
use crate::server::ApiError;

/// An error that prevents an agent from starting.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The certificate is unusable.
    #[error("tls: {0}")]
    Tls(#[from] TlsError),
    /// A directory is locked by another agent, or is not writable.
    #[error(transparent)]
    Folder(#[from] FolderError),
    /// The arena could not be opened.
    #[error("arena: {0}")]
    Arena(#[from] ArenaError),
    /// An advertised name does not resolve.
    #[error(transparent)]
    Address(#[from] NoAddress),
    /// The mesh failed to start.
    #[error("mesh: {0}")]
    Mesh(#[from] MeshStartError),
    /// A rail's endpoint could not be opened.
    #[error("rails.{rail}: {source}")]
    Rail {
        /// The rail's name.
        rail: String,
        /// The cause.
        source: NetError,
    },
    /// A rail's fault injection settings are invalid.
    #[error("rails.{rail}: {source}")]
    Faults {
        /// The rail's name.
        rail: String,
        /// The cause.
        source: InvalidFaults,
    },
    /// Every rail's backend failed to start.
    #[error("rails.{rail}.backend: {detail}; no other rail started")]
    Backend {
        /// The last rail that failed.
        rail: String,
        /// The cause.
        detail: String,
    },
    /// The HTTP API failed to start.
    #[error("{0}")]
    Api(#[from] ApiError),
    /// An actor did not start.
    #[error("failed to start an actor: {0}")]
    Actor(#[from] ractor::SpawnErr),
    /// The system's random number source failed.
    #[error("failed to get random numbers from the system: {0}")]
    Random(getrandom::Error),
}

/// The reason a service call failed. The call changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ServiceError {
    /// The input is invalid.
    #[error("{field}: {detail}")]
    BadInput {
        /// The field at fault.
        field: &'static str,
        /// The value found and the values allowed.
        detail: String,
    },
    /// The named resource does not exist here.
    #[error("{0}")]
    NotFound(String),
    /// The named resource exists, but its state does not allow the operation.
    #[error("{0}")]
    Conflict(String),
    /// A queue or table is full.
    #[error("{what}: limit of {limit} reached")]
    Overloaded {
        /// The name of the queue or table.
        what: &'static str,
        /// Its capacity.
        limit: usize,
    },
    /// The agent is shutting down.
    #[error("the agent is shutting down")]
    ShuttingDown,
}
