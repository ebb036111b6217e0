//! Tracks one path's health under the reference profile: a sample window and a state machine.

use seam_types::model::PathHealth;
use serde::{Deserialize, Serialize};

use super::score::{Thresholds, gfs};
use super::state::StateTrack;
use super::window::{Point, Window};

/// The window and the state of one path, wherever its samples come from.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Track {
    window: Window,
    state: StateTrack,
}

impl Track {
    /// Creates a track from a state and its samples, oldest first.
    pub(super) fn from_parts(points: Vec<Point>, state: StateTrack) -> Self {
        Self { window: points.into(), state }
    }

    /// Its samples, the oldest first.
    pub(super) fn points(&self) -> Vec<Point> {
        self.window.clone().into()
    }

    /// Adds one valid sample and returns the resulting health.
    pub fn feed(&mut self, thresholds: &Thresholds, point: Point) -> PathHealth {
        self.window.push(point);
        let health = self.health(thresholds);
        self.state.observe(thresholds, health.gfs);
        PathHealth { state: self.state.state, ..health }
    }

    /// The health after the last sample; [`PathHealth::UNKNOWN`] before the first.
    #[must_use]
    pub fn health(&self, thresholds: &Thresholds) -> PathHealth {
        let stats = self.window.stats(thresholds.candidate_window);
        PathHealth {
            state: self.state.state,
            gfs: gfs(thresholds, &stats),
            p99_latency_ms: stats.p99_latency_ms,
            jitter_ms: stats.jitter_ms,
            mean_drop_rate: stats.mean_drop_rate,
            sample_count: stats.sample_count,
            ..PathHealth::UNKNOWN
        }
    }

    /// The state, with its counts of consecutive bad and clean windows.
    #[must_use]
    pub fn state(&self) -> StateTrack {
        self.state
    }
}
