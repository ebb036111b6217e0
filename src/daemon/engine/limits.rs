//! How often an engine is asked for its status, and how much it may answer.

use std::time::Duration;

/// The time between two polls of an engine. If polls cost the engine too much CPU time, they are spaced further apart,
/// and a cheap health check runs at this interval instead.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The limit on the response of a status route.
pub(super) const MAX_RESPONSE_BYTES: usize = 16 << 20;
