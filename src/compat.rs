//! Keeps what 0.2 released working: module paths, log filters and types. Each type converts to the current one and
//! delegates to it, assuming one engine of one rank per node. The crate uses such a type only where a released type has
//! it as a field.
#![allow(deprecated, reason = "deprecated items are built from each other")]
#![allow(missing_docs, clippy::missing_errors_doc, reason = "members mean what the documentation of 0.2 says")]

pub mod engine;
pub mod gateway;
#[cfg(feature = "agent")]
pub(crate) mod log_filter;
pub(crate) mod paths;
