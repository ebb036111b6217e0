//! The health core: turns probe and transfer samples into path states. It runs off the request path, and its reports
//! feed the policy core.
//!
//! ```text
//! Sample ──▶ plausible? late? ──▶ size-free latency ──▶ profile's rules ──▶ state ──▶ PathReport
//! ```
//!
//! [`Track`] has the reference profile's rules and [`MeshTrack`] the mesh profile's; [`ProfileTrack`] dispatches
//! between them.

mod core;
mod history;
pub mod live;
pub mod pace;
mod profile;
mod sample;
pub mod score;
pub mod stall;
pub mod state;
mod track;
pub mod window;

use serde::{Deserialize, Serialize};

pub use self::core::{CANARY_SLACK, HealthCore, MIN_CANARY_DEADLINE_MS, PathSnapshot, Snapshot};
use crate::base::core::Mono;
use crate::base::model::{PathHealth, PathId, PathSpec, PathState, Profile};
pub use history::{SAMPLES_APART_MS, health_of};
/// The name of [`live`] in earlier releases.
#[doc(hidden)]
pub use live as mesh;
pub use live::{MeshTrack, bandwidth_state};
pub use profile::ProfileTrack;
pub use sample::{MAX_ELAPSED_MS, MIN_WIRE_MS, RAIL_QUEUE_BYTES};
pub use score::Thresholds;
pub use track::Track;

/// The source of a sample.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SampleKind {
    /// A small probe sent by Seam.
    Probe,
    /// A transfer that Seam made.
    Transfer,
    /// An engine's report of a transfer that it made.
    Reported,
    /// A large probe sent by Seam, on a schedule or as a canary.
    Bulk,
}

/// The result of a probe or transfer, counting only failures caused by the path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SampleOutcome {
    /// Success.
    Ok,
    /// Timeout.
    Lost,
    /// The path or the peer refused or broke the connection.
    Failed,
}

/// One measurement of one path.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Sample {
    /// The path.
    pub path: PathId,
    /// The source of the sample.
    pub kind: SampleKind,
    /// The result.
    pub outcome: SampleOutcome,
    /// Time from the first byte sent to the response, in milliseconds, at least 0.
    pub elapsed_ms: f64,
    /// Bytes moved; 0 if none arrived.
    pub bytes: u64,
    /// Bytes attempted; equal to `bytes` on success.
    pub attempted_bytes: u64,
    /// Other bytes in flight on the rail at the same time, at the busier end.
    pub inflight_bytes: u64,
    /// This host's own scheduling delay during the measurement, in milliseconds.
    pub late_ms: f64,
    /// The end time on the core's clock; defaults to the time of the step.
    pub taken: Option<Mono>,
}

impl Sample {
    /// Returns the end time, capped at `now`.
    fn ended(&self, now: Mono) -> Mono {
        self.taken.map_or(now, |taken| taken.min(now))
    }

    /// Returns the start time, given the core's time `now`.
    pub(crate) fn began(&self, now: Mono) -> Mono {
        let elapsed_ns = if self.elapsed_ms >= 0.0 { self.elapsed_ms * 1e6 } else { 0.0 };
        // Saturates: a sample older than the clock began at its origin.
        Mono(self.taken.unwrap_or(now).0.saturating_sub(elapsed_ns as u64))
    }
}

/// A KV transfer between two engines, as observed by a gateway. Its duration and size are known only within bounds.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Handover {
    /// Lower bound of the time on the path, in milliseconds, at least 0.
    pub least_ms: f64,
    /// Upper bound, from `least_ms` to [`MAX_ELAPSED_MS`].
    pub most_ms: f64,
    /// KV bytes of the whole prompt.
    pub bytes: u64,
    /// The part of `bytes` that no engine is known to have cached, and that had to move.
    pub new_bytes: u64,
    /// Bytes of concurrent handovers, at the busier end.
    pub beside_bytes: u64,
}

/// An input from the shell to the health core.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Input {
    /// New settings, at start or on reload. Known paths are kept, even beyond a lowered limit.
    Configure(Settings),
    /// Adds a path or changes its bandwidth, keeping its samples.
    PathUp(PathSpec),
    /// Removes a path and its samples.
    PathGone(PathId),
    /// A measurement.
    Sample(Sample),
    /// Time has passed.
    Tick,
    /// A KV transfer between engines. The reference profile ignores it.
    Handover {
        /// The path.
        path: PathId,
        /// The bounds of its duration and size.
        handover: Handover,
    },
}

/// An output of the health core.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub enum Output {
    /// A path's health after an accepted sample.
    Report(PathReport),
    /// A path changed its state.
    Transition {
        /// The path.
        path: PathId,
        /// The previous state.
        from: PathState,
        /// The new state.
        to: PathState,
    },
    /// A path was removed; no further reports follow.
    Gone(PathId),
    /// A sample or a path was discarded.
    Discarded {
        /// The path concerned.
        path: PathId,
        /// The reason.
        reason: Discard,
    },
    /// New settings were rejected; the previous ones stay in effect.
    Refused(InvalidSettings),
    /// Send a large probe: transfers failed on this path, and its hold time has expired.
    Canary(Canary),
    /// This host has started (true) or stopped (false) stalling. While frozen, it measures no latency.
    Frozen(bool),
}

/// A large probe that decides whether a path may carry transfers again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Canary {
    /// The path.
    pub path: PathId,
    /// The probe's size.
    pub bytes: u64,
    /// The timeout, in milliseconds. It is far shorter than a transfer's, since the path is otherwise idle.
    pub deadline_ms: u64,
}

/// A numbered snapshot of one path.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PathReport {
    /// The path.
    pub path: PathId,
    /// Increases with every report of this core, so the higher number is the newer report.
    pub version: u64,
    /// Age of the path's newest sample at the time of the report, in milliseconds.
    pub age_ms: u64,
    /// The path's health.
    pub health: PathHealth,
}

crate::base::model::coded!(
    /// The reason that a sample or a path was discarded.
    Discard {
        /// A number is NaN, infinite or negative.
        Invalid = "invalid",
        /// Faster than the wire, or longer than a day.
        Implausible = "implausible",
        /// This host itself was delayed during the measurement.
        Late = "late",
        /// Taken on time, but while this host is frozen.
        Frozen = "frozen",
        /// Older than its track's newest sample, or too old for any track.
        Reordered = "reordered",
        /// Started before the path was added, so it measured an earlier incarnation of the peer.
        EarlierLife = "earlier_life",
        /// The path is not known.
        UnknownPath = "unknown_path",
        /// The table of paths is full.
        TooManyPaths = "too_many_paths",
    }
);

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

/// The largest [`Settings::max_paths`]: some 100 MB of samples.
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
    Threshold(#[from] score::ThresholdError),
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
