//! The results of a run, as `seamctl demo --json` prints them.

use std::collections::BTreeMap;

use serde::Serialize;

/// The whole result of a run.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Report {
    /// Requests sent.
    pub requests: u64,
    /// Decisions by outcome. `no_answer` counts requests that got none.
    pub decisions: BTreeMap<String, u64>,
    /// For requests without an admissible path: the number of candidates rejected for each reason.
    pub refusals: BTreeMap<String, u64>,
    /// Transfer counts.
    pub transfers: Transfers,
    /// Grants that exceeded a host's session limit or allocated memory twice; 0 unless Seam has a bug.
    pub over_commits: u64,
    /// Results by class.
    pub classes: BTreeMap<String, ClassReport>,
    /// The path that turned gray, `source>destination/rail/backend`.
    pub gray_path: Option<String>,
    /// The agents and their API addresses.
    pub agents: Vec<AgentReport>,
    /// Detection, recovery and traffic of the gray path.
    pub gray: Option<GrayReport>,
    /// Other paths that were not healthy for a while.
    pub other_paths: Vec<OtherPath>,
    /// Whether this machine kept up.
    pub machine: MachineReport,
    /// The scaling that fitted the trace to this machine.
    pub scale: ScaleReport,
    /// The time from the first request to the last response, in milliseconds.
    pub stream_ms: f64,
    /// The first few error messages.
    pub errors: Vec<String>,
    /// An example decision for `seamctl explain`.
    pub interesting: Option<Interesting>,
}

impl Report {
    /// Whether the run passed: every delivered byte was verified, and nothing was over-committed.
    #[must_use]
    pub fn passed(&self) -> bool {
        self.over_commits == 0 && self.transfers.verified == self.transfers.ok
    }
}

/// Transfer counts by outcome.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Transfers {
    /// Delivered, as Seam reports.
    pub ok: u64,
    /// Not delivered.
    pub failed: u64,
    /// Delivered, and read back from the decode host's arena with the hash that was written.
    pub verified: u64,
    /// Bytes delivered.
    pub bytes: u64,
}

/// The results of one class.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct ClassReport {
    /// Requests of the class.
    pub requests: u64,
    /// Decisions by outcome.
    pub decisions: BTreeMap<String, u64>,
    /// Of the placed requests of a strict class, the percentage on a healthy path.
    pub strict_on_healthy_pct: Option<f64>,
    /// Of the placed requests of a tolerant class that had a degraded candidate, the percentage on
    /// a degraded path.
    pub tolerant_on_degraded_pct: Option<f64>,
    /// The numerator and denominator of `strict_on_healthy_pct` or `tolerant_on_degraded_pct`, whichever applies.
    pub placement: Share,
    /// Delivered transfers.
    pub ok: u64,
    /// Delivered and verified transfers.
    pub verified: u64,
    /// The median of the time from the route request to the delivery, in milliseconds.
    pub p50_ms: Option<f64>,
    /// The 99th percentile of that time by the nearest-rank method, in milliseconds.
    pub p99_ms: Option<f64>,
}

/// A count out of a total.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Share {
    /// The numerator.
    pub count: u64,
    /// The denominator.
    pub of: u64,
}

impl Share {
    pub fn add(&mut self, counts: bool) {
        self.count += u64::from(counts);
        self.of += 1;
    }

    /// The share in per cent; `None` if the total is zero.
    #[must_use]
    pub fn percent(&self) -> Option<f64> {
        (self.of > 0).then(|| 100.0 * self.count as f64 / self.of as f64)
    }
}

/// An agent's name and address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct AgentReport {
    /// The node name.
    pub name: String,
    /// The URL of its API.
    pub api: String,
}

/// Detection, recovery and traffic of the gray path.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct GrayReport {
    /// The time of the fault's injection, in milliseconds from the stream's start.
    pub at_ms: f64,
    /// The time that the source host took to detect the fault, in milliseconds.
    pub detected_after_ms: Option<f64>,
    /// The time at which the fault was cleared, in milliseconds from the stream's start.
    pub cleared_at_ms: Option<f64>,
    /// The time from clearing the fault until the path was healthy, in milliseconds.
    pub healthy_after_ms: Option<f64>,
    /// The path's states as its source host saw them.
    pub timeline: Vec<StateAt>,
    /// By class, the share of the source's placed requests that used the path before the fault was detected.
    pub before: BTreeMap<String, Share>,
    /// Like `before`, but after the fault was detected. If it was never detected, the fault's start separates `before`
    /// from `after`.
    pub after: BTreeMap<String, Share>,
}

/// A path state and the time at which it began.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct StateAt {
    /// When the state began, in milliseconds from the stream's start; 0 for the first state.
    pub at_ms: f64,
    /// The state.
    pub state: String,
}

/// Another path that was not healthy for a while.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct OtherPath {
    /// The path's ID.
    pub path: String,
    /// The path's states over time.
    pub timeline: Vec<StateAt>,
}

/// The time that the agents spent waiting for a CPU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct MachineReport {
    /// The longest wait, in milliseconds.
    pub longest_wait_ms: f64,
    /// The sum of all waits of 5 ms or more, in milliseconds.
    pub held_up_ms: f64,
    /// Whether the machine was too slow: the agents had to wait for a CPU, and the path states differ from what the
    /// fault alone would cause.
    pub too_slow: bool,
}

/// The scaling that fitted the trace to this machine.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct ScaleReport {
    /// The name of the trace or stream.
    pub source: String,
    /// The model that determined the KV bytes per token.
    pub model: String,
    /// The factor by which KV sizes were scaled down: real KV bytes per byte moved.
    pub shrink: f64,
    /// The largest request's true KV bytes.
    pub largest_true_bytes: u64,
    /// Playback speed relative to the trace.
    pub speedup: f64,
    /// Maximum sessions per decode host.
    pub max_sessions: u32,
    /// Sessions that a decode host was expected to have on average.
    pub mean_sessions: f64,
}

/// An example decision for `seamctl explain`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Interesting {
    /// The decision's ID.
    pub decision: String,
    /// The URL of the agent that made it.
    pub api: String,
    /// Why this decision was selected as the example.
    pub why: String,
}
