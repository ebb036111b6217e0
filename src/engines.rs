//! Inference engines.

#[cfg(feature = "agent")]
pub mod mock;
