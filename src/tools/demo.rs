//! `seamctl demo`: real agents on loopback serve a request stream while one path turns gray.
//!
//! ```text
//! trace ─▶ plan ─▶ mesh (agents) ─▶ stream ──▶ gateway, source ──HTTP──▶ prefill agents
//!                                     │                                       │ QUIC
//!                                     ▼                                       ▼
//!                       summary ◀── audit_log, watch ◀── engine ◀──HTTP── decode agents
//! ```
//!
//! All interaction goes through the agents' HTTP API and the arena files, as with real engines and gateways, so the
//! report contains only what can be observed from outside.

mod agents;
mod audit;
mod audit_log;
mod engine;
mod gateway;
mod host;
mod input;
mod machine;
pub mod noise;
mod plan;
mod progress;
mod report;
pub mod run;
mod show;
mod source;
mod story;
mod summary;
mod watch;

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use seam_io::trace::{KvModel, TraceError};

use crate::client::ClientError;

pub use progress::Progress;
pub use report::{
    AgentReport, ClassReport, GrayReport, Interesting, MachineReport, OtherPath, Report, ScaleReport, Share, StateAt,
    Transfers,
};
pub use run::Run;

pub use seam_io::trace::SPEEDUP;

/// The allowed number of prefill hosts.
pub const PREFILL: RangeInclusive<usize> = 1..=8;
/// The allowed number of decode hosts.
pub const DECODE: RangeInclusive<usize> = 1..=16;
/// The allowed number of requests.
pub const REQUESTS: RangeInclusive<usize> = 1..=100_000;

/// The parameters of a demo run.
#[derive(Clone, Debug, PartialEq)]
pub struct Options {
    /// Prefill hosts, 1 to 8.
    pub prefill: usize,
    /// Decode hosts, 1 to 16.
    pub decode: usize,
    /// A trace file; the built-in stream if absent.
    pub trace: Option<PathBuf>,
    /// The model that determines the KV bytes per token.
    pub model: KvModel,
    /// Requests to send, 1 to 100,000; fewer if the trace has fewer.
    pub requests: usize,
    /// Playback speed relative to the trace, 0.1 to 10,000.
    pub speedup: f64,
    /// The random seed.
    pub seed: u64,
    /// The directory in which each host gets a subdirectory for its journal; `None` disables journals.
    pub journal_dir: Option<PathBuf>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            prefill: 2,
            decode: 3,
            trace: None,
            model: KvModel::default(),
            requests: 500,
            speedup: 20.0,
            seed: 1,
            journal_dir: None,
        }
    }
}

impl Options {
    /// Checks every number against its range.
    ///
    /// # Errors
    /// An option is out of range. The error names it, its value and the allowed range.
    pub fn check(&self) -> Result<(), DemoError> {
        within("--prefill", self.prefill, &PREFILL)?;
        within("--decode", self.decode, &DECODE)?;
        within("--requests", self.requests, &REQUESTS)?;
        within("--speedup", self.speedup, &SPEEDUP)
    }
}

fn within<T: PartialOrd + Display>(option: &'static str, found: T, range: &RangeInclusive<T>) -> Result<(), DemoError> {
    if range.contains(&found) {
        return Ok(());
    }
    let allowed = format!("{} to {}", range.start(), range.end());
    Err(DemoError::BadOption { option, found: found.to_string(), allowed })
}

/// The reason why a run did not complete. Its agents and temporary files have been cleaned up.
#[derive(Debug, thiserror::Error)]
pub enum DemoError {
    /// An option is out of its range.
    #[error("{option}: found {found}, allowed {allowed}")]
    BadOption {
        /// The option's flag.
        option: &'static str,
        /// The value given.
        found: String,
        /// The allowed range.
        allowed: String,
    },
    /// The trace cannot be used.
    #[error(transparent)]
    Trace(#[from] TraceError),
    /// The temporary directory for the agents' files cannot be created.
    #[error("failed to create a directory for the agents' files: {0}")]
    Folder(#[source] std::io::Error),
    /// An agent failed to start or to become ready.
    #[error("agent {name}: {detail}")]
    Agent {
        /// The agent's name.
        name: String,
        /// The cause.
        detail: String,
    },
    /// A request to an agent failed.
    #[error(transparent)]
    Call(#[from] ClientError),
    /// The run was interrupted.
    #[error("the demo was interrupted; its agents were stopped and its temporary files removed")]
    Interrupted,
}

impl DemoError {
    fn start(name: &str, detail: impl Into<String>) -> Self {
        Self::Agent { name: name.to_owned(), detail: detail.into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_option_out_of_range_is_named() {
        let default = Options::default;
        assert!(default().check().is_ok());
        for (options, option) in [
            (Options { prefill: 0, ..default() }, "--prefill: found 0, allowed 1 to 8"),
            (Options { decode: 17, ..default() }, "--decode: found 17"),
            (Options { requests: 0, ..default() }, "--requests: found 0"),
            (Options { speedup: f64::NAN, ..default() }, "--speedup: found NaN"),
            (Options { speedup: 0.0, ..default() }, "--speedup: found 0, allowed 0.1 to 10000"),
        ] {
            let error = options.check().unwrap_err().to_string();
            assert!(error.contains(option), "{error}");
        }
    }
}
