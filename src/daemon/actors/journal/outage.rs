//! Write failures: logged once per distinct error, and retried with exponential backoff.

use std::fmt::Display;
use std::path::Path;
use std::time::{Duration, Instant};

/// The initial backoff. It doubles with each further failure.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(60);

/// The failure state of one kind of file.
#[derive(Debug)]
pub(super) struct Outage {
    /// The kind of file, for the log.
    what: &'static str,
    /// The last error; `None` while writes succeed.
    last_error: Option<String>,
    backoff: Duration,
    until: Option<Instant>,
}

impl Outage {
    pub(super) fn new(what: &'static str) -> Self {
        Self { what, last_error: None, backoff: INITIAL_BACKOFF, until: None }
    }

    /// Records a failed write. Logs only if the error differs from the last one.
    pub(super) fn record_failure(&mut self, path: &Path, error: &dyn Display, now: Instant) {
        let text = error.to_string();
        if self.last_error.as_ref() != Some(&text) {
            tracing::error!(
                path = %path.display(), %error,
                "{} write failed; dropping entries until it recovers", self.what
            );
            self.last_error = Some(text);
        }
        self.until = Some(now + self.backoff);
        self.backoff = (self.backoff * 2).min(MAX_BACKOFF);
    }

    /// Records a successful sync, which resets the backoff.
    pub(super) fn record_success(&mut self, path: &Path) {
        if self.last_error.take().is_some() {
            tracing::info!(path = %path.display(), "{} writes recovered", self.what);
        }
        self.backoff = INITIAL_BACKOFF;
        self.until = None;
    }

    /// Whether the backoff is still running.
    pub(super) fn is_backing_off(&self, now: Instant) -> bool {
        self.until.is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_until_a_write_succeeds() {
        let mut outage = Outage::new("journal");
        let path = Path::new("x");
        let start = Instant::now();
        let mut now = start;
        for backoff in [1, 2, 4, 8, 16, 32, 60, 60] {
            outage.record_failure(path, &"full", now);
            assert!(outage.is_backing_off(now + Duration::from_secs(backoff) - Duration::from_millis(1)));
            now += Duration::from_secs(backoff);
            assert!(!outage.is_backing_off(now));
        }
        outage.record_success(path);
        outage.record_failure(path, &"full", now);
        assert!(!outage.is_backing_off(now + Duration::from_secs(1)));
    }
}
