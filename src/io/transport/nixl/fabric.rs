//! The `Fabric` implementation for NIXL.

use std::rc::Rc;
use std::sync::Arc;

use seam_types::model::NodeName;

use super::engine::NixlEngine;
use super::{LibraryError, NixlConfig, find};
use crate::arena::Arena;
use crate::transport::worker::{Memory, Threaded, Worker};

/// An error starting NIXL on this host.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NixlError {
    /// The library is missing or unusable.
    #[error(transparent)]
    Library(#[from] LibraryError),
    /// The plugin is missing or failed to start.
    #[error("NIXL plugin {plugin}: {detail}; available plugins: {available}")]
    Plugin {
        /// The plugin.
        plugin: String,
        /// The cause.
        detail: String,
        /// The plugins that are available.
        available: String,
    },
    /// A NIXL call failed.
    #[error("NIXL: {0}")]
    Call(String),
    /// A system resource, such as a thread or memory, is unavailable.
    #[error("{0}")]
    System(String),
}

/// NIXL with an arena registered.
pub struct Nixl(Arc<Worker<NixlEngine>>);

impl Nixl {
    /// Loads the library and registers the arena. `receives` says whether peers will put into it.
    ///
    /// # Errors
    /// If the library or its plugin is unusable, or a NIXL call fails.
    pub fn start(node: &NodeName, config: &NixlConfig, receives: bool, arena: Arc<Arena>) -> Result<Self, NixlError> {
        let found = find(config.library.as_deref())?;
        let version = found.version.clone().unwrap_or_else(|| "of unknown version".to_owned());
        let node = node.clone();
        let config = config.clone();
        let make = move |memory: &Rc<Memory>| NixlEngine::new(&found, &node, receives, &config, memory);
        Worker::start(arena, receives, version, NixlError::System, make).map(Self)
    }
}

impl Threaded for Nixl {
    type Engine = NixlEngine;

    fn worker(&self) -> &Arc<Worker<NixlEngine>> {
        &self.0
    }
}
