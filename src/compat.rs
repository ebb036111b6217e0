//! Backward compatibility for the module paths, log filters and types that Seam 0.2 released. Each legacy type converts
//! to its current equivalent and delegates to it, assuming that each node has one engine with one rank. The crate
//! itself uses a legacy type only where it is a field of a released type.
#![allow(deprecated, reason = "deprecated items are built from each other")]
#![allow(missing_docs, clippy::missing_errors_doc, reason = "members mean what the documentation of 0.2 says")]

pub mod engine;
pub mod gateway;
#[cfg(feature = "agent")]
pub(crate) mod log_filter;
pub(crate) mod paths;
