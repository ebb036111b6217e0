//! The UCX backend: a fabric over libucp, which is loaded at run time and not needed to build.
//!
//! One worker thread owns UCX's objects. It writes the payload in chunks, flushes them, and then announces completion
//! with an active message. It sleeps on UCX's event descriptor, so that bytes sent over TCP land even while this host
//! is otherwise idle. UCX chooses its own transports: the choice is logged once per link, with a warning if RDMA was
//! expected and not chosen.
//!
//! UCX cannot fence a peer (block its writes): a remote key stays valid while its memory is registered, and bytes in a
//! socket's buffers land whenever they are read. An aborted put counts as finished only after a flush, and closing the
//! receiving end of a link does not stop the peer's writes.
//!
//! The configuration is in every build; the rest needs the feature `ucx`.

#[cfg(feature = "ucx")]
mod api;
#[cfg(feature = "ucx")]
mod endpoint;
#[cfg(feature = "ucx")]
mod engine;
#[cfg(feature = "ucx")]
mod fabric;
#[cfg(feature = "ucx")]
mod library;
#[cfg(feature = "ucx")]
mod objects;
#[cfg(feature = "ucx")]
mod transports;

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

#[cfg(feature = "ucx")]
pub use fabric::{Expected, Ucx, UcxError};
#[cfg(feature = "ucx")]
pub use library::{Found, LibraryError, find};

/// The `rails.ucx` table of the configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct UcxConfig {
    /// The path of `libucp.so.0` or of its directory. By default the usual locations are searched.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub library: Option<PathBuf>,
    /// UCX settings, without the `UCX_` prefix. They override the environment.
    pub params: BTreeMap<String, String>,
}
