//! Adapters that keep the public types of 0.2 working. Each converts to the current type and delegates to it, assuming
//! one engine of one rank per node. The crate uses them only where a released type has one as a field.
#![allow(deprecated, reason = "deprecated items are built from each other")]
#![allow(missing_docs, clippy::missing_errors_doc, reason = "members mean what the documentation of 0.2 says")]

pub mod engine;
pub mod gateway;
pub(crate) mod paths;
