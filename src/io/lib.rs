//! The I/O building blocks of an agent: sockets, memory and files. Decisions are made elsewhere.

pub mod arena;
pub mod net;
pub mod nics;
pub mod secret_files;
pub mod text;
pub mod trace;
pub mod transport;
