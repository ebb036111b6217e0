//! Waits, with a timeout, for a library's thread to start.

use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

/// The base timeout for starting a library.
const LIMIT: Duration = Duration::from_secs(30);
/// The extra start-up time that a library gets for each GiB of arena. Registering memory that has never been touched
/// takes time, because the kernel must zero it.
const LIMIT_PER_GIB: Duration = Duration::from_secs(1);

/// Returns the start-up result from the thread of `library`, or an error if it times out or exits.
pub(super) fn started<T>(result: &Receiver<T>, library: &str, arena_bytes: u64) -> Result<T, String> {
    within(result, library, limit(arena_bytes))
}

fn limit(arena_bytes: u64) -> Duration {
    let gib = u32::try_from(arena_bytes >> 30).unwrap_or(u32::MAX);
    LIMIT.saturating_add(LIMIT_PER_GIB.saturating_mul(gib))
}

/// Waits up to `limit` for the start-up result. A thread that starts too late exits when it finds the channel closed.
fn within<T>(result: &Receiver<T>, library: &str, limit: Duration) -> Result<T, String> {
    result.recv_timeout(limit).map_err(|error| match error {
        RecvTimeoutError::Timeout => {
            format!("{library} failed to start within {}; abandoning its thread", humantime::format_duration(limit))
        }
        RecvTimeoutError::Disconnected => format!("{library} failed to start: its thread exited"),
    })
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn waiting_for_a_library_to_start_times_out() {
        let (ready, result) = channel::<u32>();
        let late = within(&result, "NIXL", Duration::from_millis(1)).unwrap_err();
        assert_eq!(late, "NIXL failed to start within 1ms; abandoning its thread");
        ready.send(7).unwrap();
        assert_eq!(started(&result, "NIXL", 0), Ok(7));
        drop(ready);
        assert_eq!(started(&result, "NIXL", 0).unwrap_err(), "NIXL failed to start: its thread exited");
    }

    #[test]
    fn a_large_arena_may_take_longer() {
        assert_eq!([1 << 29, 8 << 30].map(limit), [30, 38].map(Duration::from_secs));
        assert!(limit(u64::MAX) > LIMIT);
    }
}
