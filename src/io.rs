//! The I/O building blocks of an agent: sockets, memory and files. Decisions are made elsewhere.

pub mod arena;
pub mod config;
pub mod journal;
pub mod metrics;
pub mod net;
pub(crate) mod nics;
pub(crate) mod secret_files;
pub mod trace;
pub mod transport;
