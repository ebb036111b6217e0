//! The health core's settings and their validation.

use seam_types::model::Profile;
use serde::{Deserialize, Serialize};

use super::score::{ThresholdError, Thresholds};

/// The health core's part of the configuration.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Settings {
    /// The rule set that turns samples into states.
    pub profile: Profile,
    /// Weights and limits of GFS and of the path state.
    pub thresholds: Thresholds,
    /// A sample is discarded if this host was delayed by more than this, in milliseconds, at least 0.
    pub max_late_ms: f64,
    /// Maximum number of paths, 1 to [`MAX_PATHS`].
    pub max_paths: usize,
    /// Maximum probe size, in bytes, at least 1. A success of this size also clears the failure of a larger transfer.
    pub canary_bytes: u64,
}

/// The upper limit of [`Settings::max_paths`]. The samples of that many paths take a few hundred MB.
pub const MAX_PATHS: usize = 65_536;

impl Default for Settings {
    fn default() -> Self {
        Self {
            profile: Profile::Reference,
            thresholds: Thresholds::default(),
            max_late_ms: 20.0,
            max_paths: 8192,
            canary_bytes: 8 * 1024 * 1024,
        }
    }
}

impl Settings {
    /// Checks every number against its range.
    ///
    /// # Errors
    /// Names the first field out of range, what was found and what is allowed.
    pub fn validate(&self) -> Result<(), InvalidSettings> {
        self.thresholds.validate()?;
        if !(self.max_late_ms.is_finite() && self.max_late_ms >= 0.0) {
            return Err(InvalidSettings::MaxLate(self.max_late_ms));
        }
        if !(1..=MAX_PATHS).contains(&self.max_paths) {
            return Err(InvalidSettings::MaxPaths(self.max_paths));
        }
        if self.canary_bytes == 0 {
            return Err(InvalidSettings::CanaryBytes);
        }
        Ok(())
    }
}

/// A setting outside its range.
#[derive(Clone, Debug, PartialEq, Serialize, thiserror::Error)]
pub enum InvalidSettings {
    /// A threshold.
    #[error("thresholds.{0}")]
    Threshold(#[from] ThresholdError),
    /// [`Settings::max_late_ms`].
    #[error("max_late_ms: found {0}, allowed a finite number of at least 0")]
    MaxLate(f64),
    /// [`Settings::max_paths`].
    #[error("max_paths: found {0}, allowed 1 to {MAX_PATHS}")]
    MaxPaths(usize),
    /// [`Settings::canary_bytes`].
    #[error("canary_bytes: found 0, allowed at least 1")]
    CanaryBytes,
}
