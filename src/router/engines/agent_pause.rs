//! The exponential backoff from an agent that has kept a request waiting.

use seam_types::core::Mono;
use serde::{Deserialize, Serialize};

/// How long requests bypass an agent that was slow, in milliseconds. It doubles up to the maximum while the agent stays
/// slow.
const MIN_PAUSE_MS: u64 = 3_000;
const MAX_PAUSE_MS: u64 = 24_000;

/// A time in which an agent gets no placement queries and no lease requests.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Pause {
    pub until: Mono,
    length_ms: u64,
}

impl Pause {
    pub fn begin(&mut self, now: Mono) {
        // Do not extend a pause that is still running, so that several slow calls that were in flight together count as
        // one.
        if now >= self.until {
            let is_repeated = now.ms_since(self.until) < MAX_PAUSE_MS;
            let doubled_ms = (2 * self.length_ms).clamp(MIN_PAUSE_MS, MAX_PAUSE_MS);
            self.length_ms = if is_repeated { doubled_ms } else { MIN_PAUSE_MS };
            self.until = now.plus_ms(self.length_ms);
        }
    }
}
