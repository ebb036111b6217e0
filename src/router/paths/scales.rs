//! The sizes, times and limits that several modules of this component share.

use std::time::Duration;

/// The number of tokens from which a transfer counts as large. The time of a smaller transfer is mostly latency.
pub(crate) const LARGE_TOKENS: u64 = 1_024;
/// The minimum and maximum size of a regular test, in tokens.
pub(crate) const TEST_TOKENS: (u64, u64) = (2 * LARGE_TOKENS, 8 * LARGE_TOKENS);
/// A transfer hangs if it is this many milliseconds late.
pub(crate) const HANGS_AFTER_MS: u64 = 4_000;
/// A measurement, a request or a cached prompt counts as recent for this many milliseconds.
pub(crate) const RECENT_MS: u64 = 30_000;
/// The time constant of the moving averages of rates, in seconds.
pub(crate) const RATE_WINDOW_S: f64 = 10.0;
/// A late transfer is evidence for this long, or for as long as a gray part explains it.
pub(crate) const MEMORY: Duration = Duration::from_secs(300);
/// The minimum number of samples for a conclusion. A finding needs this many confirmed late transfers, and a baseline
/// needs this many timely ones.
pub(crate) const MIN_SAMPLES: usize = 3;
/// The maximum number of pairs that have a record. It also caps the other collections that grow with traffic.
pub(crate) const MAX_PAIRS: usize = 16_384;
/// The maximum number of concurrent transfers that are examined for each transfer. It bounds the work per request.
pub(crate) const MAX_BESIDE: usize = 64;
