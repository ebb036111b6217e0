//! The log of handshakes in which one side refused the other's certificate.

use std::net::SocketAddr;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::net::tls::OTHER_NODE;

/// The minimum interval between log lines. The log is rate-limited because a refused agent retries for ever, and anyone
/// can start a handshake.
const INTERVAL: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct RefusalLog(Mutex<State>);

#[derive(Default)]
struct State {
    logged: Option<Instant>,
    suppressed: u64,
}

impl RefusalLog {
    pub(super) fn report(&self, peer: SocketAddr, reason: &str) {
        // Do not log that another member answered at this address: addresses are often reused, and no action is needed.
        if reason.starts_with(OTHER_NODE) {
            return;
        }
        let admitted = self.0.lock().unwrap_or_else(PoisonError::into_inner).admit(Instant::now());
        if let Some(suppressed) = admitted {
            tracing::warn!(%peer, suppressed, "handshake failed: {reason}");
        }
    }
}

impl State {
    /// Returns the number of lines suppressed since the last one, or `None` if this line must be suppressed too.
    fn admit(&mut self, now: Instant) -> Option<u64> {
        if self.logged.is_some_and(|logged| now.duration_since(logged) < INTERVAL) {
            self.suppressed += 1;
            return None;
        }
        self.logged = Some(now);
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_line_in_each_interval_counts_those_that_were_suppressed() {
        let mut state = State::default();
        let start = Instant::now();
        let admitted = [0, 1, 29, 30, 31, 100].map(|seconds| state.admit(start + Duration::from_secs(seconds)));
        assert_eq!(admitted, [Some(0), None, None, Some(2), None, Some(1)]);
    }
}
