//! The NIXL backend: a fabric over NIXL's C library, which is loaded at run time and not needed to build.
//!
//! One worker thread owns NIXL's objects. It posts puts in chunks, so that no long copy blocks other work, and polls
//! the requests in flight. NIXL cannot fence a peer (block its writes): a posted write lands even after the memory is
//! deregistered. An aborted put therefore waits for its last posted chunk, and closing the receiving end of a link does
//! not stop the peer's writes.
//!
//! The configuration and the library search are in every build; the rest needs the feature `nixl`.

#[cfg(feature = "nixl")]
mod api;
#[cfg(feature = "nixl")]
mod engine;
#[cfg(feature = "nixl")]
mod fabric;
mod library;
#[cfg(feature = "nixl")]
mod objects;

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

#[cfg(feature = "nixl")]
pub use fabric::{Nixl, NixlError};
#[cfg(feature = "nixl")]
pub use library::try_load;
pub use library::{Found, LibraryError, find};

/// The `rails.nixl` table of the configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NixlConfig {
    /// The path of `libnixl_capi.so` or of its directory. By default the usual locations are searched.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub library: Option<PathBuf>,
    /// The plugin that moves the bytes.
    pub plugin: String,
    /// The plugin's parameters.
    pub params: BTreeMap<String, String>,
}

impl Default for NixlConfig {
    fn default() -> Self {
        Self { library: None, plugin: "UCX".to_owned(), params: BTreeMap::new() }
    }
}
