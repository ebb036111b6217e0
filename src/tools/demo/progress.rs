//! The progress events of a run, each displayed as one line.

use std::fmt;

use super::report::{AgentReport, ScaleReport};

/// A progress event.
#[derive(Clone, Debug, PartialEq)]
pub enum Progress {
    /// The plan is ready, and the agents are starting.
    Planned {
        /// Prefill hosts.
        prefill: usize,
        /// Decode hosts.
        decode: usize,
        /// The scaling applied to the trace.
        scale: ScaleReport,
    },
    /// All agents are running and have measured their paths.
    Up {
        /// The agents and their API addresses.
        agents: Vec<AgentReport>,
    },
    /// The request counters, reported once a second while requests are served.
    Stream {
        /// The time since the stream's start, in milliseconds.
        elapsed_ms: f64,
        /// Total requests.
        requests: usize,
        /// Requests served, whatever their outcome.
        finished: u64,
        /// Requests in flight.
        in_flight: u64,
        /// Transfers delivered.
        delivered: u64,
        /// Transfers read back with the right hash.
        verified: usize,
    },
    /// A path turned gray.
    Gray {
        /// The path's ID.
        path: String,
        /// The time since the stream's start, in milliseconds.
        at_ms: f64,
    },
    /// The path's fault was cleared, and the demo is waiting for it to recover.
    Cleared {
        /// The path's ID.
        path: String,
        /// The time since the stream's start, in milliseconds.
        at_ms: f64,
    },
}

impl Progress {
    /// Whether the line may be overwritten by the next.
    #[must_use]
    pub fn is_passing(&self) -> bool {
        matches!(self, Self::Stream { .. })
    }
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Planned { prefill, decode, scale } => {
                write!(
                    f,
                    "starting {prefill} prefill and {decode} decode agents, with up to {} sessions per decode agent",
                    scale.max_sessions
                )
            }
            Self::Up { agents } => write!(f, "{} agents are up and have measured their paths", agents.len()),
            Self::Stream { elapsed_ms, requests, finished, in_flight, delivered, verified } => write!(
                f,
                "{:6.1} s  {finished}/{requests} requests served, {in_flight} in flight, {delivered} delivered, \
                 {verified} verified",
                elapsed_ms / 1_000.0
            ),
            Self::Gray { path, at_ms } => write!(f, "{:6.1} s  {path} turns gray", at_ms / 1_000.0),
            Self::Cleared { path, at_ms } => {
                write!(f, "{:6.1} s  {path} is repaired; waiting for it to recover", at_ms / 1_000.0)
            }
        }
    }
}
