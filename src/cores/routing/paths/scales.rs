//! The sizes, times and limits that several parts of this component share.

use std::time::Duration;

/// The time of a transfer with fewer tokens is mostly latency.
pub(crate) const LARGE_TOKENS: u64 = 1_024;
/// The least and the largest size of a test, in tokens.
pub(crate) const TEST_TOKENS: (u64, u64) = (2 * LARGE_TOKENS, 8 * LARGE_TOKENS);
/// A transfer hangs if it is this many milliseconds late.
pub(crate) const HANGS_AFTER_MS: u64 = 4_000;
/// A measurement, a request or a cached prompt counts as recent for this many milliseconds.
pub(crate) const RECENT_MS: u64 = 30_000;
/// The time constant of the moving averages of rates, in seconds.
pub(crate) const RATE_WINDOW_S: f64 = 10.0;
/// A late transfer is evidence for this long, or for as long as a gray part explains it.
pub(crate) const MEMORY: Duration = Duration::from_secs(300);
/// A finding needs this many confirmed late transfers, and a usual time needs as many timely ones.
pub(crate) const MIN_SAMPLES: usize = 3;
/// The most pairs that have a record, and the most entries of each other collection that traffic fills.
pub(crate) const MAX_PAIRS: usize = 16_384;
/// A transfer is compared with at most this many of the newest others, which bounds the work for each request.
pub(crate) const MAX_BESIDE: usize = 64;
