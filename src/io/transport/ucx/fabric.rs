//! The `Fabric` implementation for UCX.

use std::rc::Rc;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::engine::UcxEngine;
use super::{LibraryError, UcxConfig, find};
use crate::arena::Arena;
use crate::transport::worker::{Memory, Threaded, Worker};

/// An error starting UCX on this host.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UcxError {
    /// The library is missing or unusable.
    #[error(transparent)]
    Library(#[from] LibraryError),
    /// UCX rejected a setting.
    #[error("UCX_{key}={value}: {detail}; ucx_info -c lists the valid settings")]
    Setting {
        /// The setting, without its prefix.
        key: String,
        /// The rejected value.
        value: String,
        /// The cause.
        detail: String,
    },
    /// A UCX call failed.
    #[error("UCX: {0}")]
    Call(String),
    /// A system resource, such as a thread or memory, is unavailable.
    #[error("{0}")]
    System(String),
}

/// The rail's configured speed, for checking the transports that UCX chooses.
#[derive(Clone, Debug, PartialEq)]
pub struct Expected {
    /// The rail, for messages.
    pub rail: String,
    /// Its bandwidth in gigabits per second.
    pub bandwidth_gbps: f64,
}

/// The data that a peer needs to write to this side: the worker's address and the remote keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Keys {
    /// The UCX worker's address.
    pub(super) address: Vec<u8>,
    pub(super) arena: Vec<u8>,
    pub(super) scratch: Vec<u8>,
}

/// UCX with an arena mapped.
pub struct Ucx(Arc<Worker<UcxEngine>>);

impl Ucx {
    /// Loads the library and maps the arena. `receives` says whether peers will put into it.
    ///
    /// # Errors
    /// If the library is unusable, a setting is rejected, or a UCX call fails.
    pub fn start(config: &UcxConfig, receives: bool, expected: Expected, arena: Arc<Arena>) -> Result<Self, UcxError> {
        let version = find(config.library.as_deref())?.version;
        let config = config.clone();
        let make = move |memory: &Rc<Memory>| UcxEngine::new(&config, receives, expected, memory);
        Worker::start(arena, receives, version, UcxError::System, make).map(Self)
    }
}

impl Threaded for Ucx {
    type Engine = UcxEngine;

    fn worker(&self) -> &Arc<Worker<UcxEngine>> {
        &self.0
    }
}
