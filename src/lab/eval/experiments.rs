//! Computes the five published experiments from the episodes of [`crate::eval::episode`]. Each experiment has its
//! own file. The results use the same field names and rounding as the published results.

mod baselines;
mod boundary;
mod charts;
mod hysteresis;
mod scarcity;
mod sheets;
mod stats;
mod tradeoff;
mod trials;

use seam_types::model::Profile;
use serde::Serialize;

use super::episode::{BadEpisode, published};
pub use baselines::{Baselines, Standing};
pub use boundary::{Boundary, BoundaryPoint};
pub use charts::charts;
pub use hysteresis::{Hysteresis, Stability};
pub use scarcity::{Scarcity, ScarcityPoint};
pub use sheets::sheets;
pub use tradeoff::{Tradeoff, TradeoffPoint};
use trials::Trials;

/// The results of every experiment under one profile.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Report {
    /// How degraded a path must be before each class avoids it.
    pub admissibility_boundary: Boundary,
    /// Placement by class as the healthy pool fills.
    pub capacity_tradeoff: Tradeoff,
    /// One noisy path, with hysteresis and without.
    pub hysteresis_stability: Hysteresis,
    /// Risk scores as the number of healthy alternate pools falls.
    pub alternate_scarcity: Scarcity,
    /// Seam compared with baseline policies.
    pub baseline_comparison: Baselines,
}

/// Runs every published episode under `profile`.
///
/// # Errors
/// Names the episode that is invalid.
pub fn run(profile: Profile) -> Result<Report, BadEpisode> {
    let trials = Trials { episodes: published()?, profile };
    Ok(Report {
        admissibility_boundary: boundary::run(&trials)?,
        capacity_tradeoff: tradeoff::run(&trials)?,
        hysteresis_stability: hysteresis::run(&trials)?,
        alternate_scarcity: scarcity::run(&trials)?,
        baseline_comparison: baselines::run(&trials)?,
    })
}
