//! Sockets, memory and files: what an agent is built from, apart from its decisions.

pub mod arena;
pub mod config;
pub mod journal;
pub mod metrics;
pub mod net;
pub(crate) mod nics;
pub(crate) mod secret_files;
pub mod trace;
pub mod transport;
