//! Decides whether a KV transfer between two engines was late. Gateways, agents and the replay of Dynamo's trace all
//! judge by these rules, after each has subtracted the time that it can explain.
//!
//! ```text
//! timely transfers ──▶ Samples ──▶ usual time ──┐
//!                                               ├──▶ Limit ──▶ timely, unclear or late
//! all transfers ─────▶ Delays ───▶ Margin ──────┘
//! ```
//!
//! [`Baseline`] connects these parts for a caller that learns of a transfer after its end. A gateway holds the parts
//! itself, because it needs a transfer's limit from the start.

mod baseline;
mod delays;
mod limit;
mod samples;

use std::time::Duration;

pub use baseline::{Baseline, Timed};
pub use delays::{Delay, Delays, Margin, Resolution, SERVER_NOISE_MS};
pub use limit::{Limit, Reference, WORK_FACTOR};
pub use samples::{OWN_SAMPLES, Samples, Size, UsualSample};

/// The number of tokens from which a transfer counts as large. The time of a smaller transfer is mostly latency.
pub const LARGE_TOKENS: u64 = 1_024;
/// A transfer hangs if it is this many milliseconds late.
pub const HANGS_AFTER_MS: u64 = 4_000;
/// A transfer's time is evidence for this long.
pub const MEMORY: Duration = Duration::from_secs(300);
/// The minimum number of samples for a conclusion. A finding needs this many confirmed late transfers, and a baseline
/// needs this many timely ones.
pub const MIN_SAMPLES: usize = 3;
/// The maximum number of pairs that have a record. It also caps the other collections that grow with traffic.
pub const MAX_PAIRS: usize = 16_384;

/// What one transfer says about its path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lateness {
    Timely,
    Unclear,
    Late,
}
