//! The wait and hold times of the router's lock. This module renders these metrics itself, because the counters of the
//! Prometheus exporter can hold only integers.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use super::text::describe;

/// The statistics of the router's lock. Only the lock's holder writes them, so they cause no contention of their own.
#[derive(Default)]
pub(crate) struct LockTimes {
    acquisitions: AtomicU64,
    waited_ns: AtomicU64,
    held_ns: AtomicU64,
    longest_pause_ns: AtomicU64,
}

impl LockTimes {
    pub(crate) fn record_hold(&self, waited: Duration, held: Duration) {
        self.acquisitions.fetch_add(1, Relaxed);
        self.waited_ns.fetch_add(waited.as_nanos() as u64, Relaxed);
        self.held_ns.fetch_add(held.as_nanos() as u64, Relaxed);
    }

    pub(crate) fn longest_pause(&self) -> Duration {
        Duration::from_nanos(self.longest_pause_ns.load(Relaxed))
    }

    pub(crate) fn record_pause(&self, pause: Duration) {
        self.longest_pause_ns.fetch_max(pause.as_nanos() as u64, Relaxed);
    }

    /// Appends the Prometheus text. Writing to a string cannot fail.
    pub(super) fn render(&self, text: &mut String) {
        let seconds = |ns: &AtomicU64| ns.load(Relaxed) as f64 / 1e9;
        for (name, kind, value) in [
            ("seam_router_lock_acquisitions_total", "counter", self.acquisitions.load(Relaxed) as f64),
            ("seam_router_lock_wait_seconds_total", "counter", seconds(&self.waited_ns)),
            ("seam_router_lock_held_seconds_total", "counter", seconds(&self.held_ns)),
            ("seam_router_longest_pause_seconds", "gauge", seconds(&self.longest_pause_ns)),
        ] {
            describe(text, name, kind);
            let _ = writeln!(text, "{name} {value}\n");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_rendered_in_seconds() {
        let times = LockTimes::default();
        let mut text = String::new();
        for ms in [3, 1] {
            times.record_hold(Duration::from_millis(ms), Duration::from_millis(2 * ms));
            times.record_pause(Duration::from_millis(ms));
        }
        times.render(&mut text);
        let values: Vec<_> = text.lines().filter_map(|line| line.strip_prefix("seam_router_")).collect();
        let expected = [
            "lock_acquisitions_total 2",
            "lock_wait_seconds_total 0.004",
            "lock_held_seconds_total 0.008",
            "longest_pause_seconds 0.003",
        ];
        assert_eq!(values, expected);
    }
}
