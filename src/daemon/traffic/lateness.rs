//! Measures this host's scheduling delay with a task that should wake every few milliseconds. A measurement taken while
//! the host itself stalls says nothing about the path.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use seam_cores::host::stalls::Stalls;
use seam_types::core::Mono;
use tokio::time::Instant;

/// The task's wakeup interval.
const BEAT: Duration = Duration::from_millis(5);
/// The wakeup interval on a host that measures no paths, where the delay only feeds a gauge. It is long because each
/// wakeup costs CPU on an idle host.
const IDLE_BEAT: Duration = Duration::from_millis(100);
/// Delays up to this long are ignored, because they are within the timer's resolution.
const GRAIN: Duration = Duration::from_millis(2);

/// The stalls of this host.
#[derive(Clone)]
pub(crate) struct Lateness {
    /// The origin of the monotonic times.
    origin: Instant,
    seen: Arc<Mutex<Beats>>,
}

#[derive(Default)]
struct Beats {
    /// When the next beat is due.
    due: Option<Instant>,
    stalls: Stalls,
    beats: u64,
    late_beats: u64,
    /// No rail of this host is probed, in either direction.
    is_idle: bool,
}

impl Default for Lateness {
    fn default() -> Self {
        Self { origin: Instant::now(), seen: Arc::default() }
    }
}

impl Lateness {
    /// Records stalls until it is dropped. Run it on the runtime whose delay matters.
    pub(crate) async fn watch(self, measures_paths: bool) {
        loop {
            let due = Instant::now() + if measures_paths && !self.seen().is_idle { BEAT } else { IDLE_BEAT };
            self.seen().due = Some(due);
            tokio::time::sleep_until(due).await;
            let woke = Instant::now();
            let mut seen = self.seen();
            seen.beats += 1;
            if woke.saturating_duration_since(due) > GRAIN {
                seen.late_beats += 1;
                seen.stalls.add(self.mono(due), self.mono(woke));
            }
        }
    }

    pub(crate) fn set_idle(&self, is_idle: bool) {
        self.seen().is_idle = is_idle;
    }

    /// Milliseconds between `start` and now in which this host was stalled or catching up after a stall.
    pub(crate) fn since(&self, start: Instant) -> f64 {
        let seen = self.seen();
        let now = Instant::now();
        let still = seen.due.filter(|due| now.saturating_duration_since((*due).max(start)) > GRAIN);
        seen.stalls.late_ms(self.mono(start), self.mono(now), still.map(|due| self.mono(due)))
    }

    fn mono(&self, at: Instant) -> Mono {
        let since = at.saturating_duration_since(self.origin);
        Mono(u64::try_from(since.as_nanos()).unwrap_or(u64::MAX))
    }

    /// The share of beats that were late since the last call.
    pub(crate) fn take_ratio(&self) -> f64 {
        let mut seen = self.seen();
        let ratio = if seen.beats == 0 { 0.0 } else { seen.late_beats as f64 / seen.beats as f64 };
        seen.beats = 0;
        seen.late_beats = 0;
        ratio
    }

    fn seen(&self) -> std::sync::MutexGuard<'_, Beats> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stall_affects_only_measurements_that_overlap_it() {
        let lateness = Lateness::default();
        let task = tokio::spawn(lateness.clone().watch(true));
        tokio::time::sleep(Duration::from_millis(50)).await;
        let before = Instant::now();
        assert_eq!(lateness.since(before), 0.0);
        // Time advances while nothing is polled, as for a descheduled process.
        tokio::time::advance(Duration::from_millis(80)).await;
        assert!(lateness.since(before) >= 70.0, "{}", lateness.since(before));
        tokio::time::sleep(Duration::from_millis(20)).await;
        assert!(lateness.since(before) >= 70.0);
        let after = Instant::now();
        tokio::time::sleep(Duration::from_millis(20)).await;
        assert_eq!(lateness.since(after), 0.0);
        assert!(lateness.take_ratio() > 0.0);
        task.abort();
    }
}
