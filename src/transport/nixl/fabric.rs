//! NIXL as a fabric.

use std::rc::Rc;
use std::sync::Arc;

use super::engine::NixlEngine;
use super::{LibraryError, NixlConfig, find};
use crate::arena::Arena;
use crate::model::NodeName;
use crate::transport::worker::{Memory, Threaded, Worker};

/// Why NIXL cannot be used on this host.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NixlError {
    /// There is no library, or none that fits.
    #[error(transparent)]
    Library(#[from] LibraryError),
    /// It has no such plugin, or that does not start.
    #[error("NIXL plugin {plugin}: {detail}; it has {available}")]
    Plugin {
        /// The plugin.
        plugin: String,
        /// What it says.
        detail: String,
        /// Those that there are.
        available: String,
    },
    /// One of its calls fails.
    #[error("NIXL: {0}")]
    Call(String),
    /// No thread, or no memory.
    #[error("{0}")]
    System(String),
}

/// NIXL with an arena registered.
pub struct Nixl(Arc<Worker<NixlEngine>>);

impl Nixl {
    /// Loads the library and registers the arena. `receives`: peers will put into it.
    ///
    /// # Errors
    /// The library, its plugin or one of its calls.
    pub fn start(node: &NodeName, config: &NixlConfig, receives: bool, arena: Arc<Arena>) -> Result<Self, NixlError> {
        let found = find(config.library.as_deref())?;
        let version = found.version.clone().unwrap_or_else(|| "of unknown version".to_owned());
        let (node, config) = (node.clone(), config.clone());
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
