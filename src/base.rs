//! The types and traits that every other layer shares. Imports nothing else from the crate.

pub(crate) mod api;
pub mod causes;
pub mod codec;
pub mod core;
pub mod fault;
pub(crate) mod lru;
pub mod model;
pub(crate) mod page;
pub mod sse;
pub(crate) mod stats;
#[cfg(test)]
pub(crate) mod sweep;
