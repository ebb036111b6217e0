//! Write failures: logged once per distinct error, and retried with exponential backoff.

use std::fmt::Display;
use std::path::Path;
use std::time::{Duration, Instant};

/// The initial backoff. It doubles with each further failure.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

/// The failure state of one kind of file.
#[derive(Debug)]
pub(super) struct Outage {
    /// The kind of file, for the log.
    what: &'static str,
    /// The last error; `None` while writes succeed.
    said: Option<String>,
    pause: Duration,
    until: Option<Instant>,
}

impl Outage {
    pub(super) fn new(what: &'static str) -> Self {
        Self { what, said: None, pause: FIRST_PAUSE, until: None }
    }

    /// Records a failed write. Logs only if the error differs from the last one.
    pub(super) fn failed(&mut self, path: &Path, error: &dyn Display, now: Instant) {
        let text = error.to_string();
        if self.said.as_ref() != Some(&text) {
            tracing::error!(
                path = %path.display(), %error,
                "{} write failed; dropping entries until it recovers", self.what
            );
            self.said = Some(text);
        }
        self.until = Some(now + self.pause);
        self.pause = (self.pause * 2).min(LONGEST_PAUSE);
    }

    /// Records a successful sync, which resets the backoff.
    pub(super) fn over(&mut self, path: &Path) {
        if self.said.take().is_some() {
            tracing::info!(path = %path.display(), "{} writes recovered", self.what);
        }
        self.pause = FIRST_PAUSE;
        self.until = None;
    }

    /// Whether the backoff is still running.
    pub(super) fn waits(&self, now: Instant) -> bool {
        self.until.is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_until_a_write_succeeds() {
        let (mut outage, path, start) = (Outage::new("journal"), Path::new("x"), Instant::now());
        let mut now = start;
        for pause in [1, 2, 4, 8, 16, 32, 60, 60] {
            outage.failed(path, &"full", now);
            assert!(outage.waits(now + Duration::from_secs(pause) - Duration::from_millis(1)));
            now += Duration::from_secs(pause);
            assert!(!outage.waits(now));
        }
        outage.over(path);
        outage.failed(path, &"full", now);
        assert!(!outage.waits(now + Duration::from_secs(1)));
    }
}
