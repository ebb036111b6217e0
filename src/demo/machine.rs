//! Whether the machine keeps up. Agents that wait for a processor measure that wait as their paths' latency, and here
//! all of them share one process: a run on a busy machine says more about the machine than about any path.

use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::report::{GrayReport, MachineReport, Report};

/// How often the machine is tried.
const BEAT: Duration = Duration::from_millis(5);
/// A wait from which a sample looks worse than any of a sound path on loopback: `latency_degraded_ms`.
const HELD_UP: Duration = Duration::from_millis(5);
/// The share of the stream's time in such waits from which they may hide a fault.
const HIDES: f64 = 0.1;

/// How late a task that does nothing gets its turns among the agents'.
#[derive(Default)]
pub(crate) struct Lateness {
    longest_us: AtomicU64,
    held_up_us: AtomicU64,
}

impl Lateness {
    /// Measures until it is dropped; to be run as a task of the agents' runtime.
    pub(crate) async fn watch(&self) -> Infallible {
        loop {
            let due = Instant::now() + BEAT;
            sleep_until(due).await;
            self.note(due.elapsed());
        }
    }

    fn note(&self, late: Duration) {
        let late_us = u64::try_from(late.as_micros()).unwrap_or(u64::MAX);
        self.longest_us.fetch_max(late_us, Ordering::Relaxed);
        if late >= HELD_UP {
            self.held_up_us.fetch_add(late_us, Ordering::Relaxed);
        }
    }

    /// What it means for a run. A late machine is harmless while the one fault, and nothing else, was seen.
    pub(crate) fn judge(&self, report: &Report) -> MachineReport {
        let ms = |us: &AtomicU64| us.load(Ordering::Relaxed) as f64 / 1_000.0;
        let held_up_ms = ms(&self.held_up_us);
        let gray = report.gray.as_ref();
        let is_early =
            |gray: &GrayReport| gray.timeline.iter().any(|it| it.at_ms < gray.at_ms && it.state != "healthy");
        let has_false_alarm = !report.other_paths.is_empty() || gray.is_some_and(is_early);
        // One wait can make a path look gray. It takes many to hide one that is, which a short stream does too.
        let has_missed = gray.is_some_and(|gray| gray.healthy_after_ms.is_none());
        let too_slow = has_false_alarm && held_up_ms > 0.0 || has_missed && held_up_ms > HIDES * report.stream_ms;
        MachineReport { longest_wait_ms: ms(&self.longest_us), held_up_ms, too_slow }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::demo::report::{OtherPath, StateAt};

    #[test]
    fn the_machine_is_blamed_only_where_it_was_late_and_the_run_is_muddled() {
        let state = |at_ms, state: &str| StateAt { at_ms, state: state.into() };
        let timeline = vec![state(0.0, "healthy"), state(1_100.0, "degraded_usable")];
        let seen = GrayReport { at_ms: 1_000.0, healthy_after_ms: Some(500.0), timeline, ..GrayReport::default() };
        let run = |gray: GrayReport| Report { gray: Some(gray), stream_ms: 300.0, ..Report::default() };
        let other_paths = vec![OtherPath { path: "p1>d2/r0/mock".into(), timeline: Vec::new() }];
        let muddled = [
            Report { other_paths, ..run(seen.clone()) },
            run(GrayReport { at_ms: 2_000.0, ..seen.clone() }),
            run(GrayReport { healthy_after_ms: None, ..seen.clone() }),
        ];
        let lateness = Lateness::default();
        lateness.note(Duration::from_millis(4));
        assert!(muddled.iter().all(|report| !lateness.judge(report).too_slow));
        lateness.note(Duration::from_millis(30));
        lateness.note(Duration::from_millis(10));
        assert!(muddled.iter().all(|report| lateness.judge(report).too_slow));
        let seldom = muddled.map(|report| lateness.judge(&Report { stream_ms: 8_000.0, ..report }).too_slow);
        assert_eq!(seldom, [true, true, false]);
        assert_eq!(
            lateness.judge(&run(seen)),
            MachineReport { longest_wait_ms: 30.0, held_up_ms: 40.0, too_slow: false }
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_turn_that_comes_late_is_measured() {
        let lateness = Lateness::default();
        let mut watching = std::pin::pin!(lateness.watch());
        assert!(futures_util::FutureExt::now_or_never(&mut watching).is_none());
        tokio::time::advance(BEAT + Duration::from_millis(40)).await;
        assert!(futures_util::FutureExt::now_or_never(&mut watching).is_none());
        assert_eq!(lateness.judge(&Report::default()).longest_wait_ms, 40.0);
    }
}
