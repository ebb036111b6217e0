//! The clock that supplies the time of the agent's cores.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use seam_types::core::{Mono, Now};
use tokio::time::Instant;

/// The clock of an agent's cores, which all measure monotonic time from the same origin. It follows tokio's clock, so a
/// test that pauses tokio's time pauses this clock too.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    origin: Instant,
}

impl Clock {
    pub fn start() -> Self {
        Self { origin: Instant::now() }
    }

    /// The timestamp for one step.
    pub fn now(&self) -> Now {
        Now { mono: Mono(nanos(self.origin.elapsed())), wall_ms: wall_ms() }
    }

    /// Converts a core's deadline to the runtime's clock.
    pub(crate) fn instant(&self, at: Mono) -> Instant {
        self.origin + Duration::from_nanos(at.0)
    }
}

/// Milliseconds since the Unix epoch; 0 before it.
pub(crate) fn wall_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
