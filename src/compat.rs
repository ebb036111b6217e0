//! Names and shapes of 0.2 whose real types have changed since. Each converts to the real one and calls it, with one
//! engine of one rank per node. Nothing else in the crate uses them, except where a released type has one as a field.
#![allow(deprecated, reason = "deprecated items are built from each other")]
#![allow(missing_docs, clippy::missing_errors_doc, reason = "members mean what the documentation of 0.2 says")]

pub mod engine;
pub mod gateway;
