//! The sizes, times and limits that several modules of this component share.

pub(crate) use seam_cores::lateness::{HANGS_AFTER_MS, LARGE_TOKENS, MAX_PAIRS, MEMORY, MIN_SAMPLES};

/// The minimum and maximum size of a regular test, in tokens.
pub(crate) const TEST_TOKENS: (u64, u64) = (2 * LARGE_TOKENS, 8 * LARGE_TOKENS);
/// A measurement, a request or a cached prompt counts as recent for this many milliseconds.
pub(crate) const RECENT_MS: u64 = 30_000;
/// The time constant of the moving averages of rates, in seconds.
pub(crate) const RATE_WINDOW_S: f64 = 10.0;
/// The maximum number of concurrent transfers that are examined for each transfer. It bounds the work per request.
pub(crate) const MAX_BESIDE: usize = 64;
