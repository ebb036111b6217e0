//! The errors of a comparison.

use seam_config::ConfigError;
use seam_io::trace::TraceError;

/// An error that prevents a comparison.
#[derive(Debug, thiserror::Error)]
pub enum CompareError {
    /// The plan is invalid.
    #[error(transparent)]
    Plan(#[from] ConfigError),
    /// A trace cannot be read.
    #[error(transparent)]
    Trace(#[from] TraceError),
    /// The plan exceeds the simulator's limits.
    #[error("{0}")]
    Beyond(String),
}
