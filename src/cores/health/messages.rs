//! The inputs and outputs of the health core. They are journaled, so their names and contents must stay stable.

use seam_types::model::{PathHealth, PathId, PathSpec, PathState};
use serde::{Deserialize, Serialize};

use super::sample::{Discard, Handover, Sample};
use super::settings::{InvalidSettings, Settings};

/// An input to the health core from its caller (the I/O shell).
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
    /// Send a large probe: a transfer on this path was suspiciously slow, or transfers failed and its hold has expired.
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
