//! The measurements that the health core takes in, and the reasons for which it discards one.

use seam_types::core::Mono;
use seam_types::model::{PathId, coded};
use serde::{Deserialize, Serialize};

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
    pub(super) fn ended(&self, now: Mono) -> Mono {
        self.taken.map_or(now, |taken| taken.min(now))
    }

    /// Returns the start time, given the core's time `now`.
    pub fn began(&self, now: Mono) -> Mono {
        let elapsed_ns = if self.elapsed_ms >= 0.0 { self.elapsed_ms * 1e6 } else { 0.0 };
        // If the start would be before the clock's zero, use zero.
        Mono(self.taken.unwrap_or(now).0.saturating_sub(elapsed_ns as u64))
    }
}

/// A KV transfer between two engines, as observed by a gateway. Its duration and size are known only within bounds.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Handover {
    /// Lower bound of the time on the path, in milliseconds, at least 0.
    pub least_ms: f64,
    /// Upper bound, from `least_ms` to `MAX_ELAPSED_MS`.
    pub most_ms: f64,
    /// KV bytes of the whole prompt.
    pub bytes: u64,
    /// The part of `bytes` that no engine is known to have cached, and that had to move.
    pub new_bytes: u64,
    /// Bytes of concurrent handovers, at the busier end.
    pub beside_bytes: u64,
}

impl Handover {
    /// Whether the bounds of its duration are in order and plausible.
    pub fn is_valid(&self) -> bool {
        (0.0..=self.most_ms).contains(&self.least_ms) && self.most_ms <= super::MAX_ELAPSED_MS
    }
}

coded!(
    /// The reason that a sample or a path was discarded.
    Discard {
        /// A number is NaN, infinite or negative.
        Invalid = "invalid",
        /// Far faster than the wire, or longer than a day.
        Implausible = "implausible",
        /// This host itself was delayed during the measurement.
        Late = "late",
        /// This sample was not delayed, but most recent ones were, so this host counts as frozen.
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
